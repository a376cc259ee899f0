"""Simulates all ranks by running only one and tracking a clock for each, if they all call the same collectives.

Ranks that call the same collectives in the same order, and nothing else, differ only in their clocks. So one of them
runs the strategy's code, and for the others only the time is tracked:

    compute      T ← T + c            c: how long each rank computes
    collective   T ← max T + cost

(max-plus algebra, Baccelli, Cohen, Olsder & Quadrat 1992). If the ranks' costs are equal, too, one clock is enough.

Guarantee: the same clocks as if every rank ran by itself, up to rounding of sums, provided that no rank's slice of an
update is longer than rank 0's, whose length is used for all. Anything but a collective of all ranks (a message, a lock,
a board, a pull) raises `AsymmetricRanksError`; the ranks must then run one by one.
"""

import functools
from collections.abc import Callable, Sequence

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from manyhands._internal.torch_compat.tensors import storage_id
from manyhands.communication.background import BackgroundRunner
from manyhands.communication.communicator import (
    DONE,
    Board,
    Communicator,
    DeferredWork,
    Lock,
    OneSidedWindow,
    Received,
    Work,
)
from manyhands.communication.reduction import check_veto
from manyhands.communication.transports import SIMULATED
from manyhands.communication.transports.common.events import CommOperation
from manyhands.communication.transports.single import SingleCommunicator
from manyhands.errors import ManyhandsError
from manyhands.planning.simulation.sized import tensors

Vector = NDArray[np.float64]
#: Called with ``(name, begun, waited, ended)``, each a vector with a number per rank.
FoldedObserver = Callable[[str, Vector, Vector, Vector], None]


class AsymmetricRanksError(ManyhandsError):
    """Raised when ranks communicate differently, so that one rank cannot stand for all and each must run separately."""


class AllRanks(tuple[int, ...]):
    """A tuple of all ranks that caches its hash; hashing 100,000 ranks for each cost lookup would dominate a step."""

    @functools.cached_property
    def _hash(self) -> int:
        return super().__hash__()

    def __hash__(self) -> int:
        return self._hash


