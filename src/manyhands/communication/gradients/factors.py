"""Sends what a gradient is computed from, where that is much smaller, and lets each rank compute the others' gradients.

For a linear layer those are its input and its output's gradient (Zhang et al. 2017, arXiv:1706.03292). They reveal
samples, so a rank offers them only under ``synchronous(factors=True)``, and one that offers none sends none. Only a
native program can offer them.

A rank that records, checks or accumulates has none, and no rank may wait to find that out:

- In each step the ranks tell each other the signature of their offer, which covers the kernels, sizes and processor.
- Once all have had the same one in two steps in a row, they send factors in the following steps.
- If a rank then turns out to have another or none, all send those gradients whole at the end of that step.

Equal signatures promise equal bits. The ranks also compare their results in the first such step and each time that the
count has doubled, and send gradients from then on if those differ.
"""

import functools
import hashlib
from collections.abc import Mapping
from typing import Protocol

import torch
from torch import Tensor

from manyhands.communication.communicator import DeferredWork, Work, start_gather
from manyhands.communication.gradients.mean import StepMean, weigh_

#: The arithmetic that one thread does while a gigabit link sends a byte.
FLOPS_PER_B = 400
#: Factors are sent if they take at most `MAX_SHARE` of the gradient's traffic, until `MAX_MISSES` steps were in vain.
MAX_SHARE, MAX_MISSES = 2 / 3, 2
#: A cache line follows each payload. It is zero if the rank had nothing to send.
_TRAILER_B = 64


class Factors(Protocol):
    """What one gradient is computed from, in the present step."""

    @property
    def signature(self) -> str:
        """Equal on ranks whose `rebuild` gives the same bits."""

    @property
    def sizes(self) -> tuple[int, int, float]:
        """The bytes of the factors and of the gradient, and each thread's arithmetic in `rebuild`."""

    #: The bytes of the factors, once the gradient is final, if they were asked for.
    payload: Tensor

    def rebuild(self, payload: Tensor, gradient: Tensor) -> None:
        """Compute a flat gradient from any rank's payload."""


def do_factors_pay(factors_B: int, gradient_B: int, flops: float, *, size: int) -> bool:
    """Compare, for each other rank, an all-gather of the factors with an all-reduce of the gradient."""
    dense_B = 2 * gradient_B / size
    return factors_B <= MAX_SHARE * dense_B and flops <= FLOPS_PER_B * (dense_B - factors_B)


class FactorExchange:
    """One model's agreement on factors, among ``size`` ranks. Its parameters have the same numbers on all."""

    def __init__(self, size: int) -> None:
        self._size = size
        self._offered: dict[int, Factors] = {}  # while a native pass runs
        self._told: dict[int, Factors] = {}  # at this step's first bucket
        #: Of the present offer; 0 without one.
        self.signature = 0
        self._previous = self._agreed = 0
        #: For each parameter that travels as factors, a row of bytes for each rank.
        self.payloads: dict[int, Tensor] = {}
        #: The steps in which they have.
        self.uses = 0
        self._misses = 0
        self._has_given_up = False
        self._scratch = torch.empty(0, device="cpu")

    def offer(self, factors: Mapping[int, Factors]) -> list[Factors]:
        """Take the factors of the pass that begins, or none at its end. Return those whose payload is needed."""
        wanted = () if self._has_given_up else factors.items()
        self._offered = {n: x for n, x in wanted if do_factors_pay(*x.sizes, size=self._size)}
        text = str([(number, x.signature) for number, x in sorted(self._offered.items())])
        self.signature = int.from_bytes(hashlib.sha256(text.encode()).digest()[:6]) * bool(self._offered)
        return list(self._offered.values()) * (self.signature == self._agreed)

    def begin(self, mean: StepMean) -> None:
        """Take the mean that has been given the `signature`, before the first bucket."""
        self._mean, self._told = mean, self._offered

    def start(self, gradient: Tensor, number: int) -> Work:
        """Begin the mean of a flat gradient that has `payloads`. Collective."""
        payloads, comm = self.payloads[number], self._mean.comm
        # A bucket that leaves after its pass has ended may have changed since.
        is_ready = self._offered is self._told and self.signature == self._agreed
        payloads[comm.rank, :-_TRAILER_B] = self._told[number].payload if is_ready else 0
        payloads[comm.rank, -_TRAILER_B:] = is_ready
        return DeferredWork(functools.partial(self._finish, gradient, number, start_gather(payloads, comm)))

    def settle(self) -> None:
        """Find out whether this step's factors count, after the mean has settled and before any bucket is awaited."""
        first, *others = self._mean.signatures
        is_common = all(x == first for x in others) and all(0 < x < float("inf") for x in self._mean.weights)
        self._common = first if is_common and not self._mean.comm.lost_ranks else 0
        self._is_valid = bool(self._agreed) and self._common == self._agreed
        self.uses += self._is_valid

    def _finish(self, gradient: Tensor, number: int, sending: Work) -> None:
        sending.wait()
        comm = self._mean.comm
        if self._is_valid and self.payloads[number][:, -1].all():
            if self.uses.bit_count() > 1:
                return self._average(gradient, number)
            self._average(mean := gradient.clone(), number)
            digest = hashlib.sha256(mean.view(torch.uint8).numpy().data).digest()
            digests = torch.full((comm.size,), int.from_bytes(digest[:7]), dtype=torch.int64, device="cpu")
            start_gather(digests, comm).wait()
            if len(set(digests.tolist())) == 1:
                gradient.copy_(mean)
                return None
        self._has_given_up |= self._is_valid
        return self._mean.start(gradient).wait()

    def _average(self, gradient: Tensor, number: int) -> None:
        """Add the ranks' gradients up in the order of the ranks. The first two may change places."""
        if len(self._scratch) < len(gradient) or self._scratch.dtype is not gradient.dtype:
            self._scratch = torch.empty_like(gradient)
        own_rank, weights = self._mean.comm.rank, self._mean.weights
        weigh_(gradient, weights[own_rank])
        other, total = self._scratch[: len(gradient)], None if own_rank > 1 else gradient
        for rank, payload in enumerate(self.payloads[number]):
            if rank != own_rank:
                self._told[number].rebuild(payload, other)
                weigh_(other, weights[rank])
                total = other.clone() if total is None else total.add_(other)
            elif total is not None and total is not gradient:
                total = gradient.add_(total)
        self._mean.divide_(gradient)

    def end(self) -> None:
        """Decide on the next step's factors, after all buckets have been awaited."""
        self._misses = 0 if self._is_valid else self._misses + 1
        is_steady = self._common and self._common == self._previous and not self._has_given_up
        if is_steady and self._common != self._agreed:
            self._agreed = self._common
            shapes = {number: (self._size, x.sizes[0] + _TRAILER_B) for number, x in self._told.items()}
            self.payloads = {n: torch.empty(shape, dtype=torch.uint8, device="cpu") for n, shape in shapes.items()}
            self._misses = 0
        elif self._misses >= MAX_MISSES or self._has_given_up:
            self._agreed = 0
            self.payloads = {}
        self._previous, self._told = self._common, {}
