"""Updates of a slice of the parameters by any torch optimizer that works element by element.

Workers that share an update each update a slice ``[lo, hi)`` of a flat buffer and hold optimizer state only for it, so
that all workers together hold one copy (Rajbhandari et al. 2020, ZeRO stage 1, arXiv:1910.02054). There are two ways:

    vector_update    a rule on flat vectors updates many parameters at once; for torch's element-by-element optimizers
    cloned_update    a clone of any other optimizer gets the slice as one tensor per model parameter it touches

Both read hyperparameters from the user's own optimizer at every update, so learning-rate schedules work on that one.

Guarantee: identical to calling ``optimizer.step()`` on the whole parameters, for element-by-element optimizers.
A parameter whose gradient no worker has computed in a step is skipped, as torch skips ``grad=None``. With a parameter
server, and where workers do not step together, a parameter that was reached once is updated with a zero gradient.
"""

import copy
import json
from abc import ABC, abstractmethod
from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor

from manyhands.errors import BadInput
from manyhands.parallel.interfaces import Piece, StateSlice

#: Suffixes of keys: a value as JSON (its tensors follow, numbered); a value that cannot be stored; a number in older
#: files.
PACKED_SUFFIX, UNSTORABLE_SUFFIX, _NUMBER_SUFFIX = ":packed", ":lost", ":number"


@dataclass(eq=False)
class ParameterSpan:
    """Where a model parameter lies in its flat buffer: elements ``[start, stop)`` of ``flat``, in memory order."""

    name: str
    parameter: torch.nn.Parameter
    start: int
    stop: int
    unused: bool = False  # no worker has had a gradient for it yet

    def intersect(self, lo: int, hi: int) -> tuple[int, int]:
        """Return the bounds of this parameter's overlap with ``[lo, hi)``; empty if start ≥ stop."""
        return max(lo, self.start), min(hi, self.stop)


class SliceOptimizer(ABC):
    """Updates elements ``[lo, hi)`` of one flat buffer with the optimizer of one parameter group."""

    def __init__(
        self, optimizer: torch.optim.Optimizer, piece: Piece, spans: Sequence[ParameterSpan], lo: int, hi: int
    ) -> None:
        self.piece, self.lo, self.hi = piece, lo, hi
        self._master = optimizer
        self._spans = [s for s in spans if s.intersect(lo, hi)[0] < s.intersect(lo, hi)[1]]

    @abstractmethod
    def __call__(self, gradients: Sequence[Tensor] | None = None) -> None:
        """Take one optimizer step, using the flat buffer's gradient or ``gradients`` (one per parameter, in order)."""

    @abstractmethod
    def state(self) -> list[StateSlice]:
        """Return the optimizer state of this slice, per parameter and under torch's names."""

    def use_eval_weights(self) -> bool:
        """Switch to the weights for evaluation; return whether they differ from the trained ones."""
        return False

    def use_train_weights(self) -> None:  # noqa: B027 - most have nothing to do
        """Switch back to the weights that are trained."""

    def refresh_unused(self) -> None:  # noqa: B027
        """Handle a change in the set of parameters that are in use."""

    def load(self, state: Sequence[StateSlice]) -> None:
        """Load the optimizer state of this slice from ``state``, which may have been saved with other slice bounds."""
        by_name = defaultdict(list)
        for part in state:
            by_name[part.parameter].append(part)
        for i, s in enumerate(self._spans):
            saved = by_name[s.name]
            if not saved:
                continue
            start, stop = s.intersect(self.lo, self.hi)
            whole = {part.key: part.values for part in saved if part.lo == -1 or PACKED_SUFFIX in part.key}
            if "step" not in whole or whole["step"] > 0:  # Adagrad has state before its first step
                s.unused = False
            for key, value in unpack_parameter_state(s.name, whole, self.piece.flat.device).items():
                self._load_whole(i, key, value)
            for part in saved:
                lo, hi = max(start, s.start + part.lo), min(stop, s.start + part.hi)
                if part.key not in whole and lo < hi:
                    values = part.values.reshape(-1)[lo - s.start - part.lo : hi - s.start - part.lo]
                    self._load_values(i, part.key, lo - start, hi - start, values)

    def _load_initial_state(self) -> None:
        """Copy this slice's part of the state that the optimizer has before its first step (Adagrad does)."""
        for i, s in enumerate(self._spans):
            start, stop = s.intersect(self.lo, self.hi)
            for key, value in self._master.state.get(s.parameter, {}).items():
                if isinstance(value, Tensor) and value.shape == s.parameter.shape and value.dim() > 0:
                    flat = flatten_in_memory_order(value, s.parameter)
                    self._load_values(i, key, 0, stop - start, flat[start - s.start : stop - s.start])
                else:
                    self._load_whole(i, key, value.clone() if isinstance(value, Tensor) else copy.copy(value))

    @abstractmethod
    def _load_whole(self, i: int, key: str, value: Any) -> None:
        """Load state that belongs to the ``i``-th parameter as a whole."""

    @abstractmethod
    def _load_values(self, i: int, key: str, lo: int, hi: int, values: Tensor) -> None:
        """Load state of elements ``[lo, hi)`` of this slice's part of the ``i``-th parameter."""


