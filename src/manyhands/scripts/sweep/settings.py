"""The settings of a sweep: their grid, and the arguments and name of each trial. Values are always text."""

import csv
import io
import math
import os
import re
import shlex
from collections import Counter
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from manyhands._internal import files
from manyhands._internal.cache import hash_key
from manyhands.errors import BadInput, shorten

#: Each trial leaves a folder with three files or more.
MAX_TRIALS = 100_000
#: The placeholder for a trial's name, and the setting that need not reach the script.
TRIAL, REPEAT = "trial", "repeat"
#: The placeholders that get their values when a trial starts, unless a setting has that name.
SLOT, PORT = "slot", "port"
_NAME = r"[^\W\d][\w.-]*"
#: ``{{name}}`` stands for ``{name}``, and ``${name}`` is Hydra's. ``{*name}`` is a whole argument.
_PLACEHOLDER = re.compile(rf"\{{(\{{\*?{_NAME}\}})\}}|(?<!\$)\{{(?:(?<=^\{{)\*(?={_NAME}\}}$))?({_NAME})\}}")
_OPTION = re.compile(r"--?[A-Za-z]")
#: An option, or an override as Hydra and OmegaConf take it.
_OVERRIDE = re.compile(r"--?[A-Za-z]|[+~]{0,2}[A-Za-z_][\w./@]*=")
_IN_FILE = re.compile(r"(.+?\.(?:ya?ml|json|toml)):(.+)")
_MAX_NAME_LENGTH = 80
_EMPTY = '""'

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

    def append(self, settings: Settings) -> None:
        """Add a trial to a grid that is a single table, as that of a search is. The others keep their numbers."""
        [table] = self.tables
        self.tables = [SettingsTable(table.names, [*table.rows, [settings[name] for name in table.names]])]
        self.size += 1

    def as_list(self) -> list[dict[str, Any]]:
        """Return the tables as values for JSON."""
        return list(map(vars, self.tables))

    @classmethod
    def from_list(cls, tables: Sequence[Mapping[str, Any]]) -> SettingsGrid:
        """Return the grid of `as_list`."""
        return cls([SettingsTable(**table) for table in tables])

    def __getitem__(self, number: int) -> Settings:
        values: list[str] = []
        for table in reversed(self.tables):
            number, row = divmod(number, len(table.rows))
            values[:0] = table.rows[row]
        return dict(zip(self.names, values, strict=True))

    def __iter__(self) -> Iterator[Settings]:
        return map(self.__getitem__, range(self.size))

    def list_values(self, name: str) -> list[str]:
        """Return the values of a setting, in the order in which they were given."""
        table = next(table for table in self.tables if name in table.names)
        return list(dict.fromkeys(row[list(table.names).index(name)] for row in table.rows))

    def list_switches(self) -> list[str]:
        """Return the settings whose values are options of the script, or empty. If one is, ``key=value`` counts too."""
        values = {name: self.list_values(name) for name in self.names}
        patterns = {name: _OVERRIDE if "" in own else _OPTION for name, own in values.items()}
        return [name for name, own in values.items() if any(own) and all(map(patterns[name].match, filter(None, own)))]

    def check(self, words: Sequence[str], in_files: Collection[str] = ()) -> None:
        """Raise `BadInput` unless the grid fits a command line, apart from the settings ``in_files``."""
        _check_size(self.size)
        used = list_placeholders(words)
        for name, count in Counter(self.names).items():
            if not re.fullmatch(_NAME, name) or name == TRIAL:
                raise BadInput(f"{name!r} cannot name a setting. Use a word such as lr or batch_size, but not {TRIAL}.")
            if count > 1:
                raise BadInput(f"The setting {name} is given twice. List all its values once, as in {name}=1,2,3.")
        if unknown := min(used - {*self.names, TRIAL, SLOT, PORT}, default=""):
            raise BadInput(
                f"{{{unknown}}} is not among the settings ({', '.join(self.names)}). Add --over {unknown}=VALUES "
                f"before the script, or write {{{{{unknown}}}}} to pass the braces on."
            )
        if unused := min(set(self.names) - used - {REPEAT, *in_files}, default=""):
            raise BadInput(
                f"The setting {unused} would not reach the script. Put {{{unused}}} among its arguments, or "
                f"name its file, as in config.yaml:{unused}. To run the same command several times, use --over "
                f"{REPEAT}=1..5."
            )
        for name in {*self.list_switches(), *(x for x in self.names if f"{{*{x}}}" in words)}:
            for value in self.list_values(name):
                _split_value(value)


