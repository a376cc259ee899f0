"""Settle how a table is opened: its format, sheet, encoding, separator and header. Every command asks here.

An option comes first, then what the model's training file had if this file allows it, and then the file's own looks.
"""

import contextlib
import json
import re
from collections.abc import Generator, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any
from urllib.parse import unquote

import pyarrow as pa

from manyhands.errors import shorten
from manyhands.tasks.data.user_files.cells import normalize_name, parse_number
from manyhands.tasks.data.user_files.decoding import choose_known_encoding, iter_text, read_text
from manyhands.tasks.data.user_files.delimited import NO_SEPARATOR, SAMPLE_ROWS, GridRow, choose_separator, split_cells
from manyhands.tasks.data.user_files.options import FileOptions, UnreadableFile, as_list
from manyhands.tasks.data.user_files.spec import get_table_format, iter_parquet_files
from manyhands.tasks.data.user_files.workbooks import read_sheet

_ADVICE = "Save its current rows as plain Parquet"
_OTHER_LOGS = {"Iceberg": "metadata/*.metadata.json", "Hudi": ".hoodie"}


def list_input_columns(known: Mapping[str, Any]) -> list[str]:
    """Return the columns that a model reads."""
    entries = known.get("inputs", ())
    named = as_list(known.get("text_column") or known.get("image_column"))
    return named or list(dict.fromkeys(x.get("column", x["name"]) for x in entries))


class TableSource:
    """A table's file, for a model of which something may be ``known``. ``names``: the columns that are needed."""

    def __init__(self, path: Path, options: FileOptions, known: Mapping[str, Any], names: Sequence[str] = ()) -> None:
        self.path, self.options, self._known = path, options, known
        self._notation: Mapping[str, Any] = known.get("notation", {})
        aliases = self._notation.get("aliases", {}).values()
        self._names = set(map(normalize_name, [*(names or list_input_columns(known)), *aliases]))
        self.format = get_table_format(path)
        is_text = self.format in ("delimited", "records")
        self.encoding = options.encoding or choose_known_encoding(path, known) if is_text else None
        self.reads_types: bool = self._notation.get("reads_types", False) if "target" in known else options.version >= 2
        self.target_column = options.target_column or known.get("target", {}).get("name")
        #: What the user has said of the header, for this file or for that of training.
        self.header = options.header
        if options.header is None and options.version >= 3:
            self.header = self._notation.get("header", known.get("options", {}).get("header"))
        #: Whether it has a header if it is laid out like the training file.
        self.expects_header: bool = known.get("has_header", True) if self.header is None else self.header
        #: Once it has been read: the title of the sheet if one was asked for, and what the user should know.
        self.sheet: str | None = None
        self.notes: list[str] = []

    def list_parquet_files(self) -> list[Path]:
        """Return the files that hold the rows."""
        if not self.path.is_dir():
            return [self.path]
        files = list(iter_parquet_files(self.path))
        version = self.options.version
        return select_current_files(self.path, files, self.notes, version) if version >= 3 else files

    def read_text(self) -> str:
        """Return the whole text of a delimited file or a sheet."""
        if self.format == "workbook":
            text, notes, self.sheet = read_sheet(self.path, self.options, self._notation.get("sheet"))
        else:
            text, notes, self.encoding = read_text(self.path, self.encoding)
        self.notes += notes
        return text

    def iter_text(self) -> Generator[str]:
        """Yield that text in blocks of whole lines."""
        yield from [self.read_text()] if self.format == "workbook" else iter_text(self.path, self.encoding, self.notes)

    def choose_separator(self, text: str, *, has_target: bool) -> str:
        """Return the separator of a text's cells. Without a target it may have one column, and commas inside that."""
        if self.format == "workbook":
            return ","
        lines, usual = text[:100_000].split("\n"), self._notation.get("separator", "")
        if self.expects_header:
            is_one_column = {normalize_name(lines[0].strip('" '))} == self._names
        else:
            is_one_column = self._notation.get("columns") == 2 and not all(usual in x for x in lines[:-1] if x)
            is_one_column = is_one_column and ('"' not in lines[0] or usual not in lines[0])
        return NO_SEPARATOR if is_one_column and not has_target else choose_separator(text)

    def find_header(self, sample: Sequence[GridRow]) -> int | None:
        """Return the first of some rows that names the most of the model's columns; None if none names any."""
        if all(map(str.isdecimal, self._names)):  # a row of data may have more of those than the header
            sample = sample[: 1 + next((k for k, row in enumerate(sample) if sum(map(bool, row.cells)) > 1), 0)]
        scores = [len(self._names.intersection(map(normalize_name, row.cells))) for row in sample]
        return scores.index(max(scores)) if self.expects_header and any(scores) else None

    def has_unexpected_header(self, first: GridRow) -> bool:
        """Return whether a row has only words, where the training file had numbers and no header."""
        has_numbers = any("mean" in entry and "part" not in entry for entry in self._known.get("inputs", ()))
        is_assumed = self.options.header is None and not self.expects_header
        return is_assumed and has_numbers and not any(map(parse_number, first.cells))

    def is_laid_out_as_known(self) -> bool:
        """Return whether a text file is a table like the model's training file, rather than one text in each line."""
        with contextlib.closing(self.iter_text()) as blocks:
            text = next(blocks)
        if (separator := choose_separator(text)) == NO_SEPARATOR:
            return False
        grid = split_cells(text, separator, errors={})
        sample = grid.take_rows(grid.find_filled_rows()[:SAMPLE_ROWS])
        if (start := self.find_header(sample)) is not None:
            width = len(sample[start].cells)
            return width > 1 and 2 * sum(len(row.cells) == width for row in sample[start:]) > len(sample)
        widths, columns = {len(row.cells) for row in sample}, self._notation.get("columns", 0)
        is_telling = separator != "," or len(sample) >= 10  # a few sentences may have one comma each
        return is_telling and separator == self._notation.get("separator") and widths in ({columns}, {columns - 1})


