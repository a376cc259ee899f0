"""`manyhands run`: every worker of a group runs the user's script, as ``python script.py`` would.

A script either calls `mh.join`, or is written for torchrun and uses torch.distributed by itself.
"""

from __future__ import annotations

import argparse
import atexit
import contextlib
import gc
import logging
import os
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, NoReturn, cast

import numpy as np
import torch

from manyhands._internal.host import system
from manyhands._internal.host.identity import DEFAULT_WORKERS_VARIABLE
from manyhands._internal.host.process_memory import Allocator
from manyhands._internal.torch_patches import intercept_torch
from manyhands.api.plans.resolve_plan import collect_machine_environment
from manyhands.communication import get_transport
from manyhands.errors import BadInput, EscapingFormatter, OutOfStep, PeerLost, WorkerFailed
from manyhands.launch.failure_reports import format_user_traceback
from manyhands.launch.held_lines import StderrDeduplicator
from manyhands.launch.worker_group import WorkerGroup, start_worker_group
from manyhands.launch.worker_process import WorkerContext
from manyhands.plan import ResolvedPlan, count_server_ranks
from manyhands.strategies.parameter_server.server import run_servers
from manyhands.training.logging.status_files import record_failure
from manyhands.user_loop import join
from manyhands.user_loop.plan import resolve_loop_plan
from manyhands.user_loop.progress import check_loop_folder
from manyhands.user_loop.run import interpreter, signals, standard_input, torchrun
from manyhands.user_loop.run.exit_status import describe_exit, get_exit_status
from manyhands.user_loop.run.interpreter import check_script as check_script
from manyhands.user_loop.run.named_workers import add_named_workers
from manyhands.user_loop.run.speedup import ScriptSpeedup, format_report
from manyhands.user_loop.run.standard_error import filter_stderr
from manyhands.user_loop.step.torch_hooks import BackwardFn, intercept_backward
from manyhands.user_loop.step.unprepared import PREPARE_EXAMPLE

log = logging.getLogger(__name__)


def run(script: Path, arguments: Sequence[str], options: Mapping[str, Any], *, all_output: bool = False) -> None:
    """Start workers and run a script on each. ``options`` has fields of a `Plan`, and the output folder ``out``.

    Unless ``all_output``, other workers than 0 show only their own errors and warnings.
    The first worker that fails ends all.
    """
    check_script(script)
    if options.get("out") is not None:
        check_loop_folder(Path(options["out"]))
    facts = collect_machine_environment()
    if (facts.launched or 1) > 1:
        raise BadInput(
            f"manyhands run under {facts.launcher}: both start workers. Give {facts.launcher} the script itself, and "
            "name the strategy in mh.join()."
        )
    plan_options = {name: value for name, value in options.items() if name != "out"}
    plan = resolve_loop_plan(add_named_workers(script, plan_options, facts), facts)
    if plan.workers == 1 < plan.threads and plan.device == "cpu" and options.keys().isdisjoint(("workers", "mesh")):
        log.warning("one worker with %d threads; --workers N divides each batch among N processes", plan.threads)
    progress = _ScriptProgress()
    speedups: list[dict[str, Any]] = []
    is_foreign = not torchrun.is_importing_manyhands(script)
    if is_foreign and plan.workers > 1 and system.IS_WINDOWS:  # torch's store would listen on all addresses
        raise BadInput(f"{script} does not import manyhands, and on Windows only scripts that call mh.join() can run.")
    has_processes = not get_transport(plan.transport).runs_in_caller()
    with (
        record_failure(options.get("out")),
        StderrDeduplicator() as held_lines,
        standard_input.serve() if has_processes else contextlib.nullcontext("") as input_address,
        start_script_workers(plan) as workers,
        signals.forward_signals(workers, plan.workers, lambda: len(progress.joins) == plan.workers),
    ):

        def report(rank: int, value: Any) -> None:
            if isinstance(value, dict) and "speedup" in value:
                speedups.append(value["speedup"])
            elif isinstance(value, dict):
                held_lines.add(rank, value["line"])
            else:
                progress.note(rank, value)

        job = str(script), list(arguments), dict(options), plan.workers, all_output, input_address, is_foreign
        try:
            statuses = workers.run(f"{__name__}:work", *job, report=report)
        except WorkerFailed as e:
            if progress.first_failure is not None and e.rank in progress.stranded:
                raise progress.first_failure from None
            raise
    if summary := format_report(speedups):
        sys.stderr.write(f"{summary}\n")
    is_parallel = progress.has_process_group or progress.joins.get(0)
    if plan.workers > 1 and not is_parallel and statuses[0] is None:  # --help exits with 0
        log.warning("%s never called mh.join(), so each of %d workers did all of its work", script, plan.workers)


