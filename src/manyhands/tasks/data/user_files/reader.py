"""Load a user's file or folder, and keep what was inferred from it with a run, in ``data.json``."""

import contextlib
import dataclasses
import functools
import hashlib
import json
import os
from collections.abc import Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import Tensor

from manyhands._internal import files
from manyhands._internal.factories import call_factory
from manyhands._internal.model_names import read_export
from manyhands._internal.own_files import reject_foreign
from manyhands._internal.registry import Registry
from manyhands.errors import BadInput
from manyhands.tasks.data.dataset import Splits
from manyhands.tasks.data.user_files import images
from manyhands.tasks.data.user_files.classes import get_known_classes
from manyhands.tasks.data.user_files.fingerprints import FINGERPRINT_FILE, Fingerprints
from manyhands.tasks.data.user_files.known import (
    has_known_target,
    has_other_width,
    inherit_options,
    list_departures,
    list_refitted,
    without_split,
)
from manyhands.tasks.data.user_files.limits import check_file
from manyhands.tasks.data.user_files.options import VERSION, FileOptions, UnreadableFile, complete_hints, format_names
from manyhands.tasks.data.user_files.spec import FILE_SPEC, get_file_kind, iter_parquet_files, parse_file_spec
from manyhands.tasks.data.user_files.split import get_targets

DESCRIPTION_FILE = "data.json"
#: The leading bytes of each image that enter the digest of a folder, besides its name and size.
_HASHED_IMAGE_B = 2**16
#: Entries of a description that may change on a resume, as long as what follows from them does not.
_UNCOMPARED_KEYS = (
    "path",
    "options",
    "pretrained",
    "notation",
    "prompt_end",
    "context",
    "seen",
    "overlap",
    "usual_class",
    "tokens",
    "version",
)
#: By kind of file. They are imported when needed, since every worker imports this module, and pyarrow takes 50 MB.
_LOADERS = Registry(
    "kind of file",
    {
        "table": "manyhands.tasks.data.user_files.tables:load_table",
        "arrays": "manyhands.tasks.data.user_files.archives:load_archive",
        "text": "manyhands.tasks.data.user_files.texts:load_text",
        "records": "manyhands.tasks.data.user_files.records:load_records",
        "images": "manyhands.tasks.data.user_files.images:load_images",
    },
)


def read_file(path: Path, given: dict[str, Any]) -> Splits:
    """Load a table, an ``.npz`` archive, a text, records or a folder of images, with the ``given`` `FileOptions`."""
    options = call_factory("data", FILE_SPEC, FileOptions, kwargs=given)
    base = options.exported or options.base
    exported = read_export(Path(base))["data"] if base else {}
    known = exported if options.exported and options.version != 1 else {}
    kind = _find_kind(path, options, known)
    if known.get("split", {}).get("fraction") == 0 and "test_fraction" not in known.get("options", {}):
        del known["split"]["fraction"]  # its run had a test file, which this one lacks
    notes = []
    if known and not _suits(kind, known):
        notes = [f"the model was trained on {known.get('kind')}, so it has to learn the encoding of this file anew"]
        notes, known = notes * ("target" in known or "characters" in known), {}
    history = known | ({"fingerprints": Fingerprints.read(Path(base))} if base and exported else {})
    is_refitted = not known and _suits(kind, exported)
    if is_refitted and exported["kind"] == "table":  # its weights take columns, even if one of them names images
        history["kind"] = "table"
    if is_refitted and options.version >= 3 and exported.get("split", {}).get("fraction"):
        history["split"] = exported["split"]
    splits = _load(path, kind, options, history if options.test_data is None else without_split(history))
    if is_refitted:
        version = exported.get("version", 1)
        if version < VERSION and "version" not in given and has_other_width(splits, exported):
            with contextlib.suppress(BadInput):  # its weights may fit the features that its own release made
                if not has_other_width(earlier := read_file(path, given | {"version": version}), exported):
                    return earlier
        notes += list_refitted(splits, exported)
    notes += list_departures(splits, known) if known else []
    splits = dataclasses.replace(splits, differences=(*splits.differences, *notes))
    return splits if options.test_data is None else _add_test_file(splits, options.test_data, options)


def _suits(kind: str, known: Mapping[str, Any]) -> bool:
    """Return whether a model can read a kind of file. A table may name images."""
    return known.get("kind") == kind or (kind == "table" and known.get("kind") == "images")


