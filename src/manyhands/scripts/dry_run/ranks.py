"""Starts the dry runs of `check` and `advise` on the ranks of ``--hosts`` or torchrun, which need no shared disk.

Rank 0 leads, and the others serve its requests. No rank runs the script itself: for each run it starts a protected
child, as on one machine, and these children join each other through the launcher's store. The ranks of a host share one
scratch folder, so they see each other's writes as they would in training. Saved weights go to the other hosts, and
reports come back, over the ranks' own connection.
"""

import contextlib
import dataclasses
import os
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any, Literal, NamedTuple, TypedDict

import torch

from manyhands._internal.registry import import_object
from manyhands.communication import get_transport
from manyhands.communication.communicator import Communicator
from manyhands.communication.hosts import gather_hosts
from manyhands.errors import CommunicationError, DeadlineExceeded, ManyhandsError, PeerLost, WorkerFailed
from manyhands.launch.groups.process_group import START_TIMEOUT_S
from manyhands.launch.supervision.failures import FailureReport, describe_failure, raise_cause
from manyhands.launch.worker_process import WorkerContext
from manyhands.parallel.strategies.common.step_sync import all_gather_json
from manyhands.scripts.dry_run.job import DryRunJob
from manyhands.scripts.dry_run.launch import ScriptDryRun, scratch_folder
from manyhands.training.json_collectives import broadcast_value, gather
from manyhands.training.machine_facts import equalize_threads
from manyhands.training.plan import PlanEnvironment, ResolvedPlan

#: What ends a worker that has not noticed another's failure, because it was busy or they had not connected yet.
_WAITING_ERRORS = DeadlineExceeded.__name__, CommunicationError.__name__

_RunKind = Literal["together", "each_host"]


class _RunRequest(TypedDict):
    """Rank 0's request to run a job: on all ranks ``together``, or as one process on each host."""

    kind: _RunKind
    command: list[str]
    job: dict[str, Any]  # the fields of a `DryRunJob`
    folder: str  # in the scratch folder


class RankOutcome(NamedTuple):
    """What one rank's child has reported in a run, how it has failed, and the end of its output."""

    reports: list[dict[str, Any]]
    failure: FailureReport | None
    output: str

    @property
    def trace(self) -> Any:
        """The trace of a run of `check`, or None unless it was completed."""
        return next((report["trace"] for report in self.reports if "trace" in report), None)


def is_torchrun_rank(facts: PlanEnvironment) -> bool:
    """Return whether this process is one of several ranks of ``--hosts`` or torchrun."""
    return facts.launcher == "torchrun" and (facts.launched or 1) > 1


def lead_or_serve[T](
    facts: PlanEnvironment,
    resolve: Callable[[PlanEnvironment], ResolvedPlan],
    lead: Callable[[ResolvedPlan, PlanEnvironment, LaunchedRanks | None], T],
    *,
    timeout_s: float,
    unprotected: bool,
) -> T | None:
    """Return the result of ``lead``. Under torchrun this is collective, and the other ranks return None after serving
    rank 0's runs, which may each take ``timeout_s``. Both functions then get this host's facts without the launcher.
    """
    if not is_torchrun_rank(facts):
        return lead(resolve(facts), facts, None)
    result = None
    local = dataclasses.replace(facts, launched=None, launcher=None)
    timeout_s = max(timeout_s, 0.0)
    comm = get_transport("gloo").join_launcher(timeout_s=timeout_s + 2 * START_TIMEOUT_S)
    with contextlib.closing(comm), scratch_folder() as own:
        hosts = gather_hosts(comm)
        scratch = Path(all_gather_json(str(own), comm)[hosts.index(hosts[comm.rank])])
        ranks = LaunchedRanks(comm, hosts, local, scratch=scratch, timeout_s=timeout_s, unprotected=unprotected)
        plan = ranks.adopt_plan(lambda: resolve(local))
        if plan is not None and comm.rank > 0:
            ranks.serve()
        elif plan is not None:
            with ranks.lead():
                result = lead(plan, local, ranks)
        with contextlib.suppress(CommunicationError):  # a rank that is through closes its connections
            comm.barrier()
    return result


