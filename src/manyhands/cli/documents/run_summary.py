"""Present the result of a training, a prediction or a simulation: a heading, and a line for each metric."""

from __future__ import annotations

import dataclasses
import shlex
from typing import TYPE_CHECKING

from manyhands._internal.model_names import parse_pretrained
from manyhands._internal.reports.document import Definitions, Document, Section
from manyhands._internal.reports.formatting import format_bytes, format_count, format_seconds
from manyhands.communication.payoff import HostPayoff
from manyhands.communication.topology import Mesh
from manyhands.errors import shorten
from manyhands.parallel.interfaces import Measurement, StepParts
from manyhands.training.evaluation.rare_class import RARE_RECALL
from manyhands.training.logging.progress import format_rate
from manyhands.training.task import Task, format_spec

if TYPE_CHECKING:
    from manyhands.api import Result
    from manyhands.planning.prediction.memory.parts import WorkerMemory
    from manyhands.planning.prediction.step_time import Prediction
    from manyhands.planning.simulation.simulator import Simulation

SummaryRows = list[tuple[str, str]]

#: How many of a simulation's last records are printed.
MAX_RECORDS_SHOWN = 5
_PARALLEL_ROWS = ("parts", "sent", "staleness")
_MEMORY_FIELDS = (
    *("parameters_B", "gradients_B", "optimizer_B", "activations_B", "buffers_B", "temporaries_B"),
    *("mapped_B", "data_B", "process_B", "allocator_B"),
)
_SOURCE_DESCRIPTIONS = {
    "run": "short runs of this plan, here",
    "measured": "this task's own step, measured here",
    "operators": "this machine's tables of operators",
    "roofline": "the device's specification",
    "curve": "this machine's curves of its transports",
    "extrapolated": "an extrapolation of those curves",
    "links": "the links between the hosts",
    "formula": "latency and bandwidth of the links",
}
_SIMULATION_MODE_DESCRIPTIONS = {
    "values": "real gradients",
    "folded": "sizes only, all workers alike",
    "vectors": "sizes only, one clock per worker",
    "ranks": "sizes only, each worker simulated on its own",
    "graph": "sizes only, one clock per worker in a graph",
    "miniature": "sizes only, a few ranks for all workers",
}


def build_train_document(task: Task, result: Result) -> Document:
    """Build the output of ``manyhands train``: the score, the model's place and its use, and then the training."""
    run, mesh = result.summary, result.plan.mesh
    assert run is not None
    assert isinstance(mesh, Mesh)
    is_partitioned = mesh["data"] != mesh.size
    replicas = mesh["data"] if is_partitioned else run.workers  # some may be lost
    shares = _format_batch_shares(run.global_batch, replicas, str(result.plan.shares))
    share = "" if replicas == 1 else f" = {shares} over {replicas} "
    share += "" if replicas == 1 else "replicas of the model" if is_partitioned else "workers"
    outcome = [
        *_format_score_rows(run, result),
        *_format_best_rows(result),
        ("files", "none kept; --out DIR keeps them" if result.out is None else str(result.out)),
        *_format_next_steps(task, result),
    ]
    rows = [
        ("training loss", "not measured" if run.train_loss is None else f"{run.train_loss:.4g}"),
        ("global batch", f"{run.global_batch}{share}"),
        ("optimizer", format_spec(task.optimizer) + (f", {format_spec(task.schedule)}" if task.schedule else "")),
        ("length", f"{_format_run_length(run)}; this run took {format_seconds(run.wall_s)}"),
        *_format_step_rows(run),
        ("sent", f"{format_bytes(run.sent_B_per_step)} a step by each worker"),
        ("engine", _describe_engine(result)),
        *_format_compression_rows(run),
        *_format_waiting_rows(run),
        *([("hosts", str(HostPayoff(**run.payoff)))] if run.payoff else []),
        *_format_staleness_rows(run),
        ("memory", f"{format_bytes(run.peak_memory_B)}, the largest worker"),
        *_format_gpu_memory_rows(run),
    ]
    title = f"{_format_title(run, f' as {mesh}' if is_partitioned else '')}, {run.transport}"
    if mesh.size == 1:
        title = f"{run.model} ({run.parameters:,} parameters) on {run.data}"
        rows = [(name, x.removesuffix(", the largest worker")) for name, x in rows if name not in _PARALLEL_ROWS]
    overlap = {} if result.overlap is None else {"overlap": result.overlap._asdict()}
    scores = {"r2": result.r2, "linear_baseline": result.linear_baseline and result.linear_baseline._asdict()}
    scores |= {"rare_class": result.rare_class and result.rare_class._asdict()}
    values = run.as_dict() | overlap | {name: value for name, value in scores.items() if value is not None}
    return Document([Section(title, [Definitions(outcome), "", Definitions(rows)])], values)


