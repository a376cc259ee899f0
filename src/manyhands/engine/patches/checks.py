"""Compares what a native update or clipping has written with what torch computes on copies.

Both treat each element alone, so a large model is checked on every n-th element, which takes little memory.
"""

import inspect
import logging
from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer

from manyhands._internal.comparison import is_close
from manyhands._internal.torch_times import TorchTime
from manyhands.engine.kernels.bindings.tensor_list import is_dense_anywhere
from manyhands.engine.tape.defer.weights import has_concurrent_writers

log = logging.getLogger(__name__)

#: The first call is checked, and from there on each that multiplies the count by this.
CHECK_FACTOR = 4
MAX_SAMPLED_ELEMENTS = 2**20
#: The part of torch's time for the update of a tensor that does not grow with its elements.
TENSOR_S = 3e-5
_FLOAT32 = torch.finfo(torch.float32)


class ElementSample:
    """The same elements of any dense tensors that are laid out like ``tensors``."""

    def __init__(self, tensors: Iterable[Tensor]) -> None:
        self.stride = (1 + sum(x.numel() for x in tensors) // MAX_SAMPLED_ELEMENTS) | 1  # odd, to meet all lanes

    def select(self, x: Tensor) -> Tensor:
        """Return a view of those elements."""
        return x.detach().as_strided([x.numel()], [1])[:: self.stride] if x.dim() else x.detach()

    def check(self, pairs: Sequence[tuple[Tensor, Tensor]], befores: Iterable[Tensor], subject: str) -> bool:
        """Return whether tensors have changed as torch has changed their samples. If not, `correct` them."""
        if all(is_same_change(self.select(x), y, before) for (x, y), before in zip(pairs, befores, strict=True)):
            return True
        self.correct(pairs, subject)
        return False

    def correct(self, pairs: Iterable[tuple[Tensor, Tensor]], subject: str) -> None:
        """After a difference, give tensors torch's values if the sample has all of them, and warn."""
        if is_whole := self.stride == 1:
            for x, expected in pairs:
                self.select(x).copy_(expected)
        outcome = "has corrected that call" if is_whole else "cannot correct that call"
        log.warning("the native %s differs from torch's. PyTorch %s, and computes all later ones", subject, outcome)


def is_same_change(actual: Tensor, expected: Tensor, before: Tensor) -> bool:
    """Return whether two tensors have moved alike from their values ``before``, which may be much larger."""
    if torch.equal(actual, expected):
        return True
    rounding = _FLOAT32.eps * float(before.nan_to_num(0.0, 0.0, 0.0).double().norm()) + _FLOAT32.tiny * before.numel()
    return is_close(actual - before, expected - before, floor=rounding)


class UpdateCheck:
    """A copy of an optimizer just before its native update, without the parameters that others write."""

    def __init__(self, optimizer: Optimizer) -> None:
        self._optimizer = optimizer
        groups = optimizer.param_groups
        trained = [p for group in groups for p in group["params"] if p.grad is not None]
        self._sample = ElementSample(trained)
        self._copies = {
            p: self._copy(p) for p in trained if not ((p.is_cpu and p.is_shared()) or has_concurrent_writers(p))
        }
        self._twin = twin = object.__new__(type(optimizer))
        vars(twin).update(vars(optimizer), state=defaultdict(dict))
        twin.param_groups = [
            {**group, "params": [self._copies[p] for p in group["params"] if p in self._copies]} for group in groups
        ]
        for p, copy in self._copies.items():
            copy.grad = self._copy(p.grad)
            twin.state[copy] = {
                key: self._copy(x) for key, x in optimizer.state.get(p, {}).items() if is_dense_anywhere(x)
            }

    def _copy(self, x: Any) -> Tensor:
        return self._sample.select(x).clone()

    def agrees(self, step: Callable[..., Any]) -> bool:
        """After the update, return whether torch's ``step`` gives the copy the same parameters and state."""
        before = {copy: copy.clone() for _, copy in self._list_pairs()}
        self._update_twin(step)
        pairs, zero = self._list_pairs(), torch.zeros(())
        befores = [before.get(copy, zero) for _, copy in pairs]
        return self._sample.check(pairs, befores, f"update of {type(self._twin).__name__}")

    def measure(self, step: Callable[..., Any], torch_time: TorchTime) -> None:
        """After `agrees`, time further updates of the copy, and note what torch would take for the whole update."""
        torch_time.measure(lambda: self._update_twin(step), scale=self._extrapolate_s)

    def _extrapolate_s(self, time_s: float) -> float:
        return time_s + (self._sample.stride - 1) * max(time_s - len(self._copies) * TENSOR_S, time_s / 16)

    @torch.no_grad()
    def _update_twin(self, step: Callable[..., Any]) -> None:
        inspect.unwrap(step)(self._twin)

    def _list_pairs(self) -> list[tuple[Tensor, Tensor]]:
        pairs = list(self._copies.items())
        for p, copy in self._copies.items():
            pairs += [(self._optimizer.state[p][key], x) for key, x in self._twin.state[copy].items()]
        return pairs
