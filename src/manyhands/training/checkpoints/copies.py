"""Give every host's folder a copy of each checkpoint, so that any host can continue the run without a shared disk.

The first keeper (`host_folders`) that has room writes the checkpoint, and streams its files to the others. Each of them
verifies what it has written against the manifest, renames it into place, and only then removes older checkpoints. So a
kill at any moment leaves each host its old or its new checkpoint. A folder that cannot be written affects no other.

Cost: training waits until the writer has sent the checkpoint once to each other folder. Of the logs, only new lines are
sent. All functions are collective, and return the reasons of failures by rank.
"""

import contextlib
import hashlib
import os
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

from manyhands._internal.files import atomic_path
from manyhands.errors import DamagedFile
from manyhands.training.checkpoints import checkpoint
from manyhands.training.checkpoints.byte_stream import ByteStream
from manyhands.training.checkpoints.checkpoint import (
    MANIFEST_FILE,
    CheckpointContents,
    CheckpointNotWritten,
    read_manifest,
    verify,
)
from manyhands.training.checkpoints.host_folders import HostFolders, join_distinct
from manyhands.training.checkpoints.parts import PartWriter
from manyhands.training.checkpoints.tensor_file import CHUNK_B, write_bytes
from manyhands.training.json_collectives import broadcast_value


class WriteOutcome(NamedTuple):
    """The result of `write_on_one_host`, the same on all ranks."""

    step: int
    writer: int | None  # None: no host could write it
    errors: dict[int, str]  # of the keepers that could not

    def make_error(self, folders: HostFolders) -> CheckpointNotWritten:
        """Build the error for a checkpoint that no host has written."""
        reasons = join_distinct(f"{reason} on {folders.hosts[rank]}" for rank, reason in sorted(self.errors.items()))
        return checkpoint.make_not_written_error(Path(str(folders.paths[0]), "checkpoints"), self.step, reasons)


def write_on_one_host(
    folders: HostFolders, contents: CheckpointContents | None, parts: PartWriter | None = None, *, problem: str = ""
) -> WriteOutcome:
    """Write rank 0's ``contents`` into the first folder that takes them. ``parts`` fills their placeholders.

    A keeper that passes a ``problem`` counts as failed.
    """
    comm = folders.comm
    steps, problems = zip(*folders.all_gather([contents and contents.step, problem]), strict=True)
    errors = folders.errors | {rank: text for rank, text in enumerate(problems) if text}
    for writer in [rank for rank in folders.writers if rank not in errors]:
        own, filler, reason = contents, parts, ""
        if writer != 0:
            filler, tensors = (parts or PartWriter(comm)).delegate(contents.tensors if contents else {}, writer)
            own = CheckpointContents(
                steps[0], tensors, broadcast_value(comm, contents and contents.document.decode()).encode()
            )
        if own is not None and comm.rank == writer:
            try:
                checkpoint.write(folders.own / "checkpoints", own, fill=None if filler is None else filler.fill)
            except CheckpointNotWritten as e:
                reason = e.reason
        if filler is not None:
            filler.finish()
        if not (reason := broadcast_value(comm, reason, first=writer)):
            return WriteOutcome(steps[0], writer, errors)
        errors[writer] = reason
    return WriteOutcome(steps[0], None, errors)


def copy_to_other_hosts(
    folders: HostFolders, written: WriteOutcome, *, keep: int | None, best: int | None = None
) -> dict[int, str]:
    """Copy a new checkpoint to the other folders; each that has it then keeps what `checkpoint.save` would keep."""
    source, step = written.writer, written.step
    assert source is not None
    targets = [rank for rank in folders.writers if rank != source and rank not in written.errors]
    errors = written.errors | copy_step(folders, step, source=source, targets=targets)
    targets = [rank for rank in targets if rank not in errors]
    if folders.comm.rank in (source, *targets):
        checkpoint.prune(folders.own / "checkpoints", step, keep, best)
    if best is not None and best != step:
        errors |= copy_if_missing(folders, best, source=source, targets=targets)
    return errors


def copy_if_missing(folders: HostFolders, step: int, *, source: int, targets: Collection[int]) -> dict[int, str]:
    """Copy the checkpoint of ``step``, if ``source`` has it, to those ``targets`` whose manifest differs."""
    own = None
    if folders.comm.rank in (source, *targets):
        with contextlib.suppress(DamagedFile):
            own = checkpoint.hash_manifest(checkpoint.get_checkpoint_path(folders.own / "checkpoints", step))
    hashes = folders.all_gather(own)
    lacking = [rank for rank in targets if hashes[source] not in (None, hashes[rank])]
    return copy_step(folders, step, source=source, targets=lacking)


