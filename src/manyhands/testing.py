"""Public test harness: run a function on several ranks of any transport, and check a strategy's guarantees.

`run_ranks` keeps one worker group for each (transport, size) for the whole session, so that a test costs a message
rather than a launch. A group in which a worker failed is replaced at the next use.
"""

from __future__ import annotations

import atexit
import contextlib
import dataclasses
from collections.abc import Callable, Sequence
from typing import Any

from manyhands._internal.registry import import_object, module_of
from manyhands.communication import transport_named
from manyhands.communication.communicator import Communicator
from manyhands.communication.transports import ALONE
from manyhands.diagnostics import verify
from manyhands.interfaces import Strategy
from manyhands.launch.worker_group import Team, team
from manyhands.launch.worker_process import Member
from manyhands.plan import strategy_from
from manyhands.strategies.parameter_server.server import serving

__all__ = ["check_strategy", "run_ranks"]

#: The default limit for one call on all ranks.
DEADLINE_S = 60.0

_standing_teams: dict[tuple[str, int], Team] = {}


def run_ranks(
    fn: Callable[..., Any],
    n: int,
    *,
    on: str = "shared",
    args: Sequence[Any] = (),
    timeout_s: float = DEADLINE_S,
    servers: int = 0,
) -> list[Any]:
    """Run ``fn(comm, *args)`` on ``n`` ranks, with ``servers`` more ranks as servers; return the results in rank order.

    ``fn`` is defined at the top level of an importable module. Arguments and results are numbers, text, lists, tuples,
    dicts or tensors. If a rank raises, `WorkerFailed` is raised with its traceback.
    """
    path = f"{fn.__module__}:{fn.__qualname__}"
    workers = standing_team(on, n + servers)
    reusable = False
    try:
        answers = workers.run("manyhands.testing:_call", path, list(args), servers, deadline_s=timeout_s)
        reusable = all(usable for _, usable in answers)  # an error that ``fn`` caught may have ended the group
        return [result for result, _ in answers[:n]]
    finally:
        if not reusable:
            _standing_teams.pop((on, n + servers), None)
            workers.close()


def check_strategy(
    strategy: Strategy | str, *, workers: int = 2, on: str = "shared", optimizer: str = "sgd(lr=0.1, momentum=0.9)"
) -> verify.Row:
    """Check the guarantees of a strategy, also your own, against plain torch; return what was measured.

    - One worker equals plain torch bit for bit.
    - ``workers`` workers equal one on the joined batch to 1e-12, where the strategy says ``exact``.
    - Replicas are bit-identical, where it says ``identical``.
    - Bytes counted equal bytes declared.

    The batches used do not divide by the number of workers. Raises AssertionError stating which guarantee is broken
    and by how much. A script that defines the strategy calls this under ``if __name__ == "__main__":``.

        check_strategy("synchronous(update='replicated')", workers=3, on="gloo")
        check_strategy("my_pkg.module:MyStrategy", workers=4)
    """
    for size in (1, workers):
        transport = ALONE if size == 1 else on
        servers = strategy_from(strategy).server_ranks(in_memory=transport_named(transport).servers_in_memory())
        row = verify.Row(**_run_parity(strategy, size, on=transport, optimizer=optimizer, servers=servers))
        if not row.passed:
            raise AssertionError(f"{row.strategy} with {size} workers on {row.transport}: {row.problem}")
    return row


def _run_parity(strategy: Strategy | str, size: int, *, on: str, optimizer: str, servers: int) -> Any:
    """Run `parity_row` on ``size`` ranks and return rank 0's result."""
    args = [str(strategy), optimizer]
    kind = type(strategy_from(strategy))
    if module_of(kind) != "__main__":
        return run_ranks(parity_row, size, on=on, args=args, servers=servers)[0]
    # Cached workers have not run the main script. Workers that are sent one of its classes do.
    with contextlib.closing(_start_team(on, size + servers, live=kind)) as workers:
        answers = workers.run("manyhands.testing:_call", f"{__name__}:parity_row", args, servers, deadline_s=DEADLINE_S)
    result, _ = answers[0]
    return result


def parity_row(comm: Communicator, strategy: str, optimizer: str) -> dict[str, Any]:
    """Run one rank's part of `check_strategy`."""
    return dataclasses.asdict(verify.check(comm, strategy_from(strategy), optimizer))


def standing_team(on: str, n: int) -> Team:
    """Return the cached group of ``n`` ranks on a transport, starting it at first use."""
    if (on, n) not in _standing_teams:
        _standing_teams[on, n] = _start_team(on, n)
    return _standing_teams[on, n]


def _start_team(on: str, n: int, live: Any = None) -> Team:
    return team(on, n, threads=1, timeout_s=20.0, allocator="plain", live=live)


def standing_pids() -> set[int]:
    """Return the process ids of all cached workers."""
    return {pid for workers in _standing_teams.values() for pid in workers.pids}


@atexit.register
def close_standing() -> None:
    """Stop all cached worker groups, concurrently because MPI takes seconds to exit."""
    for workers in _standing_teams.values():
        workers.dismiss()
    while _standing_teams:
        _standing_teams.popitem()[1].close()


def _call(member: Member, path: str, args: list[Any], servers: int) -> Any:
    member.comm.step = None
    with serving(member.comm, servers) as comm:
        result = None if comm is None else import_object(path, kind="function")(comm, *args)
    return result, member.comm.usable
