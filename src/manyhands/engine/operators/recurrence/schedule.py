"""What to keep and what to compute again, so that backpropagation through time fits a memory budget.

Backward needs the gates of every step, last step first. The memory is divided into a *tape* for the gates of k steps
and m *slots* for hidden states, from which other steps are computed again. The fewest forward steps for t steps are

    C(t, m) = t                                           if t ≤ k
    C(t, m) = min over y of  y + C(t − y, m − 1) + C(y, m)    otherwise, and ∞ if m < 0

(run y steps, store the state, finish the right part, then the left). C is convex in t, so the dynamic program tabulates
only its corners: k·N(m, r) steps can be done with none computed more than r times, where

    N(m, r) = N(m − 1, r) + N(m, r − 1),   N(−1, r) = 1,   N(m, 0) = 0,   C(t, m) = Σ_r max(0, t − k·N(m, r)).

`find_best_schedule` tries every division between k and m, in about O(t) time. It is optimal among schedules with one
fixed division, which need no allocation during the run. The paper's mixed strategy divides anew at each split,
in O(t² m) time.

Gruslys, Munos, Danihelka, Lanctot and Graves 2016, "Memory-efficient backpropagation through time", arXiv:1606.03401.
"""

import functools
from bisect import bisect_left
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from enum import Enum, auto
from itertools import accumulate, dropwhile, islice, takewhile


class TapeAction(Enum):
    """An action of a recomputation schedule: load or store a hidden state, or run time steps forward or backward."""

    LOAD = auto()  # the state from a slot; slot −1 is the initial state
    STORE = auto()  # the state into a slot
    ADVANCE = auto()  # forward through a block
    RECORD = auto()  # the same, filling the tape
    REVERSE = auto()  # backward through the block on the tape


@dataclass(frozen=True)
class RecomputationSchedule:
    """A checkpointing schedule for backpropagation through time.

    The ``steps`` are split into blocks of ``tape_steps``, the number whose activations are saved at once. ``slots`` is
    the number of checkpointed hidden states. ``forward_steps`` includes the first pass.
    """

    steps: int
    tape_steps: int
    slots: int
    forward_steps: int

    @classmethod
    @functools.lru_cache(maxsize=64)
    def without_recomputation(cls, steps: int) -> RecomputationSchedule:
        """Return the schedule of ordinary backpropagation through time, which recomputes nothing."""
        return cls(steps, steps, 0, steps)

    @functools.cached_property
    def blocks(self) -> int:
        """The number of blocks of time steps into which the sequence is split."""
        return -(-self.steps // self.tape_steps)

    def get_block_steps(self, number: int) -> range:
        """Return the steps of a block. The first block is the short one, because it is computed most often."""
        stop = self.steps - (self.blocks - 1 - number) * self.tape_steps
        return range(max(0, stop - self.tape_steps), stop)

    def forward_actions(self) -> Iterable[tuple[TapeAction, int]]:
        """Return the actions of forward, which visit every block once."""
        if self.blocks == 1:
            return (TapeAction.LOAD, -1), (TapeAction.RECORD, 0)
        return takewhile(lambda pair: pair[0] is not TapeAction.REVERSE, self.actions())

    def backward_actions(self) -> Iterable[tuple[TapeAction, int]]:
        """Return the actions of the backward pass, including those that recompute time steps."""
        if self.blocks == 1:
            return ((TapeAction.REVERSE, 0),)
        return dropwhile(lambda pair: pair[0] is not TapeAction.REVERSE, self.actions())

    def actions(self) -> Iterator[tuple[TapeAction, int]]:
        """Yield every action of the forward and backward pass, with the number of its state slot or block of time
        steps.
        """
        reach = list(islice(_iter_reach_rows(self.blocks), self.slots + 1))
        stored = [0]  # the blocks whose starting states are at hand
        for end in range(self.blocks, 0, -1):
            if stored[-1] == end:
                stored.pop()
            at = stored[-1]
            yield TapeAction.LOAD, len(stored) - 2
            while end - at > 1:
                ahead = _find_split(end - at, self.slots + 1 - len(stored), reach)
                yield from ((TapeAction.ADVANCE, block) for block in range(at, at + ahead))
                at += ahead
                if end - at > 1:
                    stored.append(at)
                    yield TapeAction.STORE, len(stored) - 2
            yield TapeAction.RECORD, at
            yield TapeAction.REVERSE, at


@functools.lru_cache(maxsize=1024)
def find_best_schedule(steps: int, memory: int, *, step_size: int, state_size: int) -> RecomputationSchedule:
    """Return the schedule with the least recomputation whose saved activations and states fit into ``memory``.

    At least one time step has to fit.
    """
    assert memory >= step_size
    if steps * step_size <= memory:
        return RecomputationSchedule.without_recomputation(steps)
    candidates = []
    for slots, reach in enumerate(_iter_reach_rows(steps)):
        tape = (memory - slots * state_size) // step_size
        if tape < 1:
            break
        repeats = bisect_left(reach, -(-steps // tape))
        candidates.append(RecomputationSchedule(steps, tape, slots, repeats * steps - tape * sum(reach[:repeats])))
        if repeats <= 2:  # further slots would only shorten the tape
            break
    return min(candidates, key=lambda schedule: schedule.forward_steps)


@functools.lru_cache(maxsize=1024)
def compute_two_pass_memory(steps: int, *, step_size: int, state_size: int) -> int:
    """Return the least memory with which no step is computed more than twice."""
    return min(tape * step_size + max(0, -(-steps // tape) - 2) * state_size for tape in range(1, steps + 1))


def _iter_reach_rows(blocks: int) -> Iterator[list[int]]:
    """Yield, for 0, 1, … stored states, how many blocks can be backpropagated with each limit on recomputation.

    These are the rows N(m, ·) of the module docstring, each up to its first entry that covers ``blocks``.
    """
    row = list(range(blocks + 1))
    while True:
        yield row
        row = list(accumulate(row))
        del row[bisect_left(row, blocks) + 1 :]


def _find_split(blocks: int, slots: int, reach: list[list[int]]) -> int:
    """Return how many blocks to advance before checkpointing a state: the most that minimize total forward steps."""
    if slots == 0:
        return blocks - 1
    repeats = bisect_left(reach[slots], blocks)
    return min(reach[slots][repeats - 1], blocks - reach[slots - 1][repeats - 1])
