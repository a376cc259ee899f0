"""Tell the files that manyhands has written from a user's files of the same names, before replacing any."""

import json
import mmap
import os
import re
from collections.abc import Iterable
from pathlib import Path

from manyhands._internal import files
from manyhands._internal.number_checks import MAX_FILE_B
from manyhands.errors import BadInput


def is_foreign(path: Path, *keys: str, may_be_damaged: bool = False) -> bool:
    """Return whether a TOML or JSON file, or the first line of a JSONL file, lacks one of the keys that ours have.

    A missing or empty file is not foreign. Nor is one that cannot be parsed, if ours ``may_be_damaged``.
    """
    if not (os.path.isfile(path) and os.path.getsize(path)):
        return False
    try:
        with open(path, "rb") as file:
            raw = file.readline(MAX_FILE_B) if path.suffix == ".jsonl" else file.read(MAX_FILE_B)
        table = files.parse_toml(files.read(path)) if path.suffix == ".toml" else json.loads(raw)
    except OSError, ValueError, RecursionError:
        return not may_be_damaged
    return not (isinstance(table, dict) and table.keys() >= set(keys))


def check_replaceable(path: Path, kind: str, signature: bytes) -> None:
    """Raise `BadInput` unless a single output, such as a "report", would replace nothing or an earlier one of its kind.

    Those are the files whose content matches the regular expression ``signature``, from its first byte on.
    """
    if not (os.path.isfile(path) and os.path.getsize(path)):
        return
    try:
        with open(path, "rb") as file, mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) as content:
            is_ours = bool(re.match(signature, content, re.DOTALL))
    except OSError as e:
        raise BadInput(f"{path} exists, and cannot be read: {e.strerror or e}. Name another file.") from None
    if not is_ours:
        raise BadInput(
            f"This command could overwrite {path}, which it has not written: that is no {kind} of manyhands. Move it "
            "away, or name another file."
        )


def find_files(folder: Path, *patterns: str) -> list[Path]:
    """Return the regular files that match any of the patterns."""
    return [path for pattern in patterns for path in folder.glob(pattern) if path.is_file()]


def reject_foreign(paths: Iterable[Path], writer: str) -> None:
    """Raise `BadInput` if there are any ``paths``, which are in the way of a ``writer`` such as "run"."""
    if found := sorted(set(paths)):
        names = ", ".join(map(str, found[:4])) + (f" and {len(found) - 4:,} more" if found[4:] else "")
        raise BadInput(
            f"This {writer} could overwrite {names}, which it has not written. Move {'them' if found[1:] else 'it'} "
            "away, or choose another place with out= (--out)."
        )
