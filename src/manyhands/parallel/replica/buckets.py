"""Report final gradients during backward, in buckets worth sending (Li et al. 2020, arXiv:2006.15704, §3.2.3).

Backward reaches the last layers first, so buckets are formed from the end of the flat gradient. Every worker announces
them in that order, even if backward finishes them in another, because exchanges are matched by their order.
"""

from collections.abc import Mapping, Sequence

import torch
from torch import Tensor

from manyhands.engine.tape import FactorListener, observe_gradient
from manyhands.parallel.interfaces import BUCKET_B, GradientReadyHook, Piece
from manyhands.parallel.replica.updates.slice_update import ParameterSpan


def split_into_buckets(
    pieces: Sequence[Piece], spans: Sequence[Sequence[ParameterSpan]], bucket_B: int = BUCKET_B
) -> list[tuple[int, int, int]]:
    """Return buckets ``(piece, lo, hi)`` of at least ``bucket_B`` that end at parameter bounds, in reverse order."""
    buckets = []
    for i in reversed(range(len(pieces))):
        hi, itemsize = pieces[i].flat.numel(), pieces[i].flat.element_size()
        for s in reversed(spans[i]):
            if (hi - s.start) * itemsize >= bucket_B or s.start == 0:
                buckets.append((i, s.start, hi))
                hi = s.start
    return buckets


class BucketNotifier:
    """Calls a hook during the backward pass whenever all gradients of the next bucket have been computed."""

    def __init__(
        self, buckets: Mapping[tuple[int, int, int], Sequence[Tensor]], listener: FactorListener | None = None
    ) -> None:
        self._buckets = list(buckets)
        self._bucket_of = {id(x): b for b, parameters in enumerate(buckets.values()) for x in parameters}
        self._parameters_in = list(map(len, buckets.values()))
        self._ready: GradientReadyHook | None = None
        self._waiting: list[int] = []
        self._done = 0
        self._loss_and_count: tuple[Tensor | float, float] | None = None
        for parameters in buckets.values():
            for parameter in parameters:
                observe_gradient(parameter, self._on_gradient, is_early=True, listener=listener)

    def begin(self, ready: GradientReadyHook) -> None:
        """Start a step that reports finished gradient buckets to ``ready``; none is reported before `last_pass`."""
        self._ready, self._done, self._loss_and_count = ready, 0, None
        self._waiting = list(self._parameters_in)

    def last_pass(self, loss: Tensor, count: float) -> None:
        """Start reporting finished buckets, because the next backward pass is the last one of this step."""
        self._dtype = loss.dtype
        # Inside a native backward pass, a result of its step cannot be read.
        self._loss_and_count = (loss.item() if loss.is_cpu else loss, count)

    def _on_gradient(self, parameter: Tensor) -> None:
        if self._loss_and_count is None:
            return
        self._waiting[self._bucket_of[id(parameter)]] -= 1
        while self._done < len(self._buckets) and self._waiting[self._done] == 0:
            self._announce()

    def finish(self, loss: Tensor, count: float) -> None:
        """Report the gradient buckets that backward did not complete, due to unused parameters or an empty batch."""
        self._loss_and_count = (loss, count)
        while self._done < len(self._buckets):
            self._announce()
        self._loss_and_count = None

    def _announce(self) -> None:
        assert self._ready is not None
        assert self._loss_and_count is not None
        i, lo, hi = self._buckets[self._done]
        self._done += 1
        loss, count = self._loss_and_count
        self._ready(i, lo, hi, loss if isinstance(loss, Tensor) else torch.tensor(loss, dtype=self._dtype), count)