def split_name(text: str) -> tuple[str, list[str]]:
    """Return the name of a setting, and the file and the key that hold it, if any.

    >>> split_name("conf/a.yaml:optim.lr"), split_name("lr")
    (('optim.lr', ['conf/a.yaml', 'optim.lr']), ('lr', []))
    """
    if found := _IN_FILE.fullmatch(text):
        return re.sub(r"[^\w.-]+|^(?=[\d.-])", "_", found[2]), [os.path.expanduser(found[1]), found[2]]
    return text, []


def parse_values(text: str, option: str = "--over") -> SettingsTable:
    """Parse the value of ``--over``.

    >>> parse_values('size=08..10,"64,32"').rows
    [('08',), ('09',), ('10',), ('64,32',)]
    """
    name, _, listed = text.partition("=")
    where = f"{option} {shorten(text)}"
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


def list_placeholders(words: Sequence[str]) -> set[str]:
    """Return the names that some words have in braces."""
    return {match[2] for word in words for match in _PLACEHOLDER.finditer(word) if match[2]}


def fill_words(
    words: Sequence[str], settings: Settings, switches: Collection[str] = (), **late_values: str
) -> list[str]:
    """Return a command line with a trial's values. Only ``{*name}`` and ``switches`` become several words or none.

    >>> fill_words(["{a}", "{*a}", "{b}", "{slot}"], {"a": "64 32", "b": ""}, switches=["b"])
    ['64 32', '64', '32', '{slot}']
    """
    values = {**late_values, **{name: _encode(x) for name, x in settings.items()}, TRIAL: name_trial(settings)}
    filled = []
    for word in words:
        text = _PLACEHOLDER.sub(lambda match: match[1] or values.get(match[2], match[0]), word)
        name = whole[2] if (whole := _PLACEHOLDER.fullmatch(word)) else None
        filled += _split_value(text) if name and (word[1] == "*" or name in switches) else [text]
    return filled


def _encode(value: str) -> str:
    """Return a value that can be an argument: in UTF-8, if the locale lacks one of its characters."""
    try:
        os.fsencode(value)
    except UnicodeEncodeError:
        return os.fsdecode(value.encode(errors="surrogateescape"))
    return value


def _split_value(value: str) -> list[str]:
    try:
        return shlex.split(value)
    except ValueError:
        raise BadInput(
            f"The value {shorten(value)} stands for several arguments, but its quotes do not match."
        ) from None


def select_trials(grid: SettingsGrid, texts: Sequence[str]) -> set[str]:
    """Return the names of the trials that the values of ``--rerun`` choose. Raises `BadInput`."""
    names = {name_trial(settings): settings for settings in grid} if texts else {}
    tables = [parse_values(text, "--rerun") for text in texts if "=" in text]
    wanted = {split_name(table.names[0])[0]: {value for (value,) in table.rows} for table in tables}
    chosen = set(names) if "all" in texts else {os.path.basename(x.rstrip("/")) for x in texts if "=" not in x}
    matching = {name for name, own in names.items() if wanted and all(own.get(x) in wanted[x] for x in wanted)}
    if chosen - names.keys() or (wanted and not matching):
        first = next(iter(grid), {grid.names[0]: "1"})
        raise BadInput(
            f"--rerun {' '.join(texts)} is no trial of this command. Give values, as in {grid.names[0]}="
            f"{first[grid.names[0]]}, a trial's name, such as {name_trial(first)}, or all."
        )
    return chosen | matching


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
    return " ".join(f"{name}={value or _EMPTY}" for name, value in settings.items())
