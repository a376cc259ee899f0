"""Write checkpoints atomically, and detect corruption when they are loaded.

    checkpoints/step-00000123/model.safetensors   the user's state_dict; tied tensors once
                              state.safetensors   every tensor of the training state, by path
                              state.json          the structure of that state, its numbers, the model's names
                              ema.safetensors     the averaged weights under the same names, if there are any
                              manifest.json       size and SHA-256 of the others

`save` writes into a hidden sibling folder, forces it to disk, reads it back against the manifest, and only then renames
it into place: after a crash at any point there is the old set or the new one (guarantee, on a file system that keeps
renames in order). `load_newest` checks the manifest before anything is parsed, and takes the newest checkpoint that
passes. Without it, safetensors would load flipped bits silently.

The manifest guards against accidents and is no signature: whoever can write to the folder can write a matching
manifest. They could choose numbers but run no code, since nothing here unpickles. The read-back usually comes from the
page cache: it catches short writes and software, not a disk that loses data later; ``keep`` is for that.

One process is in charge of a folder at a time (`host_folders`). For a large model the other ranks write their parts
into its files (`parts`), and the manifest describes what is read back. Cost of a save: the bytes once to disk, hashed
twice (about 1.4 GB/s on one core), and room for one checkpoint more than ``keep``.
"""

import contextlib
import errno
import json
import logging
import os
import re
import shutil
import stat
import uuid
from collections.abc import Callable, Iterator, Mapping
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Any, NamedTuple

import torch
from safetensors import SafetensorError
from safetensors.torch import load_file
from torch import Tensor

from manyhands._internal.host import file_system, system
from manyhands._internal.state_tree import RESERVED_TENSOR_NAME, decode, encode
from manyhands.errors import BadInput, DamagedFile, ManyhandsError
from manyhands.tasks.models.weights import MappedTensors, list_stored_tensors
from manyhands.training.checkpoints.tensor_file import (
    FileChecksum,
    Holes,
    check_storable,
    compute_checksum,
    sync_file,
    write_bytes,
    write_tensors,
    write_with_holes,
)

logger = logging.getLogger(__name__)

#: ``.replaced`` exists only between the two renames that put a new checkpoint in an old one's place.
_FOLDER_PATTERN = re.compile(r"step-(\d{8,})(\.replaced)?")
_LEFTOVER_PATTERN = re.compile(r"\.(writing|removing)-.*")
MODEL_FILE, STATE_FILE, STRUCTURE_FILE, MANIFEST_FILE = (
    "model.safetensors",
    "state.safetensors",
    "state.json",
    "manifest.json",
)
EMA_FILE = "ema.safetensors"
FORMAT, VERSION = "manyhands checkpoint", 1

_FILE_NAME_PATTERN = re.compile(r"[A-Za-z0-9_][A-Za-z0-9._-]*")
#: Far more than any manifest of ours (under 1 kB), and still cheap to read.
_MAX_MANIFEST_B = 1 << 20


class CheckpointNotWritten(ManyhandsError):
    """A checkpoint could not be written (disk full, read-only …). Older ones are unchanged; training may go on."""

    reason = ""  # the cause alone, such as "No space left on device"


class CheckpointContents(NamedTuple):
    """A checkpoint that is ready to be written."""

    step: int
    tensors: dict[str, dict[str, Tensor]]  # by file
    document: bytes  # of `STRUCTURE_FILE`


@dataclass(frozen=True)
class Checkpoint:
    """A verified checkpoint, loaded on the CPU. State dict keys keep their order, and tied weights share one tensor."""

    step: int
    model: Mapping[str, Tensor]
    state: Any
    path: Path
    skipped: tuple[tuple[Path, str], ...] = ()  # newer ones that are damaged, and why
    ema: Mapping[str, Tensor] | None = None  # the averaged weights


def save(
    folder: Path,
    step: int,
    *,
    model: Mapping[str, Tensor],
    state: Mapping[str, Any],
    keep: int | None = 3,
    best: int | None = None,
    ema: Mapping[str, Tensor] | None = None,
    fill: Callable[[Holes], None] | None = None,
) -> Path:
    """Write ``folder/step-…``, then remove all but the newest ``keep`` checkpoints up to this step (None: keep all).

    The checkpoint of step ``best`` is kept, too. ``fill`` writes the values for which meta tensors stand.

    ``state`` is nested dicts, lists and tuples of tensors, numbers, text and None, and comes back with the same types.
    Tensors are copied as they are written; memory formats are not kept. Raises `BadInput` for what cannot be stored
    and `CheckpointNotWritten` for what could not be written; in both cases nothing is left behind.
    """
    check_step_and_keep(step, keep)
    contents = encode_contents(step, model=model, state=state, ema=ema, holes=fill is not None)
    target = write(Path(folder), contents, fill=fill)
    prune(Path(folder), step, keep, best)
    return target


