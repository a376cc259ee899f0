"""Train on real workers, either started here or by an external launcher such as torchrun, and return the result."""

from __future__ import annotations

import contextlib
import dataclasses
import os
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import torch

from manyhands._internal.host import cpus
from manyhands._internal.number_checks import is_int_at_least
from manyhands.api.common.add_worker import run_with_joins
from manyhands.api.common.baseline import TrivialBaseline, compute_baseline
from manyhands.api.common.deferred_model import LargeModelPlanner
from manyhands.api.common.device_guard import run_with_modules_on_cpu
from manyhands.api.common.metric_checks import (
    MetricProbe,
    add_best_metric,
    check_keep_best,
    check_metric_available,
    format_target_warning,
    probe_metrics,
)
from manyhands.api.common.parsed_file import parse_on_one_rank
from manyhands.api.common.request_check import adopt_outputs, check_same_request, check_same_resume
from manyhands.api.common.resolve_plan import PlanResolver, log, log_notes
from manyhands.api.common.run_workers import check_folder, lock_run_folder, run_under_launcher
from manyhands.api.common.stored_run import open_stored_run
from manyhands.communication import get_transport
from manyhands.communication.communicator import Communicator
from manyhands.data.loaders.random_state import seed_python_and_numpy
from manyhands.data.user_files.reader import check_same_file
from manyhands.errors import BadInput
from manyhands.interfaces import Measurement, load_state
from manyhands.launch import environment
from manyhands.launch.groups import fork_server
from manyhands.launch.hosts.restart import is_restart_of
from manyhands.models.loss_counts import remove_label_rule
from manyhands.models.multiple_inputs import remove_unpack_hook
from manyhands.models.pretrained import prepare_for_use
from manyhands.plan import Plan, ResolvedPlan
from manyhands.plan.defaults import Defaults, format_defaults
from manyhands.task import Task
from manyhands.training.attribute_changes import compute_digests, load_changes
from manyhands.training.callbacks import check_callbacks
from manyhands.training.checkpoints import migrations
from manyhands.training.checkpoints.checkpoint import CheckpointNotWritten, check_model_storable
from manyhands.training.checkpoints.final_weights import assign_state, map_final_weights
from manyhands.training.checkpoints.interval import parse_interval_s
from manyhands.training.evaluation.best import BestEvaluation
from manyhands.training.job import TrainRequest
from manyhands.training.logging import trackers
from manyhands.training.results import RunOutcome
from manyhands.training.run import RunOptions
from manyhands.training.sampling import batchnorm_min_batch
from manyhands.training.setup import get_data_signature


@dataclass(frozen=True)
class Result:
    """The result of `train`. Under a launcher, all ranks but 0 get only ``plan``, ``out`` and ``notes``."""

    model: torch.nn.Module | None
    plan: Plan
    summary: Measurement | None
    history: list[dict[str, Any]]
    out: Path | None
    notes: tuple[str, ...] = ()
    state: Mapping[str, Any] = field(default_factory=dict, repr=False)  # the final state_dict
    best: BestEvaluation | None = None  # the best evaluation, if ``keep_best`` or ``patience`` is given
    ema: Mapping[str, Any] | None = field(default=None, repr=False)  # the averaged weights, as a state_dict
    task: Task | None = field(default=None, repr=False)  # as it was trained, with any recipe
    class_names: tuple[str, ...] | None = None  # in the order of the outputs, if the data names them
    baseline: TrivialBaseline | None = None  # for a user's file: the result of a constant answer


class LastCheckpointNotWritten(CheckpointNotWritten):
    """Training is done, but its last checkpoint could not be written: the folder does not hold the final model.

    This is an error because whoever gave ``out`` expects the model there, and a job scheduler would take exit status 0
    for success. A script loses nothing: ``result`` is what `train` would have returned, with model and history.
    ``summary.json`` was written if there was room for it.
    """

    def __init__(self, reason: str, result: Result) -> None:
        self.result = result
        summary = result.summary
        assert summary is not None
        details = [f"{summary.steps} steps"]
        if summary.train_loss is not None:
            details.append(f"training loss {summary.train_loss:.4g}")
        if summary.test_accuracy is not None:
            details.append(f"test accuracy {summary.test_accuracy:.2%}")
        super().__init__(
            f"Training is done ({', '.join(details)}), but {result.out} does not hold the final model. {reason} "
            "In Python, the result is this error's .result"
            + (
                "; on the command line, --resume repeats the steps since the last checkpoint."
                if result.out is not None and result.out.is_dir()
                else "."
            )
        )


