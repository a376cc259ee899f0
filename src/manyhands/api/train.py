"""Train on real workers, either started here or by an external launcher such as torchrun, and return the result."""

import contextlib
import dataclasses
import os
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

from manyhands.api.plans.deferred_model import LargeModelPlanner
from manyhands.api.plans.resolve_plan import PlanResolver, log_notes
from manyhands.api.runs.add_worker import run_with_joins
from manyhands.api.runs.request_check import adopt_outputs, check_run_options, check_same_request, check_same_resume
from manyhands.api.runs.run_workers import check_folder, lock_run_folder, run_under_launcher
from manyhands.api.runs.stored_run import format_plan_file, open_stored_run
from manyhands.api.runs.train_result import Result, build_result
from manyhands.api.tasks.device_guard import run_with_modules_on_cpu
from manyhands.api.tasks.held_out import is_tiny
from manyhands.api.tasks.metric_checks import (
    MetricProbe,
    add_best_metric,
    check_keep_best,
    check_metric_available,
    format_target_warning,
    probe_metrics,
)
from manyhands.api.tasks.parsed_file import parse_on_one_rank
from manyhands.communication import get_transport
from manyhands.communication.communicator import Communicator
from manyhands.launch import environment
from manyhands.launch.groups import fork_server
from manyhands.launch.hosts.events import is_restart_of
from manyhands.tasks.data.loaders.random_state import seed_python_and_numpy
from manyhands.tasks.data.user_files.reader import check_description, check_same_file
from manyhands.training.attribute_changes import compute_digests
from manyhands.training.callbacks import check_callbacks
from manyhands.training.checkpoints import migrations
from manyhands.training.checkpoints.checkpoint import check_model_storable
from manyhands.training.checkpoints.data_checksums import check_same_samples
from manyhands.training.job import TrainRequest
from manyhands.training.logging import trackers
from manyhands.training.plan import Plan, ResolvedPlan
from manyhands.training.plan.defaults import Defaults, format_defaults
from manyhands.training.results import RunOutcome
from manyhands.training.run import RunOptions
from manyhands.training.sampling import batchnorm_min_batch
from manyhands.training.setup import get_data_signature
from manyhands.training.task import Task, check_is_task

#: The default of ``checkpoint``, as an object that can be told from the same word.
_EACH_EPOCH = type("Default", (str,), {})("epoch")
TINY_RUN_CHECKPOINT = "1m"


