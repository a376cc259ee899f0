"""`manyhands run`: every worker of a team runs the user's script, as ``python script.py`` would."""

from __future__ import annotations

import atexit
import contextlib
import gc
import logging
import multiprocessing
import os
import runpy
import sys
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, cast

import torch

from manyhands.communication import transport_named
from manyhands.consistency.parameter_server.server import serving
from manyhands.errors import BadInput, WorkerFailed
from manyhands.own_loop import joining
from manyhands.own_loop.loop_plan import decide
from manyhands.own_loop.torch_hooks import Backward, around_backward
from manyhands.plan import Decided, server_ranks
from manyhands.training.memory import Allocator
from manyhands.training.workers.member import Member
from manyhands.training.workers.team import Team, team
from manyhands.verbs.deciding import machine_facts


def run(script: Path, arguments: Sequence[str], options: Mapping[str, Any], *, all_output: bool = False) -> None:
    """Run ``script`` on the workers that ``options`` ask for: fields of a `Plan`, and ``out``.

    Only worker 0's standard output is shown, unless ``all_output``. The first worker that fails ends all.
    """
    check_script(script)
    facts = machine_facts()
    if (facts.launched or 1) > 1:
        raise BadInput(
            f"manyhands run under {facts.launcher}: both start workers. Give {facts.launcher} the script itself, and "
            "name the strategy in mh.join()."
        )
    plan = decide({name: value for name, value in options.items() if name != "out"}, facts)
    with team_for(plan) as workers:
        workers.run(f"{__name__}:work", str(script), list(arguments), dict(options), plan.workers, all_output)


def check_script(script: Path) -> None:
    """Refuse a path that is no file."""
    if not script.is_file():
        raise BadInput(f"There is no script {script}. Name a Python file; options of manyhands stand before it.")


def team_for(plan: Decided) -> Team:
    """Start the plan's workers and servers."""
    size, allocator = plan.workers + server_ranks(plan), cast(Allocator, plan.allocator)
    return team(plan.transport, size, threads=plan.threads, timeout_s=plan.timeout_s, allocator=allocator, prints=True)


def work(
    member: Member, script: str, arguments: list[str], options: dict[str, Any], workers: int, all_output: bool
) -> None:
    """One rank's job."""
    comm = member.comm
    own_process = not transport_named(comm.transport).in_caller()
    with (
        _as_a_script(quiet=comm.rank > 0 and not all_output) if own_process else contextlib.nullcontext(),
        serving(comm, comm.size - workers) as group,
    ):
        if group is None:  # a server, whose work is done
            return
        torch.seed()  # forked workers would otherwise begin every run with the numbers of their server
        joining.draw_alike(group)
        with joining.seated(group, options):
            status = execute(script, arguments)
            if status:
                error = WorkerFailed(comm.rank, comm.step, f"its script exited with {status!r}")
                error.exit_code = status if isinstance(status, int) else 1
                raise error


def execute(script: str, arguments: Sequence[str]) -> int | str | None:
    """Run ``script`` as the main program; return what it gave to ``sys.exit``."""
    before = sys.argv, list(sys.path)
    sys.argv = [script, *arguments]
    sys.path.insert(0, str(Path(script).resolve().parent))
    try:
        runpy.run_path(script, run_name="__main__")
    except SystemExit as e:
        return e.code
    finally:
        sys.argv, sys.path[:] = before
    return None


@contextlib.contextmanager
def _as_a_script(*, quiet: bool) -> Iterator[None]:
    """Make a worker's process behave like a fresh interpreter: it may have children, and runs exit handlers."""
    multiprocessing.current_process().daemon = False
    multiprocessing.set_start_method(None, force=True)
    atexit._clear()  # those of the fork server
    if quiet:
        with open(os.devnull, "w") as nowhere:
            os.dup2(nowhere.fileno(), 1)
    sys.stdout.reconfigure(line_buffering=True)  # type: ignore[union-attr]  # a failure elsewhere kills this process
    handler, logger = logging.StreamHandler(), logging.getLogger("manyhands")
    handler.setFormatter(logging.Formatter("manyhands: %(message)s"))
    logger.addHandler(handler)
    logger.propagate = False
    with around_backward(_refuse_without_join):
        yield
    atexit._run_exitfuncs()
    gc.collect()  # closes the files that the script has left open


def _refuse_without_join(_: object, run: Backward) -> None:
    if not joining.has_joined():
        raise BadInput(
            "The script trains without mh.join(), so every worker would do all of the work. Add two lines before the "
            "loop: `worker = mh.join()` and `model, optimizer, loader = worker.prepare(model, optimizer, loader)`."
        )
    run(1.0)
