"""Optimizer updates on flat vectors: adjacent parameters are updated together instead of one tensor at a time.

A *run* is a range of adjacent parameters with the same number of updates, usually the whole slice. What torch
keeps for each parameter, such as its count of steps, is kept once a run; `state` gives it per parameter, as torch does.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any

import torch
from torch import Tensor

from manyhands._internal.torch_compat.kernels import HAS_FUSED_UPDATES, fused_adam_, fused_adamw_, fused_sgd_
from manyhands.engine.kernels.bindings.updates import choose_fastest_update
from manyhands.parallel.interfaces import Piece, StateSlice
from manyhands.parallel.replica.updates.slice_update import ParameterSpan, SliceOptimizer, view_as_parameter
from manyhands.tasks.optim.update_rules import UpdateFunction, UpdateRule, adam_, find_local_rule, sgd_

#: Number of elements that torch updates at once, per thread. This was the fastest of 8192 to a million on one core, for
#: AdamW, Adadelta, RAdam and Rprop.
CHUNK_NUMEL = 131072


def find_rule_for_buffer(optimizer: torch.optim.Optimizer, piece: Piece) -> UpdateRule | None:
    """Return the flat-vector update rule for a flat buffer, or None if the optimizer's own ``step`` must be used.

    Rules other than SGD's are for the CPU only: on other devices torch's own implementations round differently.
    """
    rule = find_local_rule(optimizer, piece.group)
    if rule is None or rule.apply is sgd_:
        return rule
    return rule if piece.flat.device.type == "cpu" and piece.flat.is_floating_point() else None


@dataclass(eq=False)
class _RunScalars:
    """The scalar optimizer state that a range of adjacent parameters shares: the step count and the rule's scalars."""

    steps: int = 0
    numbers: dict[str, Tensor] = field(default_factory=dict)

    def copy(self) -> _RunScalars:
        return _RunScalars(self.steps, {name: x.clone() for name, x in self.numbers.items()})

    def equals(self, other: _RunScalars) -> bool:
        same_keys = self.steps == other.steps and self.numbers.keys() == other.numbers.keys()
        return same_keys and all(torch.equal(x, other.numbers[name]) for name, x in self.numbers.items())


#: θ, g and state.
UpdateChunk = tuple[Tensor, Tensor, list[Tensor]]


@dataclass(eq=False)
class ParameterRun:
    """Adjacent parameters with equal scalar optimizer state: elements ``[start, stop)`` of a flat buffer, divided into
    chunks (``parts``) that are updated in turn.
    """

    start: int
    stop: int
    past: _RunScalars
    parts: list[UpdateChunk] = field(default_factory=list)
    apply: UpdateFunction = sgd_