@run_with_modules_on_cpu
def train(
    task: Task,
    plan: Plan | None = None,
    *,
    out: str | os.PathLike[str] | None = None,
    resume: bool = False,
    data_dir: str | os.PathLike[str] | None = None,
    evaluate: str | int = "epoch",
    checkpoint: str | int = "epoch",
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
                (``30s``, ``5m``, ``1h``); there is always one at the ``end``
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
    _check_evaluation(evaluate, task)
    if resume and out is None:
        raise BadInput("resume without out: name the folder of the run to continue, e.g. out='runs/first' (--out).")
    if checkpoint not in ("epoch", "end") and not is_int_at_least(checkpoint, 1) and not parse_interval_s(checkpoint):
        raise BadInput(
            f"checkpoint={checkpoint!r}: it is epoch, end, or a positive integer number of steps, or a time such as "
            "30s, 5m or 1h."
        )
    if not is_int_at_least(keep, 1):
        raise BadInput(f"keep={keep!r}: the number of checkpoints to keep is a positive integer.")
    check_keep_best(keep_best, patience, evaluate, kept=out is not None)
    task = add_best_metric(task, keep_best)
    folder = None if out is None else Path(out)
    plan = plan or Plan()
    with _open_resumed_run(folder, plan, resume) as stored, contextlib.ExitStack() as parsed_files:
        resume = stored is not None
        inherited: Defaults = {}
        if stored is not None:
            task, plan, inherited = migrations.restore_request(task, plan, stored)
        decision = PlanResolver(task, plan, resumed=stored)
        started = environment.detect_launcher()
        under_launcher = started is not None and started.size > 1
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
        batchnorm_min_batch.check_batch_sizes(task, model, splits)
        planner.complete()
        for note in migrations.describe_restored(task, plan, inherited) if inherited else ():
            decision.note(note)
        best_metric = keep_best or ("test_loss" if patience else None)
        needs_metrics = best_metric is not None or task.metrics is not None or task.target_accuracy is not None
        expected = probe_metrics(task, model, splits) if needs_metrics else MetricProbe()
        if best_metric is not None:
            check_metric_available(best_metric, expected, averaged=task.ema is not None)
        if warning := format_target_warning(task, expected):
            decision.note(warning)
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
            described="" if folder is None else _format_plan_file(decision, run_options, inherited),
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
            return _format_plan_file(decision, run_options, inherited)

        if not under_launcher:
            with lock_run_folder(folder, resume, trace):
                outcome = run_with_joins(decision, options, callbacks=callbacks, plan_file=plan_file)
                return _build_result(decision, model, folder, outcome)

        def compare(comm: Communicator) -> RunOptions:
            check_same_resume(resume, comm)
            parsed_files.close()
            adopted = adopt_outputs(options, comm)
            check_same_request(decision, adopted, callbacks, comm)
            return adopted

        def settle(comm: Communicator, adopted: RunOptions) -> tuple[ResolvedPlan, RunOptions]:
            """Resolve the options that the launcher's ranks have to measure together."""
            decision.complete(comm)
            log_notes([note for note in decision.notes if note not in logged_notes])
            return decision.plan, adopted if folder is None else dataclasses.replace(adopted, described=plan_file())

        request = TrainRequest(task, decision.plan, callbacks)
        return _build_result(
            decision, model, folder, run_under_launcher(request, options, compare=compare, settle=settle)
        )


def _open_resumed_run(folder: Path | None, plan: Plan, resume: bool) -> contextlib.AbstractContextManager[Path | None]:
    """Return a context with the folder of the stored plan, or None for a new run. A restart resumes if it can."""
    if folder is None or not (resume or is_restart_of(folder)):
        return contextlib.nullcontext()
    return open_stored_run(folder, transport=plan.transport, timeout_s=plan.timeout_s, missing_ok=not resume)


def _check_evaluation(evaluate: str | int, task: Task) -> None:
    if evaluate not in ("epoch", "end", "never") and not is_int_at_least(evaluate, 1):
        raise BadInput(f"evaluate={evaluate!r}: it is epoch, end, never, or a positive integer number of steps.")
    if task.target_accuracy is not None and evaluate in ("end", "never"):
        raise BadInput(
            f"target_accuracy={task.target_accuracy} with evaluate={evaluate}: a run ends at its target only if it is "
            "evaluated during the run. Use evaluate='epoch', or a number of steps, e.g. evaluate=100."
        )


def _format_plan_file(decision: PlanResolver, run_options: Mapping[str, Any], inherited: Defaults) -> str:
    """Return ``plan.toml``: the decided plan, and the requested options and defaults, which a resume has to keep."""
    import tomli_w

    defaults = Plan().as_table()
    tables = {
        "task": decision.task.as_table(),
        "plan": decision.plan.as_table(),
        "asked": {k: v for k, v in decision.asked.as_table().items() if v != defaults.get(k)},
        "run": dict(run_options),
        "machine": describe_machine() | ({} if decision.data_seed is None else {"data_seed": decision.data_seed}),
    }
    left_out = format_defaults(migrations.collect_defaults(tables, inherited))
    return tomli_w.dumps({"format": migrations.FORMAT, **tables, "defaults": left_out})


def describe_machine() -> dict[str, Any]:
    """Return this machine's cores, platform and software versions, for ``[machine]`` in ``plan.toml``."""
    import platform

    return {
        "cores": cpus.count_usable_cores(),
        "processor": platform.machine(),
        "system": platform.platform(),
        "python": platform.python_version(),
        "torch": torch.__version__,
    }


def _build_result(
    decision: PlanResolver, model: torch.nn.Module, folder: Path | None, outcome: RunOutcome | None
) -> Result:
    plan, notes = decision.plan, decision.notes
    if outcome is None:  # under a launcher, on a rank other than 0
        return Result(model=None, plan=plan, summary=None, history=[], out=folder, notes=notes)
    summary = Measurement.from_dict(outcome.summary)
    state, ema = outcome.model, outcome.ema
    if outcome.files is not None:
        state, ema = map_final_weights(outcome.files, model)
    elif model is not decision.model:  # it has no memory, but the workers have gathered the weights after all
        assign_state(model, {name: value.clone() for name, value in state.items()})
    else:
        load_state(model, state)
    load_changes(model, outcome.attributes)
    remove_unpack_hook(model)
    remove_label_rule(model)
    if not isinstance(decision.task.model, torch.nn.Module):
        prepare_for_use(model)
    baseline = compute_baseline(decision.splits, decision.task.loss)
    if baseline is not None and outcome.history and baseline.is_unbeaten(outcome.history[-1]):
        notes += (f"the model does not beat the baseline ({baseline}). Train it longer, or check the data",)
        log.warning("%s", notes[-1])
    result = Result(
        model=model,
        plan=plan,
        summary=summary,
        history=outcome.history,
        out=folder,
        notes=notes,
        state=state,
        best=outcome.best,
        ema=ema,
        task=decision.task,
        class_names=decision.splits.class_names,
        baseline=baseline,
    )
    if outcome.was_complete:
        log.warning(
            "the run in %s was already complete (step %d), so nothing was done. To continue it, give more epochs= "
            "(--epochs) or steps= (--steps)%s",
            folder,
            summary.steps,
            "" if result.best is None else " or patience= (--patience)",
        )
    if outcome.trace_error:
        log.warning("the run has no trace: %s", outcome.trace_error)
    if outcome.checkpoint_error:
        raise LastCheckpointNotWritten(outcome.checkpoint_error, result)
    return result
