"""Add workers to a running job: the launcher's side of `manyhands add-worker`.

The workers pause at a common step and write a checkpoint. A group with one more worker resumes from it, at the very
next sample. So no transport has to admit a new process to an existing group, and no state of a lost worker remains. If
the larger group cannot start, one of the old size does.
"""

import dataclasses
import time
from typing import Any

from manyhands.api.plans.resolve_plan import PlanResolver, log, resolve_for_machine
from manyhands.communication import get_transport
from manyhands.errors import BadInput, ManyhandsError
from manyhands.launch.add_worker_requests import JoinRequestInbox
from manyhands.launch.groups.base import WorkerGroup
from manyhands.tasks.data.stream import SampleStream
from manyhands.training.partitioning import fit_partitioning
from manyhands.training.plan import Plan, ResolvedPlan
from manyhands.training.plan.partitioning import build_cut
from manyhands.training.plan.shares import check_stream_shares, parse_proportions
from manyhands.training.results import PAUSED, TAKEN_OVER, JoinRejected, RunHandover
from manyhands.training.sampling import batchnorm_min_batch

RESUME_ADVICE = "End the run with Ctrl-C, and continue it with --resume --workers N."


def find_join_problem(plan: ResolvedPlan, *, traced: bool) -> str:
    """Return why workers cannot be added to a run with this plan; an empty string if they can."""
    if plan.device != "cpu":
        return f"the run trains on GPUs, and workers join only on the CPU. {RESUME_ADVICE}"
    if plan.mesh["data"] != plan.workers or build_cut(plan).is_partitioned:
        return f"the model is split among the workers, and a worker joins only as a whole replica. {RESUME_ADVICE}"
    if not plan.strategy.supports_adding_workers:
        return f"strategy {plan.strategy} takes no new workers, as local, gossip or ssp do by default. {RESUME_ADVICE}"
    if not get_transport(plan.transport).uses_fork_server():
        return f"the run uses transport={plan.transport}, and workers join only on shared and gloo. {RESUME_ADVICE}"
    if parse_proportions(plan.shares):
        return (
            f"shares={plan.shares} has no share for another worker, as equal and auto do. End the run with Ctrl-C, and "
            f"continue it with e.g. --resume --workers {plan.workers + 1} --shares {plan.shares},1."
        )
    if traced:
        return f"the run writes a trace (--trace), which covers one set of workers. {RESUME_ADVICE}"
    return ""


class JoinSupervisor:
    """Handles requests to add a worker: pauses the running worker group and resolves the plan for the larger one."""

    def __init__(self, decision: PlanResolver, inbox: JoinRequestInbox) -> None:
        #: That of the group which runs, or is to start next.
        self.decision = decision
        self._inbox = inbox
        self._starting_at: int | None = None  # the step, while a larger group starts
        self._paused_at = 0.0

    def poll(self, workers: WorkerGroup) -> None:
        """Pause the workers if a valid join request has arrived."""
        if self._starting_at is not None or not self._inbox.has_request():
            return
        try:
            self._check(self.decision.plan.workers - len(workers.lost) + 1)
        except ManyhandsError as e:
            self._inbox.answer(refused=str(e))
        else:
            workers.pause()

    def handle_report(self, workers: WorkerGroup, value: object) -> None:
        """Handle worker 0's report that the handover to a larger group was rejected, has begun, or has completed."""
        if isinstance(value, JoinRejected):
            self._inbox.answer(refused=value.reason)
            workers.end_pause()
        elif value == PAUSED:
            self._paused_at = time.monotonic()
        elif value == TAKEN_OVER and self._starting_at is not None:
            size, step, self._starting_at = self.decision.plan.workers, self._starting_at, None
            log.warning("a worker has joined at step %d; there are %d now", step, size)
            self._inbox.answer(workers=size, step=step, pause_s=time.monotonic() - self._paused_at)

    def grow(self, handover: RunHandover) -> None:
        """Resolve the plan for the next worker group, with one worker more than the group that has paused."""
        self._starting_at = handover.step
        self._replan(len(handover.workers) + 1)

    def fall_back(self, error: Exception) -> bool:
        """Return to the old number of workers if ``error`` has kept a larger group from starting; else return False."""
        if self._starting_at is None:
            return False
        size, self._starting_at = self.decision.plan.workers - 1, None
        reason = f"{size + 1} workers could not start ({error}). The run continues with {size}."
        log.warning("%s", reason)
        self._inbox.answer(failed=reason)
        self._replan(size)
        return True

    def _replan(self, workers: int) -> None:
        decision, plan = self.decision, self._resize_plan(workers)
        # A resume must not decide the strategy anew for more workers: the servers' state would not fit.
        asked = dataclasses.replace(decision.asked, strategy=plan.strategy, workers=workers, mesh=None)
        self.decision = decision.copy_with(asked=asked, resolved=dataclasses.replace(decision.resolved, plan=plan))

    def _check(self, workers: int) -> None:
        """Raise `BadInput` unless the run works with ``workers`` workers."""
        decision, train = self.decision, self.decision.splits.train
        plan = self._resize_plan(workers)
        _check_batches(decision, plan)
        # One worker is allowed more than several are.
        fit_partitioning(dataclasses.replace(decision.resolved, plan=plan), decision.model, decision.task, train)
        if isinstance(train, SampleStream):
            check_stream_shares(plan)

    def _resize_plan(self, workers: int) -> ResolvedPlan:
        decision = self.decision
        changes: dict[str, Any] = {"workers": workers, "mesh": None, "threads": decision.asked.threads}
        return resolve_for_machine(decision.task, Plan(**vars(decision.plan) | changes)).plan


def _check_batches(decision: PlanResolver, plan: ResolvedPlan) -> None:
    """Reject a plan that leaves a worker without its share of a full batch."""
    task, model, splits, workers = decision.task, decision.model, decision.splits, plan.workers
    min_share = batchnorm_min_batch.find_min_samples(task, model, splits, workers)
    if task.batch_size < min_share * workers:
        raise BadInput(
            f"a batch of {task.batch_size} is too small for {workers} workers, who need {min_share} of its samples "
            "each. End the run with Ctrl-C, and resume it with more workers and another batch size."
        )
