"""The job of each worker in a timed run of `manyhands advise`. The process is killed afterwards, so its patches are
never undone.
"""

from __future__ import annotations

import contextlib
import math
import time
from collections.abc import Iterator
from typing import Any

from manyhands.communication.transports.single import SingleCommunicator
from manyhands.engines.acceleration import accelerate
from manyhands.launch.worker_process import WorkerContext
from manyhands.strategies.parameter_server.server import run_servers
from manyhands.user_loop import join
from manyhands.user_loop.advise import auto_prepare
from manyhands.user_loop.advise.stopwatch import MIN_STEPS, ScriptStopwatch
from manyhands.user_loop.coordination import coordinator
from manyhands.user_loop.dry_run.launch import reject_exit
from manyhands.user_loop.loading.batch_tracker import Divider
from manyhands.user_loop.run.job import defer_compiler


@contextlib.contextmanager
def work(
    member: WorkerContext,
    seconds: float,
    options: dict[str, Any],
    shares: int,
    loaders: list[str] | None,
    is_accelerated: bool = False,
) -> Iterator[None]:
    """Enclose one worker's script and time its steps. Worker 0 reports its early step counts, then a `TrialTiming`
    after ``seconds`` or when the script ends.

    - ``options``: for `mh.join`
    - ``shares``: batches are divided as for this many workers
    - ``loaders``: the loaders to divide, if advise has to join and prepare for the script
    - ``is_accelerated``: the script gets the engine, as under `manyhands accelerate`
    """
    comm = member.comm if member.comm.size > 1 else SingleCommunicator()
    report = member.report if comm.rank == 0 else lambda _: None
    end = math.inf

    def after_step() -> None:
        nonlocal end
        if watch.steps <= MIN_STEPS:
            report({"steps": watch.steps})
        if watch.steps == 2:  # the first two may compile
            end = time.monotonic() + seconds
        if comm.rank == 0 and watch.has_enough_steps and time.monotonic() > end:
            end = math.inf
            report({"timing": vars(watch.compute_timing()), "stopped": True})

    defer_compiler(options)
    if is_accelerated:
        accelerate()
    watch = ScriptStopwatch(after_step)
    watch.install()
    if shares != comm.size:
        vars(coordinator)["Divider"] = lambda rank, size, **more: Divider(
            rank, shares if size == comm.size else size, **more
        )
    options = {**options, "shares": "equal"}  # a script's own proportions are for one number of workers
    with run_servers(comm, 0) as group:
        assert group is not None
        join.broadcast_random_state(group)
        with (
            join.script_context(group, {**options, "workers": comm.size, "transport": comm.transport}),
            contextlib.nullcontext() if loaders is None else auto_prepare.prepare_automatically(loaders),
        ):
            try:
                with reject_exit(comm.rank):
                    yield
            finally:
                if watch.steps >= MIN_STEPS:
                    report({"timing": vars(watch.compute_timing())})
