"""One worker of a trial. Its process is killed afterwards, so nothing that it changes in Python is undone."""

from __future__ import annotations

import contextlib
import math
import time
from typing import Any

from manyhands.communication.transports.single import SingleCommunicator
from manyhands.consistency.parameter_server.server import serving
from manyhands.errors import WorkerFailed
from manyhands.own_loop import joining, preparing
from manyhands.own_loop.advice import two_lines
from manyhands.own_loop.advice.stopwatch import FEWEST_STEPS, Stopwatch
from manyhands.own_loop.loader import Divider
from manyhands.own_loop.script import execute
from manyhands.training.workers.member import Member


def work(
    member: Member,
    command: list[str],
    seconds: float,
    options: dict[str, Any],
    shares: int,
    loaders: list[str] | None,
) -> None:
    """Run the script; worker 0 reports its first steps, and their `Timing` after ``seconds`` or at the script's end.

    - ``options``: for `mh.join`
    - ``shares``: batches are divided as for this many workers
    - ``loaders``: the loaders to divide, if the two lines are to be added
    """
    comm = member.comm if member.comm.size > 1 else SingleCommunicator()
    report = member.report if comm.rank == 0 else lambda _: None
    end = math.inf

    def after_step() -> None:
        nonlocal end
        if watch.steps <= FEWEST_STEPS:
            report({"steps": watch.steps})
        if watch.steps == 2:  # the first two may compile
            end = time.monotonic() + seconds
        if comm.rank == 0 and watch.has_enough_steps and time.monotonic() > end:
            end = math.inf
            report({"timing": vars(watch.timing()), "stopped": True})

    watch = Stopwatch(after_step)
    watch.install()
    if shares != comm.size:
        vars(preparing)["Divider"] = lambda rank, size: Divider(rank, shares if size == comm.size else size)
    with serving(comm, 0) as group:
        assert group is not None
        joining.draw_alike(group)
        with (
            joining.seated(group, {**options, "workers": comm.size, "transport": comm.transport}),
            contextlib.nullcontext() if loaders is None else two_lines.added(loaders),
        ):
            try:
                if status := execute(command[0], command[1:]):
                    raise WorkerFailed(comm.rank, None, f"it exited with {status!r}")
            finally:
                if watch.steps >= FEWEST_STEPS:
                    report({"timing": vars(watch.timing())})
