"""Finds the values of one name in a trial's output, or in a file of JSON, CSV or TensorBoard's events.

Each reader yields them from the last to the first, since mostly only the last is wanted.
"""

import contextlib
import csv
import io
import json
import math
import os
import re
import struct
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any, NamedTuple

from manyhands._internal import files

_DIGITS = r"0,\d+|(?:[1-9]\d{0,2}(?:,\d{3})+(?!\d)|\d+)(?:\.\d*)?|\.\d+"
NUMBER = rf"[-+]?(?:(?:{_DIGITS})(?:e[-+]?\d+)?|nan\b|inf(?:inity)?\b)"
#: The names under which scripts count their progress, the preferred one first.
_AXES = "epoch", "step", "global_step", "iteration", "iter"
_POSITION = re.compile(rf"""(?i)\b({"|".join(_AXES)})[\s"':=\[#]*(\d+(?:\.\d+)?)""")
_ESCAPE_SEQUENCE = re.compile(r"\x1b\[[0-9;?]*[A-Za-z]")
_BLOCK_B = 2**18


class MetricReading(NamedTuple):
    """A value, the line or file that it comes from, and the epoch or step if that is stated there."""

    value: float
    source: str
    axis: str = ""
    position: float = 0.0


def is_metric_file(path: str) -> bool:
    """Return whether `iter_file_readings` knows a file's format."""
    return path.endswith((".json", ".jsonl", ".csv", ".tsv")) or "tfevents" in os.path.basename(path)


def iter_output_readings(path: Path, pattern: re.Pattern[str]) -> Iterator[MetricReading]:
    """Yield the last match in each line."""
    for line in iter_lines_backward(path):
        if found := pattern.findall(line):
            stated = {name.lower(): number for name, number in _POSITION.findall(line)}
            yield MetricReading(_convert(found[-1]), line.strip(), *_locate(stated))


def iter_file_readings(path: Path, key: str, source: str) -> Iterator[MetricReading]:
    """Yield the values of a key, a column or a tag, until the file turns out to be damaged."""
    with contextlib.suppress(OSError, ValueError, RecursionError, csv.Error):
        if path.suffix in (".csv", ".tsv"):
            for row in _read_rows(path):
                if (cell := (row.get(key) or "").strip()) not in ("", key):  # loggers skip cells, and repeat the header
                    yield MetricReading(_convert(cell), source, *_locate(row))
        elif path.suffix in (".json", ".jsonl"):
            for text in iter_lines_backward(path) if path.suffix == ".jsonl" else [files.read(path)]:
                yield from _look_up(json.loads(text), key, MetricReading(math.nan, source))
        else:
            yield from (MetricReading(value, source, "step", step) for step, value in _read_events(path, key)[::-1])


def _convert(value: Any) -> float:
    """Return NaN for what is no number, such as JSON's null, so that no earlier value is taken for the last."""
    text = re.sub(r"^(?:tensor|np\.\w+)\(([^,)]*).*", r"\1", str(value).strip()).rstrip(".,%")
    text = re.sub(r"^([-+]?0),", r"\1.", text)  # a decimal comma
    return float(text.replace(",", "")) if re.fullmatch(NUMBER, text, re.IGNORECASE) else math.nan


def _locate(values: Mapping[str, Any]) -> tuple[str, float]:
    found = ((axis, _convert(values.get(axis, values.get(axis.title())))) for axis in _AXES)
    return next(((axis, position) for axis, position in found if math.isfinite(position)), ("", 0.0))


def _read_rows(path: Path) -> Iterator[dict[str, str]]:
    text = files.read(path)
    separator = max(",;\t", key=text.partition("\n")[0].count)
    head, *rows = list(csv.reader(io.StringIO(text), delimiter=separator)) or [[]]
    for row in reversed(rows):
        cells = [x.replace(",", ".") for x in row] if separator == ";" else row  # which goes with decimal commas
        yield dict(zip(map(str.strip, head), cells, strict=False))


def _look_up(document: Any, key: str, around: MetricReading) -> Iterator[MetricReading]:
    """Follow a key with dots, through all entries of a list."""
    if isinstance(document, list):
        for entry in reversed(document):
            yield from _look_up(entry, key, around)
    elif isinstance(document, dict):
        axis, position = _locate({name: x for name, x in document.items() if isinstance(x, int | float)})
        for name, inner in document.items():
            if f"{key}.".startswith(f"{name}."):
                yield from _look_up(
                    inner, key[len(name) + 1 :], around._replace(axis=axis, position=position) if axis else around
                )
    elif not key:
        yield around._replace(value=_convert(document))


def _read_events(path: Path, tag: str) -> list[tuple[int, float]]:
    """Return the steps and values of a scalar. A record is its length, a checksum, an event, and another checksum."""
    from google.protobuf.message import DecodeError  # type: ignore[import-untyped]
    from tensorboard.compat.proto.event_pb2 import Event

    points, name = [], tag.encode()
    with open(path, "rb") as file, contextlib.suppress(DecodeError, struct.error):
        while len(head := file.read(12)) == 12 and (size_B := struct.unpack("<Q4x", head)[0]) < 2**31:
            if name in (record := file.read(size_B + 4)[:size_B]):
                event = Event.FromString(record)
                for entry in (x for x in event.summary.value if x.tag == tag):
                    stored = entry.tensor.tensor_content  # as TensorFlow writes a scalar
                    numbers = [
                        *entry.tensor.float_val,
                        *entry.tensor.double_val,
                        *(struct.unpack("<f", stored) if stored else ()),
                    ]
                    points.append((event.step, numbers[0] if numbers else entry.simple_value))
    return points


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