class FoldedCommunicator(Communicator, BackgroundRunner):
    """A simulated communicator that runs only rank 0 and tracks every rank's clock, or a single clock if ``alike``."""

    def __init__(
        self,
        size: int,
        price: Callable[[CommOperation], float],
        *,
        alike: bool,
        shares_memory: bool = True,
        observe: FoldedObserver | None = None,
    ) -> None:
        super().__init__(0, size)
        self.transport = SIMULATED  # type: ignore[misc]
        self.shares_memory = shares_memory  # type: ignore[misc]
        self.price, self.observe = price, observe
        self.clocks = np.zeros(1 if alike else size)
        self.wait_s = np.zeros_like(self.clocks)  # of every rank; `counters` has rank 0's
        self._background_ends = np.zeros_like(self.clocks)  # when each rank's newest background job ends
        self._everyone = AllRanks(range(size))
        #: Whether a step has gathered values from every rank; the time of such code grows with the ranks.
        self.gathered_values = False
        self._common: list[Tensor] = []

    @property
    def now(self) -> float:
        """Rank 0's virtual clock."""
        return float(self.clocks[0])

    def elapse(self, seconds: float | Vector, doing: str = "compute") -> None:
        """Advance the virtual clocks of all ranks."""
        start = self.clocks
        self.clocks = start + seconds
        if self.observe is not None:
            self.observe(doing, start, np.zeros_like(start), self.clocks)

    def split_for_background(self) -> Communicator:
        return self

    def run_in_background(self, job: Callable[[], None], waiter: Communicator) -> Work:
        """Run ``job`` on clocks of its own, as `SimulatedCommunicator` does."""
        counters, submitted, observe = self.counters, self.clocks, self.observe
        wait_s, communicate_s = self.wait_s.copy(), counters.communicate_s
        began = self.clocks = np.maximum(submitted, self._background_ends)
        self.observe = None
        job()
        ends = self._background_ends = self.clocks
        hidden_s = self.wait_s - wait_s + counters.communicate_s - communicate_s
        counters.wait_s -= float(self.wait_s[0] - wait_s[0])
        counters.communicate_s = communicate_s
        self.clocks, self.wait_s, self.observe = submitted, wait_s, observe
        self.elapse(np.maximum(ends - began - hidden_s, 0.0))

        def catch_up() -> None:
            left_s = np.maximum(ends - self.clocks, 0.0)
            self.counters.communicate_s += float(left_s[0])
            self.elapse(left_s, "background exchange")

        return DeferredWork(catch_up)

    def is_common(self, x: Tensor) -> bool:
        return any(storage_id(x) == storage_id(memory) for memory in self._common)

    def _allocate(self, numel: int, dtype: torch.dtype, common: bool) -> Tensor:
        memory = tensors.zeros(numel, dtype)
        if common:
            self._common.append(memory)
        return memory

    def _run_collective(self, name: str, x: Tensor | None, root: int | None = None) -> None:
        common = x is not None and bool(self._common) and self.is_common(x)
        size_B = 0 if x is None else x.nbytes
        size = len(self._everyone)
        operation = CommOperation(name, size_B, size, self._everyone, root, None, common, self.context.purpose)
        cost_s, start = self.price(operation), self.clocks
        last = float(start.max())
        waited = last - start
        self.wait_s += waited
        self.counters.wait_s += float(waited[0])
        self.counters.communicate_s += cost_s
        self.clocks = np.full_like(start, last + cost_s)
        if self.observe is not None:
            self.observe(name, start, waited, self.clocks)

    def _all_reduce(self, x: Tensor, weight: float | None) -> Work:
        self._run_collective("all_reduce", x)
        self._sum(x, weight)
        return DONE

    def _reduce_scatter(self, x: Tensor, weight: float | None) -> None:
        self._run_collective("reduce_scatter", x)
        self._sum(x, weight)

    def _sum(self, x: Tensor, weight: float | None) -> None:
        """Emulate a reduction over identical ranks in place: multiply by the number of ranks for a sum, keep a mean as
        it is.
        """
        check_veto([weight])
        if weight is None and not x.is_meta:
            x.mul_(self.size)

    def _all_gather(self, x: Tensor, bounds: Sequence[tuple[int, int]]) -> Work:
        self._run_collective("all_gather", x)
        if not x.is_meta:
            own = x[slice(*bounds[0])].clone()
            self.gathered_values |= self.step is not None
            n = len(own)
            if all(lo == p * n and hi == lo + n for p, (lo, hi) in enumerate(bounds)):
                x[: self.size * n].view(self.size, n).copy_(own)
                return DONE
            for lo, hi in bounds[1:]:
                x[lo:hi] = own[: hi - lo]
        return DONE

    def _all_to_all(self, x: Tensor) -> Tensor:
        self._run_collective("all_to_all", x)
        return x.clone() if x.is_meta else mirror_all_to_all(x, 0, self.size)

    def _broadcast(self, x: Tensor, root: int) -> Work:
        self._run_collective("broadcast", x, root)
        return DONE

    def _barrier(self) -> None:
        self._run_collective("barrier", None)

    def _alone(self) -> Communicator:
        return SingleCommunicator()

    def _split(self, color: int) -> Communicator:
        raise AsymmetricRanksError("split")

    def _send(self, x: Tensor, to: int, tag: int) -> Work:
        raise AsymmetricRanksError("send")

    def _recv(self, like: Tensor, frm: int | None, tag: int) -> Received:
        raise AsymmetricRanksError("recv")

    def _access(self, operation: str, x: Tensor, at: int) -> None:
        raise AsymmetricRanksError(operation)

    def locks(self, count: int) -> list[Lock]:
        raise AsymmetricRanksError("locks")

    def board(self) -> Board:
        raise AsymmetricRanksError("board")

    def window(self, size_B: int) -> OneSidedWindow:
        raise AsymmetricRanksError("window")


def mirror_all_to_all(x: Tensor, rank: int, size: int) -> Tensor:
    """Compute the result of `all_to_all` on ``rank`` if all ranks hold the same ``x``."""
    return x.view(size, -1)[rank].repeat(size)