def copy_step(folders: HostFolders, step: int, *, source: int, targets: Collection[int]) -> dict[int, str]:
    """Copy the checkpoint of ``step`` from the folder of ``source`` to those of the ``targets``."""
    path = checkpoint.get_checkpoint_path(Path(folders.paths[source] or "", "checkpoints"), step)
    into = folders.own / "checkpoints" if folders.comm.rank in targets else None
    return copy_checkpoint(folders, path, into, source=source, targets=targets)


def copy_checkpoint(
    folders: HostFolders, path: Path, into: Path | None, *, source: int, targets: Collection[int]
) -> dict[int, str]:
    """Copy the checkpoint that ``source`` has at ``path`` into each target's folder ``into``, atomically."""
    if not targets:
        return {}
    comm, step, sizes_B, reason = folders.comm, checkpoint.parse_step(path), {}, ""
    if comm.rank == source:
        with contextlib.suppress(OSError, DamagedFile):  # the targets will find files missing
            sizes_B = {name: (path / name).stat().st_size for name in (MANIFEST_FILE, *read_manifest(path, step))}
    sizes_B = broadcast_value(comm, sizes_B, first=source)
    blocks = _read_ranges((path / name, 0, size_B) for name, size_B in sizes_B.items())
    stream = ByteStream(comm, blocks, source=source, targets=targets)
    if into is not None:
        try:
            with checkpoint.publish(into, step) as writing:
                for name, size_B in sizes_B.items():
                    write_bytes(writing / name, stream.read(size_B))
                verify(writing, step)
        except CheckpointNotWritten as e:
            reason = e.reason
    stream.finish()
    return folders.gather_errors(reason)


def copy_files(
    folders: HostFolders, names: Sequence[str], *, source: int, skip: Collection[int] = ()
) -> dict[int, str]:
    """Replace the files ``names`` in the other folders, except those of ``skip``, by the ones that ``source`` has.

    Each is replaced atomically. If all folders have a beginning of the file, only the rest is sent.
    """
    comm, reason = folders.comm, ""
    targets = [rank for rank in folders.writers if rank != source and rank not in skip]
    if not targets:
        return {}
    is_target = comm.rank in targets
    present = folders.all_gather({name: _hash_file(folders.own / name) for name in names} if is_target else {})
    ranges = _find_new_ranges(folders.own, names, [present[rank] for rank in targets]) if comm.rank == source else {}
    if not (ranges := broadcast_value(comm, ranges, first=source)):
        return {}
    blocks = _read_ranges((folders.own / name, lo, hi) for name, (lo, hi) in ranges.items())
    stream = ByteStream(comm, blocks, source=source, targets=targets)
    try:
        for name, (lo, hi) in ranges.items() if is_target else ():
            with atomic_path(folders.own / name) as new_path, open(new_path, "xb") as file:
                file.writelines(_read_ranges([(folders.own / name, 0, lo)]))
                file.writelines(stream.read(hi - lo))
                if file.tell() != hi:
                    raise OSError(f"{name} changed while it was copied")
    except OSError as e:
        reason = e.strerror or str(e)
    stream.finish()
    return folders.gather_errors(reason)


def _find_new_ranges(
    folder: Path, names: Sequence[str], others: Sequence[Mapping[str, Sequence[int | str] | None]]
) -> dict[str, tuple[int, int]]:
    """Return the range of each file in ``folder`` that some other folder lacks, given their `_hash_file`."""
    ranges = {}
    for name in [name for name in names if os.path.isfile(folder / name)]:
        size_B = os.path.getsize(folder / name)
        copies = {tuple(other[name] or (-1, "")) for other in others}
        common_B = min(int(copy[0]) if copy == _hash_file(folder / name, int(copy[0])) else -1 for copy in copies)
        if common_B != size_B:
            ranges[name] = (max(common_B, 0), size_B)
    return ranges


def _hash_file(path: Path, size_B: int | None = None) -> tuple[int, str] | None:
    """Return the length and SHA-256 of a file, or of its first ``size_B`` bytes; None if there is no such file."""
    if not os.path.isfile(path):
        return None
    digest, length_B = hashlib.sha256(), 0
    for block in _read_ranges([(path, 0, os.path.getsize(path) if size_B is None else size_B)]):
        digest.update(block)
        length_B += len(block)
    return length_B, digest.hexdigest()


def _read_ranges(ranges: Iterable[tuple[Path, int, int]]) -> Iterator[bytes]:
    """Yield the bytes from ``lo`` to ``hi`` of each ``(path, lo, hi)``; end early at a file that does not have them."""
    with contextlib.suppress(OSError):
        for path, lo, hi in ranges:
            with open(path, "rb") as file:
                file.seek(lo)
                while (left_B := hi - file.tell()) > 0:
                    if not (block := file.read(min(left_B, CHUNK_B))):
                        return
                    yield block
