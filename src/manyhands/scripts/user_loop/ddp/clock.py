"""Times the steps of a script with `DistributedDataParallel` on several machines, for `communication.payoff`."""

from __future__ import annotations

import sys
import time

from torch.optim.optimizer import register_optimizer_step_post_hook, register_optimizer_step_pre_hook

from manyhands.communication.communicator import Communicator
from manyhands.communication.payoff import PayoffMeter, RunShape


class ScriptClock:
    """A step lasts from one exchange of the script's first model to the next. Those of other models are part of it."""

    def __init__(self) -> None:
        self.meter: PayoffMeter | None = None
        #: In the present step.
        self.exchange_s = self._update_s = 0.0
        self._owner = 0
        self._began_s = 0.0

    def end_step(self, owner: object, comm: Communicator, period: int = 1) -> None:
        """Note that a model's hook has ended a step. Its ranks exchange once in a ``period`` of steps."""
        if self.meter is None and comm.overlaps:
            self._owner = id(owner)
            self.meter = PayoffMeter(comm, RunShape(period), lambda text: sys.stderr.write(f"manyhands: {text}\n"))
            register_optimizer_step_pre_hook(lambda *_: self._add_update(-1))
            register_optimizer_step_post_hook(lambda *_: self._add_update(1))
        elif self.meter is not None and id(owner) == self._owner:
            step_s = time.perf_counter() - self._began_s
            is_whole = 0 <= self._update_s <= step_s - self.exchange_s  # not if the pass is an optimizer's closure
            self.meter.add_step(step_s, step_s - self.exchange_s, self._update_s * is_whole)
        else:
            return
        self._began_s, self.exchange_s, self._update_s = time.perf_counter(), 0.0, 0.0

    def _add_update(self, sign: int) -> None:
        self._update_s += sign * time.perf_counter()
