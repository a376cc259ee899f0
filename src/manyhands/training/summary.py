"""Record evaluations during a run, and build its summary at the end."""

import dataclasses
import logging
import platform
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import torch

from manyhands._internal.host import process_memory
from manyhands.parallel.interfaces import Measurement, Spread
from manyhands.parallel.partitions.pipeline.scheduling import gpipe, schedule
from manyhands.parallel.replica.data_replica import DataReplica
from manyhands.tasks.models.losses import LossTerms, merge_term_sums
from manyhands.training import handover
from manyhands.training.checkpoints.final_weights import write_final_weights
from manyhands.training.checkpoints.save_and_resume import describe_missing_folder
from manyhands.training.checkpoints.whole_model import gather_attributes, gather_ema_state_dict, gather_state_dict
from manyhands.training.evaluation.best import EMA_SUFFIX
from manyhands.training.evaluation.evaluator import (
    NO_CLASSES_REASON,
    MetricAccumulator,
    choose_chunk_size,
    evaluate,
    format_unreachable_target,
)
from manyhands.training.json_collectives import broadcast_value, gather
from manyhands.training.logging.run_log import MetricsLog, read_summary
from manyhands.training.plan.defaults import omit_defaults, parse_defaults
from manyhands.training.results import RunOutcome
from manyhands.training.run import RunState, get_device, get_replica_group
from manyhands.training.task import format_spec
from manyhands.version import VERSION

log = logging.getLogger(__name__)

#: Entries that summaries of older versions may lack.
OPTIONAL_SUMMARY_KEYS = {"metrics", "peak_gpu_memory_B", "payoff"}


def record_evaluation(run: RunState, epoch: int, metrics: MetricsLog, *, cut_short: bool = False) -> None:
    """Append the mean training loss since the last entry, and any test results, to the run's history. Collective.

    ``train_s`` is measured by rank 0's clock, without evaluations and checkpoints. ``cut_short``: the run ends here,
    before a record was due; if it is resumed, the mean continues with the samples counted so far.
    """
    cursor, comm = run.progress.cursor, run.comm
    run.replica.rest()
    since = run.progress.running_loss
    sums = torch.tensor([*since.get_totals(), float(bool(since.terms.sums))], dtype=torch.float64)
    with comm.count_as("consensus"):
        comm.all_reduce(sums).wait()
    total, samples, ranks_with_terms = sums.tolist()
    terms = _compute_term_means(run) if ranks_with_terms else {}
    run.progress.cut_short = cut_short
    if not cut_short:
        since.begin()
    accuracy = test_loss = None
    test_metrics: dict[str, float | None] = dict.fromkeys(run.setup.metrics)
    if run.splits.test is not None and run.options.evaluate not in ("end", "never"):
        parameters = run.worker.consensus()
        synced_buffers = run.synchronize_buffers()
        with run.replica.use_parameters(parameters, synced_buffers):
            accuracy, test_loss, test_metrics = _evaluate_test_set(run)
        test_metrics |= _evaluate_ema(run, synced_buffers)
        if run.options.judge is not None:  # rank 0's exact values, so that all ranks end at the same step
            accuracy, test_loss, test_metrics = broadcast_value(comm, [accuracy, test_loss, test_metrics])
        target = run.task.target_accuracy
        if target is not None and accuracy is None and not (run.progress.history or run.options.warned or comm.rank):
            log.warning("%s", format_unreachable_target(target, NO_CLASSES_REASON))
    entry: dict[str, Any] = {
        "epoch": epoch,
        "step": cursor.step,
        "samples": run.sampler.seen(cursor),
        "train_s": run.timing.trained_s,
        "train_loss": total / samples if samples else None,
        "test_accuracy": accuracy,
        "test_loss": test_loss,
    }
    if terms:
        entry["terms"] = terms
        trained = {f"train_{name}": value for name, value in terms.items()}
        metrics.metrics(cursor.step, {"epoch": epoch, "train_loss": entry["train_loss"], **trained})
    if test_metrics:
        entry["metrics"] = test_metrics
        _log_test_metrics(entry, metrics)
    run.progress.history.append(entry)
    metrics.event("record" if cursor.position else "epoch", **entry)
    if run.options.evaluate not in ("end", "never"):
        run.notify_evaluation(entry)
    comm.barrier()


