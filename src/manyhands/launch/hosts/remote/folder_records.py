"""Where a command works on a host, and the records that it leaves there for the next.

Commands that run at the same time get different working folders, and so do hosts with a common home folder.
"""

from __future__ import annotations

import contextlib
import itertools
import json
import os
import tempfile
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Literal

from manyhands._internal import files
from manyhands._internal.host.system import open_locked
from manyhands.launch.hosts.files.names import iter_alternatives

RECORDS_FOLDER = ".manyhands-files"
_RECORDS_FILE, _CHANGES_FILE, _RESERVATION_FILE = "records.json", "changes.jsonl", "reserved"
_MIN_CHANGES_B = 2**18
#: Where earlier releases have kept the checksums of the files that they sent.
_SENT_FILE = ".manyhands-sent.json"


@dataclass(frozen=True, kw_only=True)
class FolderSettings:
    """What the supervisor says about a host's working folder.

    Its ``kind`` is ``default`` if all in it belongs to manyhands, ``named`` by the user, or the command's ``current``.
    """

    command: str  # a random name
    host: str
    kind: Literal["default", "named", "current"]
    out: str | None
    outputs: list[str]


def claim_records(settings: FolderSettings, earlier: str | None) -> tuple[Path, int]:
    """Lock a folder for records, and enter its working folder. Return the former, and the descriptor of the lock.

    A host that comes back names its ``earlier`` one.
    """
    for path in [Path(earlier)] if earlier else _iter_candidates(settings):
        if not earlier and _is_reserved_for_other(path, settings.out):
            continue
        path.mkdir(0o700, parents=True, exist_ok=True)
        if (descriptor := open_locked(path / "lock")) is None:
            continue
        if not earlier:
            reserve_records(path, None)
        if settings.kind == "default":
            os.chdir(path.parent)
        return path, descriptor
    raise ValueError("another process uses its working folder.")


def _iter_candidates(settings: FolderSettings) -> Iterator[Path]:
    if settings.kind == "current":
        yield Path(tempfile.mkdtemp(prefix="mh-files-"))
    elif settings.kind == "named":
        yield from map(Path, iter_alternatives(os.path.abspath(RECORDS_FOLDER)))
    existing = itertools.takewhile(os.path.isdir, iter_alternatives(os.getcwd()))
    with_run = [folder for folder in existing if settings.out and Path(folder, settings.out).exists()]
    for folder in itertools.chain(with_run, iter_alternatives(os.getcwd())):
        yield Path(folder, RECORDS_FOLDER)


def read_records(folder: Path) -> dict[str, Any]:
    """Return the records in a folder; nothing if they are missing or damaged."""
    with contextlib.suppress(OSError, ValueError, TypeError):
        records = dict(json.loads((folder / _RECORDS_FILE).read_bytes()))
        with contextlib.suppress(OSError, ValueError, TypeError), open(folder / _CHANGES_FILE, "rb") as file:
            for line in file:  # the last may be cut off
                for key, value in dict(json.loads(line)).items():
                    records[key] = _merge(records.get(key), value)
        return records
    with contextlib.suppress(OSError, ValueError, TypeError):
        return {"delivered": dict(json.loads((folder.parent / _SENT_FILE).read_bytes()))}
    return {}


def _merge(earlier: Any, later: Any) -> Any:
    if isinstance(earlier, dict):
        earlier.update(later)
    return earlier if isinstance(earlier, dict) else later


def write_records(folder: Path, records: dict[str, Any]) -> None:
    """Store records if the disk has room. Without them, a later command keeps more versions than it would need to."""
    with contextlib.suppress(OSError), files.open_atomic(folder / _RECORDS_FILE) as file:
        file.write(json.dumps(records))
        (folder / _CHANGES_FILE).unlink(missing_ok=True)


def append_records(folder: Path, changes: dict[str, Any]) -> bool:
    """Store entries that replace those of `write_records`; return whether it is time to write all anew."""
    with contextlib.suppress(OSError), open(folder / _CHANGES_FILE, "ab") as file:
        file.write(json.dumps(changes).encode() + b"\n")
        return file.tell() > _MIN_CHANGES_B + (folder / _RECORDS_FILE).stat().st_size
    return False


def reserve_records(folder: Path, out: str | None) -> None:
    """Let only commands with this ``out`` claim a folder of records; with None, any."""
    (folder / _RESERVATION_FILE).unlink(missing_ok=True)
    if out is not None:
        (folder / _RESERVATION_FILE).write_bytes(os.fsencode(out))


def _is_reserved_for_other(folder: Path, out: str | None) -> bool:
    with contextlib.suppress(OSError):
        return os.fsdecode((folder / _RESERVATION_FILE).read_bytes()) != out
    return False


def locate_other_copies(first: str) -> dict[str, Path]:
    """Return a path for each content in the default working folder ``first`` and its siblings, except the current."""
    folders = [x for x in itertools.takewhile(os.path.isdir, iter_alternatives(first)) if x != os.getcwd()]
    delivered = {folder: read_records(Path(folder, RECORDS_FOLDER)).get("delivered", {}) for folder in folders}
    return {content: Path(folder, name) for folder in folders for name, content in delivered[folder].items()}
