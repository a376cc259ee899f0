"""Load a user's file or folder, and keep what was inferred from it with a run, in ``data.json``."""

from __future__ import annotations

import contextlib
import dataclasses
import hashlib
import json
import os
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from torch import Tensor

from manyhands._internal import files
from manyhands._internal.factories import call_factory
from manyhands._internal.own_files import reject_foreign
from manyhands._internal.registry import Registry
from manyhands.data.dataset import Splits
from manyhands.data.user_files import images
from manyhands.data.user_files.options import FileOptions, UnreadableFile
from manyhands.data.user_files.spec import FILE_SPEC, get_file_kind
from manyhands.errors import BadInput

DESCRIPTION_FILE = "data.json"
#: So much of each image enters the digest of a folder, besides its name and size.
_HASHED_IMAGE_B = 2**16
#: Entries of a description that may change on a resume, as long as what follows from them does not.
_UNCOMPARED_KEYS = ("path", "options", "pretrained", "notation", "prompt_end")
#: By kind of file. They are imported when needed, since every worker imports this module, and pyarrow takes 50 MB.
_LOADERS = Registry(
    "kind of file",
    {
        "table": "manyhands.data.user_files.tables:load_table",
        "arrays": "manyhands.data.user_files.archives:load_archive",
        "text": "manyhands.data.user_files.texts:load_text",
        "records": "manyhands.data.user_files.records:load_records",
        "images": "manyhands.data.user_files.images:load_images",
    },
)


def read_file(path: Path, given: dict[str, Any]) -> Splits:
    """Load a table, an ``.npz`` archive, a text, records or a folder of images, with the ``given`` `FileOptions`."""
    options = call_factory("data", FILE_SPEC, FileOptions, kwargs=given)
    try:
        if not path.exists():
            raise UnreadableFile("there is no such file or folder.")
        if not path.is_file() and not path.is_dir():
            raise UnreadableFile("it is not a regular file, and every worker has to read it. Save it to a file.")
        kind = get_file_kind(path, options.target_column)
        if kind is None:
            raise UnreadableFile(
                f"{path.suffix} files are not read. What works: a .csv, .tsv or .parquet table, an .npz archive, a "
                ".txt or .md text, .jsonl records, a folder of images by class, or a function of your own as "
                "my_pkg.module:factory."
            )
        options.check(kind)
        with ThreadPoolExecutor(1) as pool:
            hashing = pool.submit(_compute_digest, path)
            splits: Splits = _LOADERS.load(kind)(path, options)
        digest = hashing.result()
    except UnreadableFile as e:
        raise BadInput(f"data {path}: {e}") from None
    except OSError as e:
        raise BadInput(f"data {e.filename or path} cannot be read: {e.strerror or e}.") from None
    origin = {"path": str(path), "kind": kind, "sha256": digest, "options": options.get_given()}
    description = origin | {"pretrained": options.pretrained} | dict(splits.description or {})
    return dataclasses.replace(splits, name=path.name, source=f"{path}: {splits.source}", description=description)


def _compute_digest(path: Path) -> str:
    if path.is_file():
        with path.open("rb") as file:
            return hashlib.file_digest(file, "sha256").hexdigest()
    digest = hashlib.sha256()
    for image in filter(images.is_image, images.list_files(path)):
        with image.open("rb") as file:
            digest.update(os.fsencode(f"{image.relative_to(path)}\0{image.stat().st_size}\0"))
            digest.update(file.read(_HASHED_IMAGE_B))
    return digest.hexdigest()


def check_description(folder: Path, writer: str) -> None:
    """Raise `BadInput` if the ``data.json`` in the folder of a "run" or "study" is a file of the user's."""
    if os.path.isfile(folder / DESCRIPTION_FILE) and read_description(folder) is None:
        reject_foreign([folder / DESCRIPTION_FILE], writer)


def write_description(run: Path, splits: Splits) -> None:
    """Write ``data.json`` into a run's folder, if the data came from a file."""
    if splits.description is not None:
        with files.open_atomic(run / DESCRIPTION_FILE) as file:
            json.dump(splits.description, file, indent=1)


def read_description(run: Path) -> dict[str, Any] | None:
    """Read a run's ``data.json``; None if it has none, or if that is a file of the user's."""
    try:
        description = json.loads((run / DESCRIPTION_FILE).read_bytes())
    except (OSError, ValueError):
        return None
    return description if isinstance(description, dict) and {"path", "sha256", "options"} <= set(description) else None


def check_same_file(run: Path, splits: Splits, stored: Path | None = None) -> None:
    """Raise `BadInput` if the run that is resumed read a file with other content, or read it in another way.

    ``stored``: the folder with the run's description, if that has come from another host.
    """
    saved, now = read_description(stored or run), json.loads(json.dumps(splits.description))
    if saved is None:
        return
    if now is None or now["sha256"] != saved["sha256"]:
        is_same_path = now is not None and now["path"] == saved["path"]
        problem = "which has changed since" if is_same_path else f"and this data differs ({splits.source})"
    elif changed := [key for key in now if key not in _UNCOMPARED_KEYS and _differs(now, saved, key)]:
        problem = f"with the options {saved['options']}; with {now['options']}, its {changed[0]} would change"
    else:
        return
    raise BadInput(
        f"The run in {run} was trained on {saved['path']}, {problem}. The test set, the classes and the scaling "
        "depend on that. Resume with the data of that run (--data), or start a new run in another folder (--out)."
    )


def record_digest(study: Path, path: Path, *, must_match: bool) -> None:
    """Keep the digest of a study's data in its folder; with ``must_match``, reject data that has changed."""
    with contextlib.suppress(OSError):  # its runs report a file that cannot be read
        saved, digest = read_description(study), _compute_digest(path)
        if must_match and saved is not None and saved["path"] == str(path) and saved["sha256"] != digest:
            raise BadInput(
                f"data {path} has changed since the study in {study} began, so its runs would not be comparable. "
                "Repeat them all (--again), or use another folder (--out)."
            )
        with files.open_atomic(study / DESCRIPTION_FILE) as file:
            json.dump({"path": str(path), "sha256": digest, "options": {}}, file, indent=1)


def _differs(now: dict[str, Any], saved: dict[str, Any], key: str) -> bool:
    """Compare an entry of two descriptions, up to the rounding of statistics on another processor."""
    first, second = (json.loads(json.dumps(d.get(key)), parse_float=lambda x: f"{float(x):.6g}") for d in (now, saved))
    return bool(first != second)


def encode_rows(path: str | os.PathLike[str], *, run: str | os.PathLike[str]) -> Tensor:
    """Encode each row of a table as inputs for the model of a run that was trained on a table with those columns.

        outputs = model(mh.data.encode_rows("new.csv", run="runs/first"))

    In the run's ``data.json``, ``target`` has the ``classes`` in the order of the outputs; for a regression, the
    prediction is output · ``std`` + ``mean``.
    """
    from manyhands.data.user_files import tables

    description = read_description(Path(run))
    if description is None or "inputs" not in description:
        raise BadInput(f"{run} is not the folder of a run on the columns of a table: see its {DESCRIPTION_FILE}.")
    try:
        return tables.encode_new_rows(Path(path), description)
    except (UnreadableFile, OSError) as e:
        raise BadInput(f"data {path}: {e}") from None