def _log_test_metrics(record: dict[str, Any], metrics: MetricsLog) -> None:
    """Log the requested metrics of the test set, with its loss and accuracy."""
    if record["test_loss"] is not None:
        test_values = {f"test_{name}": value for name, value in record["metrics"].items()}
        standard = {name: record[name] for name in ("test_accuracy", "test_loss")}
        metrics.metrics(record["step"], {"epoch": record["epoch"], **test_values, **standard})


def _evaluate_ema(run: RunState, buffers: Sequence[torch.Tensor]) -> dict[str, float | None]:
    """Return the test metrics of the averaged weights, if any, such as ``accuracy_ema``. Collective."""
    if run.setup.average is None or run.setup.loss is None:
        return {}
    with run.setup.average.use_averaged_weights(run.comm, buffers):
        accuracy, loss, test_metrics = _evaluate_test_set(run)
    return {
        f"{name}{EMA_SUFFIX}": value for name, value in {**test_metrics, "accuracy": accuracy, "loss": loss}.items()
    }


def _compute_term_means(run: RunState) -> dict[str, float]:
    """Return the mean of each named term of the loss, over all samples since the last record. Collective."""
    all_ranks, terms = gather(run.comm, run.progress.running_loss.terms.sums), LossTerms()
    terms.sums = merge_term_sums(all_ranks or [])
    means: dict[str, float] = broadcast_value(run.comm, terms.compute_means())
    return means


def _evaluate_test_set(run: RunState) -> tuple[float | None, float | None, dict[str, float | None]]:
    """Evaluate the model on the test set; return the accuracy, the loss and the requested metrics."""
    test = run.splits.test
    assert test is not None
    accumulator = MetricAccumulator(run.setup.metrics) if run.setup.metrics else None
    micro_batches = run.plan.micro_batches if run.plan.mesh["pipeline"] == 1 else 1
    accuracy, loss = evaluate(
        run.replica.inference_model,
        run.setup.loss,
        test,
        get_replica_group(run.comm),
        device=get_device(run.plan, run.comm),
        chunk=choose_chunk_size(run.sampler.largest, micro_batches, test),
        figures=accumulator,
        labeled_logits=run.replica.labeled_logits,
    )
    return accuracy, loss, accumulator.results if accumulator else {}


def finish_run(
    run: RunState, measured: dict[str, Any], metrics: MetricsLog, *, mean_step_s: float, trace_error: str
) -> RunOutcome | None:
    """Combine the workers' parameters into the final model; return the outcome on rank 0 only. Collective."""
    comm = run.comm
    run.replica.rest()
    run.worker.finish()
    synced_buffers = run.synchronize_buffers()
    if run.plan.buffers != "local":
        run.replica.set_buffers(synced_buffers)
    accuracy = run.progress.history[-1]["test_accuracy"] if run.progress.history else None
    test_metrics = run.progress.history[-1].get("metrics", {}) if run.progress.history else {}
    if run.options.evaluate == "end" and run.splits.test is not None:
        accuracy, loss, test_metrics = _evaluate_test_set(run)
        test_metrics |= _evaluate_ema(run, run.replica.buffers)
        last = run.progress.history[-1]
        last |= {"test_accuracy": accuracy, "test_loss": loss} | ({"metrics": test_metrics} if test_metrics else {})
        if test_metrics:
            _log_test_metrics(last, metrics)
        metrics.event("evaluated", **last)
        run.notify_evaluation(last)
    measured |= _gather_worker_measurements(
        run, measured["step_s"], measured["step_parts_s"].wait, measured["bubble_by_worker"]
    )
    attributes = gather_attributes(run)
    values = averaged = None
    if (files := None if run.setup.stored_names is None else write_final_weights(run)) is None:
        values = gather_state_dict(
            run.setup.model.state_dict(), run.replica.blocks, run.setup.shapes, comm, run.checkpoints.gather
        )
        averaged = gather_ema_state_dict(run, run.replica.buffers)
    if comm.rank != 0:
        return None
    summary = _load_previous_summary(run)
    if summary is None:
        summary = build_summary(run, measured | {"metrics": test_metrics}, accuracy)
        metrics.summary(summary)  # writes it to the run's folder
    return RunOutcome(
        summary=summary,
        history=run.progress.history,
        best=run.best,
        model=values or {},
        ema=averaged,
        mean_step_s=mean_step_s,
        was_complete=run.is_at_resume_point,
        checkpoint_error=run.checkpoints.write_error or describe_missing_folder(run),
        trace_error=trace_error,
        files=files,
        attributes=attributes,
    )


