"""Execute a command with ``--hosts`` as their supervisor."""

import argparse
import contextlib
import dataclasses
import logging
import shlex
from collections.abc import Mapping, Sequence
from typing import Any

from manyhands._internal.host.identity import DEFAULT_WORKERS_VARIABLE
from manyhands.cli import output
from manyhands.cli.hosts.job import build_job, list_unsent_files, list_unsent_variables
from manyhands.errors import BadInput, ManyhandsError
from manyhands.launch import environment
from manyhands.launch.hosts.attempt import AttemptResult
from manyhands.launch.hosts.detached import DetachedRun, RunLeft, claim_folder
from manyhands.launch.hosts.files.names import format_names
from manyhands.launch.hosts.job import TORCHRUN_VARIABLE
from manyhands.launch.hosts.recovery import run_with_recovery, run_with_restarts
from manyhands.launch.hosts.spec import parse_hosts
from manyhands.launch.hosts.supervisor import HostSupervisor
from manyhands.training.logging.status_files import record_end

log = logging.getLogger(__name__)


def execute_on_hosts(args: argparse.Namespace, words: Sequence[str]) -> int:
    """Run a command, given parsed and as its words, on its hosts; return the exit status."""
    if (launched := environment.detect_launcher()) is not None and launched.size > 1:
        raise BadInput(f"--hosts under {launched.launcher}: both start workers. Leave out one of them.")
    counts = _read_torchrun_counts(args)
    specs = [dataclasses.replace(x, workers=x.workers or counts.get("nproc-per-node")) for x in parse_hosts(args.hosts)]
    if counts.get("nnodes", len(specs)) != len(specs):
        raise BadInput(f"--nnodes {counts['nnodes']}, but --hosts names {len(specs)}. Leave out --nnodes.")
    job, request = build_job(args, words)
    if args.command in ("train", "run") and request.total is None and all(spec.workers is None for spec in specs):
        job = dataclasses.replace(job, variables={**job.variables, DEFAULT_WORKERS_VARIABLE: "1"})
    if job.out is not None:
        claim_folder(job.out)
    detached = DetachedRun(job.out, "start") if "detach" in args and job.out is not None else None
    with HostSupervisor(specs, job, detached) as supervisor:
        if args.command == "doctor":
            from manyhands.cli.hosts.doctor import diagnose_hosts

            answer = diagnose_hosts(supervisor)
            output.print_result(answer, as_json="json" in args)
            return answer.status
        supervisor.start(request)
        log.info("workers: %s", ",".join(f"{host.name}:{host.workers}" for host in supervisor.hosts))
        warn_of_unsent(supervisor)
        loop: dict[str, Any] = {
            "may_restart": args.command in ("train", "run") and TORCHRUN_VARIABLE not in job.variables
        }
        try:
            return supervise(supervisor, loop | {"max_restarts": counts.get("max-restarts")})
        except RunLeft:
            out = shlex.quote(str(job.out))
            output.print_note(f"the run goes on. Follow it with `manyhands attach {out}`, or `manyhands stop {out}`")
            return 0


def warn_of_unsent(supervisor: HostSupervisor) -> None:
    """Name the variables and files that the user's code would miss on the hosts."""
    job = supervisor.job
    if remote := ", ".join(host.name for host in supervisor.hosts if not host.is_local):
        for name in list_unsent_variables(job.inputs.code.values(), job.variables):
            log.warning("your code reads %s, whose value here does not reach %s. Add --env %s", name, remote, name)
    if job.command in ("run", "sweep") and (unsent := supervisor.list_missing(list_unsent_files(job))):
        log.warning("your script names %s, which hosts do not get. If it reads that, add --send", format_names(unsent))


def _read_torchrun_counts(args: argparse.Namespace) -> dict[str, int]:
    """Return those of torchrun's flags that have a meaning beside ``--hosts``; raise `BadInput` for any other."""
    least, flags = {"nproc-per-node": 1, "nnodes": 1, "max-restarts": 0}, vars(args).get("torchrun", {})
    for name, value in flags.items():
        if name not in least:
            raise BadInput(
                f"--{name} with --hosts, which starts and connects the workers itself. Leave out one of them."
            )
        if not value.isdecimal() or int(value) < least[name]:
            raise BadInput(f"--{name} {value} with --hosts: it must be an integer of at least {least[name]}.")
    return {name: int(value) for name, value in flags.items()}


def supervise(supervisor: HostSupervisor, loop: Mapping[str, Any]) -> int:
    """Run attempts, fetch the results and return the exit status. ``loop`` is as in `DetachedRun`."""
    if supervisor.detached is not None:
        supervisor.detached.loop = dict(loop)
    try:
        if loop["may_restart"]:
            result = run_with_recovery(supervisor, max_restarts=loop.get("max_restarts"))
        elif TORCHRUN_VARIABLE in supervisor.job.variables:
            result = run_with_restarts(supervisor, loop)
        else:
            result = supervisor.run_once()
    except KeyboardInterrupt:
        result = AttemptResult("interrupted", output.EXIT_INTERRUPTED)
    return finish_run(supervisor, result)


def finish_run(supervisor: HostSupervisor, result: AttemptResult) -> int:
    """Say how the last attempt has ended, fetch the results, end the connections, and return the exit status."""
    job, status, is_fetched = supervisor.job, result.status, True
    if result.cause or result.outcome == "interrupted":
        output.print_note(result.cause or "interrupted")
    try:
        if status != BadInput.exit_code or job.command == "run":
            supervisor.fetch_results()
    except ManyhandsError as e:
        output.print_error(e)
        status, is_fetched = status or e.exit_code, False
    if (unknown := supervisor.list_unknown_hosts()) and supervisor.detached is not None:
        output.print_note(supervisor.detached.explain_unknown({host.name: host.loss for host in unknown}))
        return 1
    if is_fetched:  # otherwise a detached run can be attached again
        supervisor.end_detached(status, result.cause)
    supervisor.close()
    if job.out is not None and result.status not in (0, BadInput.exit_code):
        with contextlib.suppress(OSError):
            record_end(
                job.out, KeyboardInterrupt() if result.outcome == "interrupted" else ManyhandsError(result.cause)
            )
    return status