class VectorUpdate(SliceOptimizer):
    """Updates a slice of a flat buffer with a flat-vector function that reproduces the torch optimizer's step."""

    def __init__(
        self,
        optimizer: torch.optim.Optimizer,
        rule: UpdateRule,
        piece: Piece,
        spans: Sequence[ParameterSpan],
        lo: int,
        hi: int,
    ) -> None:
        super().__init__(optimizer, piece, spans, lo, hi)
        self._rule = rule
        self._is_sgd = rule.apply is sgd_
        self._flat, self._grad = piece.flat[lo:hi], piece.grad[lo:hi]
        self._vectors: dict[str, Tensor] = {}  # by torch's names, each of the slice's length
        self._past: dict[str, _RunScalars] = {}  # by parameter; neighbors of one run share theirs
        self._runs: list[ParameterRun] | None = None  # None: to be computed again
        self._unused = {s.name for s in self._spans if s.unused}
        self._load_initial_state()

    def __call__(self, gradients: Sequence[Tensor] | None = None) -> None:
        group = self._master.param_groups[self.piece.group]
        if self._unused:
            self.refresh_unused()
        if self._is_sgd:
            if bool(group["momentum"]) != bool(self._rule.vectors):  # a schedule may set it
                self._rule = UpdateRule(sgd_, ("momentum_buffer",) if group["momentum"] else ())
                self._runs = None
            if self._is_plain(group):
                self._add_gradient(gradients, -group["lr"])
                return
        self.piece.entries = None
        if gradients is not None:
            for s, gradient in zip(self._spans, gradients, strict=True):
                view_as_parameter(self.piece.grad[s.start : s.stop], s.parameter).copy_(gradient)
        for run in self._build_runs() if self._runs is None else self._runs:
            self._update(run, group)

    def _update(self, run: ParameterRun, group: dict[str, Any]) -> None:
        if self._rule.vectors:  # otherwise nothing depends on the count, and torch's SGD has none
            run.past.steps += 1
        for flat, grad, state in run.parts:
            run.apply(flat, -grad if group["maximize"] else grad, state, run.past.steps, group)

    def refresh_unused(self) -> None:
        unused = {s.name for s in self._spans if s.unused}
        if unused != self._unused:
            self._unused, self._runs = unused, None

    def _build_runs(self) -> list[ParameterRun]:
        """Group the used parameters into contiguous ranges with equal step counts and scalar optimizer state."""
        for name in self._rule.vectors:
            if name not in self._vectors:
                self._vectors[name] = torch.zeros_like(self._flat)
        runs: list[ParameterRun] = []
        for s in self._spans:
            if s.unused:
                continue
            start, stop = s.intersect(self.lo, self.hi)
            past = self._past.get(s.name) or _RunScalars(
                numbers={name: _make_scalar(0.0) for name in self._rule.scalars}
            )
            if runs and runs[-1].stop == start and runs[-1].past.equals(past):
                runs[-1].stop = stop
            else:
                runs.append(ParameterRun(start, stop, past.copy()))
            self._past[s.name] = runs[-1].past
        for run in runs:
            self._split_into_chunks(run)
        self._runs = runs
        return runs

    def _split_into_chunks(self, run: ParameterRun) -> None:
        """Choose the fastest update function for a range of parameters, and split the range into chunks for it."""
        flat, grad, state = self._part(run, run.start, run.stop)
        run.apply = choose_fastest_update(self._rule.apply, [flat, grad, *state])
        # torch's operations create temporary vectors; those of small parts fit into a cache and take little memory.
        at_once = run.apply is not self._rule.apply or flat.is_cuda
        step = run.stop - run.start if at_once else CHUNK_NUMEL * torch.get_num_threads()
        run.parts = [self._part(run, lo, min(lo + step, run.stop)) for lo in range(run.start, run.stop, step)]

    def _part(self, run: ParameterRun, lo: int, hi: int) -> UpdateChunk:
        vectors = [self._vectors[name][lo - self.lo : hi - self.lo] for name in self._rule.vectors]
        numbers = [run.past.numbers[name] for name in self._rule.scalars]
        if lo > run.start:  # each part's update changes them, so every part needs its own copy
            numbers = [x.clone() for x in numbers]
        return self.piece.flat[lo:hi], self.piece.grad[lo:hi], [*vectors, *numbers]

    # -- plain SGD, which is a single torch operation --------------------------------------------------------------

    def _is_plain(self, group: dict[str, Any]) -> bool:
        """Return whether the SGD step is one scaled addition: no momentum, decay, maximize or unused parameters."""
        return group["momentum"] == group["weight_decay"] == 0 and not group["maximize"] and not self._unused

    def _add_gradient(self, gradients: Sequence[Tensor] | None, rate: float) -> None:
        """Add the gradient times ``rate`` to the parameters; only its nonzero entries, if these are known."""
        entries, flat = self.piece.entries, self.piece.flat
        if gradients is None and entries is not None and self.hi - self.lo == flat.numel():
            flat[entries] = flat[entries].add_(self.piece.grad[entries], alpha=rate)
            return
        self.piece.entries = None
        if gradients is None:
            self._flat.add_(self._grad, alpha=rate)
            return
        for s, gradient in zip(self._spans, gradients, strict=True):
            s.parameter.data.add_(gradient, alpha=rate)

    # -- state -----------------------------------------------------------------------------------------------------

    def state(self) -> list[StateSlice]:
        result = []
        for s in self._spans:
            past = self._past.get(s.name)
            if self._is_sgd and (past is None or past.steps == 0):
                if not s.unused:
                    # Only note that it is in use: after a resume weight decay goes on, with or without a gradient.
                    result.append(StateSlice(s.name, "used", -1, -1, torch.ones(())))
                continue
            if past is None:
                continue
            if not self._is_sgd:  # torch's SGD does not count steps
                result.append(StateSlice(s.name, "step", -1, -1, _make_scalar(float(past.steps))))
            result += [StateSlice(s.name, name, -1, -1, x) for name, x in past.numbers.items()]
            start, stop = s.intersect(self.lo, self.hi)
            for name, vector in self._vectors.items():
                values = vector[start - self.lo : stop - self.lo]
                if s.parameter.dim() == 0 and not self._is_sgd:  # state of a scalar parameter is a scalar
                    result.append(StateSlice(s.name, name, -1, -1, values[0]))
                else:
                    result.append(StateSlice(s.name, name, start - s.start, stop - s.start, values))
        return result

    def load(self, state: Sequence[StateSlice]) -> None:
        self._past = {name: past.copy() for name, past in self._past.items()}
        self._runs = None
        super().load(state)

    def _load_whole(self, i: int, key: str, value: Any) -> None:
        s = self._spans[i]
        if key == "used":
            return
        past = self._past.setdefault(s.name, _RunScalars())
        if key == "step":
            past.steps = int(value)
        elif key in self._rule.vectors:
            self._load_values(i, key, 0, 1, value.reshape(1))
        else:
            past.numbers[key] = _make_scalar(float(value))

    def _load_values(self, i: int, key: str, lo: int, hi: int, values: Tensor) -> None:
        s = self._spans[i]
        past = self._past.setdefault(s.name, _RunScalars())
        if self._is_sgd:
            past.steps = 1  # at least one, since the momentum buffer exists
        if key not in self._vectors:
            self._vectors[key] = torch.zeros_like(self._flat)
        start = s.intersect(self.lo, self.hi)[0] - self.lo
        self._vectors[key][start + lo : start + hi] = values


def _make_scalar(value: float) -> Tensor:
    """Return a scalar as torch's optimizers keep it: float64 only if that is the default dtype."""
    return torch.tensor(value, dtype=torch.float64 if torch.get_default_dtype() == torch.float64 else torch.float32)


# -- fused update ------------------------------------------------------------------------------------------------------
# SGD, Adam and AdamW updates by torch's fused kernels, which a device-side flag can cancel. One kernel call updates a
# contiguous range of parameters.
#
# Results equal those of the optimizer with ``fused=True``, and those without it up to rounding.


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