def check_step_and_keep(step: int, keep: int | None) -> None:
    """Raise `BadInput` unless these are valid arguments of `save`."""
    if step < 0 or (keep is not None and keep < 1):
        raise BadInput(
            f"Checkpoint at step={step} with keep={keep}: steps count from 0, and at least 1 checkpoint is kept."
        )


def encode_contents(
    step: int, *, model: Mapping[str, Tensor], state: Mapping[str, Any], ema: Mapping[str, Tensor] | None, holes: bool
) -> CheckpointContents:
    """Divide the arguments of `save` among the files, without copying tensors. ``holes``: allow meta tensors."""
    stored, aliases = _deduplicate_tensors(model)
    structure, tensors = encode(state)
    files = {MODEL_FILE: stored, STATE_FILE: tensors}
    for content in files.values():
        check_storable(content, holes=holes)
    if ema is not None:
        files[EMA_FILE] = {name: ema[name] for name in stored}
    return CheckpointContents(step, files, encode_json({"names": list(model), "aliases": aliases, "state": structure}))


def write(folder: Path, contents: CheckpointContents, *, fill: Callable[[Holes], None] | None = None) -> Path:
    """Write a checkpoint into ``folder`` as `save` does, but remove no other."""
    step, tensors, document = contents
    with publish(folder, step) as writing:
        if fill is None:
            files = {name: write_tensors(writing / name, content) for name, content in tensors.items()}
        else:
            write_with_holes({writing / name: content for name, content in tensors.items()}, fill)
            files = {name: sync_file(writing / name) for name in tensors}
        files[STRUCTURE_FILE] = write_bytes(writing / STRUCTURE_FILE, [memoryview(document)])
        write_bytes(writing / MANIFEST_FILE, [memoryview(encode_manifest(step, files))])
        if fill is None:  # otherwise the checksums are those of a read-back
            verify(writing, step)
    return get_checkpoint_path(folder, step)


@contextlib.contextmanager
def publish(folder: Path, step: int) -> Iterator[Path]:
    """Yield a hidden folder that becomes the checkpoint of ``step`` if the block succeeds, and is removed otherwise.

    OSError and `DamagedFile`, also from the block, are raised as `CheckpointNotWritten`.
    """
    target = get_checkpoint_path(folder, step)
    writing = folder / f".writing-{target.name}-{uuid.uuid4().hex[:8]}"
    try:
        if _is_foreign(target):
            raise OSError(f"{target.name} is there already, and manyhands has not written it")
        _make_folder(folder)
        _remove_leftovers(folder)
        writing.mkdir()
        yield writing
        _fsync_folder(writing)
        _rename_into_place(writing, target)
    except (OSError, DamagedFile) as e:
        reason = (e.strerror or str(e)) if isinstance(e, OSError) else f"reading it back failed: {e}"
        raise make_not_written_error(folder, step, reason) from e
    finally:
        shutil.rmtree(writing, ignore_errors=True)


def make_not_written_error(folder: Path, step: int, reason: str) -> CheckpointNotWritten:
    """Build the error for a checkpoint that could not be written to ``folder``."""
    error = CheckpointNotWritten(
        f"The checkpoint of step {step} was not written to {folder}: {reason}. Older checkpoints are untouched. "
        "Free some space, or choose another folder with --out."
    )
    error.reason = reason
    return error


def check_model_storable(model: torch.nn.Module) -> None:
    """Raise the `BadInput` that `save` would raise for the model's state or for one of its buffers."""
    check_storable(_deduplicate_tensors(model.state_dict())[0])
    check_storable(dict(model.named_buffers()))


