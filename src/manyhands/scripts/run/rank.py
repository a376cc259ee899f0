"""`manyhands run --hosts`: what encloses the script in each rank that the supervisor has started.

Unlike in `job`, there is no worker group yet: the script connects the ranks, as it would under torchrun.
"""

import contextlib
import faulthandler
import inspect
import os
import sys
from collections.abc import Iterator, Mapping
from typing import Any

import torch

from manyhands.communication.transports.torch_distributed.rendezvous import confine_store
from manyhands.errors import ManyhandsError
from manyhands.launch.hosts.events import NOTICE_VARIABLE, notify_supervisor
from manyhands.launch.hosts.files.access import FileAccess
from manyhands.launch.hosts.files.barrier import has_other_hosts
from manyhands.launch.hosts.files.originals import import_originals
from manyhands.launch.hosts.remote.failures import report_failure
from manyhands.launch.interruption import EXIT_PAUSED
from manyhands.launch.script.exit_status import check_exit
from manyhands.launch.script.record import read_options
from manyhands.launch.script.script_end import enclose_script
from manyhands.scripts.run import host_groups, job, torchrun
from manyhands.scripts.run.standard_streams import close_standard_input, filter_stderr
from manyhands.scripts.user_loop import join
from manyhands.scripts.user_loop.plan import resolve_loop_plan
from manyhands.tasks.data.loaders.random_state import seed_all
from manyhands.training.machine_facts import collect_machine_environment


def attach(*, seed: int, threads: int, is_for_torchrun: bool, all_output: bool, edited: str) -> None:
    """Prepare this process for its script. ``edited`` is the script's name if Python runs an earlier text of it."""
    os.set_inheritable(int(os.environ[NOTICE_VARIABLE].partition(":")[0]), False)
    faulthandler.enable()
    options = read_options()
    try:
        resolve_loop_plan({name: x for name, x in options.items() if name != "out"}, collect_machine_environment())
    except ManyhandsError as e:
        os._exit(report_failure(e))
    import_originals()
    if edited:
        sys.argv[0], sys.modules["__main__"].__file__ = edited, os.path.abspath(edited)
    torch.set_num_threads(threads)
    FileAccess(options.get("out")).install()
    close_standard_input("With --hosts, a script has no standard input. Give it a file or an argument instead.")
    confine_store(os.environ["MASTER_ADDR"], int(os.environ["MASTER_PORT"]))
    if is_for_torchrun:
        names = ("GLOO_SOCKET_IFNAME", "TP_SOCKET_IFNAME") if os.environ["MANYHANDS_INTERFACE"] else ()
        variables = torchrun.make_variables(int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"]))
        variables |= dict.fromkeys(names, os.environ["MANYHANDS_INTERFACE"])
        os.environ.update(variables | os.environ)
        host_groups.confine_gloo(os.environ["MANYHANDS_ADDRESS"])
    job.defer_compiler(options)
    if has_other_hosts():
        host_groups.share_files_at_barriers()
    seed_all(seed)
    enclose_script(_report_to_supervisor(options, is_for_torchrun=is_for_torchrun, all_output=all_output))


@contextlib.contextmanager
def _report_to_supervisor(options: Mapping[str, Any], *, is_for_torchrun: bool, all_output: bool) -> Iterator[None]:
    rank, size, step = int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"]), None
    checking = contextlib.ExitStack() if is_for_torchrun else job.reject_training(lambda: _is_parallel(size))

    def on_join() -> None:
        checking.close()
        notify_supervisor("progress", joins=1)

    def on_failure(error: BaseException) -> None:
        nonlocal step
        step = _get_step()
        if isinstance(error, Exception):
            report_failure(error, step, may_be_caught=True)

    with checking, contextlib.suppress(KeyboardInterrupt), contextlib.ExitStack() as stack:
        job.set_up_process()
        if size > 1 and not (all_output or is_for_torchrun):
            stack.enter_context(filter_stderr(rank, lambda line: notify_supervisor("line", line=line)))
        try:
            with (
                join.script_context(None, options, on_join=on_join, on_failure=on_failure),
                check_exit(rank, _get_step, lambda: notify_supervisor("result")),
            ):
                try:
                    yield
                except SystemExit as e:
                    if e.code != EXIT_PAUSED:
                        raise
        except Exception as e:
            if is_for_torchrun:
                host_groups.defer_communication_error(e)
            report_failure(e, step)


def _get_step() -> int | None:
    worker = join._process.worker  # also one that is being closed
    return None if worker is None else worker.step


def _is_parallel(size: int) -> bool:
    """Return whether a backward pass before `mh.join` is that of the only rank, or of a call such as `mh.train`."""
    callers = (entry.frame.f_globals.get("__name__", "") for entry in inspect.stack(0))
    if is_parallel := size == 1 or any(name.startswith("manyhands.api.") for name in callers):
        notify_supervisor("progress", trains=True)
    return is_parallel