@run_with_modules_on_cpu
def train(
    task: Task,
    plan: Plan | None = None,
    *,
    out: str | os.PathLike[str] | None = None,
    resume: bool = False,
    data_dir: str | os.PathLike[str] | None = None,
    evaluate: str | int = "epoch",
    checkpoint: str | int = _EACH_EPOCH,
    keep: int = 3,
    progress: bool = True,
    trace: str | os.PathLike[str] | None = None,
    keep_best: str | None = None,
    patience: int | None = None,
    callbacks: Sequence[Any] = (),
    log: str | Sequence[str] | None = None,
) -> Result:
    """Train ``task`` by ``plan`` on real workers. Under torchrun or mpirun this joins the ranks they started.

        result = mh.train(mh.Task(model="cnn", data="mnist", epochs=1), mh.Plan(workers=2), out="runs/first")
        result.summary.test_accuracy

    A live model that was passed in holds the final parameters afterwards, on the device where it was. If a
    factory's model has 256 MB or more and the plan partitions its parameters, no process holds all of it; those of
    ``result.model`` are then mapped from a file. Non-persistent buffers and plain attributes come back too, from the
    first replica.

    out         folder for the plan, metrics, summary and checkpoints; `manyhands add-worker` adds workers through it
    resume      continue exactly from the newest good checkpoint in ``out``, also in the middle of an epoch and on
                another number of workers. Under a launcher, each host keeps the checkpoints in its own ``out``, and
                one host that has them is enough
    evaluate    when to evaluate: every ``epoch``, at the ``end``, ``never``, or a number of steps between evaluations
    checkpoint  when to write a checkpoint: every ``epoch``, or the number of steps or the time between them
                (``30s``, ``5m``, ``1h``); there is always one at the ``end``. The default for a file whose epochs
                take under a second is ``1m``
    keep        how many of the newest checkpoints are kept
    keep_best   ``test_loss``, ``test_accuracy`` or a metric: the checkpoint of the best evaluation is kept too, as
                ``best`` in the folder
    patience    the run ends after this many evaluations without a better ``keep_best`` (default: ``test_loss``)
    callbacks   objects with ``on_step``, ``on_evaluate`` or ``on_checkpoint``, called with a
                `training.callbacks.Moment` in worker 0's process; one that returns True ends the run. The record
                has ``step``, ``epoch``, ``loss``, ``lr``, ``metrics``, ``out`` and ``checkpoint``
    log         trackers that record the run: ``tensorboard``, ``wandb``, ``mlflow`` (`training.logging.trackers`)
                or ``none``; by default TensorBoard, if it is installed
    trace       a file for Perfetto that shows what each worker did when (`training.logging.trace_recorder`)

    A run keeps its engine and defaults across upgrades. Its ``plan.toml`` lists them under ``[defaults]``, which
    ``--config RUN/plan.toml`` also uses. A note reports defaults that have since changed; the summary keeps the
    strategy's name. Trackers' own variables apply, such as ``WANDB_NAME``, ``WANDB_RUN_ID`` and ``WANDB_DIR``.
    ``events.jsonl`` records ``restarted``, ``workers_lost``, ``worker_joined`` and ``shares``.

    Hosts that share a folder write it once, and hosts with different runs in it are rejected. Steps that the other
    hosts went on without stay as ``abandoned-step-N`` until you delete them. The plan's timeout applies to each chunk
    of a checkpoint, so a copy of any size succeeds above 0.5 Mbit/s. A host whose disk is full or unwritable warns
    once, and resumes through a temporary folder or ``/dev/shm``. Trackers' files are not copied.

    Under a launcher, ranks compare the following before the first step. Automatic choices (stages, engine,
    compressor, fetchers) are rank 0's.

    - The task, ``evaluate``, ``checkpoint``, ``keep_best``, ``patience``, ``resume`` and the methods of callbacks.
      Paths, ``keep`` and ``log`` may differ. Only rank 0 needs ``out`` and ``trace``; a rank without ``out`` keeps no
      copy.
    - The plan, except ``threads``, ``allocator`` and ``timeout_s``. ``fetchers`` may differ, unless ranks share samples
      (on a pipeline or tensor axis) and only some use them.
    - The model's names, shapes and dtypes, and the options of torch's layers. All take rank 0's initial weights.
    - The optimizer's class, parameter groups and options, except ``foreach``, ``fused`` and ``capturable``.
    - The data's length, batch size and sampler, and checksums that ignore rounding and random augmentation;
      ``num_workers`` may differ. Tensors in memory are compared on about 260,000 elements each. From other data sets, a
      child process reads up to 64 samples for about a second (Linux only). A stream's samples are not compared.

    Raises

    - `BadInput` if the request cannot work. This is found before anything is started, or before the first step for a
      resume and for ranks whose task, plan, options or data differ; no file is changed.
    - `WorkerFailed` with the worker's traceback, or `FactoryFailed` with that of a factory.
    - `NonFiniteLoss`, or a `CommunicationError` such as `DeadlineExceeded`.
    - `LastCheckpointNotWritten`, which carries the result.
    """
    check_is_task(task, "train")
    check_run_options(task, evaluate, checkpoint, keep, resume=resume, has_out=out is not None)
    check_keep_best(keep_best, patience, evaluate, kept=out is not None)
    task = add_best_metric(task, keep_best)
    folder = None if out is None else Path(out)
    plan = plan or Plan()
    with _open_resumed_run(folder, plan, resume) as stored, contextlib.ExitStack() as parsed_files:
        resume = stored is not None
        inherited: Defaults = {}
        if stored is not None:
            task, plan, inherited = migrations.restore_request(task, plan, stored)
        started = environment.detect_launcher()
        under_launcher = started is not None and started.size > 1
        decision = PlanResolver(task, plan, resumed=stored, tries_recipe=not under_launcher, trains=True)
        if not under_launcher:
            check_folder(folder, resume)  # before anything is loaded; the folder is locked further below
        tracker_names = trackers.parse_trackers(log, kept=out is not None)
        check_callbacks(callbacks, "" if under_launcher else decision.plan.transport)
        if not under_launcher and get_transport(decision.plan.transport).uses_fork_server():
            fork_server.start()  # in parallel to what this process does first
        if under_launcher:  # ranks compare what their factories build, so these have to draw the same
            seed_python_and_numpy(task.seed)
            decision.task = parse_on_one_rank(decision.task, parsed_files, timeout_s=decision.plan.timeout_s)
        planner = LargeModelPlanner(decision, launched=under_launcher)
        decision.build(data_dir, builder=planner.build)
        task, model, splits = decision.task, decision.model, decision.splits
        if resume and folder is not None:
            check_same_file(folder, splits, stored)
        if folder is not None:
            check_model_storable(model)
            if splits.description is not None:
                check_description(folder, "run")
        batchnorm_min_batch.check_batch_sizes(task, model, splits)
        planner.complete()
        for note in migrations.describe_restored(task, plan, inherited) if inherited else ():
            decision.note(note)
        if folder is not None and stored is not None:
            check_same_samples(folder, splits, stored)
        best_metric = keep_best or ("test_loss" if patience else None)
        needs_metrics = best_metric is not None or task.metrics is not None or task.target_accuracy is not None
        expected = probe_metrics(task, model, splits) if needs_metrics else MetricProbe()
        if best_metric is not None:
            check_metric_available(best_metric, expected, averaged=task.ema is not None)
        if warning := format_target_warning(task, expected):
            decision.note(warning)
        if checkpoint is _EACH_EPOCH:
            checkpoint = TINY_RUN_CHECKPOINT if is_tiny(task, model, splits, epochs=1) else str(checkpoint)
        run_options: dict[str, Any] = {"evaluate": evaluate, "checkpoint": checkpoint, "keep": keep}
        optional = {"keep_best": keep_best, "patience": patience, "log": tracker_names}
        run_options |= {name: value for name, value in optional.items() if value is not None}
        options = RunOptions(
            out=None if folder is None else str(folder),
            resume=resume,
            data_dir=None if data_dir is None else os.fspath(data_dir),
            data_seed=decision.data_seed,
            **run_options,
            judge=best_metric,
            progress=progress,
            described="" if folder is None else format_plan_file(decision, run_options, inherited),
            inherited=format_defaults(inherited),
            data=get_data_signature(splits),
            trace=None if trace is None else os.path.abspath(trace),
            warned=bool(warning),
            in_parts=planner.in_parts,
            digests=compute_digests(model),
        )
        logged_notes = [note for note in decision.notes if not (under_launcher and note in decision.partition_notes)]
        log_notes(logged_notes)

        def plan_file() -> str:
            return format_plan_file(decision, run_options, inherited)

        if not under_launcher:
            with lock_run_folder(folder, resume, trace):
                outcome = run_with_joins(decision, options, callbacks=callbacks, plan_file=plan_file)
                return build_result(decision, model, folder, outcome)

        joined = _join_launched_ranks(task, decision, options, callbacks, plan_file, parsed_files, logged_notes)
        return build_result(decision, model, folder, joined)


