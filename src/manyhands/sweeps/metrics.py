"""Reads the numbers that the user names from a trial's output or from one of its JSON files."""

from __future__ import annotations

import contextlib
import json
import math
import os
import re
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple

from manyhands._internal import files
from manyhands.errors import BadInput
from manyhands.sweeps.folder import OUTPUT_FILE
from manyhands.sweeps.workspace import FILES

_DIGITS = r"(?:[1-9]\d{0,2}(?:,\d{3})+(?!\d)|\d+)(?:\.\d*)?|\.\d+"
_NUMBER = rf"[-+]?(?:(?:{_DIGITS})(?:e[-+]?\d+)?|nan\b|inf(?:inity)?\b)"
#: What scripts print between a name and its value, also in tables and dictionaries.
_SEPARATOR = r"""(?:[\s"':=|│]|is\b)+(?:[\w.]+\()?\[*"""
_ESCAPE_SEQUENCE = re.compile(r"\x1b\[[0-9;?]*[A-Za-z]")
_BLOCK_B = 2**18


class MetricReading(NamedTuple):
    """A value, and the line or file that it comes from."""

    value: float
    source: str


@dataclass(frozen=True)
class TrialMetric:
    """The last match of a ``pattern`` in the output, or else the key ``name`` in the files that match ``file``."""

    name: str
    pattern: re.Pattern[str] | None = None
    file: str = ""

    @classmethod
    def parse(cls, text: str) -> TrialMetric:
        """Parse ``NAME``, ``NAME=REGEX`` or ``FILE.json:KEY``. Raises `BadInput`."""
        if stored := re.fullmatch(r"([^=]+\.jsonl?)(?::(.*))?", text):
            if not stored[2] or os.path.isabs(stored[1]) or re.search(r"\.\./|[^/]\*\*|\*\*[^/]", stored[1]):
                raise BadInput(f"--metric {text}: name a file in the current folder and a key, as in scores.json:f1.")
            return cls(stored[2], file=stored[1])
        name, _, expression = text.partition("=")
        if not (name := name.strip(" :")):
            raise BadInput(f"--metric {text!r} has no name. Give the word that the script prints before the number.")
        if not expression:
            words = r"\s+".join(map(re.escape, name.split()))
            return cls(name, re.compile(rf"(?<![\w/])(?<!\w[-.]){words}{_SEPARATOR}({_NUMBER})", re.IGNORECASE))
        try:
            pattern = re.compile(expression)
        except (re.error, OverflowError) as e:
            raise BadInput(f"--metric {text}: the regular expression is not valid ({e}).") from None
        if pattern.groups != 1:
            raise BadInput(rf"--metric {text}: put one pair of parentheses around the number, as in '{name}=(\S+)%'.")
        return cls(name, pattern)

    def read(self, trial: Path) -> MetricReading | None:
        """Return the value in a trial's folder; None if it has none."""
        if self.pattern is not None:
            for line in iter_lines_backward(trial / OUTPUT_FILE):
                if found := self.pattern.findall(line):
                    return MetricReading(_convert(found[-1]), line.strip())
            return None
        for path in sorted((trial / FILES).glob(self.file), key=_split_numbers, reverse=True):
            with contextlib.suppress(OSError, ValueError, RecursionError):
                for text in iter_lines_backward(path) if path.suffix == ".jsonl" else [files.read(path)]:
                    if (value := _look_up(json.loads(text), self.name)) is not None:
                        return MetricReading(value, str(path.relative_to(trial / FILES)))
        return None


def _split_numbers(path: Path) -> list[str | int]:
    """Return a key by which ``checkpoint-1000`` follows ``checkpoint-500``."""
    return [int(part) if index % 2 else part for index, part in enumerate(re.split(r"(\d+)", str(path)))]


def _convert(value: Any) -> float:
    """Return NaN for what is no number, such as JSON's null, so that no earlier value is taken for the last."""
    text = str(value).strip().rstrip(".,%")
    return float(text.replace(",", "")) if re.fullmatch(_NUMBER, text, re.IGNORECASE) else math.nan


def _look_up(document: Any, key: str) -> float | None:
    """Follow a key with dots. Of a list, the last entry counts that has it."""
    if isinstance(document, list):
        found = (_look_up(entry, key) for entry in reversed(document))
    elif isinstance(document, dict):
        found = (_look_up(x, key[len(name) + 1 :]) for name, x in document.items() if f"{key}.".startswith(f"{name}."))
    else:
        return None if key else _convert(document)
    return next((value for value in found if value is not None), None)


def iter_lines_backward(path: Path) -> Iterator[str]:
    """Yield the lines of a file that are not blank, from the last and without colors. A progress bar has many."""
    with contextlib.suppress(FileNotFoundError), open(path, "rb") as file:
        end, rest = file.seek(0, os.SEEK_END), b""
        while end:
            start = file.seek(max(end - _BLOCK_B, 0))
            lines = re.split(rb"[\r\n]", file.read(end - start) + rest)
            rest = lines.pop(0)[:_BLOCK_B] if start else b""
            end = start
            yield from filter(
                str.strip, (_ESCAPE_SEQUENCE.sub("", x.decode(errors="replace")) for x in reversed(lines))
            )