def build_predict_document(task: Task, result: Prediction) -> Document:
    """Build the output of ``manyhands predict``: the plan's predicted step time, traffic and memory."""
    run = result.summary
    across = {"within": "within a node", "between": "between nodes"}
    levels = "".join(f", {across.get(level, level)}" for level in result.link_B)
    step = (
        " to ".join(map(format_seconds, result.range_s))
        if result.busy
        else f"{format_seconds(result.step_s)} ± {result.error:.0%}"
    )
    rows = [
        ("step", step),
        ("parts", format_step_parts(run.step_parts_s)),
        ("samples per second", format_rate(run.samples_per_s)),
        ("the run", f"{_format_run_length(run)}, in {format_seconds(run.wall_s)}"),
        ("sent", f"{format_bytes(run.sent_B_per_step)} a step by worker 0{levels}"),
        ("engine", result.plan.engine),
        *_format_staleness_rows(run),
    ]
    if result.memory is not None:
        rows.append(
            (
                "memory",
                f"{format_bytes(run.peak_memory_B)}, the largest worker: "
                f"{_format_memory_breakdown(result.memory.largest)}",
            )
        )
    rows += _format_gpu_memory_rows(run)
    ordered = sorted(result.sources.items(), key=lambda x: -x[1])
    sources = "; ".join(
        f"{share:.0%} {_SOURCE_DESCRIPTIONS.get(name, name)}" for name, share in ordered if share >= 0.005
    )
    rows += [("based on", sources), ("predicting took", format_seconds(result.took_s))]
    title = f"{_format_title(run)}, {run.transport}, on {result.cluster}"
    return Document([Section(title, [Definitions(rows), *result.notes])], result.as_dict())


def build_simulate_document(task: Task, result: Simulation) -> Document:
    """Build the output of ``manyhands simulate``; all times but the simulation's own duration are virtual."""
    run = result.summary
    rows = SummaryRows()
    if run.test_accuracy is not None:
        rows.append(("test accuracy", f"{run.test_accuracy:.2%}"))
    rows += [row for row in _format_metric_rows(run) if row[1] != "not measured"]
    if run.train_loss is not None:
        rows.append(("training loss", f"{run.train_loss:.4g}"))
    rows += [
        ("global batch", f"{run.global_batch:,}"),
        ("optimizer", format_spec(task.optimizer)),
        ("length", f"{_format_run_length(run)}, in {format_seconds(run.wall_s)} of virtual time"),
        *_format_step_rows(run),
        ("sent", f"{format_bytes(run.sent_B_per_step)} a step by worker 0"),
        *_format_staleness_rows(run),
    ]
    if result.failures is not None:
        lost = result.failures
        text = f"{lost.failures}: {lost.useful:.1%} of the time useful; lost {format_seconds(lost.lost_s)} of work, "
        text += f"{format_seconds(lost.restarts_s)} in restarts, {format_seconds(lost.checkpoints_s)} in checkpoints"
        rows.append(("failures", text))
    for record in result.history[-MAX_RECORDS_SHOWN:]:
        accuracy = "" if record["test_accuracy"] is None else f", accuracy {record['test_accuracy']:.2%}"
        loss = "" if record["train_loss"] is None else f"loss {record['train_loss']:.4g}"
        at = format_seconds(record.get("wall_s", record["train_s"]))
        rows.append((f"at {at}", f"step {record['step']:,}: {loss}{accuracy}"))
    rows.append(("simulated", f"{_SIMULATION_MODE_DESCRIPTIONS[result.how]}, in {format_seconds(result.took_s)}"))
    title = f"{_format_title(run)} on {result.cluster}"
    return Document([Section(title, [Definitions(rows), *result.notes])], result.as_dict())


