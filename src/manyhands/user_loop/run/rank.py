"""`manyhands run --hosts`: run the script in one of the ranks that the supervisor has started.

Unlike in `script`, there is no worker group yet: the script connects the ranks, as it would under torchrun.
"""

from __future__ import annotations

import contextlib
import inspect
import io
import os
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, NoReturn

import torch

from manyhands.api.plans.resolve_plan import collect_machine_environment
from manyhands.launch.hosts.events import notify_supervisor
from manyhands.launch.hosts.files.access import FileAccess
from manyhands.launch.hosts.files.barrier import has_other_hosts
from manyhands.launch.hosts.remote.failures import report_failure
from manyhands.launch.interruption import EXIT_PAUSED
from manyhands.user_loop import join
from manyhands.user_loop.plan import resolve_loop_plan
from manyhands.user_loop.run import interpreter, script, signals, torchrun
from manyhands.user_loop.run.speedup import ScriptSpeedup, format_report
from manyhands.user_loop.run.standard_error import filter_stderr


def run_script(path: Path, arguments: Sequence[str], options: Mapping[str, Any], *, all_output: bool) -> int:
    """Run the script, report its failure before its exit handlers run, and return the exit status.

    ``options`` has fields of a `Plan`, and the output folder ``out``.
    """
    rank, size = int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])
    script.check_script(path)
    facts = collect_machine_environment()
    resolve_loop_plan({name: value for name, value in options.items() if name != "out"}, facts)
    torch.set_num_threads(options.get("threads") or facts.cores_per_worker(size))
    FileAccess(options.get("out") and str(options["out"])).install()
    is_foreign = not torchrun.is_importing_manyhands(path)
    sys.stdin = io.TextIOWrapper(io.BufferedReader(_MissingInput()))
    with contextlib.ExitStack() as stack:
        program = stack.enter_context(interpreter.MainScript(str(path), arguments))
        stack.enter_context(script.set_up_script_process(quiet=False))
        if size > 1 and not all_output:
            stack.enter_context(filter_stderr(rank, lambda line: notify_supervisor("line", line=line)))
        checking = stack.enter_context(contextlib.ExitStack())  # until the script is known to be parallel
        step = None
        speedup: ScriptSpeedup | None = None

        def on_join() -> None:
            checking.close()
            if speedup is not None:
                speedup.close()
            notify_supervisor("progress", joins=1)

        def on_process_group(url: str = "") -> None:
            if is_foreign:
                torchrun.check_options(options)
            notify_supervisor("progress", **{} if url else {"trains": True})  # without one, from a backward pass

        def on_failure(error: BaseException) -> None:
            nonlocal step
            step = _get_step()
            if isinstance(error, Exception):
                report_failure(error, step, may_be_caught=True)

        if is_foreign:
            for name, value in torchrun.make_script_variables(rank, size, os.environ["MANYHANDS_INTERFACE"]).items():
                os.environ.setdefault(name, value)
            stack.enter_context(torchrun.confine_gloo(os.environ["MANYHANDS_ADDRESS"]))
            stack.enter_context(torchrun.add_initial_barrier())
            stack.enter_context(torchrun.watch_rendezvous(on_process_group))
            speedup = ScriptSpeedup(options, None, owns_process=True)
            stack.callback(speedup.close)
        if has_other_hosts():
            stack.enter_context(torchrun.share_files_at_barriers())
        script.check_first_backward(checking, lambda: _is_parallel(is_foreign), on_process_group, speedup)
        signals.install_worker_handlers()
        try:
            with join.script_context(None, options, on_join=on_join, on_failure=on_failure):
                ending = program.run()
                if ending is not None and ending.code == EXIT_PAUSED:
                    return EXIT_PAUSED
                script.check_ending(ending, rank, _get_step())
                interpreter.finish_script()
                if speedup is not None and rank == 0 and (summary := format_report([speedup.finish()])):
                    sys.stderr.write(f"{summary}\n")
        except Exception as e:
            if is_foreign:
                torchrun.defer_communication_error(e)
            return report_failure(e, step)
    if ending is not None and ending.code is not None:  # as after --help: it did not mean to train
        notify_supervisor("result")
    if is_foreign:
        torchrun.close_process_group()
    return 0


def _get_step() -> int | None:
    worker = join._process.worker  # also one that is being closed
    return None if worker is None else worker.step


def _is_parallel(is_foreign: bool) -> bool:
    """Return whether a backward pass before `mh.join` belongs to a process group, or to a call such as `mh.train`."""
    if is_foreign:
        return torchrun.is_distributed()
    return any(entry.frame.f_globals.get("__name__", "").startswith("manyhands.api.") for entry in inspect.stack(0))


class _MissingInput(io.RawIOBase):
    """The standard input of a rank. It raises, so that a script cannot take piped data for empty."""

    name = "<stdin>"

    def fileno(self) -> int:
        return 0

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> NoReturn:
        raise EOFError("With --hosts, a script has no standard input. Give it a file or an argument instead.")