def read_scored_file(
    path: Path, options: FileOptions, known: Mapping[str, Any], *, keeps_split: bool = False
) -> Splits:
    """Load a file on which a model with a ``known`` encoding is scored, as a training and a test set that are the same.

    If the file has a test set of its own, or if it ``keeps_split``, only its test samples count.
    """
    if not _suits(kind := _find_kind(path, options, known), known):
        raise BadInput(f"data {path}: it is read as {kind}, and the model is trained on {known['kind']}.")
    known = {**known, "is_scored": True}
    splits = _load(path, kind, options, known if keeps_split else without_split(known))
    if not has_known_target(splits, known):
        classes = get_known_classes(known)
        raise BadInput(
            f"data {path}: its target is not that of the training data, which is "
            f"{f'one of {format_names(classes)}' if classes else 'a number'}."
        )
    if keeps_split and splits.test is None:
        raise BadInput(f"data {path}: none of its samples is set aside for testing.")
    scored = splits.train if splits.test is None else splits.test
    return dataclasses.replace(splits, train=scored, test=scored)


def _add_test_file(splits: Splits, spec: str, options: FileOptions) -> Splits:
    description = dict(splits.description or {})
    if splits.test is not None:
        raise BadInput(f"data {description['path']} has a test set of its own. Leave out --test-data (test_data=).")
    path, given = parse_file_spec(spec) or (Path(spec), {})
    of_columns = ("target_column", "header", "bad_cells") if get_file_kind(path) != "images" else ()
    kept = {name: getattr(options, name) for name in ("pretrained", "version", *of_columns)}
    known: dict[str, Any] = description | {"fingerprints": Fingerprints.from_tensors(splits.fingerprints or {})}
    if "notation" in known and path.exists() and path.samefile(description["path"]):
        known["notation"] = known["notation"] | {"sheet": None}  # the training sheet is not the one to test on
    tested = read_scored_file(path, call_factory("test data", FILE_SPEC, FileOptions, kwargs=kept | given), known)
    assert tested.test is not None
    assert tested.description is not None
    description |= {"test_samples": len(tested.test), "test_sha256": tested.description["sha256"]}
    description |= {key: tested.description[key] for key in ("target", "tokens") if key in description}
    description["overlap"] = tested.description["overlap"]
    if "name" in known.get("target", {}):
        description["target"] = {**description["target"], "name": known["target"]["name"]}
    unit = splits.source.rpartition(" test ")[2].partition(",")[0]
    return dataclasses.replace(
        splits,
        test=tested.test,
        classes=tested.classes,
        class_names=tested.class_names,
        source=f"{description['path']}: {len(splits.train):,} {unit}, and {len(tested.test):,} for testing in {path}",
        notes=(*splits.notes, *(f"{path.name}: {note}" for note in tested.notes if note not in splits.notes)),
        differences=(*splits.differences, *(f"{path.name}: {note}" for note in tested.differences)),
        description=description,
        test_places=None,
    )


@contextlib.contextmanager
def name_file(path: object, given: Mapping[str, Any] | None = None) -> Iterator[None]:
    """Raise `BadInput`, with the name of the data, for what cannot be read."""
    try:
        yield
    except (UnreadableFile, UnicodeDecodeError) as e:
        raise BadInput(f"data {path}: {complete_hints(str(e), path, given or {})}") from None
    except MemoryError:
        raise BadInput(f"data {path}: its values do not fit into memory. Use a part of the file.") from None
    except OSError as e:
        raise BadInput(f"data {e.filename or path} cannot be read: {e.strerror or e}.") from None


def _find_kind(path: Path, options: FileOptions, known: Mapping[str, Any]) -> str:
    """Return the kind of a file that has targets, and check the options for it."""
    with name_file(path):
        if not path.exists():
            raise UnreadableFile("there is no such file or folder.")
        if not path.is_file() and not path.is_dir():
            raise UnreadableFile("it is not a regular file, and every worker has to read it. Save it to a file.")
        kind = get_file_kind(path, options.target_column or known.get("target", {}).get("name"))
        if kind is None:
            raise UnreadableFile(
                f"{path.suffix} files are not read. What works: a .csv, .tsv, .xlsx or .parquet table, an .npz "
                "archive, a .txt or .md text, .jsonl records, a folder of images by class, or a function of your own "
                "as my_pkg.module:factory."
            )
        options.check(kind)
    return kind


def _load(path: Path, kind: str, options: FileOptions, known: Mapping[str, Any]) -> Splits:
    options = inherit_options(options, known)
    with name_file(path, options.get_given()):
        check_file(path)  # before its digest, which reads all of it
        with ThreadPoolExecutor(1) as pool:
            hashing = pool.submit(_compute_digest, path)
            splits: Splits = _LOADERS.load(kind)(path, options, known)
        digest = hashing.result()
    origin = {"path": str(path), "kind": kind, "sha256": digest, "options": options.get_given()}
    description = (
        origin | {"pretrained": options.pretrained, "version": options.version} | dict(splits.description or {})
    )
    if "image_column" in description:  # its loader has hashed the images
        description["sha256"] = hashlib.sha256(f"{digest} {description['sha256']}".encode()).hexdigest()
    if options.version == 1:
        description.pop("split", None)
    if splits.class_names is not None:
        description["usual_class"] = splits.class_names[int(get_targets(splits.train).bincount().argmax())]
    texts: dict[str, Any] = {
        name: tuple(complete_hints(text, path, options.get_given()) for text in getattr(splits, name))
        for name in ("notes", "differences")
    }
    source = f"{path}: {splits.source}"
    return dataclasses.replace(splits, name=path.name, source=source, description=description, **texts)