def format_step_parts(parts: StepParts) -> str:
    """Format the components of a mean step and their sum, which need not equal the median step."""
    terms = dataclasses.asdict(parts)
    if not parts.fetch:  # in predictions and simulations, whose parts do not include it
        del terms["fetch"]
    text = " + ".join(f"{name} {format_seconds(s)}" for name, s in terms.items())
    return f"{text} = {format_seconds(sum(terms.values()))} (means of worker 0)"


def _format_title(run: Measurement, mesh_suffix: str = "") -> str:
    workers = format_count(run.workers, "worker")
    return f"{run.model} ({run.parameters:,} parameters) on {run.data}: {run.strategy}, {workers}{mesh_suffix}"


def _format_run_length(run: Measurement) -> str:
    epochs = f"{run.epochs:.4g}"
    return f"{format_count(run.steps, 'step')}, {epochs} {'epoch' if epochs == '1' else 'epochs'}"


def _format_step_rows(run: Measurement) -> SummaryRows:
    median, low, high = (format_seconds(s) for s in (run.step_s.median, run.step_s.p10, run.step_s.p90))
    return [
        ("step", f"{median} (one in ten under {low}, one in ten over {high})"),
        ("parts", format_step_parts(run.step_parts_s)),
        ("samples per second", format_rate(run.samples_per_s)),
    ]


def _format_staleness_rows(run: Measurement) -> SummaryRows:
    if run.staleness_mean is None:
        return []
    return [("staleness", f"{run.staleness_mean:.2f} updates of others on average, {run.staleness_max} at most")]


def _format_waiting_rows(run: Measurement) -> SummaryRows:
    """Format how long workers wait for others, and the idle fraction of a pipeline's step."""
    rows = SummaryRows()
    if run.workers > 1 and run.wait_s_by_worker:
        least, most = min(run.wait_s_by_worker), max(run.wait_s_by_worker)
        worker = run.wait_s_by_worker.index(most)
        rows.append(("waiting", f"{format_seconds(least)} to {format_seconds(most)} a step (most: worker {worker})"))
    if run.bubble_by_worker:
        text = f"{min(run.bubble_by_worker):.3f} to {max(run.bubble_by_worker):.3f} of a step, by worker (medians)"
        if run.bubble_of_schedule is not None and run.bubble_of_flush is not None:
            text += f"; of the schedule {run.bubble_of_schedule:.3f}, (p − 1)/(m + p − 1) = {run.bubble_of_flush:.3f}"
        rows.append(("bubble", text))
    return rows


def _format_metric_rows(run: Measurement, unit: float | None = None) -> SummaryRows:
    """Format the test metrics other than accuracy. ``unit``: that of a standardized target, in its own."""

    def format_value(name: str, value: float) -> str:
        if unit is None or name not in ("mae", "rmse"):
            return f"{value:.4g}"
        return f"{value * unit:,.5g} in the target's unit; standardized, {value:.4g}"

    others = ((name, value) for name, value in run.metrics.items() if name not in ("accuracy", RARE_RECALL))
    return [(f"test {name}", "not measured" if value is None else format_value(name, value)) for name, value in others]


def _format_score_rows(run: Measurement, result: Result) -> SummaryRows:
    """Format the main score; for a user's file what a constant answer achieves, and how new the test samples were."""
    rows = [] if run.test_accuracy is None else [("test accuracy", f"{run.test_accuracy:.2%}")]
    unit = None if result.baseline is None else result.baseline.unit
    if (loss := result.history[-1].get("test_loss") if result.history else None) is not None:
        error = "" if unit is None else f"; in the target's unit, rmse {loss**0.5 * unit:,.5g}"
        rows += [("test loss", f"{loss:.4g}{error}")] * (result.baseline is not None or not rows)
        rows[:0] = [("test r²", f"{result.r2:.3f}")] if result.r2 is not None else []
        rows[1:1] = [("baseline", str(result.baseline))] * (result.baseline is not None)
        rows[1:1] = [("linear model", str(result.linear_baseline))] * (result.linear_baseline is not None)
    rows[1:1] = _format_recall_rows(run, result)
    overlap = [("overlap", str(result.overlap))] * bool(rows and result.overlap)
    return [*(rows or [("test accuracy", "not measured")]), *_format_metric_rows(run, unit), *overlap]


