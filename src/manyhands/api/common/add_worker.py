"""Add workers to a running job: the launcher's side of `manyhands join`.

The workers pause at a common step and write a checkpoint. A group with one more worker resumes from it, at the very
next sample. So no transport has to admit a new process to an existing group, and no state of a lost worker remains. If
the larger group cannot start, one of the old size does.
"""

from __future__ import annotations

import contextlib
import dataclasses
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

from manyhands.api.common.resolve_plan import Decision, log, resolved
from manyhands.api.common.run_workers import launch_run
from manyhands.communication import transport_named
from manyhands.data.stream import Stream
from manyhands.errors import BadInput, ManyhandsError
from manyhands.launch.add_worker_requests import Inbox, open_inbox
from manyhands.launch.groups.base import Team
from manyhands.plan import Decided, Plan
from manyhands.plan.partitioning import cut_of
from manyhands.plan.shares import check_for_stream, proportions
from manyhands.training.job import TrainRequest
from manyhands.training.partitioning import rehearsed
from manyhands.training.results import PAUSED, TAKEN_OVER, Handover, JoinRejected, RunOutcome
from manyhands.training.run import Options
from manyhands.training.sampling import batchnorm_min_batch

RESUME = "End the run with Ctrl-C, and continue it with --resume --workers N."


def run_with_joins(
    decision: Decision, options: Options, *, callbacks: Sequence[Any], plan_file: Callable[[], str]
) -> RunOutcome:
    """Launch the run, and again on a new worker group whenever a worker joins; ``decision`` then has the last plan."""
    with contextlib.ExitStack() as stack:
        growth = None
        if options.out is not None:
            reason = refusal(decision.plan, traced=options.trace is not None)
            inbox = stack.enter_context(open_inbox(Path(options.out), reason))
            growth = None if reason else Growth(decision, inbox)
        while True:
            request = TrainRequest(decision.task, decision.plan, callbacks)
            try:
                result = launch_run(request, options, decision.model, supervisor=growth)
            except (ManyhandsError, OSError) as e:
                if growth is None or not growth.fall_back(e):
                    raise
            else:
                if not isinstance(result, Handover):
                    return result
                assert growth is not None
                growth.grow(result)
                options = dataclasses.replace(options, resume=True, handover=result)
            options = dataclasses.replace(options, described=plan_file())


def refusal(plan: Decided, *, traced: bool) -> str:
    """Return why no worker can ever join a run by this plan; empty if one can."""
    if plan.device != "cpu":
        return f"the run trains on GPUs, and workers join only on the CPU. {RESUME}"
    if plan.mesh["data"] != plan.workers or cut_of(plan).divides:
        return f"the model is split among the workers, and a worker joins only as a whole replica. {RESUME}"
    if not plan.strategy.joinable:
        return f"strategy {plan.strategy} takes no new workers, as local, gossip or ssp do by default. {RESUME}"
    if not transport_named(plan.transport).forked():
        return f"the run uses transport={plan.transport}, and workers join only on shared and gloo. {RESUME}"
    if proportions(plan.shares):
        return (
            f"shares={plan.shares} has no share for another worker, as equal and auto do. End the run with Ctrl-C, and "
            f"continue it with e.g. --resume --workers {plan.workers + 1} --shares {plan.shares},1."
        )
    if traced:
        return f"the run writes a trace (--trace), which covers one set of workers. {RESUME}"
    return ""


class Growth:
    """Handles join requests: pauses the worker group and resolves the plan of the next one."""

    def __init__(self, decision: Decision, inbox: Inbox) -> None:
        self._decision, self._inbox = decision, inbox
        self._starting_at: int | None = None  # the step, while a larger group starts
        self._paused_at = 0.0

    def poll(self, workers: Team) -> None:
        """Pause the workers if a valid join request has arrived."""
        if self._starting_at is not None or not self._inbox.has_request():
            return
        try:
            self._check(self._decision.plan.workers - len(workers.lost) + 1)
        except ManyhandsError as e:
            self._inbox.answer(refused=str(e))
        else:
            workers.pause()

    def hear(self, workers: Team, value: object) -> None:
        """Handle a report from worker 0."""
        if isinstance(value, JoinRejected):
            self._inbox.answer(refused=value.reason)
            workers.end_pause()
        elif value == PAUSED:
            self._paused_at = time.monotonic()
        elif value == TAKEN_OVER and self._starting_at is not None:
            size, step, self._starting_at = self._decision.plan.workers, self._starting_at, None
            log.warning("a worker has joined at step %d; there are %d now", step, size)
            self._inbox.answer(workers=size, step=step, pause_s=time.monotonic() - self._paused_at)

    def grow(self, handover: Handover) -> None:
        """Resolve the plan for one more worker than took part in ``handover``."""
        self._starting_at = handover.step
        self._decide(len(handover.workers) + 1)

    def fall_back(self, error: Exception) -> bool:
        """Return to the old number of workers if ``error`` has kept a larger group from starting; else return False."""
        if self._starting_at is None:
            return False
        size, self._starting_at = self._decision.plan.workers - 1, None
        reason = f"{size + 1} workers could not start ({error}). The run continues with {size}."
        log.warning("%s", reason)
        self._inbox.answer(failed=reason)
        self._decide(size)
        return True

    def _decide(self, workers: int) -> None:
        decision, plan = self._decision, self._resized(workers)
        decision.resolved = dataclasses.replace(decision.resolved, plan=plan)
        # A resume must not decide the strategy anew for more workers: the servers' state would not fit.
        decision.asked = dataclasses.replace(decision.asked, strategy=plan.strategy, workers=workers, mesh=None)

    def _check(self, workers: int) -> None:
        """Raise `BadInput` unless the run works with this many workers."""
        decision, train = self._decision, self._decision.splits.train
        plan = self._resized(workers)
        _check_batches(decision, plan)
        # One worker is allowed more than several are.
        rehearsed(dataclasses.replace(decision.resolved, plan=plan), decision.model, decision.task, train)
        if isinstance(train, Stream):
            check_for_stream(plan)

    def _resized(self, workers: int) -> Decided:
        decision = self._decision
        changes = {"workers": workers, "mesh": None, "threads": decision.asked.threads}
        return resolved(decision.task, Plan(**vars(decision.plan) | changes)).plan


def _check_batches(decision: Decision, plan: Decided) -> None:
    """Reject a plan that leaves a worker without its share of a full batch."""
    task, model, splits, workers = decision.task, decision.model, decision.splits, plan.workers
    min_share = batchnorm_min_batch.fewest(task, model, splits, workers)
    if task.batch_size < min_share * workers:
        raise BadInput(
            f"a batch of {task.batch_size} is too small for {workers} workers, who need {min_share} of its samples "
            "each. End the run with Ctrl-C, and resume it with more workers and another batch size."
        )
