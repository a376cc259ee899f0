"""Notices a script that trains without a prepared optimizer: its workers would never exchange anything."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator

from torch.optim import Optimizer
from torch.optim.optimizer import register_optimizer_step_pre_hook

from manyhands.errors import BadInput
from manyhands.own_loop.coordinator import Coordinator

PREPARE = "`model, optimizer, loader = worker.prepare(model, optimizer, loader)`"


@contextlib.contextmanager
def watched(coordinator: Coordinator) -> Iterator[None]:
    """Inside, a step on divided data is refused until an optimizer is prepared. Others may be a warm-up, and warn."""

    def warn(what: str) -> None:
        if coordinator.comm.rank == 0:
            coordinator.warn_once(
                "unprepared", f"{what}, so workers exchange no gradients. Before the loop, add {PREPARE}"
            )

    def before_step(optimizer: Optimizer, *_: object) -> None:
        if coordinator.alone:
            return
        what = f"{type(optimizer).__name__}.step() is called, but no optimizer is prepared"
        if coordinator.loaders:
            raise BadInput(f"{what}: each worker would learn from its part of the data alone. Use {PREPARE}.")
        warn(what)

    with coordinator.until_prepared as hooks:  # no longer: with a hook, slices are not updated as flat vectors
        hooks.enter_context(register_optimizer_step_pre_hook(before_step))
        yield
    if not coordinator.learners and any(p.grad is not None for model in coordinator.models for p in model.parameters()):
        warn("the script has computed gradients, but no optimizer is prepared")
