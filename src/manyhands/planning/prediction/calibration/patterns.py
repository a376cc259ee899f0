"""Defines benchmark rounds that time communication operations as a training step uses them: after computing, and on
freshly written input.

A tight loop would measure something else: inputs not written since the last round, caches that hold only the
transport's data, and ranks that arrive together and awake. So before a round ranks synchronize, multiply two matrices
(once, or as long as a step computes) and fill their tensors as a backward pass does. The operations of strategies with
shared memory are measured in the strategies' order: scatter the gradients, update a slice, gather (a barrier there),
read everything.

A pattern lists its series, each timed by two timestamps per rank, and how these are converted to a time.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from time import perf_counter as clock

import torch
from torch import Tensor

from manyhands._internal import timing
from manyhands.communication.communicator import Communicator
from manyhands.planning.cluster.measured import COMMON_GATHER, REREAD, WAKE_UP
from manyhands.planning.prediction.calibration import timestamps
from manyhands.planning.prediction.calibration.timestamps import Timestamps

#: Runs a round on this many floats and returns two timestamps for each series: start and end.
RoundFn = Callable[[int], list[float]]
_NO_STAMPS = [float("nan"), float("nan")]
#: The time to read what the rank itself wrote; `REREAD` is how much longer it takes to read what others wrote.
OWN_READ = "own_read"
#: Rows of the matrices for computing: 48 KB, more than the first-level cache, and some 20 µs of a core.
_MATMUL_ROWS = 80
#: How long a lock is held: the average wait during an update of some ten thousand parameters.
LOCK_HOLD_S = 3e-5
#: Before each round, ranks compute as long as in a step, but at most this long: by then a waiting rank sleeps.
MAX_COMPUTE_S = 0.003
#: The computation that a rank performs before each round.
ComputeFn = Callable[[], object]


@dataclass(frozen=True)
class ExchangePattern:
    """A communication operation, or a sequence of them, to be timed.

    ``make(comm, floats, compute)`` returns its round for up to ``floats`` floats; collective.
    """

    series: tuple[str, ...]
    make: Callable[[Communicator, int, ComputeFn], RoundFn]
    times: Callable[[Timestamps, Timestamps], Timestamps] = timestamps.time_since_last_arrival
    #: Series of operations that a rank does alone.
    alone: tuple[str, ...] = ()
    sized: bool = True


def make_compute_fn(seconds: float = 0.0) -> ComputeFn:
    """Return a function that multiplies matrices once, or for ``seconds`` but at most `MAX_COMPUTE_S`."""
    factor = torch.full((_MATMUL_ROWS, _MATMUL_ROWS), 0.5)
    product = torch.empty(_MATMUL_ROWS, _MATMUL_ROWS)

    def compute() -> None:
        for _ in timing.repeat_for(min(seconds, MAX_COMPUTE_S)):
            torch.mm(factor, factor, out=product)

    return compute


def _make_round_factory(
    begin: Callable[[Communicator, int], Callable[[Tensor], object]], *, own: bool = False
) -> Callable[[Communicator, int, ComputeFn], RoundFn]:
    """Return a factory of benchmark rounds that time one communication operation, on a tensor allocated by the
    transport or, with ``own``, in private memory.
    """

    def make(comm: Communicator, max_numel: int, compute: ComputeFn) -> RoundFn:
        memory = torch.empty(max_numel) if own else comm.allocate(max_numel)
        operate = begin(comm, max_numel)

        def run_round(n: int) -> list[float]:
            x = memory[:n]
            comm.barrier()
            compute()
            x.fill_(1.0)
            arrived = clock()
            operate(x)
            if x.is_cuda:  # operations are asynchronous there
                torch.cuda.synchronize(x.device)
            return [arrived, clock()]

        return run_round

    return make


def _make_send(comm: Communicator, max_numel: int) -> Callable[[Tensor], object]:
    """Return an operation in which each rank 2k sends to rank 2k + 1, all pairs at once."""
    peer = comm.rank ^ 1
    if peer >= comm.size:
        return lambda x: None
    return (lambda x: comm.recv(x, peer)) if comm.rank % 2 else lambda x: comm.send(x, peer).wait()


def _make_swap(comm: Communicator, max_numel: int) -> Callable[[Tensor], object]:
    """Return an operation in which ranks 2k and 2k + 1 exchange tensors."""
    received = torch.empty(max_numel)
    peer = comm.rank ^ 1

    def operate(x: Tensor) -> None:
        if peer < comm.size:
            sent = comm.send(x, peer)
            comm.recv(received[: len(x)], peer)
            sent.wait()

    return operate


def _make_barrier_round(comm: Communicator, max_numel: int, compute: ComputeFn) -> RoundFn:
    def run_round(n: int) -> list[float]:
        compute()
        arrived = clock()
        comm.barrier()
        return [arrived, clock()]

    return run_round


def _make_sharded_factory(*, common: bool) -> Callable[[Communicator, int, ComputeFn], RoundFn]:
    """Return a factory of benchmark rounds that mimic a ``synchronous(update='sharded')`` step without a model.

    With ``common``, all ranks share one copy of the parameters.
    """

    def make(comm: Communicator, max_numel: int, compute: ComputeFn) -> RoundFn:
        grads = comm.allocate(max_numel)
        params = comm.allocate(max_numel, common=common)
        own_memory = torch.empty(max_numel if common else 0)

        def run_round(n: int) -> list[float]:
            grad = grads[:n]
            flat = params[:n]
            private = own_memory[:n]
            comm.barrier()
            compute()
            grad.fill_(1.0)
            a = clock()
            lo, hi = comm.reduce_scatter(grad, weight=1.0)
            b = clock()
            flat[lo:hi].add_(grad[lo:hi], alpha=-1e-3)
            c = clock()
            comm.all_gather(flat).wait()
            d = clock()
            if not common:
                return [a, b, c, d]
            flat.sum()
            e = clock()
            private.fill_(1.0)
            f = clock()
            private.sum()
            return [a, b, c, d, d, e, f, clock()]

        return run_round

    return make


def _make_server_round(comm: Communicator, max_numel: int, compute: ComputeFn) -> RoundFn:
    """Return a benchmark round in which one rank pulls from a shared-memory parameter server and the next pushes to it,
    each under the server's lock.

    Each reads what another rank wrote last. Nobody waits for the lock: the simulation computes the queues.
    """
    window = comm.window(max_numel * 4) if not comm.shares_memory else None
    shard = comm.allocate(max_numel, common=True) if window is None else torch.empty(max_numel)
    lock = comm.locks(1)[0]
    own_copy = torch.ones(max_numel)
    round_index = 0

    def push(n: int) -> None:
        with lock:
            if window is not None:
                window.get(0, (0, shard[:n]))
            shard[:n].add_(own_copy[:n], alpha=-1e-3)
            if window is not None:
                window.put(0, (0, shard[:n]))

    def pull(n: int) -> None:
        with lock:
            if window is None:
                own_copy[:n].copy_(shard[:n])
            else:
                window.get(0, (0, own_copy[:n]))

    def run_round(n: int) -> list[float]:
        nonlocal round_index
        round_index += 1
        times: list[float] = []
        for place, access in enumerate((pull, push)):
            comm.barrier()
            if (round_index + place) % comm.size != comm.rank:
                times += _NO_STAMPS
                continue
            arrived = clock()
            access(n)
            times += [arrived, clock()]
        return times

    return run_round


def _make_lock_handover_round(comm: Communicator, max_numel: int, compute: ComputeFn) -> RoundFn:
    """Return a benchmark round in which all ranks contend for one lock, holding it until waiting ranks fall asleep."""
    lock = comm.locks(1)[0]

    def run_round(n: int) -> list[float]:
        comm.barrier()
        compute()
        waited_before_s = comm.counters.wait_s
        with lock:
            acquired = clock()
            while clock() < acquired + LOCK_HOLD_S:
                pass
            released = clock()
        return [released, acquired if comm.counters.wait_s > waited_before_s else _NO_STAMPS[0]]

    return run_round


PATTERNS: dict[str, ExchangePattern] = {
    "sharded": ExchangePattern(
        ("reduce_scatter", COMMON_GATHER, REREAD, OWN_READ),
        _make_sharded_factory(common=True),
        alone=(REREAD, OWN_READ),
    ),
    "scattered": ExchangePattern(("reduce_scatter", "all_gather"), _make_sharded_factory(common=False)),
    "all_reduce": ExchangePattern(
        ("all_reduce",), _make_round_factory(lambda comm, _: lambda x: comm.all_reduce(x, weight=1.0).wait())
    ),
    "all_gather": ExchangePattern(
        ("all_gather",), _make_round_factory(lambda comm, _: lambda x: comm.all_gather(x).wait())
    ),
    "broadcast": ExchangePattern(
        ("broadcast",), _make_round_factory(lambda comm, _: lambda x: comm.broadcast(x).wait())
    ),
    "all_to_all": ExchangePattern(("all_to_all",), _make_round_factory(lambda comm, _: lambda x: comm.all_to_all(x))),
    "barrier": ExchangePattern(("barrier",), _make_barrier_round, sized=False),
    "send": ExchangePattern(("send",), _make_round_factory(_make_send, own=True), timestamps.time_pairwise_messages),
    "swap": ExchangePattern(("send",), _make_round_factory(_make_swap, own=True)),
    "served": ExchangePattern(("pull", "push"), _make_server_round, alone=("pull", "push")),
    "handed": ExchangePattern((WAKE_UP,), _make_lock_handover_round, timestamps.time_lock_handover, sized=False),
}


def select_patterns(*, shares_memory: bool, one_sided: bool, ranks: int) -> Sequence[str]:
    """Return the names of the communication patterns to time for a transport with the given capabilities.

    A server in shared memory is measured with two ranks only, since one rank at a time uses it.
    """
    steps = ("sharded", "all_gather") if shares_memory else ("scattered",)
    served = ("served",) if (shares_memory or one_sided) and ranks == 2 else ()
    return (*steps, "all_reduce", "broadcast", "all_to_all", "barrier", "send", *served)