def load_newest(folder: Path, *, lazy: bool = False) -> Checkpoint:
    """Load the newest checkpoint in ``folder`` that matches its manifest; damaged ones are skipped and named."""
    folder = Path(folder)
    skipped: list[tuple[Path, str]] = []
    for _, path in list_checkpoints(folder):
        try:
            checkpoint = load(path, lazy=lazy)
        except DamagedFile as e:
            logger.warning("this checkpoint is damaged and skipped: %s", e)
            skipped.append((path, str(e)))
        else:
            return replace(checkpoint, skipped=tuple(skipped))
    if skipped:
        reasons = "\n".join(f"  {reason}" for _, reason in skipped)
        raise DamagedFile(f"All checkpoints in {folder} are damaged, so there is nothing to resume from:\n{reasons}")
    raise BadInput(
        f"There is no checkpoint in {folder} to resume from: it has no folder with a name like step-00000000. "
        "Start without --resume, or name the folder of the run that is to be continued."
    )


def get_checkpoint_path(folder: Path, step: int) -> Path:
    """Return the folder of a step's checkpoint."""
    return folder / _format_folder_name(step)


def hash_manifest(path: Path) -> str:
    """Return the SHA-256 of a checkpoint's manifest, which lists all file hashes and so identifies the checkpoint."""
    with report_damage(path):
        return compute_checksum(path / MANIFEST_FILE).sha256


def read_state_keys(path: Path) -> set[str] | None:
    """Return the top-level keys of a checkpoint's state without verifying it; None if they cannot be read."""
    try:
        get_regular_file_size(path, STRUCTURE_FILE)
        return set(json.loads((path / STRUCTURE_FILE).read_bytes())["state"])
    except OSError, DamagedFile, ValueError, LookupError, TypeError, RecursionError:
        return None


def load_matching(path: Path, manifest: str, *, lazy: bool = False) -> Checkpoint:
    """Load the checkpoint in ``path`` after checking that its `hash_manifest` equals the one that rank 0 computed."""
    if hash_manifest(path) != manifest:
        raise DamagedFile(f"{path}: differs from what rank 0 reads there. All ranks have to use the same folder")
    return load(path, lazy=lazy)


def load(path: Path, *, lazy: bool = False) -> Checkpoint:
    """Verify and load the checkpoint in the folder ``path``; raise `DamagedFile` if it is corrupt.

    ``lazy``: weights are mapped when they are looked up, and the state of the optimizer and of the ranks has a
    `StoredTensor` in the place of each tensor.
    """
    step = parse_step(path)
    with report_damage(path):
        verify(path, step)
        document = json.loads((path / STRUCTURE_FILE).read_bytes())
        if lazy:
            return _open_lazily(path, step, document)
        # safetensors maps the file; a copy stays what was verified, even if the file changes later.
        stored = {name: tensor.clone() for name, tensor in load_file(path / MODEL_FILE).items()}
        tensors = {name: tensor.clone() for name, tensor in load_file(path / STATE_FILE).items()}
        aliases = document["aliases"]
        model = {name: stored[aliases.get(name, name)] for name in document["names"]}
        ema = None
        if EMA_FILE in read_manifest(path, step):
            averaged = load_file(path / EMA_FILE)
            ema = {name: averaged[aliases.get(name, name)].clone() for name in document["names"]}
        return Checkpoint(step, model, decode(document["state"], tensors), path, ema=ema)


@contextlib.contextmanager
def report_damage(path: Path) -> Iterator[None]:
    """Raise `DamagedFile` for an error in reading or parsing the checkpoint in ``path``."""
    try:
        yield
    except DamagedFile:
        raise
    except OSError as e:
        raise DamagedFile(f"{path}: cannot be read: {e.strerror or e}") from e
    except (SafetensorError, BadInput, ValueError, LookupError, TypeError, AttributeError, RecursionError) as e:
        raise DamagedFile(f"{path}: does not have the form of a checkpoint: {type(e).__name__}: {e}") from e


def _open_lazily(path: Path, step: int, document: Mapping[str, Any]) -> Checkpoint:
    def open_weights(file: str) -> MappedTensors:
        stored = list_stored_tensors([path / file])
        return MappedTensors({name: stored[document["aliases"].get(name, name)] for name in document["names"]})

    tensors: dict[str, Any] = {
        key: stored if key.startswith(("optimizer/", "ranks/")) else stored.map().clone()
        for key, stored in list_stored_tensors([path / STATE_FILE]).items()
    }
    ema = open_weights(EMA_FILE) if EMA_FILE in read_manifest(path, step) else None
    return Checkpoint(step, open_weights(MODEL_FILE), decode(document["state"], tensors), path, ema=ema)


