"""What the supervisor knows of a run's checkpoints, from the notices of its ranks (`launch.hosts.restart`)."""

from __future__ import annotations

import os
import shlex
from dataclasses import dataclass, field
from typing import NamedTuple

from manyhands.launch.hosts.events import RankNotice
from manyhands.launch.hosts.job import HostJob


class SavedStep(NamedTuple):
    """The newest checkpoint of a run, in a folder that is named as the ranks name it."""

    step: int
    folder: str


@dataclass
class SavedWork:
    """The checkpoints that all attempts of a command have written, and the folders from which the ranks continue."""

    job: HostJob
    newest: SavedStep | None = None
    #: The highest step that this command has saved in each folder.
    steps: dict[str, int] = field(default_factory=dict)
    #: The folders of `mh.train`, which continues from them by itself.
    run_folders: set[str] = field(default_factory=set)
    #: The folders that a script has given to ``worker.load``.
    loaded_folders: set[str] = field(default_factory=set)

    def record(self, notice: RankNotice) -> bool:
        """Take note of what a rank has saved or loaded; return whether it has saved a step that none had before."""
        if notice.kind not in ("training", "loaded", "saved") or notice.values.get("folder") is None:
            return False
        folder = os.path.normpath(notice.values["folder"])
        step: int = notice.values["step"]
        if notice.kind != "saved":
            (self.run_folders if notice.kind == "training" else self.loaded_folders).add(folder)
            if step and not self.steps:
                self.newest = SavedStep(step, folder)
            return False
        self.newest = SavedStep(step, folder)
        is_new = step > self.steps.get(folder, -1)
        self.steps[folder] = max(step, self.steps.get(folder, -1))
        return is_new

    def is_resumable(self, folder: str) -> bool:
        """Return whether the ranks are known to continue from ``folder`` when they are started again."""
        return os.path.normpath(folder) in self.run_folders | self.loaded_folders

    @property
    def is_abandoned(self) -> bool:
        """Whether there are checkpoints, but none in a folder that the ranks have been seen to continue from."""
        return bool(self.steps) and not any(map(self.is_resumable, self.steps))

    def describe_start(self) -> str:
        """Return from where a restart continues, as the end of a sentence."""
        if self.is_abandoned:
            return "if the script now loads its checkpoint"
        if self.newest is not None:
            return "from its newest checkpoint"
        if self.job.command == "run":
            return "from the script's beginning, with the files that it has written"
        if self.job.out is None:
            return "from the beginning, because it has no --out"
        return "from the beginning, because there is no checkpoint yet"

    def describe_newest(self, hosts: str) -> str:
        """Return sentences on the newest checkpoint, which ``hosts`` have, and how to continue; empty without one."""
        if self.newest is None:
            return ""
        step, folder = self.newest
        where = f"The last checkpoint is step {step} in {folder}, on {hosts}."
        if self.is_abandoned:
            line = f"worker.load({folder!r}, missing_ok=True)"
            return f"{where} To continue, add `{line}` after worker.prepare(), and repeat the command."
        flag = ["--resume"] * (self.job.command == "train" and "--resume" not in self.job.arguments)
        words = ["manyhands", self.job.command, "--hosts", self.job.hosts, *flag, *self.job.arguments]
        return f"{where} To continue: {shlex.join(words)}"
