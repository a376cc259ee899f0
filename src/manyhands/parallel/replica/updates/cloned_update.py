"""Updates a slice by a clone of the user's optimizer, which gets one tensor for each parameter in the slice."""

import copy
import dataclasses
from collections import defaultdict
from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor

from manyhands._internal.torch_compat.optimizers import set_lbfgs_parameters
from manyhands.parallel.interfaces import Piece, StateSlice
from manyhands.parallel.replica.updates.slice_update import (
    ParameterSpan,
    SliceOptimizer,
    flatten_in_memory_order,
    pack,
    view_as_parameter,
)

#: Prefix of the keys of state that the optimizer keeps for a whole group; it is saved with each parameter.
GROUP_KEY_PREFIX = "group."


class ClonedUpdate(SliceOptimizer):
    """Updates a slice of a flat buffer with a clone of the user's optimizer, which gets one tensor per parameter."""

    def __init__(
        self, optimizer: torch.optim.Optimizer, piece: Piece, spans: Sequence[ParameterSpan], lo: int, hi: int
    ) -> None:
        super().__init__(optimizer, piece, spans, lo, hi)
        self._parts: list[torch.nn.Parameter] = []
        # copy.copy loses what Optimizer.__getstate__ leaves out: LBFGS's _params and a subclass's own attributes.
        clone = object.__new__(type(optimizer))
        clone.__dict__.update(optimizer.__dict__)
        clone.__dict__.pop("step", None)  # a schedule has wrapped the step of the user's own optimizer
        clone.state = defaultdict(dict)
        for s in self._spans:
            start, stop = s.intersect(lo, hi)
            whole = (start, stop) == (s.start, s.stop)
            view = piece.flat[start:stop]
            # A whole parameter keeps its shape, because optimizers that are not element by element depend on it.
            self._parts.append(torch.nn.Parameter(view_as_parameter(view, s.parameter) if whole else view))
        options = {key: value for key, value in optimizer.param_groups[piece.group].items() if key != "params"}
        self._known_options = copy.deepcopy(options)
        clone.param_groups = [{**copy.deepcopy(options), "params": self._parts}]
        if isinstance(clone, torch.optim.LBFGS):
            set_lbfgs_parameters(clone, self._parts)
        self._clone = clone
        self._has_modes = has_modes(clone)
        self._load_initial_state()

    def __call__(self, gradients: Sequence[Tensor] | None = None) -> None:
        self.piece.entries = None  # an optimizer may write to gradients
        self._copy_changed_options()
        for i, (s, part) in enumerate(zip(self._spans, self._parts, strict=True)):
            if s.unused:
                part.grad = None
            elif gradients is not None:
                part.grad = gradients[i]
            elif part.grad is None:
                start, stop = s.intersect(self.lo, self.hi)
                grad = self.piece.grad[start:stop]
                part.grad = view_as_parameter(grad, s.parameter) if part.shape == s.parameter.shape else grad
        # Optimizers like LBFGS need a closure; it computes nothing, as this step's gradient is there already.
        self._clone.step(_no_closure)

    def use_eval_weights(self) -> bool:
        """Call the optimizer's ``eval()`` if it has one, as schedule-free optimizers do; return whether it has one."""
        if self._has_modes:
            self._clone.eval()  # type: ignore[attr-defined]
        return self._has_modes

    def use_train_weights(self) -> None:
        if self._has_modes:
            self._clone.train()  # type: ignore[attr-defined]

    def _copy_changed_options(self) -> None:
        """Copy options that have changed in the user's own group, such as a scheduled learning rate, to the clone's.

        Values that the clone itself has put into its group stay.
        """
        clone_group = self._clone.param_groups[0]
        for key, value in self._changed_options(self._master.param_groups[self.piece.group]).items():
            clone_group[key], self._known_options[key] = copy.deepcopy(value), copy.deepcopy(value)

    def _changed_options(self, group: dict[str, Any]) -> dict[str, Any]:
        """Return the options of ``group`` that differ from those last copied to the clone."""
        known = self._known_options
        return {k: v for k, v in group.items() if k != "params" and (k not in known or not _is_equal(v, known[k]))}

    def state(self) -> list[StateSlice]:
        result: list[StateSlice] = []
        own_options = self._changed_options(self._clone.param_groups[0])  # the clone has put them there
        for s, part in zip(self._spans, self._parts, strict=True):
            start, stop = s.intersect(self.lo, self.hi)
            for key, value in own_options.items():
                result.extend(
                    StateSlice(s.name, k, -1, -1, x) for k, x in pack(f"{GROUP_KEY_PREFIX}{key}", value).items()
                )
            for key, value in self._clone.state.get(part, {}).items():
                if isinstance(value, Tensor) and value.shape == part.shape and value.dim() > 0:
                    values = flatten_in_memory_order(value, part)
                    result.append(StateSlice(s.name, key, start - s.start, stop - s.start, values))
                elif isinstance(value, Tensor) and value.dim() == 0:
                    result.append(StateSlice(s.name, key, -1, -1, value))
                else:
                    result.extend(StateSlice(s.name, k, -1, -1, x) for k, x in pack(key, value).items())
        return result

    def _load_whole(self, i: int, key: str, value: Any) -> None:
        if key.startswith(GROUP_KEY_PREFIX):
            self._clone.param_groups[0][key.removeprefix(GROUP_KEY_PREFIX)] = value
            return
        part, group = self._parts[i], self._clone.param_groups[0]
        # As in torch's `load_state_dict`: only a step count stays on the host, unless kernels read it.
        if isinstance(value, Tensor) and (key != "step" or group.get("fused") or group.get("capturable")):
            value = value.to(part.device)
        self._clone.state[part][key] = value

    def _load_values(self, i: int, key: str, lo: int, hi: int, values: Tensor) -> None:
        part = self._parts[i]
        state = self._clone.state[part]
        if key not in state:
            state[key] = torch.zeros_like(part, dtype=values.dtype, memory_format=torch.preserve_format)
        flatten_in_memory_order(state[key], part)[lo:hi] = values