def _deduplicate_tensors(model: Mapping[str, Any]) -> tuple[dict[str, Tensor], dict[str, str]]:
    """Return the distinct tensors of a state dict, and a map from each tied name to the name that is stored."""
    stored: dict[str, Tensor] = {}
    aliases: dict[str, str] = {}
    first_names: dict[Any, str] = {}
    for name, tensor in model.items():
        if not isinstance(tensor, Tensor) or name == RESERVED_TENSOR_NAME:
            raise BadInput(
                f"Model entry {name!r} is a {type(tensor).__name__}: a model is stored as named tensors. Extra state "
                "belongs with the training state."
            )
        memory = (
            (tensor.data_ptr(), tensor.shape, tensor.stride(), tensor.dtype, tensor.device)
            if _has_address(tensor)
            else (id(tensor) if tensor.is_meta else name)
        )
        if first_names.setdefault(memory, name) == name:
            stored[name] = tensor
        else:
            aliases[name] = first_names[memory]
    return stored, aliases


def _has_address(tensor: Tensor) -> bool:
    """Return whether a tensor's address identifies it; other tensors are either empty or rejected later."""
    return tensor.layout is torch.strided and not tensor.is_meta and tensor.numel() > 0


def _format_folder_name(step: int) -> str:
    return f"step-{step:08d}"


def list_checkpoints(folder: Path) -> list[tuple[int, Path]]:
    """Return ``(step, path)`` for each checkpoint, newest first; a ``.replaced`` folder follows its replacement."""
    entries = []
    for path in folder.iterdir() if folder.is_dir() else ():
        match = _FOLDER_PATTERN.fullmatch(path.name)
        if match and path.name.startswith(_format_folder_name(int(match[1]))):
            entries.append((int(match[1]), match[2] is None, path))
    return [(step, path) for step, _, path in sorted(entries, reverse=True)]


def _is_foreign(path: Path) -> bool:
    """Return whether something with the name of a checkpoint is another program's."""
    try:
        names = os.listdir(path)
    except OSError:
        return os.path.isfile(path)
    return bool(names) and {MANIFEST_FILE, STATE_FILE}.isdisjoint(names)


def _rename_into_place(writing: Path, target: Path) -> None:
    if not os.path.lexists(target):
        file_system.retry_while_open(writing.rename, target)
        _fsync_folder(target.parent)
        return
    # A folder cannot be renamed onto a full one. Between the two renames the old one still counts as a checkpoint.
    replaced = target.with_name(target.name + ".replaced")
    _discard(replaced)
    file_system.retry_while_open(target.rename, replaced)
    file_system.retry_while_open(writing.rename, target)
    _fsync_folder(target.parent)
    _discard(replaced)


def prune(folder: Path, step: int, keep: int | None, best: int | None) -> None:
    """Remove checkpoints up to ``step``, except the best and the newest ``keep``; later ones are another attempt's."""
    if keep is None:
        return
    candidates = [(at, path) for at, path in list_checkpoints(folder) if at <= step and not _is_foreign(path)]
    for path in [path for saved_step, path in candidates[keep:] if saved_step != best]:
        try:
            _discard(path)
        except OSError as e:
            logger.warning("The old checkpoint %s could not be removed: %s", path, e.strerror or e)


def link_best(out: Path, step: int) -> None:
    """Make ``best`` in the run's folder ``out`` a link to the checkpoint of ``step``, if that exists."""
    best_folder = get_checkpoint_path(out / "checkpoints", step)
    if not best_folder.is_dir():  # the run began without keep_best
        return
    try:
        file_system.link_folder(out / "best", best_folder)
    except OSError as e:
        logger.warning("the link %s to %s cannot be created: %s", out / "best", best_folder, e.strerror or e)


def parse_step(path: Path) -> int:
    """Return the step in the name of a checkpoint's folder; raise `BadInput` for any other name."""
    match = _FOLDER_PATTERN.fullmatch(path.name)
    if match is None:
        raise BadInput(f"{path} is no checkpoint: checkpoints are folders with names like step-00000123.")
    return int(match[1])


def _remove_leftovers(folder: Path) -> None:
    """Remove the temporary checkpoint folders that a crashed run left behind while writing or deleting them."""
    for path in folder.iterdir():
        if _LEFTOVER_PATTERN.fullmatch(path.name):
            if path.is_dir() and not path.is_symlink():
                shutil.rmtree(path)
            else:
                path.unlink()


