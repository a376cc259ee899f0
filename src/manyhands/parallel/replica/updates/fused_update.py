"""SGD, Adam and AdamW updates by torch's fused kernels, which a device-side flag can cancel. One kernel call updates a
contiguous range of parameters.

Results equal those of the optimizer with ``fused=True``, and those without it up to rounding.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor

from manyhands._internal.torch_compat.kernels import HAS_FUSED_UPDATES, fused_adam_, fused_adamw_, fused_sgd_
from manyhands.parallel.interfaces import Piece, StateSlice
from manyhands.parallel.replica.updates.slice_update import ParameterSpan
from manyhands.parallel.replica.updates.vector_update import ParameterRun, VectorUpdate
from manyhands.tasks.optim.update_rules import UpdateRule, adam_, find_local_rule, sgd_


def find_fused_rule(optimizer: torch.optim.Optimizer, piece: Piece) -> UpdateRule | None:
    """Return a flat buffer's update rule if it has a fused kernel and the user has not set
    ``fused=False``, else None.
    """
    if not HAS_FUSED_UPDATES or optimizer.param_groups[piece.group].get("fused") is False:
        return None
    rule = find_local_rule(optimizer, piece.group, fused=True)
    return rule if rule is not None and rule.apply in (sgd_, adam_) else None


class FusedUpdate(VectorUpdate):
    """An optimizer update by fused kernels that changes nothing while the device flag ``found_inf`` is 1. Adam's step
    count is therefore kept on the device.
    """

    def __init__(
        self,
        optimizer: torch.optim.Optimizer,
        rule: UpdateRule,
        piece: Piece,
        spans: Sequence[ParameterSpan],
        lo: int,
        hi: int,
        found_inf: Tensor,
    ) -> None:
        super().__init__(optimizer, rule, piece, spans, lo, hi)
        self._found_inf = found_inf
        self._steps: dict[ParameterRun, Tensor] = {}

    def _is_plain(self, group: dict[str, Any]) -> bool:
        return False  # an addition cannot be stopped

    def _split_into_chunks(self, run: ParameterRun) -> None:
        run.parts = [self._part(run, run.start, run.stop)]

    def _update(self, run: ParameterRun, group: dict[str, Any]) -> None:
        ((flat, grad, state),) = run.parts
        options = {name: group[name] for name in ("lr", "weight_decay", "maximize")} | {"found_inf": self._found_inf}
        if self._is_sgd:
            # Without dampening, the first step is like any other from a momentum of zero.
            first = bool(state and group["dampening"] and not run.past.steps)
            options |= {name: group[name] for name in ("momentum", "dampening", "nesterov")}
            fused_sgd_([flat], [grad], state, is_first_step=first, **options)
            if state and not (first and self._found_inf.item()):
                run.past.steps = 1
            return
        if run not in self._steps:
            self._steps[run] = torch.full_like(self._found_inf, run.past.steps)
        steps = self._steps[run].add_(1).sub_(self._found_inf)
        options |= {"beta1": group["betas"][0], "beta2": group["betas"][1], "eps": group["eps"]}
        kernel = fused_adamw_ if group.get("decoupled_weight_decay") else fused_adam_
        kernel([flat], [grad], state[:1], state[1:2], state[2:], [steps], amsgrad=group["amsgrad"], **options)

    def _read_steps(self) -> None:
        for run, steps in self._steps.items():
            run.past.steps = int(steps)
        self._steps.clear()

    def _build_runs(self) -> list[ParameterRun]:
        self._read_steps()
        return super()._build_runs()

    def state(self) -> list[StateSlice]:
        self._read_steps()
        return super().state()

    def load(self, state: Sequence[StateSlice]) -> None:
        self._read_steps()
        super().load(state)
