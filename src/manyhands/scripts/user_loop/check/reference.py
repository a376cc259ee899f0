"""Makes a script run as plain PyTorch for reference: `worker.prepare` returns its arguments unchanged."""

from __future__ import annotations

import os
from collections.abc import Callable
from pathlib import Path
from typing import Any

from torch.optim import Optimizer

from manyhands.scripts.user_loop.check.patching import Call, list_callers, wrap
from manyhands.scripts.user_loop.worker import LoopWorker


class PlainReference:
    """Patches `LoopWorker` so that a script trains as plain PyTorch, as the reference for `manyhands check`.

    ``count_steps`` counts an optimizer's steps. ``give_up`` gets the reason if the script needs the real ``prepare``.
    """

    def __init__(self, count_steps: Callable[[Optimizer], int], give_up: Callable[[str], None]) -> None:
        self._count_steps = count_steps
        self._give_up = give_up
        self._first_optimizer: Optimizer | None = None
        self._has_saved = False

    def install(self) -> None:
        """Permanently replace the `LoopWorker` methods that prepare, save, load, release and count steps and epochs."""
        wrap(LoopWorker, "prepare", self._prepare)
        wrap(LoopWorker, "save", self._save)
        wrap(LoopWorker, "load", self._load)
        wrap(LoopWorker, "forget", lambda *_: None)
        wrap(LoopWorker, "reset", self._start_over)
        for name, getter in (("step", self._get_step), ("epoch", self._get_epoch)):
            setattr(LoopWorker, name, property(getter))

    def _prepare(self, _: Call, worker: LoopWorker, *objects: Any, example: Any = None) -> Any:
        if worker.plan.micro_batches > 1:
            self._give_up("it asks for micro_batches")
        if any(module.startswith("manyhands.integrations") for module in list_callers()):
            self._give_up("it trains through manyhands.integrations")
        if self._first_optimizer is None:
            self._first_optimizer = next((x for x in objects if isinstance(x, Optimizer)), None)
        return objects[0] if len(objects) == 1 else objects

    def _start_over(self, *_: object) -> None:
        self._first_optimizer = None

    def _get_step(self, _: LoopWorker) -> int:
        return 0 if self._first_optimizer is None else self._count_steps(self._first_optimizer)

    def _get_epoch(self, worker: LoopWorker) -> int:
        if worker.step:
            self._give_up("it reads worker.epoch while it trains")
        return 0

    def _save(self, _: Call, worker: LoopWorker, folder: str | os.PathLike[str], /, **values: Any) -> Path:
        self._has_saved = True
        return Path(folder)

    def _load(self, _: Call, worker: LoopWorker, folder: str | os.PathLike[str], *, missing_ok: bool = False) -> Any:
        if self._has_saved or not missing_ok or any(Path(folder).glob("*")):
            self._give_up("it resumes with worker.load()")
        return {}