def _compute_digest(path: Path) -> str:
    if path.is_file():
        with path.open("rb") as file:
            return hashlib.file_digest(file, "sha256").hexdigest()
    digest = hashlib.sha256()
    for part in iter_parquet_files(path) if get_file_kind(path) == "table" else ():
        digest.update(os.fsencode(f"{part.relative_to(path)}\0{_compute_digest(part)}\0"))
    for image in filter(images.is_image, images.list_files(path)):
        with image.open("rb") as file:
            digest.update(os.fsencode(f"{image.relative_to(path)}\0{image.stat().st_size}\0"))
            digest.update(file.read(_HASHED_IMAGE_B))
    return digest.hexdigest()


def check_description(folder: Path, writer: str) -> None:
    """Raise `BadInput` if the ``data.json`` in the folder of a "run" or "study" is a file of the user's."""
    if os.path.isfile(folder / DESCRIPTION_FILE) and read_description(folder) is None:
        reject_foreign([folder / DESCRIPTION_FILE], writer)
    if os.path.lexists(folder / FINGERPRINT_FILE) and read_description(folder) is None:
        reject_foreign([folder / FINGERPRINT_FILE], writer)


def write_description(run: Path, splits: Splits) -> None:
    """Write ``data.json`` and the fingerprints into a run's folder, if the data came from a file."""
    if splits.description is not None:
        with files.open_atomic(run / DESCRIPTION_FILE) as file:
            json.dump(splits.description, file, indent=1)
    if splits.fingerprints is not None:
        Fingerprints.from_tensors(splits.fingerprints).write(run)


def read_description(run: Path) -> dict[str, Any] | None:
    """Read a run's ``data.json``; None if it has none, or if that is a file of the user's."""
    try:
        description = json.loads((run / DESCRIPTION_FILE).read_bytes())
    except OSError, ValueError:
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
        subject = "which, or one of whose images," if "image_column" in saved else "which"
        problem = f"{subject} has changed since" if is_same_path else f"and this data differs ({splits.source})"
    elif now.get("test_sha256") != saved.get("test_sha256"):
        problem = f"and its test set differs from this one: it was {saved['options'].get('test_data', 'a part of it')}"
    elif changed := next(
        (key for key in ("target", *now) if key not in _UNCOMPARED_KEYS and _differs(now, saved, key)), ""
    ):
        problem = f"with the options {saved['options']}; with {now['options']}, its {changed} would change"
    else:
        return
    raise BadInput(
        f"The run in {run} was trained on {saved['path']}, {problem}. The test set, the classes and the scaling "
        "depend on that. Resume with the data of that run (--data), or start a new run in another folder (--out)."
    )


def record_digest(study: Path, path: Path, *, must_match: bool) -> None:
    """Keep the digest of a study's data in its folder; with ``must_match``, reject data that has changed."""
    with contextlib.suppress(OSError):  # its runs report a file that cannot be read
        check_file(path)
        saved, digest = read_description(study), _compute_digest(path)
        if must_match and saved is not None and saved["path"] == str(path) and saved["sha256"] != digest:
            raise BadInput(
                f"data {path} has changed since the study in {study} began, so its runs would not be comparable. "
                "Repeat them all (--again), or use another folder (--out)."
            )
        version = (saved or {}).get("version", 1) if must_match else VERSION
        with files.open_atomic(study / DESCRIPTION_FILE) as file:
            json.dump({"path": str(path), "sha256": digest, "options": {}, "version": version}, file, indent=1)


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
    from manyhands.tasks.data.user_files.table_encoder import TableEncoder
    from manyhands.tasks.data.user_files.table_files import iter_new_rows
    from manyhands.tasks.data.user_files.table_source import TableSource

    description = read_description(Path(run))
    if description is None or "inputs" not in description:
        raise BadInput(f"{run} is not the folder of a run on the columns of a table: see its {DESCRIPTION_FILE}.")
    encoder, options = TableEncoder(description), FileOptions()
    with name_file(path):
        read_blocks = functools.partial(iter_new_rows, TableSource(Path(path), options, description), set())
        blocks = (parsed.require_all() for _, parsed in encoder.iter_parsed(read_blocks, options))
        features: Any = [encoder.encode(block.columns, np.arange(len(block.table.lines))) for block in blocks]
    return torch.cat(features)