# -- table logs --------------------------------------------------------------------------------------------------------
# Leave out the Parquet files of a folder that its log has replaced. Delta Lake keeps them for earlier versions.


def select_current_files(folder: Path, files: list[Path], notes: list[str], version: int) -> list[Path]:
    """Return those of a folder's ``files`` that belong to its table, which may begin in a folder above."""
    folder = folder.absolute()
    root = next(x for x in (folder, *folder.parents) if "=" not in x.name or (x / "_delta_log").is_dir())
    for name, pattern in _OTHER_LOGS.items():
        if any(root.glob(pattern)):
            problem = f"{name}'s log is not read, so rows that were deleted or replaced would count too. {_ADVICE}"
            if version >= 5:
                raise UnreadableFile(f"{problem}.")
            notes.append(problem)
    if not (root / "_delta_log").is_dir():
        return files
    current: dict[Path, Any] = {}
    try:
        for actions in _iter_versions(root / "_delta_log"):
            for removed in (x["remove"] for x in actions if x.get("remove")):
                current.pop(root / unquote(removed["path"]), None)
            current |= {root / unquote(x["add"]["path"]): x["add"] for x in actions if x.get("add")}
    except (ValueError, LookupError, TypeError, AttributeError, pa.ArrowException) as e:
        raise UnreadableFile(f"the log of this Delta table cannot be read ({shorten(str(e))}). {_ADVICE}.") from None
    if any(added.get("deletionVector") for added in current.values()):
        raise UnreadableFile(f"this Delta table marks deleted rows within its files. {_ADVICE}.")
    kept = [file for file in files if file.absolute() in current]
    if not kept or not all(map(Path.is_file, current)):
        raise UnreadableFile(f"the log of this Delta table names no files, or some that are not here. {_ADVICE}.")
    if len(kept) < len(files):
        notes.append(f"left out: {len(files) - len(kept):,} files that are not in this Delta table's current version")
    return kept


def _iter_versions(log: Path) -> Iterator[list[dict[str, Any]]]:
    """Yield the actions of the newest checkpoint, and those of each later commit."""
    from pyarrow import parquet

    def list_versions(ending: str) -> list[int]:
        return [int(x.name[:20]) for x in log.iterdir() if re.fullmatch(rf"\d{{20}}\.{ending}", x.name)]

    start = max(list_versions(r"checkpoint\.parquet"), default=-1)
    if start >= 0:
        yield parquet.read_table(log / f"{start:020}.checkpoint.parquet", columns=["add"]).to_pylist()
    for version in range(start + 1, max(list_versions("json"), default=-1) + 1):
        if not (commit := log / f"{version:020}.json").is_file():
            raise LookupError(f"it lacks version {version}")
        yield [json.loads(line) for line in commit.read_bytes().splitlines() if line.strip()]
