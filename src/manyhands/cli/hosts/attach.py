"""Follow or stop a run that was started with ``--detach``, and fetch its results."""

import contextlib
import os
import time
from pathlib import Path
from typing import Any, Literal

from manyhands.cli import output
from manyhands.cli.hosts.launch import finish_run, supervise
from manyhands.errors import BadInput
from manyhands.launch.hosts.attempt import AttemptResult
from manyhands.launch.hosts.detached import DetachedRun, RunLeft, read_job
from manyhands.launch.hosts.spec import HostSpec
from manyhands.launch.hosts.supervisor import HostSupervisor
from manyhands.launch.supervision.signals import COMMAND_GRACE_S, STOP_SIGNALS, handle_signals

#: How long ``stop`` waits for a command that follows the run to save and fetch it.
HAND_OVER_TIMEOUT_S = 2 * COMMAND_GRACE_S
_FORGOTTEN = "its hosts no longer know how the run has ended, as after a reboot. What they have written is fetched"


def follow_run(out: Path, purpose: Literal["attach", "stop"]) -> int:
    """Return the run's exit status once it has ended; 0 if it was stopped as asked."""
    run = DetachedRun(out.absolute(), purpose)
    with contextlib.closing(run):
        if "status" not in DetachedRun(out, purpose).read():
            take_over(run, out)
        record = run.read()
        if "status" in record:
            output.print_note(f"the run has ended, and its results are in {out}" + _describe_end(record))
            return 0 if purpose == "stop" else int(record["status"])
        with contextlib.chdir(_find_folder(run.out, Path(record["job"]["out"]), record["folder"])):
            status = _supervise(run, record)
        return 0 if purpose == "stop" and status == output.EXIT_INTERRUPTED else status


def _describe_end(record: dict[str, object]) -> str:
    return f". Its exit status was {record['status']}: {record['cause'] or 'see its output'}" * bool(record["status"])


def take_over(run: DetachedRun, out: Path) -> None:
    """Become the command that follows a run, or let the one that does stop it. Raises `BadInput`."""
    if run.try_lock():
        return
    if run.purpose == "attach":
        raise BadInput(f"Another command follows the run in {out}. Use `manyhands watch {out}` beside it.")
    run.request_stop()
    output.print_note("waiting for the command that follows the run to stop it")
    deadline = time.monotonic() + HAND_OVER_TIMEOUT_S
    while "status" not in run.read() and not run.try_lock():
        if time.monotonic() > deadline:
            raise BadInput(f"The command that follows {out} has not stopped it in {HAND_OVER_TIMEOUT_S:.0f} s. End it.")
        time.sleep(0.2)


def _find_folder(out: Path, named: Path, started_in: str) -> str:
    """Return the folder in which the run was started, from which its paths begin."""
    if not (os.path.isdir(Path(started_in, named)) and out.samefile(Path(started_in, named))):
        raise BadInput(f"The run was started as {Path(started_in, named)}. Move its folder back there.")
    return started_in


def _supervise(run: DetachedRun, state: dict[str, Any]) -> int:
    job, specs = read_job(state["job"]), [HostSpec(**host["spec"]) for host in state["hosts"]]
    with HostSupervisor(specs, job, run) as supervisor:
        try:
            with leave_on_signals():
                is_known = supervisor.resume(state)
            if not is_known:
                return finish_run(supervisor, AttemptResult("failed", 1, _FORGOTTEN))
            with leave_on_signals() if run.purpose == "attach" else contextlib.nullcontext():
                return supervise(supervisor, state["loop"])
        except RunLeft:
            output.print_note(f"the run goes on. End it with `manyhands stop {job.out}`")
            return output.EXIT_INTERRUPTED if run.purpose == "attach" else 1


def leave_on_signals() -> contextlib.ExitStack:
    """Make Ctrl-C, SIGTERM and SIGHUP raise `RunLeft` until the result is closed."""

    def leave(*_: object) -> None:
        raise RunLeft

    return handle_signals(dict.fromkeys(STOP_SIGNALS, leave))
