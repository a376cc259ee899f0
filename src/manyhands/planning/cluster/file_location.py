"""The location of an entry in a cluster file, so that an error can name its line."""

from __future__ import annotations

import re
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from typing import Any, NoReturn

from manyhands.errors import BadInput, UnknownName


@dataclass(frozen=True)
class EntryLocation:
    """The position of an entry in a cluster file, as a path of TOML keys; ``location / key`` locates a child entry."""

    name: str
    text: str
    keys: tuple[str, ...] = ()

    def __truediv__(self, key: str) -> EntryLocation:
        return EntryLocation(self.name, self.text, (*self.keys, key))

    def reject(self, reason: str) -> NoReturn:
        """Raise `BadInput` with the file name, line and key of this entry, followed by the reason."""
        entry = f": {'.'.join(self.keys)}" if self.keys else ""
        raise BadInput(f"{self._format_file_and_line()}{entry}: {reason}")

    def check_table(self, value: Any, names: Collection[str] | None = None, *, rule: str = "") -> Mapping[str, Any]:
        """Check that ``value`` is a table with keys among ``names``, and return it; ``rule`` overrides the error."""
        dotted = ".".join(self.keys)
        if not isinstance(value, dict):
            self.reject(rule or f"it must be a table, with its entries below [{dotted}].")
        for key in value:
            if names is not None and key not in names:
                where = (self / key)._format_file_and_line()
                raise UnknownName(f"entry of {dotted or 'a cluster file'} ({where})", key, names)
        return value

    def check_spread(self, spread: Any) -> None:
        """Reject a value that cannot be the relative spread of a measurement."""
        if type(spread) not in (int, float) or not 0 <= spread < 10:
            self.reject(f"{spread!r} is not a spread; write it as a fraction of the value, 0.02 for ±2 %.")

    def _format_file_and_line(self) -> str:
        """Format the file name and line. A missing entry gets the line of the innermost enclosing table."""
        lines = _find_entry_lines(self.text)
        keys = self.keys
        while keys and keys not in lines:
            keys = keys[:-1]
        return f"cluster file {self.name}, line {lines.get(keys, 1)}"


_HEADER = re.compile(r"^\s*\[\s*([^\[\]]+?)\s*\]")
_ENTRY = re.compile(r"^\s*([A-Za-z0-9_.\-\"' ]+?)\s*=")


def _find_entry_lines(text: str) -> dict[tuple[str, ...], int]:
    """Map each TOML key path to its line number, which tomllib does not report, by scanning for headers and keys.

    Rows of an array of arrays that begin on their own line are numbered from 0.
    """
    lines: dict[tuple[str, ...], int] = {}
    table: tuple[str, ...] = ()
    rows: tuple[str, ...] | None = None  # the array whose rows follow
    count = 0
    for number, line in enumerate(text.splitlines(), 1):
        if rows is not None and line.lstrip().startswith("["):
            lines[*rows, str(count)] = number
            count += 1
        elif header := _HEADER.match(line):
            table = _split_dotted_key(header.group(1))
            rows = None
            lines.setdefault(table, number)
        elif entry := _ENTRY.match(line):
            keys = _split_dotted_key(entry.group(1))
            for i in range(len(keys)):
                lines.setdefault((*table, *keys[: i + 1]), number)
            entry_keys = (*table, *keys)
            rows, count = (entry_keys, 0) if line.rstrip().endswith("= [") else (None, 0)
        elif line.strip() == "]":
            rows = None
    return lines


def _split_dotted_key(dotted: str) -> tuple[str, ...]:
    return tuple(part.strip().strip("\"'") for part in dotted.split("."))
