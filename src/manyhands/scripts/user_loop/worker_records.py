"""The calls by which a script records its training: checkpoints, metrics and times."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import Tensor

from manyhands.scripts.user_loop import checkpoints
from manyhands.scripts.user_loop.interruption import save_interrupted
from manyhands.scripts.user_loop.prepare import PreparedObjects
from manyhands.scripts.user_loop.progress import LoopProgress
from manyhands.scripts.user_loop.run import signals
from manyhands.scripts.user_loop.step_times import LoopReport
from manyhands.scripts.user_loop.worker_collectives import WorkerCollectives


class WorkerRecords(WorkerCollectives):
    """The methods of `LoopWorker` that save, load and report."""

    device: torch.device
    _prepared: PreparedObjects
    _progress: LoopProgress

    def _begin_records(self) -> None:
        self._saves = checkpoints.SaveHistory(out=self._progress.out)
        self._sent_before_B = self._count_sent_B()

    def save(self, folder: str | os.PathLike[str], /, *, keep: int | None = 3, **values: Any) -> Path:
        """Write a checkpoint of all that was prepared, the random states and the strategy's state. Collective.

        ``values`` are saved with it, and `load` returns them. The newest ``keep`` checkpoints stay in the folder (None:
        all). Gradients are not saved, so call it after a step. Returns the checkpoint's own folder.
        """
        self._check_open("save")
        return self._save(folder, values, keep)

    def _save(self, folder: str | os.PathLike[str], values: dict[str, Any], keep: int | None) -> Path:
        self._prepared.unprepared.check_saved()
        with self._progress.pause_for_save():
            path = checkpoints.save(
                self.coordinator,
                self._prepared.others,
                Path(folder),
                values,
                str(self.device),
                keep,
                resumed=bool(self._progress.resumed_step),
                history=self._saves,
                is_requested=not self.closed,
            )
        for passes in self.coordinator.loaders:
            passes.note_save()
        self._progress.note_save(os.fspath(folder), path)
        return path

    def load(self, folder: str | os.PathLike[str], *, missing_ok: bool = False) -> dict[str, Any]:
        """Continue from the newest checkpoint in ``folder``, on any number of workers; return its values. Collective.

        The next pass over a loader begins where the saved one stood. With ``missing_ok``, a folder without a checkpoint
        changes nothing. Of a checkpoint of `mh.train`, only the weights are loaded, and no values are returned.
        """
        self._check_open("load")
        self._prepared.unprepared.release_models()
        others = self._prepared.others
        step_before = self.coordinator.step
        values = checkpoints.load(
            self.coordinator, others, Path(folder), str(self.device), missing_ok=missing_ok, history=self._saves
        )
        self._sent_before_B = self._count_sent_B()
        has_changed_step = self.coordinator.step != step_before
        self._progress.note_load(
            os.fspath(folder), self._count_epochs(), has_changed_step=has_changed_step, missing_ok=missing_ok
        )
        return values

    def _save_interrupted(self) -> bool:
        return signals.interrupted.is_set() and save_interrupted(
            self.coordinator, self._saves, self._progress.saved_step, lambda folder: self._save(folder, {}, None)
        )

    def log(self, **values: Any) -> None:
        """Log worker 0's metrics for this step to ``metrics.jsonl`` and TensorBoard, in `join`'s folder ``out``."""
        self._check_open("log")
        if not self.is_main:
            return
        plain: dict[str, Any] = {
            name: x.tolist() if isinstance(x, Tensor | np.generic | np.ndarray) else x for name, x in values.items()
        }
        self._progress.log_metrics(plain)

    def report(self) -> LoopReport:
        """Return a breakdown of this worker's step time, with advice: ``print(worker.report())``."""
        steps = self.coordinator.step - (self._progress.resumed_step or 0)
        sent_B = self._count_sent_B() - self._sent_before_B
        return LoopReport(
            strategy=str(self.plan.strategy),
            workers=self._comm.size - len(self._comm.lost_ranks),
            transport=self.plan.transport,
            steps=self.coordinator.step,
            global_batch=self.coordinator.global_batch,
            sent_B_per_step=sent_B / max(steps, 1),
            **self.coordinator.times.summarize(),
        )

    def _count_epochs(self) -> int:
        loaders = self.coordinator.loaders[self._prepared.first_loader :]
        return max((passes.epoch + passes.is_over for passes in loaders), default=0)

    def _count_sent_B(self) -> int:
        return sum(self._comm.counters.sent_B(purpose) for purpose in ("step", "cut"))
