"""Leave out the Parquet files of a folder that its log has replaced. Delta Lake keeps them for earlier versions."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from urllib.parse import unquote

import pyarrow as pa

from manyhands.errors import shorten
from manyhands.tasks.data.user_files.options import UnreadableFile

_ADVICE = "Save its current rows as plain Parquet"
_OTHER_LOGS = {"Iceberg": "metadata/*.metadata.json", "Hudi": ".hoodie"}


def select_current_files(folder: Path, files: list[Path], notes: list[str]) -> list[Path]:
    """Return those of a folder's ``files`` that belong to its table, which may begin in a folder above."""
    folder = folder.absolute()
    root = next(x for x in (folder, *folder.parents) if "=" not in x.name or (x / "_delta_log").is_dir())
    for name, pattern in _OTHER_LOGS.items():
        if any(root.glob(pattern)):
            notes.append(f"{name}'s log is not read, so rows that were deleted or replaced count too. {_ADVICE}")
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
