"""Tell which run a checkpoint belongs to, and which of two checkpoints is the newer one.

Steps alone do not tell. A host that was cut off may hold step 100, while the others have resumed from step 90 and
saved step 95. So a checkpoint records its run's id, and when and from which step each attempt of that run began. The
newest checkpoint is the highest step of the latest attempt. An attempt's time is made later than that of the attempt
which it continues, so clocks that differ decide only between attempts that know nothing of each other.
"""

import hashlib
import json
import time
import uuid
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from manyhands._internal.state_tree import decode
from manyhands.errors import BadInput, DamagedFile
from manyhands.launch.hosts.events import read_attempt
from manyhands.training.checkpoints import checkpoint
from manyhands.training.checkpoints.checkpoint import STRUCTURE_FILE, get_regular_file_size, read_manifest
from manyhands.training.checkpoints.schema import Lineage


def begin_lineage() -> Lineage:
    """Return the lineage of a new run. All attempts of one command with ``--hosts`` are the same run."""
    attempt = read_attempt()
    run = attempt.command_id if attempt is not None and attempt.command_id else uuid.uuid4().hex
    return {"run": run, "times_ms": [_get_start_ms(0)], "steps": [0]}


def continue_lineage(loaded: checkpoint.Checkpoint) -> Lineage:
    """Return the lineage of an attempt that resumes from a checkpoint."""
    earlier: Lineage = loaded.state.get("lineage") or _infer_lineage(checkpoint.hash_manifest(loaded.path))
    times_ms = [*earlier["times_ms"], _get_start_ms(earlier["times_ms"][-1])]
    return {"run": earlier["run"], "times_ms": times_ms, "steps": [*earlier["steps"], loaded.step]}


def branch_lineage(own: Lineage, found: Sequence[CheckpointEntry]) -> Lineage:
    """Return the lineage for a further folder into which a training saves, such as one for its best weights.

    It continues the run of a ``found`` checkpoint that the same training has written, and otherwise begins a new one.
    """
    ours = (entry.lineage["run"] for entry in found if entry.order[0] in own["times_ms"])
    *earlier_ms, start_ms = own["times_ms"]
    start_ms = max([start_ms, *(entry.order[0] + 1 for entry in found if entry.order[0] != start_ms)])
    return {"run": next(ours, begin_lineage()["run"]), "times_ms": [*earlier_ms, start_ms], "steps": own["steps"]}


def _get_start_ms(after_ms: int) -> int:
    attempt = read_attempt()  # the supervisor's clock is the same for all attempts
    return max((attempt and attempt.started_ms) or time.time_ns() // 10**6, after_ms + 1)


def _infer_lineage(manifest_hash: str) -> Lineage:
    """Return the lineage of a checkpoint from before lineages were recorded: it is the beginning of a run."""
    return {"run": manifest_hash, "times_ms": [0], "steps": [0]}


@dataclass(frozen=True, kw_only=True)
class CheckpointEntry:
    """A checkpoint in a folder, whose tensors have not been verified yet."""

    name: str
    step: int
    manifest_hash: str
    lineage: Lineage

    @property
    def order(self) -> tuple[int, int]:
        """The key by which newer checkpoints sort after older ones."""
        return self.lineage["times_ms"][-1], self.step

    def is_abandoned_by(self, newest: CheckpointEntry) -> bool:
        """Return whether this is an older checkpoint from which ``newest`` does not descend."""
        if self.order >= newest.order:
            return False
        if self.lineage["run"] != newest.lineage["run"]:
            return self.step > newest.step
        last_steps = dict(zip(newest.lineage["times_ms"], [*newest.lineage["steps"][1:], newest.step], strict=True))
        return self.step > last_steps.get(self.lineage["times_ms"][-1], -1)


def list_entries(folder: Path) -> tuple[list[CheckpointEntry], list[tuple[int, str]]]:
    """Return the checkpoints in ``folder``, newest first, and the step and problem of each unreadable one."""
    entries, damaged = [], []
    try:
        found = checkpoint.list_checkpoints(folder)
    except OSError:
        found = []
    for step, path in found:
        try:
            entries.append(read_entry(path))
        except DamagedFile as e:
            damaged.append((step, str(e)))
    return sorted(entries, key=lambda entry: entry.order, reverse=True), damaged


def read_entry(path: Path) -> CheckpointEntry:
    """Describe the checkpoint in ``path``; raise `DamagedFile` if its manifest or its JSON file is damaged."""
    with checkpoint.report_damage(path):
        step = checkpoint.parse_step(path)
        expected = read_manifest(path, step)[STRUCTURE_FILE]
        get_regular_file_size(path, STRUCTURE_FILE)
        document = (path / STRUCTURE_FILE).read_bytes()
        if hashlib.sha256(document).hexdigest() != expected.sha256:
            raise DamagedFile(f"{path}: {STRUCTURE_FILE} does not match the SHA-256 in its manifest")
        stored = decode(json.loads(document)["state"].get("lineage"), {})
    manifest_hash = checkpoint.hash_manifest(path)
    lineage = stored or _infer_lineage(manifest_hash)
    return CheckpointEntry(name=path.name, step=step, manifest_hash=manifest_hash, lineage=lineage)


def check_one_run(
    entries: Sequence[Sequence[CheckpointEntry]], hosts: Sequence[str], paths: Sequence[str | None]
) -> None:
    """Raise `BadInput` unless the first of each rank's ``entries`` belongs to the same run."""
    first_ranks: dict[str, int] = {}
    for rank, own in enumerate(entries):
        if own:
            first_ranks.setdefault(own[0].lineage["run"], rank)
    if len(first_ranks) > 1:
        runs = [f"{paths[rank]} on {hosts[rank]} ({entries[rank][0].name})" for rank in first_ranks.values()]
        raise BadInput(
            f"The hosts hold different runs: {', '.join(runs)}. Move away the folders of all but the one to continue."
        )