class _ScriptProgress:
    """The launcher's view of each worker's script, built from the workers' reports."""

    def __init__(self) -> None:
        #: For each worker whose script has begun, how often it has joined.
        self.joins: dict[int, int] = {}
        #: The first error that has closed a worker. Its script may catch it, or clean up for long.
        self.first_failure: WorkerFailed | None = None
        #: The workers that have failed only because they lost another.
        self.stranded: set[int] = set()
        #: Whether the script has used torch.distributed.
        self.has_process_group = False
        self._ended: set[int] = set()

    def note(self, rank: int, report: Any) -> None:
        """Record a worker's progress report; raise if a worker waits in `join` for one whose script has ended."""
        match report:
            case "begins" | "joins":
                self.joins[rank] = self.joins.get(rank, -1) + 1
            case "ends":
                self._ended.add(rank)
            case "distributed":
                self.has_process_group = True
            case "stranded":
                self.stranded.add(rank)
            case [step, reason, traceback]:
                self.first_failure = self.first_failure or WorkerFailed(rank, step, reason, traceback)
        for left in self._ended:
            if waiting := [other for other, joins in self.joins.items() if joins > self.joins[left]]:
                raise OutOfStep(
                    f"Worker {min(waiting)} calls mh.join(), but worker {left} has ended its script. All workers have "
                    "to join equally often. Join first, and decide together with `if worker.any(…):`."
                )


def start_script_workers(plan: ResolvedPlan) -> WorkerGroup:
    """Start the plan's workers and servers."""
    size, allocator = plan.workers + count_server_ranks(plan), cast(Allocator, plan.allocator)
    return start_worker_group(
        plan.transport, size, threads=plan.threads, timeout_s=plan.timeout_s, allocator=allocator, prints=True
    )


def work(
    member: WorkerContext,
    script: str,
    arguments: list[str],
    options: dict[str, Any],
    workers: int,
    all_output: bool,
    input_address: str,
    is_foreign: bool = False,
) -> int | None:
    """Run the script on one rank; return 0 if it has called ``sys.exit(0)``.

    ``is_foreign`` means that it does not import manyhands.
    """
    comm, program = member.comm, interpreter.MainScript(script, arguments)
    own_process = not get_transport(comm.transport).runs_in_caller()
    with contextlib.ExitStack() as stack:
        stack.enter_context(program)
        until_joined = stack.enter_context(contextlib.ExitStack())
        checking = until_joined.enter_context(contextlib.ExitStack())  # until the script is known to be parallel
        if own_process:
            sys.stdin = standard_input.open_worker_stdin(comm.rank, input_address)
            stack.enter_context(set_up_script_process(quiet=comm.rank > 0 and not all_output))
            if comm.size > 1 and not all_output:
                stack.enter_context(filter_stderr(comm.rank, lambda line: member.report({"line": line})))
        else:
            stack.enter_context(signals.defer_first_interrupt())
            stack.callback(interpreter.flush_files)
            stack.callback(atexit.register, program.__enter__)  # for the script's exit handlers, which run after it
        stack.push(lambda _, error, __: _report_failure(member, error))
        if is_foreign:
            stack.push(lambda _, error, __: torchrun.defer_communication_error(error))
        group = stack.enter_context(run_servers(comm, comm.size - workers))
        if group is None:  # a server, whose work is done
            return None

        def on_failure(error: BaseException) -> None:
            comm.step = group.step
            if not isinstance(error, PeerLost):
                member.report([comm.step, describe_exit(error), format_user_traceback(error)])

        def on_join() -> None:
            until_joined.close()
            member.report("joins")

        def on_process_group(_: str = "") -> None:
            torchrun.check_options(options)
            member.report("distributed")

        speedup = None
        torch.seed()  # forked workers would otherwise begin every run with the numbers of their server
        np.random.seed()
        if is_foreign:
            member.live = until_joined.enter_context(torchrun.provide_environment(group))  # outlasts this job
            until_joined.enter_context(torchrun.watch_rendezvous(on_process_group))
            speedup = ScriptSpeedup(options, group, owns_process=own_process)
            until_joined.callback(speedup.close)
        else:
            join.broadcast_random_state(group)
            stack.enter_context(torchrun.watch_rendezvous(torchrun.check_init_method))
        if own_process:
            check_first_backward(checking, lambda: is_foreign and torchrun.is_distributed(), on_process_group, speedup)
        if group.size > 1 and options.keys().isdisjoint(("workers", "mesh")):
            os.environ[DEFAULT_WORKERS_VARIABLE] = "1"
        with join.script_context(group, options, on_join=on_join, on_failure=on_failure):
            if own_process:
                signals.install_worker_handlers()
            member.report("begins")
            ending = program.run()
            check_ending(ending, comm.rank, group.step)
            if own_process:
                interpreter.finish_script()
            if speedup is not None:
                member.report({"speedup": speedup.finish()})
    member.report("ends")
    status = None if ending is None or ending.code is None else 0
    del program, ending
    gc.collect()  # objects of the script may clean up when they are deleted
    if is_foreign:
        torchrun.close_process_group()
    return status


