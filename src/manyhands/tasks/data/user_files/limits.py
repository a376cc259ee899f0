"""Reject a file that is too large, from sizes that are known before it is read. `docs/files.md` lists them."""

from pathlib import Path

from manyhands._internal.host.quota import read_memory_limit_B
from manyhands._internal.number_checks import check_memory
from manyhands.tasks.data.user_files.options import UnreadableFile
from manyhands.tasks.data.user_files.spec import get_file_kind, iter_parquet_files

#: Memory for each byte of a file while it is parsed: as Python's strings or as int64 tokens, unless it is listed.
MEMORY_PER_BYTE = 10
_MEMORY_BY_SUFFIX = {".jsonl": 5, ".npz": 2, ".parquet": 2, ".xlsx": 2}
#: A table of all human genes has 60,000.
MAX_COLUMNS = 100_000
#: Of a workbook or of JSON Lines, whose empty cells take no room in the file, and pass through Python.
MAX_CELLS = 200_000_000
#: A cell as float64, and once more while it is converted.
CELL_B = 16


def check_content(what: str, size_B: int, cure: str = "Use a part of the file.") -> None:
    """Raise `BadInput` unless a size fits into the memory of this process and of its container."""
    check_memory(what, size_B, cure, memory_B=read_memory_limit_B())


def check_file(path: Path) -> None:
    """Raise `BadInput` if the bytes of a file, or of a folder's tables, are too many."""
    parts = [path] if path.is_file() else iter_parquet_files(path) if get_file_kind(path) == "table" else ()
    size_B = sum(x.stat().st_size * _MEMORY_BY_SUFFIX.get(x.suffix.lower(), MEMORY_PER_BYTE) for x in parts)
    check_content(f"data {path}: its values", size_B)


def check_columns(count: int) -> None:
    """Raise `UnreadableFile` for more than `MAX_COLUMNS`."""
    if count > MAX_COLUMNS:
        raise UnreadableFile(
            f"it has {count:,} columns, and the limit is {MAX_COLUMNS:,}. Save its numbers as an .npz archive."
        )


def check_cells(rows: int, columns: int) -> None:
    """Raise `BadInput` or `UnreadableFile` if a table that is mostly empty would be too large once it is filled."""
    check_columns(columns)
    if rows * columns > MAX_CELLS:
        raise UnreadableFile(
            f"its cells span {rows:,} rows and {columns:,} columns, and the limit is {MAX_CELLS:,} cells. Delete "
            "stray cells, or save it as Parquet."
        )
    check_content(f"the cells of {rows:,} rows and {columns:,} columns", rows * columns * CELL_B)
