"""One worker of a trial. Its process is killed afterwards, so nothing that it changes in Python is undone."""

from __future__ import annotations

import contextlib
import math
import multiprocessing
import os
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

from manyhands.communication.team_folder import PREFIX
from manyhands.communication.transports.single import SingleCommunicator
from manyhands.consistency.parameter_server.server import serving
from manyhands.errors import WorkerFailed
from manyhands.own_loop import joining, preparing
from manyhands.own_loop.advice import landlock, two_lines
from manyhands.own_loop.advice.scratch_files import ScratchFiles, is_within
from manyhands.own_loop.advice.stopwatch import FEWEST_STEPS, Stopwatch
from manyhands.own_loop.loader import Divider
from manyhands.own_loop.script import execute
from manyhands.training.workers.member import Member

#: Variables that name caches of downloads and compiled code, which every trial would otherwise fill again.
_CACHES = (
    *("XDG_CACHE_HOME", "HF_HOME", "HF_HUB_CACHE", "HF_DATASETS_CACHE"),
    *("TORCH_HOME", "TORCHINDUCTOR_CACHE_DIR", "TRITON_CACHE_DIR"),
)


def work(
    member: Member,
    command: list[str],
    folder: str,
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
    _detach(Path(folder, f"output-{comm.rank}"))
    # A script without the two lines expects to be the only one that writes its files.
    report({"locked": _protect_files(folder, 0 if loaders is None else comm.rank, command[0])})
    end = math.inf

    def after_step() -> None:
        nonlocal end
        if watch.steps <= FEWEST_STEPS:
            report({"steps": watch.steps})
        if watch.steps == 2:  # the first two may compile
            end = time.monotonic() + seconds
        if comm.rank == 0 and watch.steps >= FEWEST_STEPS and time.monotonic() > end:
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


def _detach(output: Path) -> None:
    """Let the script have children, which are killed with it, and send what it prints to ``output``."""
    os.setpgid(0, 0)
    multiprocessing.current_process().daemon = False
    multiprocessing.set_start_method(None, force=True)
    with output.open("a") as file, open(os.devnull) as nothing:
        for source, target in ((nothing, 0), (file, 1), (file, 2)):
            os.dup2(source.fileno(), target)
    sys.stdout.reconfigure(line_buffering=True)  # type: ignore[union-attr]


def _protect_files(folder: str, view: int, script: str) -> bool:
    """Keep the script's writes in ``folder``; return whether the kernel refuses all others."""
    caches = [os.path.expanduser("~/.cache"), *(os.environ[name] for name in _CACHES if os.environ.get(name))]
    users = os.getcwd(), os.path.abspath(script)
    shared = [os.path.abspath(path) for path in (*caches, "/dev", "/proc")]
    exempt = [folder, *(path for path in shared if not any(is_within(own, path) for own in users))]
    for path in exempt:
        with contextlib.suppress(OSError):
            os.makedirs(path, exist_ok=True)
    teams = map(str, Path(tempfile.gettempdir()).glob(f"{PREFIX}[0-9]*-*"))  # gloo and nccl meet in a file
    tempfile.tempdir = os.environ["TMPDIR"] = folder
    vars(multiprocessing.current_process())["_config"].pop("tempdir", None)  # the launcher's
    os.environ["WANDB_MODE"] = "disabled"
    sys.dont_write_bytecode = True
    locked = landlock.write_only_in([*exempt, "/dev", *teams])
    ScratchFiles(os.path.join(folder, f"files-{view}"), exempt).install()
    return locked