class OptimizerState(ClonedUpdate):
    """An adapter that saves and loads the user's optimizer's own state for a flat buffer; it performs no updates."""

    def __init__(self, optimizer: torch.optim.Optimizer, piece: Piece, spans: Sequence[ParameterSpan]) -> None:
        SliceOptimizer.__init__(self, optimizer, piece, spans, 0, piece.flat.numel())
        self._clone, self._parts = optimizer, [s.parameter for s in self._spans]
        self._known_options = optimizer.param_groups[0]

    def load(self, state: Sequence[StateSlice]) -> None:
        """Replace the optimizer's state for this flat buffer; parameters that ``state`` omits are reset."""
        state = [dataclasses.replace(s, values=s.values.clone()) for s in state if s.key != "used"]
        for part in self._parts:
            self._clone.state.pop(part, None)
        if isinstance(self._clone, torch.optim.Adagrad) and self._parts:  # it has state before its first step
            first = self._clone.defaults["initial_accumulator_value"]
            self._clone.state.update(torch.optim.Adagrad(self._parts, initial_accumulator_value=first).state)
        super().load(state)


def _no_closure() -> Any:
    return torch.zeros(())


def has_modes(optimizer: torch.optim.Optimizer) -> bool:
    """Return whether the optimizer has separate weights for training and evaluation, to be switched between."""
    return all(callable(getattr(optimizer, name, None)) for name in ("train", "eval"))


def _is_equal(a: Any, b: Any) -> bool:
    if a is b:
        return True
    if isinstance(a, Tensor) or isinstance(b, Tensor):
        return isinstance(a, Tensor) and isinstance(b, Tensor) and torch.equal(a, b)
    return type(a) is type(b) and bool(a == b)