def _join_launched_ranks(
    task: Task,
    decision: PlanResolver,
    options: RunOptions,
    callbacks: Sequence[Any],
    plan_file: Callable[[], str],
    parsed_files: contextlib.ExitStack,
    logged_notes: Sequence[str],
) -> RunOutcome | None:
    """Train as one of a launcher's ranks, once they have compared their requests."""

    def compare(comm: Communicator) -> RunOptions:
        check_same_resume(options.resume, comm)
        parsed_files.close()
        adopted = adopt_outputs(options, comm)
        check_same_request(decision, adopted, callbacks, comm)
        return adopted

    def settle(comm: Communicator, adopted: RunOptions) -> tuple[ResolvedPlan, RunOptions]:
        """Resolve the options that the launcher's ranks have to measure together."""
        decision.complete(comm)
        log_notes([note for note in decision.notes if note not in logged_notes])
        return decision.plan, adopted if options.out is None else dataclasses.replace(adopted, described=plan_file())

    request = TrainRequest(task, decision.plan, callbacks)
    return run_under_launcher(request, options, compare=compare, settle=settle)


def _open_resumed_run(folder: Path | None, plan: Plan, resume: bool) -> contextlib.AbstractContextManager[Path | None]:
    """Return a context with the folder of the stored plan, or None for a new run. A restart resumes if it can."""
    if folder is None or not (resume or is_restart_of(folder)):
        return contextlib.nullcontext()
    return open_stored_run(folder, transport=plan.transport, timeout_s=plan.timeout_s, missing_ok=not resume)
