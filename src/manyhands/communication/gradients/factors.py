"""Sends what a gradient is computed from, where that is much smaller, and lets each rank compute the others' gradients.

For a linear layer those are its input and its output's gradient (Zhang et al. 2017, arXiv:1706.03292). Only a native
program can offer them. A rank that records, checks or accumulates has none, and no rank may wait to find that out:

- In each step the ranks tell each other the signature of their offer, which covers the kernels, sizes and processor.
- Once all have had the same one in two steps in a row, they send factors in the following steps.
- If a rank then turns out to have another or none, all send those gradients whole at the end of that step.

Equal signatures promise equal bits. The ranks also compare their results in the first such step and each time that the
count has doubled, and send gradients from then on if those differ.
"""

from __future__ import annotations

import functools
import hashlib
from collections.abc import Mapping
from typing import Protocol

import torch
from torch import Tensor

from manyhands.communication.communicator import Communicator, DeferredWork, Work
from manyhands.communication.gradients.bucket import start_mean

#: The arithmetic that one thread does while a gigabit link sends a byte.
FLOPS_PER_B = 400
#: Factors are sent if they take at most this part of the gradient's traffic, and no longer after so many steps in vain.
MAX_SHARE, MAX_MISSES = 2 / 3, 2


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


class FactorExchange:
    """One module's agreement on factors, among ``size`` ranks. Its parameters have the same numbers on all."""

    def __init__(self, size: int) -> None:
        self._size = size
        self._offered: dict[int, Factors] = {}
        self._signature = self._previous = self._agreed = 0  # 0: none
        #: For each parameter that travels as factors, a row of bytes for each rank.
        self.payloads: dict[int, Tensor] = {}
        #: The steps in which they have.
        self.uses = 0
        self._misses = 0
        self._has_differed = False
        self._scratch = torch.empty(0, device="cpu")

    def offer(self, factors: Mapping[int, Factors]) -> list[Factors]:
        """Take the factors of the pass that begins, or none at its end. Return those whose payload is needed."""
        self._offered = {n: x for n, x in factors.items() if self._pays(*x.sizes) and not self._has_differed}
        text = str([(number, x.signature) for number, x in sorted(self._offered.items())])
        self._signature = int.from_bytes(hashlib.sha256(text.encode()).digest()[:7]) * bool(self._offered)
        return list(self._offered.values()) * (self._signature == self._agreed)

    def _pays(self, factors_B: int, gradient_B: int, flops: float) -> bool:
        """Compare, for each other rank, an all-gather of the factors with an all-reduce of the gradient."""
        dense_B = 2 * gradient_B / self._size
        return factors_B <= MAX_SHARE * dense_B and flops <= FLOPS_PER_B * (dense_B - factors_B)

    def begin(self, comm: Communicator) -> None:
        """Tell the other ranks this one's offer, before the first bucket. Collective."""
        self._signatures = torch.full((comm.size,), self._signature, dtype=torch.int64, device="cpu")
        self._telling = comm.all_gather(self._signatures, [(rank, rank + 1) for rank in range(comm.size)])

    def start(self, gradient: Tensor, *, number: int, comm: Communicator) -> Work:
        """Begin the mean of a flat gradient that has `payloads`. Collective."""
        payloads, size_B = self.payloads[number], self.payloads[number].shape[1]
        payloads[comm.rank] = self._offered[number].payload if self._signature == self._agreed else 0
        sending = comm.all_gather(payloads, [(rank * size_B, (rank + 1) * size_B) for rank in range(comm.size)])
        return DeferredWork(functools.partial(self._finish, gradient, payloads, sending, number=number, comm=comm))

    def settle(self) -> None:
        """Find out whether this step's factors count, after the last bucket and before any is awaited."""
        self._telling.wait()
        first, *others = self._signatures.tolist()
        self._common = first if all(x == first for x in others) else 0
        self._is_valid = bool(self._agreed) and self._common == self._agreed
        self.uses += self._is_valid

    def _finish(self, gradient: Tensor, payloads: Tensor, sending: Work, *, number: int, comm: Communicator) -> None:
        sending.wait()
        if self._is_valid and self.uses.bit_count() > 1:
            return self._average(gradient, payloads, self._offered[number], comm.rank)
        if self._is_valid:
            self._average(mean := gradient.clone(), payloads, self._offered[number], comm.rank)
            digest = hashlib.sha256(mean.view(torch.uint8).numpy().data).digest()
            digests = torch.full((comm.size,), int.from_bytes(digest[:7]), dtype=torch.int64, device="cpu")
            comm.all_gather(digests, [(rank, rank + 1) for rank in range(comm.size)]).wait()
            if len(set(digests.tolist())) == 1:
                gradient.copy_(mean)
                return None
            self._has_differed = True
        return start_mean(gradient, comm).wait()

    def _average(self, gradient: Tensor, payloads: Tensor, factors: Factors, own_rank: int) -> None:
        """Add the ranks' gradients up in the order of the ranks. The first two may change places."""
        if len(self._scratch) < len(gradient) or self._scratch.dtype is not gradient.dtype:
            self._scratch = torch.empty_like(gradient)
        other, total = self._scratch[: len(gradient)], None if own_rank > 1 else gradient
        for rank, payload in enumerate(payloads):
            if rank != own_rank:
                factors.rebuild(payload, other)
                total = other.clone() if total is None else total.add_(other)
            elif total is not None and total is not gradient:
                total = gradient.add_(total)
        gradient.div_(len(payloads))

    def end(self) -> None:
        """Decide on the next step's factors, after all buckets have been awaited."""
        self._misses = 0 if self._is_valid else self._misses + 1
        is_steady = self._common and self._common == self._previous and not self._has_differed
        if is_steady and self._common != self._agreed:
            self._agreed = self._common
            shapes = {number: (self._size, x.sizes[0]) for number, x in self._offered.items()}
            self.payloads = {n: torch.empty(shape, dtype=torch.uint8, device="cpu") for n, shape in shapes.items()}
            self._misses = 0
        elif self._misses >= MAX_MISSES or self._has_differed:
            self._agreed = 0
            self.payloads = {}
        self._previous = self._common
