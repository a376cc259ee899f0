"""Public test harness: run a function on several ranks of any transport, and check a strategy's guarantees.

`run_ranks` keeps one worker group for each (transport, size) for the whole session, so that a test costs a message
rather than a launch. A group in which a worker failed is replaced at the next use.
"""

import atexit
import contextlib
import dataclasses
from collections.abc import Callable, Sequence
from typing import Any

from manyhands._internal.registry import get_module_name, import_object
from manyhands.cli.diagnostics import verify
from manyhands.communication import get_transport
from manyhands.communication.communicator import Communicator
from manyhands.communication.transports import SINGLE_WORKER, choose_default_transport
from manyhands.launch.worker_group import WorkerGroup, start_worker_group
from manyhands.launch.worker_process import WorkerContext
from manyhands.parallel.interfaces import Strategy
from manyhands.parallel.strategies.parameter_server.server import run_servers
from manyhands.training.plan import parse_strategy

__all__ = ["check_strategy", "run_ranks"]

#: The default limit for one call on all ranks.
DEADLINE_S = 60.0
#: Shared memory, or gloo on systems without that.
DEFAULT_TRANSPORT = choose_default_transport()
#: The cached groups have at most so many processes, each of which may hold half a gigabyte.
MAX_CACHED_PROCESSES = 24

#: In the order of their last use.
_cached_groups: dict[tuple[str, int], WorkerGroup] = {}


def run_ranks(
    fn: Callable[..., Any],
    n: int,
    *,
    on: str = DEFAULT_TRANSPORT,
    args: Sequence[Any] = (),
    timeout_s: float = DEADLINE_S,
    servers: int = 0,
) -> list[Any]:
    """Run ``fn(comm, *args)`` on ``n`` ranks, with ``servers`` more ranks as servers; return the results in rank order.

    ``fn`` is defined at the top level of an importable module. Arguments and results are numbers, text, lists, tuples,
    dicts or tensors. If a rank raises, `WorkerFailed` is raised with its traceback.
    """
    path = f"{fn.__module__}:{fn.__qualname__}"
    workers = get_cached_group(on, n + servers)
    reusable = False
    try:
        answers = workers.run("manyhands.testing:_call_on_rank", path, list(args), servers, deadline_s=timeout_s)
        reusable = all(usable for _, usable in answers)  # an error that ``fn`` caught may have ended the group
        return [result for result, _ in answers[:n]]
    finally:
        if not reusable:
            _cached_groups.pop((on, n + servers), None)
            workers.close()


def check_strategy(
    strategy: Strategy | str,
    *,
    workers: int = 2,
    on: str = DEFAULT_TRANSPORT,
    optimizer: str = "sgd(lr=0.1, momentum=0.9)",
) -> verify.StrategyCheck:
    """Check the guarantees of a built-in or custom strategy against plain torch; return the measurements.

    - One worker equals plain torch bit for bit, where the strategy says ``single_worker_matches_optimizer``.
    - ``workers`` workers equal one on the joined batch to 1e-12, where the strategy says ``exact``.
    - Replicas are bit-identical, where it says ``identical``.
    - Bytes counted equal bytes declared, or stay within a declared upper bound.

    The batches used do not divide by the number of workers. Raises AssertionError stating which guarantee is broken
    and by how much. A script that defines the strategy calls this under ``if __name__ == "__main__":``.

        check_strategy("synchronous(update='replicated')", workers=3, on="gloo")
        check_strategy("my_pkg.module:MyStrategy", workers=4)
    """
    for size in (1, workers):
        transport = SINGLE_WORKER if size == 1 else on
        servers = parse_strategy(strategy).count_server_ranks(
            in_memory=get_transport(transport).has_in_memory_servers()
        )
        row = verify.StrategyCheck(
            **_run_strategy_check(strategy, size, on=transport, optimizer=optimizer, servers=servers)
        )
        if not row.passed:
            raise AssertionError(f"{row.strategy} with {size} workers on {row.transport}: {row.problem}")
    return row


def _run_strategy_check(strategy: Strategy | str, size: int, *, on: str, optimizer: str, servers: int) -> Any:
    """Run `check_strategy_on_rank` on ``size`` ranks and return rank 0's result."""
    args = [str(strategy), optimizer]
    kind = type(parse_strategy(strategy))
    if get_module_name(kind) != "__main__":
        return run_ranks(check_strategy_on_rank, size, on=on, args=args, servers=servers)[0]
    # Cached workers have not run the main script. Workers that are sent one of its classes do.
    with contextlib.closing(_start_group(on, size + servers, live=kind)) as workers:
        answers = workers.run(
            "manyhands.testing:_call_on_rank",
            f"{__name__}:check_strategy_on_rank",
            args,
            servers,
            deadline_s=DEADLINE_S,
        )
    result, _ = answers[0]
    return result


def check_strategy_on_rank(comm: Communicator, strategy: str, optimizer: str) -> dict[str, Any]:
    """Run one rank's part of `check_strategy`."""
    return dataclasses.asdict(verify.verify_strategy(comm, parse_strategy(strategy), optimizer))


def get_cached_group(on: str, n: int) -> WorkerGroup:
    """Return the cached group of ``n`` ranks on a transport, starting it at first use."""
    if (workers := _cached_groups.pop((on, n), None)) is None:
        while _cached_groups and _count_processes([*_cached_groups, (on, n)]) > MAX_CACHED_PROCESSES:
            _cached_groups.pop(next(iter(_cached_groups))).close()
        workers = _start_group(on, n)
    _cached_groups[on, n] = workers
    return workers


def _count_processes(groups: Sequence[tuple[str, int]]) -> int:
    return sum(n for on, n in groups if get_transport(on).has_process_per_worker())


def _start_group(on: str, n: int, live: Any = None) -> WorkerGroup:
    return start_worker_group(on, n, threads=1, timeout_s=20.0, allocator="plain", live=live)


@atexit.register
def close_cached_groups() -> None:
    """Stop all cached worker groups, concurrently because MPI takes seconds to exit."""
    for workers in _cached_groups.values():
        workers.request_exit()
    while _cached_groups:
        _cached_groups.popitem()[1].close()


def _call_on_rank(member: WorkerContext, path: str, args: list[Any], servers: int) -> Any:
    member.comm.step = None
    with run_servers(member.comm, servers) as comm:
        result = None if comm is None else import_object(path, kind="function")(comm, *args)
    return result, member.comm.usable