@dataclasses.dataclass
class DryRunner:
    """Starts the dry runs of one command: on this machine, or on the ``ranks`` of a launcher."""

    command: list[str]
    facts: PlanEnvironment
    _: dataclasses.KW_ONLY
    timeout_s: float
    unprotected: bool = False
    ranks: LaunchedRanks | None = None

    def _create_dry_run(self, scratch: Path, folder: Path, *, is_on_ranks: bool = False) -> ScriptDryRun:
        if self.ranks is not None and is_on_ranks:
            return LaunchedDryRun(self.command, self.ranks, folder=folder, unprotected=self.unprotected)
        if self.ranks is not None:
            self.ranks.extend_deadline()
        return ScriptDryRun(self.command, self.facts, scratch=scratch, folder=folder, unprotected=self.unprotected)


@dataclasses.dataclass
class LaunchedRanks:
    """One rank's side of a command under a launcher. ``hosts`` names each rank's host; ``facts`` describe this one."""

    comm: Communicator
    hosts: list[str]
    facts: PlanEnvironment
    scratch: Path
    timeout_s: float
    unprotected: bool

    def __post_init__(self) -> None:
        self.rank = self.comm.rank
        self._is_first_on_host = self.hosts.index(self.hosts[self.rank]) == self.rank
        self._transport = "gloo"
        self._threads = 1
        self._sent: set[Path] = set()

    def adopt_plan(self, resolve: Callable[[], ResolvedPlan]) -> ResolvedPlan | None:
        """Return this rank's plan from ``resolve``. If that fails on any rank, rank 0 raises the error, and the others
        return None. Collective.
        """
        plan, failure = None, None
        try:
            plan = resolve()
        except ManyhandsError as e:
            failure = describe_failure(self.rank, None, e)
        failures = broadcast_value(self.comm, gather(self.comm, failure))
        if plan is not None and not any(failures):
            self._transport = plan.transport
            self._threads = equalize_threads(plan, self.comm, is_asked=True).threads
            return plan
        if self.rank == 0:
            raise_cause(failures if all(failures) else [self._name_host(x) for x in failures if x])
        return None

    # -- rank 0 ----------------------------------------------------------------------------------------------------

    @contextlib.contextmanager
    def lead(self) -> Iterator[None]:
        """Let the block make requests, and release the other ranks afterwards."""
        try:
            yield
        except ManyhandsError:
            with contextlib.suppress(CommunicationError):
                broadcast_value(self.comm, None)
            raise
        broadcast_value(self.comm, None)

    def extend_deadline(self) -> None:
        """Tell the other ranks to keep waiting, before a run that they have no part in."""
        broadcast_value(self.comm, {"kind": "wait"})

    def run_together(self, command: Sequence[str], job: DryRunJob, folder: Path) -> list[RankOutcome]:
        """Run a job with one worker on each rank."""
        outcomes = self._request("together", command, job, folder)
        return [x._replace(failure=x.failure and self._name_host(x.failure)) for x in outcomes]

    def run_on_each_host(self, command: Sequence[str], job: DryRunJob, folder: Path) -> dict[str, RankOutcome]:
        """Run a job as one process on each host."""
        outcomes = self._request("each_host", command, job, folder)
        return {host: outcomes[self.hosts.index(host)] for host in self.hosts}

    def _request(self, kind: _RunKind, command: Sequence[str], job: DryRunJob, folder: Path) -> list[RankOutcome]:
        files = (self.scratch / job.sent).iterdir() if job.sent else ()
        for path in sorted(set(files) - self._sent):
            data = torch.frombuffer(bytearray(path.read_bytes()), dtype=torch.uint8)
            broadcast_value(self.comm, {"kind": "file", "name": str(path.relative_to(self.scratch)), "data": data})
            self._sent.add(path)
        request = _RunRequest(kind=kind, command=list(command), job=vars(job), folder=folder.name)
        broadcast_value(self.comm, request)
        return [RankOutcome(*outcome) for outcome in self._run(request) or ()]

    def _name_host(self, failure: FailureReport) -> FailureReport:
        if len(set(self.hosts)) == 1:
            return failure
        return dataclasses.replace(failure, reason=f"on host {self.hosts[failure.rank]}: {failure.reason}")

    # -- all ranks -------------------------------------------------------------------------------------------------

    def serve(self) -> None:
        """Carry out rank 0's requests until it has none left."""
        while (request := broadcast_value(self.comm, None)) is not None:
            if request["kind"] == "file" and self._is_first_on_host:
                path = self.scratch / request["name"]
                path.parent.mkdir(exist_ok=True)
                path.write_bytes(request["data"].numpy().tobytes())
            elif request["kind"] in ("together", "each_host"):
                self._run(request)

    def _run(self, request: _RunRequest) -> list[Any] | None:
        """Run this rank's part of a request; return all ranks' `RankOutcome` fields on rank 0. Collective."""
        job, is_together = DryRunJob(**request["job"]), request["kind"] == "together"
        function, arguments = job.function, [*job.arguments, *([str(self.scratch / job.sent)] if job.sent else [])]
        if is_together:
            function, arguments = f"{__name__}:run_joined_job", [function, arguments, self._transport, self.timeout_s]
        options = {"workers": 1, "threads": self._threads}
        own_job = DryRunJob(function, arguments, is_accelerated=job.is_accelerated, options=options)
        folder = self.scratch / request["folder"]
        folder.mkdir(exist_ok=True)
        dry_run = ScriptDryRun(
            request["command"],
            self.facts,
            scratch=self.scratch,
            folder=folder,
            unprotected=self.unprotected,
            first_rank=self.rank,
        )
        reports: list[dict[str, Any]] = []
        failure = None
        has_waited = False

        def on_report(_: int, report: dict[str, Any]) -> bool:
            nonlocal has_waited
            reports.append(report)
            if next(iter(report)) not in ("stranded", *job.interim):
                has_waited = True
                self.comm.barrier()  # before the child is killed: the other workers may still need it for their step
            return has_waited

        try:
            if is_together or self._is_first_on_host:
                dry_run.launch(own_job, on_report, self.timeout_s)
        except ManyhandsError as e:
            if has_waited:  # the ranks' own connection has failed
                raise
            failure = self._describe_failure(e, is_stranded=any("stranded" in report for report in reports))
        if not has_waited:
            self.comm.barrier()
        reports = [report for report in reports if "stranded" not in report]
        # torch's warnings about the store come from joining, and not from the script.
        output = "\n".join(line for line in dry_run.format_output(self.rank).split("\n") if "[c10d]" not in line)
        return gather(self.comm, [reports, failure, output])

    def _describe_failure(self, error: ManyhandsError, *, is_stranded: bool) -> FailureReport:
        if not isinstance(error, WorkerFailed):
            return dataclasses.replace(describe_failure(self.rank, None, error), peer_lost=is_stranded)
        return FailureReport(
            rank=self.rank, step=error.step, reason=error.reason, peer_lost=is_stranded, traceback=error.traceback
        )


