"""The last step of `train` without a launcher: start the workers, and again whenever one is added."""

import contextlib
import dataclasses

from manyhands.api.plans.resolve_plan import log_notes
from manyhands.api.runs.run_workers import launch_run
from manyhands.api.train.add_worker import JoinSupervisor, find_join_problem
from manyhands.api.train.parsed_file import attach_samples
from manyhands.api.train.plan_file import format_plan_file
from manyhands.api.train.resolve import ResolvedRun
from manyhands.api.train.result import Result, build_result
from manyhands.api.train.run_folder import lock_run_folder
from manyhands.errors import ManyhandsError
from manyhands.launch.add_worker_requests import open_inbox
from manyhands.training.job import TrainRequest
from manyhands.training.logging.status_files import record_failure
from manyhands.training.results import RunHandover, RunOutcome


def run_own_workers(run: ResolvedRun) -> Result:
    """Train in the run's locked folder. The result has the plan of the last group of workers."""
    log_notes(run.decision.notes)
    with lock_run_folder(run.request.folder, run.options.resume, run.request.options.trace):
        return build_result(*_launch_groups(run))


def _launch_groups(run: ResolvedRun) -> tuple[ResolvedRun, RunOutcome]:
    with contextlib.ExitStack() as stack:
        stack.enter_context(record_failure(run.options.out))
        growth, options = None, run.options
        if run.request.folder is not None:
            reason = find_join_problem(run.decision.plan, traced=options.trace is not None)
            inbox = stack.enter_context(open_inbox(run.request.folder, reason))
            growth = None if reason else JoinSupervisor(run.decision, inbox)
        while True:
            decision, options = run.decision, dataclasses.replace(options, described=format_plan_file(run))
            request = TrainRequest(attach_samples(decision.task, decision.splits), decision.plan, run.request.callbacks)
            try:
                outcome = launch_run(request, options, decision.model, supervisor=growth)
            except (ManyhandsError, OSError) as e:
                if growth is None or not growth.fall_back(e):
                    raise
            else:
                if not isinstance(outcome, RunHandover):
                    return run, outcome
                assert growth is not None
                growth.grow(outcome)
                options = dataclasses.replace(options, resume=True, handover=outcome)
            run = dataclasses.replace(run, decision=growth.decision)