def build_summary(run: RunState, measured: dict[str, Any], accuracy: float | None) -> dict[str, Any]:
    """Return the content of ``summary.json``."""
    task, cursor = run.task, run.progress.cursor
    return Measurement(
        # A run's summaries name its strategy identically, even if a default has changed between two of them.
        strategy=omit_defaults("strategy", str(run.plan.strategy), parse_defaults(run.options.inherited or {})),
        model=format_spec(task.model),
        data=run.splits.name,
        workers=run.comm.size,
        transport=run.comm.transport,
        device=run.plan.device,
        engine=run.plan.engine,
        parameters=run.setup.parameters,
        global_batch=task.batch_size,
        steps=cursor.step,
        skipped_steps=run.progress.skipped,
        epochs=run.sampler.epochs(cursor),
        seed=task.seed,
        train_loss=run.progress.history[-1]["train_loss"] if run.progress.history else None,
        test_accuracy=accuracy,
        versions=get_versions(),
        **measured,
    ).as_dict()


def _load_previous_summary(run: RunState) -> dict[str, Any] | None:
    """Return the saved ``summary.json`` if a resumed run has taken no new step; otherwise None."""
    if run.options.out is None or not run.is_at_resume_point:
        return None
    saved = read_summary(Path(run.options.out))
    names = {f.name for f in dataclasses.fields(Measurement)}
    if (
        saved is None
        or saved.get("steps") != run.progress.cursor.step
        or not names - OPTIONAL_SUMMARY_KEYS <= saved.keys()
    ):
        return None
    return {name: saved[name] for name in names & saved.keys()}


def _gather_worker_measurements(run: RunState, step_s: Spread, wait_s: float, bubble: list[float]) -> dict[str, Any]:
    """Return the summary entries that combine the measurements of all workers. Collective.

    ``peak_memory_B`` is the largest resident set of any worker during the run, without GPU memory. Where workers
    do not wait for each other in every step, ``step_s`` is that of the slowest, who decides when the run ends.
    """
    comm, staleness = run.comm, handover.compute_total_staleness(run)
    updates, late = sum(staleness.values()), sum(by * times for by, times in staleness.items())
    peaks_B = handover.compute_total_peak_B(run), process_memory.get_gpu_peak_B(get_device(run.plan, comm))
    own = [*dataclasses.astuple(step_s), *peaks_B, wait_s, updates, late, max(staleness, default=0), *bubble]
    gathered = torch.tensor([own] * comm.size, dtype=torch.float64)
    with comm.count_as("consensus"):
        comm.all_gather(gathered, [(p * len(own), (p + 1) * len(own)) for p in range(comm.size)]).wait()
    medians, lows, highs, memory_B, gpu_memory_B, waits, all_updates, all_late, latest, *bubbles = gathered.T.tolist()
    slowest = Spread(*max(zip(medians, lows, highs, strict=True)))
    return {
        "step_s": step_s if run.plan.strategy.lockstep else slowest,
        "peak_memory_B": int(max(memory_B)),
        "peak_gpu_memory_B": int(max(gpu_memory_B)) if run.plan.device == "cuda" else None,
        "wait_s_by_worker": waits,
        "staleness_mean": sum(all_late) / sum(all_updates) if sum(all_updates) else None,
        "staleness_max": int(max(latest)) if sum(all_updates) else None,
        "bubble_by_worker": bubbles[0] if bubbles else [],
        **_compute_schedule_bubbles(run.replica),
    }


def _compute_schedule_bubbles(replica: DataReplica) -> dict[str, Any]:
    """Return the theoretical pipeline bubbles, assuming equally expensive stages and no other overhead."""
    if replica.pipeline is None:
        return {}
    order = replica.pipeline.schedule
    return {
        "bubble_of_schedule": schedule.compute_bubble_fraction(order),
        "bubble_of_flush": gpipe.bubble_fraction(order.ranks, order.micro_batches),
    }


def get_versions() -> dict[str, str]:
    """Return the versions and the system that a run's measurements depend on."""
    return {
        "manyhands": VERSION,
        "torch": torch.__version__,
        "python": platform.python_version(),
        "system": f"{platform.system()} {platform.machine()}",
        "free_threaded": str(not getattr(sys, "_is_gil_enabled", lambda: True)()),
    }