class LaunchedDryRun(ScriptDryRun):
    """A `ScriptDryRun` whose workers are on the launcher's ranks; for rank 0."""

    def __init__(self, command: list[str], ranks: LaunchedRanks, *, folder: Path, unprotected: bool) -> None:
        super().__init__(command, ranks.facts, scratch=ranks.scratch, folder=folder, unprotected=unprotected)
        self._ranks = ranks
        self._outcomes: list[RankOutcome] = []

    def launch(self, job: DryRunJob, on_report: Callable[[int, Any], bool | None], deadline_s: float) -> None:
        """Run the job to its end on all ranks, and then pass their reports to ``on_report``. Raise the cause of their
        failures, unless it has returned True for one. The ranks have their own deadline.
        """
        self._outcomes = self._ranks.run_together(self.command, job, self.folder)
        is_complete = False
        for rank, outcome in enumerate(self._outcomes):
            for report in outcome.reports:
                is_complete |= bool(on_report(rank, report))
        if not is_complete:
            failures = [outcome.failure for outcome in self._outcomes if outcome.failure is not None]
            raise_cause(sorted(failures, key=lambda failure: failure.kind in _WAITING_ERRORS))

    def format_output(self, rank: int) -> str:
        return self._outcomes[rank].output


@contextlib.contextmanager
def run_joined_job(
    member: WorkerContext, function: str, arguments: list[Any], transport: str, timeout_s: float
) -> Iterator[None]:
    """Join the other ranks' children, and run the job as one of their workers."""
    # The store is there already: torchrun's agent or the launcher's rank 0 serves it.
    os.environ["TORCHELASTIC_USE_AGENT_STORE"] = "True"
    os.environ.setdefault("TORCHELASTIC_RESTART_COUNT", "0")
    comm = get_transport(transport).join_launcher(timeout_s=timeout_s + START_TIMEOUT_S)
    try:
        with import_object(function, kind="job")(dataclasses.replace(member, comm=comm), *arguments):
            yield
    except BaseException as e:
        if isinstance(e, PeerLost):
            member.report({"stranded": True})
        member.comm.step = comm.step
        comm.fail()
        raise
    comm.close()  # a worker whose script has gone on would otherwise wait for this one