def _discard(path: Path) -> None:
    """Remove a checkpoint. It is renamed first, so that a crash cannot leave a partial one."""
    if not os.path.lexists(path):
        return
    if path.is_symlink() or not path.is_dir():
        path.unlink()
        return
    removing = path.with_name(f".removing-{path.name}-{uuid.uuid4().hex[:8]}")
    file_system.retry_while_open(path.rename, removing)
    shutil.rmtree(removing)


def _make_folder(folder: Path) -> None:
    if not folder.is_dir():
        folder.mkdir(parents=True, exist_ok=True)
        _fsync_folder(folder.parent)


def _fsync_folder(folder: Path) -> None:
    if system.IS_WINDOWS:  # it cannot open a folder
        return
    descriptor = os.open(folder, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    except OSError as e:
        # Some network file systems cannot sync a folder; they order renames themselves.
        if e.errno not in (errno.EINVAL, errno.ENOTSUP):
            raise
    finally:
        os.close(descriptor)


def encode_json(value: Any) -> bytes:
    """Return ``value`` as JSON; raise `BadInput` if it has no such form."""
    try:
        return json.dumps(value, allow_nan=False, indent=1).encode()
    except (ValueError, RecursionError) as e:
        raise BadInput(f"The state cannot be written as JSON: {e}") from e


def encode_manifest(step: int, files: Mapping[str, FileChecksum]) -> bytes:
    """Return the content of the manifest of a step's checkpoint."""
    sums = {name: asdict(files[name]) for name in sorted(files)}
    return encode_json({"format": FORMAT, "version": VERSION, "step": step, "files": sums})


def verify(path: Path, step: int) -> None:
    """Check every file of the checkpoint folder ``path`` against its manifest; raises `DamagedFile`, or OSError."""
    if not stat.S_ISDIR(path.lstat().st_mode):
        raise DamagedFile(f"{path}: is a link or a file, not a folder")
    for name, expected in read_manifest(path, step).items():
        size_B = get_regular_file_size(path, name)
        if size_B != expected.size_B:
            raise DamagedFile(f"{path}: {name} holds {size_B} bytes, but its manifest says {expected.size_B}")
        if compute_checksum(path / name) != expected:
            raise DamagedFile(f"{path}: {name} does not match the SHA-256 in its manifest")


def read_manifest(path: Path, step: int) -> dict[str, FileChecksum]:
    """Return the files that a manifest lists. It must re-encode to the same bytes, to detect flipped bits."""
    if get_regular_file_size(path, MANIFEST_FILE) > _MAX_MANIFEST_B:
        raise DamagedFile(f"{path}: {MANIFEST_FILE} is too large to be a manifest")
    raw = (path / MANIFEST_FILE).read_bytes()
    try:
        content = json.loads(raw)
        files = {name: FileChecksum(**entry) for name, entry in content["files"].items()}
        written_at, version = content["step"], content["version"]
        canonical = encode_manifest(written_at, files) == raw
    except (ValueError, LookupError, TypeError, AttributeError, RecursionError, BadInput) as e:
        raise DamagedFile(f"{path}: {MANIFEST_FILE} cannot be read") from e
    if isinstance(version, int) and version > VERSION:
        raise DamagedFile(
            f"{path}: has version {version}; this manyhands reads up to {VERSION}, so a newer manyhands is needed"
        )
    if not canonical:
        raise DamagedFile(f"{path}: {MANIFEST_FILE} was changed after it was written")
    if written_at != step:
        raise DamagedFile(f"{path}: {MANIFEST_FILE} belongs to step {written_at}")
    for name in files:
        if not _FILE_NAME_PATTERN.fullmatch(name):
            raise DamagedFile(f"{path}: {MANIFEST_FILE} names {name!r}, which is not a plain file name")
    if absent := {MODEL_FILE, STATE_FILE, STRUCTURE_FILE} - files.keys():
        raise DamagedFile(f"{path}: {MANIFEST_FILE} does not name {', '.join(sorted(absent))}")
    return files


def get_regular_file_size(path: Path, name: str) -> int:
    """Return the size of a file of the checkpoint in ``path``; raise `DamagedFile` unless it is a plain file."""
    try:
        status = (path / name).lstat()
    except FileNotFoundError:
        raise DamagedFile(f"{path}: {name} is missing") from None
    if not stat.S_ISREG(status.st_mode):
        raise DamagedFile(f"{path}: {name} is a link or something else that is not a plain file")
    return status.st_size
