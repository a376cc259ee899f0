"""What encloses a script that calls `mh.join`, in each worker of `manyhands run`."""

import atexit
import contextlib
import logging
import os
import sys
from collections.abc import Callable, Iterator, Mapping
from typing import Any

from torch.distributed import distributed_c10d

from manyhands._internal.host import process_control
from manyhands._internal.host.identity import DEFAULT_WORKERS_VARIABLE
from manyhands._internal.torch_patches import intercept_torch
from manyhands._internal.wrapping import wrap_for
from manyhands.engine.tape import support
from manyhands.errors import BadInput, EscapingFormatter, PeerLost
from manyhands.launch.script.compiler_import import CompilerImport
from manyhands.launch.script.exit_status import check_exit, describe_exit, flush_files
from manyhands.launch.script.hook.imports import ImportWatcher
from manyhands.launch.script.record import read_field
from manyhands.launch.script_worker import ScriptSkipped
from manyhands.launch.supervision.failures import FailureReport, format_user_traceback
from manyhands.launch.worker_process import WorkerContext
from manyhands.parallel.strategies.parameter_server.server import run_servers
from manyhands.scripts.ddp.options import MOVE_ADVICE, format_library_advice
from manyhands.scripts.run.progress import ErrorLine, WorkerStage
from manyhands.scripts.run.standard_streams import close_standard_input, filter_stderr
from manyhands.scripts.user_loop import join, signals
from manyhands.scripts.user_loop.step.torch_hooks import BackwardFn, intercept_backward
from manyhands.scripts.user_loop.step.unprepared import PREPARE_EXAMPLE
from manyhands.training.plan.engines import FOLLOWING_ENGINES


@contextlib.contextmanager
def work(member: WorkerContext, options: dict[str, Any], workers: int, all_output: bool) -> Iterator[None]:
    """Give the script its group and options, and tell the launcher how far it has come."""
    comm = member.comm
    with contextlib.ExitStack() as stack:
        until_joined = stack.enter_context(contextlib.ExitStack())
        if comm.rank:
            close_standard_input(
                f"Worker {comm.rank} reads standard input, but only worker 0 has it. Read under `if worker.is_main:`, "
                "and share the answer: `answer = worker.gather(input() if worker.is_main else '')[0]`."
            )
        if comm.rank and not all_output:
            process_control.discard_standard_output()
        set_up_process()
        if comm.size > 1 and not all_output:
            stack.enter_context(filter_stderr(comm.rank, lambda line: member.report(ErrorLine(line))))
        stack.push(lambda _, error, __: member.report(WorkerStage("stranded")) if isinstance(error, PeerLost) else None)
        if (group := stack.enter_context(run_servers(comm, comm.size - workers))) is not None:

            def on_failure(error: BaseException) -> None:
                comm.step = group.step
                if not isinstance(error, PeerLost):
                    reason = describe_exit(error)
                    traceback = format_user_traceback(error)
                    member.report(FailureReport(rank=comm.rank, step=comm.step, reason=reason, traceback=traceback))

            def on_join() -> None:
                until_joined.close()
                member.report(WorkerStage("joins"))

            join.broadcast_random_state(group)
            stack.enter_context(intercept_torch(distributed_c10d, "rendezvous", _check_rendezvous))
            if group.size > 1:
                until_joined.enter_context(reject_training())
            if group.size > 1 and options.keys().isdisjoint(("workers", "mesh")):
                os.environ[DEFAULT_WORKERS_VARIABLE] = "1"
            stack.enter_context(join.script_context(group, options, on_join=on_join, on_failure=on_failure))
            stack.enter_context(check_exit(comm.rank, lambda: group.step, lambda: member.report(WorkerStage("exits"))))
            defer_compiler(options)
            member.report(WorkerStage("begins"))
            yield
    if group is None:
        raise ScriptSkipped
    member.report(WorkerStage("ends"))


def set_up_process() -> None:
    """Configure a worker's standard output, logging and signals."""
    sys.stdout.reconfigure(line_buffering=True)  # type: ignore[union-attr]  # a failure elsewhere kills this process
    handler, logger = logging.StreamHandler(), logging.getLogger("manyhands")
    handler.setFormatter(_WrappingFormatter("manyhands: %(message)s"))
    logger.addHandler(handler)
    logger.setLevel(read_field("log_level") or logging.NOTSET)
    logger.propagate = False
    signals.install_worker_handlers()
    atexit.register(flush_files, last=True)


def defer_compiler(options: Mapping[str, Any]) -> None:
    """Keep torch's compiler from loading until it is used, as `manyhands accelerate` does."""
    is_deferred = any(isinstance(getattr(finder, "listener", None), CompilerImport) for finder in sys.meta_path)
    if options.get("engine", "auto") in FOLLOWING_ENGINES and not is_deferred and not support.find_obstacle():
        sys.meta_path.insert(0, ImportWatcher(CompilerImport()))


def reject_training(is_parallel: Callable[[], bool] = bool) -> contextlib.ExitStack:
    """Until the result is closed, reject a first backward pass unless the script ``is_parallel`` by other means."""

    def check(_: object, run: BackwardFn) -> None:
        if not is_parallel():
            raise BadInput(
                "The script trains without mh.join(), so every worker would do all of the work. Add two lines before "
                f"the loop: `worker = mh.join()` and {PREPARE_EXAMPLE}.{format_library_advice()} For a single process, "
                "use manyhands accelerate."
            )
        checking.close()
        run(1.0)

    checking = contextlib.ExitStack()
    checking.enter_context(intercept_backward(check))
    return checking


def _check_rendezvous(connect: Callable[..., Any], /, url: str, *args: Any, **kwargs: Any) -> Any:
    if url.startswith("env://") and "MASTER_ADDR" not in os.environ:
        raise BadInput(
            "init_process_group() in a script that uses manyhands' own workers: it has not got torchrun's variables. "
            f"{MOVE_ADVICE}; or start the script with --nproc-per-node instead of --workers."
        )
    return connect(url, *args, **kwargs)


class _WrappingFormatter(EscapingFormatter):
    def format(self, record: logging.LogRecord) -> str:
        return wrap_for(sys.__stderr__, super().format(record))