def _format_recall_rows(run: Measurement, result: Result) -> SummaryRows:
    """Format how many test samples of a rare class the model finds."""
    rare, recall = result.rare_class, run.metrics.get(RARE_RECALL)
    if rare is None or recall is None:
        return []
    found = f"{round(recall * rare.test_samples):,} of {rare.test_samples:,} found"
    return [("test recall", f"{recall:.2%} of the rare class {shorten(rare.name, 25)} ({found})")]


def _format_next_steps(task: Task, result: Result) -> SummaryRows:
    """Format the commands that use the trained model."""
    if result.out is None:
        return []
    model = format_spec(task.model)
    is_own = ":" in model.partition("(")[0] and parse_pretrained(model) is None
    factory = ["--model", model] if is_own else []
    return [
        ("apply it", shlex.join(["manyhands", "apply", str(result.out), "FILE", *factory])),
        *[("score it", shlex.join(["manyhands", "evaluate", str(result.out), "FILE", *factory]))]
        * (result.baseline is not None),
        ("export it", shlex.join(["manyhands", "export", str(result.out), "FOLDER"])),
        ("in Python", f"mh.load({str(result.out)!r}{f', model={model!r}' * is_own})"),
    ]


def _format_best_rows(result: Result) -> SummaryRows:
    """Format the best evaluation, and the folder of its model if that was kept."""
    if result.best is None:
        return []
    place = None if result.out is None else result.out / "best"
    where = f", kept as {place}" if place is not None and place.exists() else ""
    return [("best", f"{result.best.name} {result.best.value:.4g} at step {result.best.step:,}{where}")]


def _describe_engine(result: Result) -> str:
    """Name the engine that computed the gradients, and what the machine lacks for a faster one."""
    from manyhands.planning.prediction.auto.engine_choice import EAGER_NOTE

    reasons = (note.removeprefix("engine=auto uses ") for note in result.notes if note.startswith(EAGER_NOTE))
    return next(reasons, result.plan.engine)


def _format_compression_rows(run: Measurement) -> SummaryRows:
    """Format the compression ratio, its error, and the time spent on compressing."""
    if run.compression_s is None:
        return []
    text = "nothing was sent" if run.compression_ratio is None else f"{run.compression_ratio:,.4g} times fewer bytes"
    if run.compression_error is not None and run.compression_kept is not None:
        text += f"; error {run.compression_error:.3g}, kept mass {run.compression_kept:.3g}"
    return [("compression", f"{text}; {format_seconds(run.compression_s)} a step")]


def _format_gpu_memory_rows(run: Measurement) -> SummaryRows:
    peak_B = run.peak_gpu_memory_B
    return [] if peak_B is None else [("GPU memory", f"{format_bytes(peak_B)} of tensors, the largest worker")]


def _format_memory_breakdown(worker: WorkerMemory) -> str:
    """Format the components that make up at least 1 % of a worker's memory, the largest first."""
    parts = [(name.removesuffix("_B"), n) for name, n in dataclasses.asdict(worker).items() if name in _MEMORY_FIELDS]
    shown = sorted((part for part in parts if part[1] >= worker.resident_B / 100), key=lambda x: -x[1])
    return ", ".join(f"{name} {format_bytes(n)}" for name, n in shown)


def _format_batch_shares(batch: int, workers: int, shares: str) -> str:
    if shares != "equal":
        measured = {"auto": "shares by speed", "hosts": "shares that are equal or by the hosts' speed"}
        return measured.get(shares, f"shares of {shares.replace(',', ':')}")
    whole, rest = divmod(batch, workers)
    return f"{whole} or {whole + 1} each" if rest else f"{whole} each"
