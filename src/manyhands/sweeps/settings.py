"""The settings of a sweep: their grid, and the arguments and name of each trial. Values are always text."""

from __future__ import annotations

import csv
import io
import math
import re
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from manyhands._internal import files
from manyhands._internal.cache import hash_key
from manyhands.errors import BadInput, shorten

#: Each trial leaves a folder with three files or more.
MAX_TRIALS = 100_000
#: The placeholder for a trial's name, and the setting that need not reach the script.
TRIAL, REPEAT = "trial", "repeat"
_NAME = r"[^\W\d][\w.-]*"
#: ``{{name}}`` stands for ``{name}``, and ``${name}`` is Hydra's.
_PLACEHOLDER = re.compile(rf"\{{(\{{{_NAME}\}})\}}|(?<!\$)\{{({_NAME})\}}")
_MAX_NAME_LENGTH = 80

Settings = Mapping[str, str]


@dataclass(frozen=True)
class SettingsTable:
    """Settings that vary together: one of ``--over``, or the columns of a file."""

    names: Sequence[str]
    rows: Sequence[Sequence[str]]


class SettingsGrid:
    """All combinations of one row from each table. The last table varies fastest."""

    def __init__(self, tables: Sequence[SettingsTable]) -> None:
        self.tables = tables
        self.names = [name for table in tables for name in table.names]
        self.size = math.prod(len(table.rows) for table in tables)

    def __getitem__(self, number: int) -> Settings:
        values: list[str] = []
        for table in reversed(self.tables):
            number, row = divmod(number, len(table.rows))
            values[:0] = table.rows[row]
        return dict(zip(self.names, values, strict=True))

    def __iter__(self) -> Iterator[Settings]:
        return map(self.__getitem__, range(self.size))

    def check(self, words: Sequence[str]) -> None:
        """Raise `BadInput` unless the grid fits a command line."""
        _check_size(self.size)
        used = {match[2] for word in words for match in _PLACEHOLDER.finditer(word) if match[2]}
        for name, count in Counter(self.names).items():
            if not re.fullmatch(_NAME, name) or name == TRIAL:
                raise BadInput(f"{name!r} cannot name a setting. Use a word such as lr or batch_size, but not {TRIAL}.")
            if count > 1:
                raise BadInput(f"The setting {name} is given twice. List all its values once, as in {name}=1,2,3.")
        if unknown := min(used - {*self.names, TRIAL}, default=""):
            raise BadInput(
                f"{{{unknown}}} is not among the settings ({', '.join(self.names)}). Add --over {unknown}=VALUES "
                f"before the script, or write {{{{{unknown}}}}} to pass the braces on."
            )
        if unused := min(set(self.names) - used - {REPEAT}, default=""):
            raise BadInput(
                f"The setting {unused} would not reach the script. Put {{{unused}}} among its arguments. To run the "
                f"same command several times, use --over {REPEAT}=1..5."
            )


def parse_values(text: str) -> SettingsTable:
    """Parse the value of ``--over``.

    >>> parse_values('size=08..10,"64,32"').rows
    [('08',), ('09',), ('10',), ('64,32',)]
    """
    name, _, listed = text.partition("=")
    where = f"--over {shorten(text)}"
    try:
        parts = next(csv.reader([listed], strict=True, skipinitialspace=True))
    except csv.Error:
        raise BadInput(f'{where}: its quotes do not match. Quote a value with commas as in size="64,32",16.') from None
    if not parts or ("" in parts and '""' not in listed):
        raise BadInput(f"{where}: a value is missing. Write e.g. seed=1..20 or lr=0.1,0.01.")
    values: list[str] = []
    for part in parts:
        ends = re.fullmatch(r"(-?\d{1,20})\.\.(-?\d{1,20})", part)
        if ends and int(ends[1]) <= int(ends[2]):
            _check_size(len(values) + int(ends[2]) - int(ends[1]) + 1)
            width = len(ends[1]) * ends[1].startswith("0")
            values += (str(number).zfill(width) for number in range(int(ends[1]), int(ends[2]) + 1))
        elif re.fullmatch(r"-?\d[\d.e+-]*", part) and ".." in part:
            raise BadInput(f"{where}: a range has two integers in rising order, as in 1..20. List other numbers.")
        else:
            values.append(part)
    return _check_distinct(SettingsTable([name], [(value,) for value in values]), where)


def read_settings(path: Path) -> SettingsTable:
    """Read a CSV file that has the names of settings in its first row, and a trial in each other."""
    where = f"--settings {path}"
    if path.suffix.lower() in (".xlsx", ".xls", ".ods"):
        raise BadInput(f"{where} is a workbook. Save its sheet as CSV.")
    try:
        text = re.sub(r'\A"?sep=."?$', "", files.read(path), flags=re.MULTILINE)  # Excel's hint
        separator = max(",;\t|", key=text.lstrip().partition("\n")[0].count)
        reader = csv.reader(io.StringIO(text), delimiter=separator, strict=True, skipinitialspace=True)
        lines = {reader.line_num: tuple(map(str.strip, row)) for row in reader if "".join(row).strip()}  # noqa: B035
    except (OSError, ValueError, csv.Error) as e:
        raise BadInput(f"{where} cannot be read: {getattr(e, 'strerror', e)}.") from None
    if len(lines) < 2 or "\0" in text:
        raise BadInput(f"{where} needs a row with the names of the settings, and then one for each trial.")
    names = lines.pop(min(lines))
    while not names[-1]:
        names = names[:-1]
    for line, row in lines.items():
        if len(row) < len(names) or any(row[len(names) :]):
            raise BadInput(f"{where}: line {line} has {len(row)} values, but the first row names {len(names)}.")
        if separator != "," and (number := next(filter(re.compile(r"-?0,\d+|-?\d,\d+[eE][+-]\d+").fullmatch, row), "")):
            raise BadInput(f"{where}: {number} in line {line} has a decimal comma. Scripts expect a point.")
    return _check_distinct(SettingsTable(names, [row[: len(names)] for row in lines.values()]), where)


def _check_size(size: int) -> None:
    if size > MAX_TRIALS:
        raise BadInput(
            f"These settings make {size:,} trials, but a sweep has at most {MAX_TRIALS:,}. Use fewer values."
        )


def _check_distinct(table: SettingsTable, where: str) -> SettingsTable:
    [(row, count)] = Counter(table.rows).most_common(1)
    if count > 1:
        raise BadInput(f"{where} has {shorten(','.join(row))} twice. To repeat trials, add --over {REPEAT}=1..2.")
    return table


def fill_words(words: Sequence[str], settings: Settings) -> list[str]:
    """Return a command line with a trial's values. Each word stays one word."""
    values = {**settings, TRIAL: name_trial(settings)}
    return [_PLACEHOLDER.sub(lambda match: match[1] or values[match[2]], word) for word in words]


def name_trial(settings: Settings) -> str:
    """Return the name of a trial's folder. It is unique, also on a disk that ignores case.

    >>> name_trial({"seed": "3", "lr": "0.1"})
    'lr-0.1_seed-3'
    """
    pairs = sorted(settings.items())
    name = "_".join(map("-".join, pairs))
    if len(name.encode(errors="replace")) <= _MAX_NAME_LENGTH and re.fullmatch(
        r"[a-z0-9.-]*", "".join(settings.values())
    ):
        return name
    return f"{re.sub(r'[^A-Za-z0-9_.-]+', '-', name)[:_MAX_NAME_LENGTH]}_{hash_key(ascii(pairs), 12)}"


def format_settings(settings: Settings) -> str:
    """Format settings for a message."""
    return " ".join(map("=".join, settings.items()))