def get_dense_strides(parameter: Tensor) -> tuple[int, ...]:
    """Return the strides of a parameter's view into a flat vector: its own if they fill memory densely, else
    contiguous.
    """
    dense = sorted((st, n) for st, n in zip(parameter.stride(), parameter.shape, strict=True) if n > 1)
    expected = 1
    for stride, extent in dense:
        if stride != expected:
            return torch.empty(parameter.shape, device="meta").stride()
        expected *= extent
    return parameter.stride()


def view_as_parameter(flat: Tensor, parameter: Tensor) -> Tensor:
    """Return a view of ``flat``, which is as long as the parameter, in the parameter's shape."""
    return flat.as_strided(parameter.shape, get_dense_strides(parameter), flat.storage_offset())


def flatten_in_memory_order(value: Tensor, like: Tensor) -> Tensor:
    """Flatten ``value`` in the memory order of ``like``; the result is a view if their strides are equal."""
    if value.stride() == like.stride():
        return value.as_strided((value.numel(),), (1,), value.storage_offset())
    flat = torch.empty(value.numel(), dtype=value.dtype, device=value.device)
    flat.as_strided(like.shape, get_dense_strides(like)).copy_(value)
    return flat


# -- state packing -----------------------------------------------------------------------------------------------------
# Encodes optimizer state such as Python numbers and LBFGS's lists as tensors, so that checkpoints can store it.


def pack(key: str, value: Any) -> dict[str, Tensor]:
    """Encode ``value`` as tensors; a value that cannot be stored is replaced by a marker."""
    tensors: list[Tensor] = []
    try:
        text = json.dumps(_jsonable(value, tensors)).encode()
    except TypeError, RecursionError:
        return {f"{key}{UNSTORABLE_SUFFIX}": torch.ones(())}
    return {
        f"{key}{PACKED_SUFFIX}": torch.frombuffer(bytearray(text), dtype=torch.uint8),
        **{f"{key}{PACKED_SUFFIX}.{n}": x for n, x in enumerate(tensors)},
    }


def _jsonable(value: Any, tensors: list[Tensor]) -> Any:
    if isinstance(value, Tensor):
        tensors.append(value)
        return {"tensor": len(tensors) - 1}
    if value is None or type(value) in (bool, int, float, str):
        return value
    if type(value) is list:
        return [_jsonable(v, tensors) for v in value]
    if type(value) is tuple:
        return {"tuple": [_jsonable(v, tensors) for v in value]}
    if type(value) is dict and all(type(k) in (bool, int, float, str) or k is None for k in value):
        return {"dict": [[k, _jsonable(v, tensors)] for k, v in value.items()]}
    raise TypeError(type(value).__name__)


def _unpack(key: str, values: Mapping[str, Tensor], device: torch.device) -> Any:
    def unpack(value: Any) -> Any:
        if isinstance(value, list):
            return [unpack(v) for v in value]
        if not isinstance(value, dict):
            return value
        if "tensor" in value:
            x = values[f"{key}.{value['tensor']}"].clone()
            return x.to(device) if x.dim() else x
        if "tuple" in value:
            return tuple(unpack(v) for v in value["tuple"])
        return {k: unpack(v) for k, v in value["dict"]}

    return unpack(json.loads(bytes(values[key].tolist())))


def unpack_parameter_state(parameter: str, saved: Mapping[str, Tensor], device: torch.device) -> dict[str, Any]:
    """Return the saved state that belongs to a parameter as a whole, by key, in the optimizer's own form."""
    values: dict[str, Any] = {}
    for key, tensor in saved.items():
        if key.endswith(UNSTORABLE_SUFFIX):
            raise BadInput(
                f"The optimizer's {key.removesuffix(UNSTORABLE_SUFFIX)} of parameter {parameter} could not be stored, "
                "so an exact resume is not possible. Only tensors, numbers, text, lists, tuples and dicts can be "
                "stored."
            )
        if key.endswith(PACKED_SUFFIX):
            values[key.removesuffix(PACKED_SUFFIX)] = _unpack(key, saved, device)
        elif key.endswith(_NUMBER_SUFFIX):
            values[key.removesuffix(_NUMBER_SUFFIX)] = tensor.item()
        elif PACKED_SUFFIX not in key:
            values[key] = tensor.clone()
    return values
