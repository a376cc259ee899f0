"""Per-rank communication statistics (calls, messages, bytes and time), counted the same way on every transport.

Payload bytes follow the *reference algorithm* of each operation (P ranks, n bytes of payload), whatever the transport
really does. A transport that knows the real number reports it in ``CommCounters.moved_B``:

    all_reduce       ring                    2(P−1)/P · n   (Patarasuk & Yuan 2009)
    reduce_scatter   ring                     (P−1)/P · n
    all_gather       ring                     (P−1)/P · n   n = the gathered vector
    all_to_all       pairwise                 (P−1)/P · n
    broadcast        chain from the root              n     (0 for the last rank of the chain)
    send, pull, push                                  n   pull, push: between a rank and an in-memory parameter server
    get, put                                          n   of a `OneSidedWindow`; 0 to and from a rank's own memory

Each operation is counted for a purpose (`Communicator.count_as`):

    step                       a strategy's payload, as it declares it
    cut                        within forward and backward of a model that is split among workers
    state                      optimizer state that is averaged
    buckets, parcels, service  how a payload was really sent, in addition to its entry under ``step``
    control                    a few bytes of coordination: who has a finite loss, how long a payload is
    consensus                  an evaluation, a checkpoint, the end of the run
"""

import contextlib
import functools
from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass, field

from manyhands.communication.compression.common.meter import CompressionMeter

#: Purposes that are not part of a step and take none of its time.
OFF_STEP_PURPOSES = frozenset({"consensus"})
#: Those purposes and ``control``, in which ranks synchronize but send too few bytes to be worth measuring.
UNMEASURED_PURPOSES = OFF_STEP_PURPOSES | {"control"}


@functools.lru_cache(maxsize=4096)
def compute_reference_bytes(operation: str, n_B: int, size: int, rank: int = 0, root: int = 0) -> int:
    """Compute the bytes, rounded down, that one rank sends in an operation on ``n_B`` bytes under its textbook
    algorithm, such as ring all-reduce.
    """
    if size == 1:
        return 0
    if operation == "all_reduce":
        return 2 * (size - 1) * n_B // size
    if operation in ("reduce_scatter", "all_gather", "all_to_all"):
        return (size - 1) * n_B // size
    if operation == "broadcast":
        return 0 if (rank - root) % size == size - 1 else n_B
    if operation in ("send", "pull", "push", "get", "put"):
        return n_B
    return 0


@dataclass
class OperationCount:
    """Totals for one kind of communication operation: calls, and the messages and bytes of its textbook algorithm."""

    calls: int = 0
    messages: int = 0
    sent_B: int = 0


@dataclass
class CommCounters:
    """One rank's cumulative communication statistics, by purpose (such as ``step`` or ``control``) and operation."""

    tallies: dict[str, dict[str, OperationCount]] = field(
        default_factory=lambda: defaultdict(lambda: defaultdict(OperationCount))
    )
    #: Bytes really copied to where other ranks see them, or fetched from there, if the transport knows. Summands that
    #: are read in place are not moved.
    moved_B: int = 0
    wait_s: float = 0.0  # time spent waiting for peers
    communicate_s: float = 0.0  # time inside operations, waiting excluded
    compression: CompressionMeter = field(default_factory=CompressionMeter)

    def sent_B(self, purpose: str = "step") -> int:
        """Return the payload bytes that this rank has sent in one traffic category, such as ``step`` or ``control``."""
        return sum(t.sent_B for t in self.tallies[purpose].values())

    def messages(self, purpose: str = "step") -> int:
        """Return how many messages this rank sent in one traffic category, assuming textbook collective algorithms."""
        return sum(t.messages for t in self.tallies[purpose].values())

    @contextlib.contextmanager
    def divert_traffic(self, to: CommCounters) -> Iterator[None]:
        """Count the calls, messages, payload bytes and compression of the block in ``to``; times stay here."""
        before = self.tallies, self.compression
        self.tallies, self.compression = to.tallies, to.compression
        try:
            yield
        finally:
            self.tallies, self.compression = before

    def add_traffic(self, other: CommCounters) -> None:
        """Add what `divert_traffic` has counted in ``other``."""
        for purpose, tallies in other.tallies.items():
            for operation, more in tallies.items():
                tally = self.tallies[purpose][operation]
                tally.calls += more.calls
                tally.messages += more.messages
                tally.sent_B += more.sent_B
        self.compression.add(other.compression)


@dataclass
class CommContext:
    """The state that a communicator shares with the groups split from it."""

    counters: CommCounters = field(default_factory=CommCounters)
    purpose: str = "step"  # see the table above
    step: int | None = None  # the training step, for error messages
    gpu: int | None = None  # the index of this worker's GPU, once it has taken one
    in_background: bool = False  # a simulated rank is running a background job