def check_first_backward(
    checking: contextlib.ExitStack,
    is_parallel: Callable[[], bool],
    on_parallel: Callable[[], None],
    speedup: ScriptSpeedup | None = None,
) -> None:
    """Until ``checking`` is closed, reject a backward pass unless the script ``is_parallel`` by other means."""

    def check() -> None:
        if not is_parallel():
            _reject_backward()
        on_parallel()  # again, for a script that has brought a store of its own
        if speedup is not None:
            speedup.check_training()
        checking.close()

    def check_backward(_: object, run: BackwardFn) -> None:
        check()
        run(1.0)

    def check_method(backward: Callable[..., None], /, *args: Any, **kwargs: Any) -> None:
        check()
        backward(*args, **kwargs)

    checking.enter_context(intercept_backward(check_backward))
    if speedup is not None:  # a native pass does not reach autograd
        checking.enter_context(intercept_torch(torch.Tensor, "backward", check_method))


def check_ending(ending: SystemExit | None, rank: int, step: int | None) -> None:
    """Raise the error that stands for a script's ``sys.exit``, unless its status is 0."""
    if isinstance(ending, _ArgumentErrorExit):
        raise BadInput(ending.message)
    if ending is not None and ending.code:
        error = WorkerFailed(rank, step, describe_exit(ending))
        error.exit_code = get_exit_status(ending)
        raise error


def _report_failure(member: WorkerContext, error: BaseException | None) -> None:
    """Notify the launcher and the other workers before the script's exit handlers run, which may take long."""
    if isinstance(error, PeerLost):
        member.report("stranded")
    if error is not None:
        member.report_failure(error)
        member.comm.fail()


def execute_script(script: str, arguments: Sequence[str]) -> int | str | None:
    """Run ``script`` as the main program; return what it gave to ``sys.exit``."""
    with interpreter.MainScript(script, arguments) as program:
        ending = program.run()
    if isinstance(ending, _ArgumentErrorExit):
        raise BadInput(ending.message)
    return None if ending is None else ending.code


class _ArgumentErrorExit(SystemExit):
    """A `SystemExit` that carries an argparse error, so that the launcher prints it once instead of every worker."""

    def __init__(self, message: str) -> None:
        super().__init__(2)
        self.message = message


def _raise_argument_error(parser: argparse.ArgumentParser, message: str) -> NoReturn:
    raise _ArgumentErrorExit(f"{parser.prog}: error: {message}\n{parser.format_usage().rstrip()}")


@contextlib.contextmanager
def set_up_script_process(*, quiet: bool) -> Iterator[None]:
    """Configure a worker process's argparse errors, standard output, logging and exit handlers for a script."""
    argparse.ArgumentParser.error = _raise_argument_error  # type: ignore[method-assign, assignment]
    if quiet:
        system.discard_standard_output()
    sys.stdout.reconfigure(line_buffering=True)  # type: ignore[union-attr]  # a failure elsewhere kills this process
    handler, logger = logging.StreamHandler(), logging.getLogger("manyhands")
    handler.setFormatter(EscapingFormatter("manyhands: %(message)s"))
    logger.addHandler(handler)
    logger.propagate = False
    with interpreter.emulate_new_process():
        yield


def _reject_backward() -> NoReturn:
    raise BadInput(
        "The script trains without mh.join(), so every worker would do all of the work. Add two lines before the "
        f"loop: `worker = mh.join()` and {PREPARE_EXAMPLE}.{torchrun.format_library_advice()}"
    )
