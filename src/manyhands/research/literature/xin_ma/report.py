"""The report of the study that reproduces Xin Ma's 2018 slides: a summary, a verdict per conclusion, and charts."""

import statistics
from collections.abc import Iterable, Mapping, Sequence
from typing import get_args

from manyhands._internal.grouping import group_pairs
from manyhands._internal.reports.document import Analysis, Chart, ClaimOutcome, Point, Series
from manyhands._internal.reports.formatting import format_count
from manyhands.communication.transports.shared import Shared
from manyhands.research.literature.xin_ma import PUBLISHED_EPOCH_S, VARIANTS, design
from manyhands.research.literature.xin_ma.conclusions import (
    XinMaTrial,
    classify_interval,
    collect_trials,
    collect_variances,
    estimate_median,
    evaluate_conclusions,
    fit_accuracy_per_doubling,
    fit_variance_exponent,
    list_settings,
    select_trials,
)
from manyhands.research.literature.xin_ma.design import CENTER_BATCH, LARGE_BATCH, LEARNING_OPTIMIZER, SMALL_BATCH
from manyhands.research.studies.analysis.cell_summary import CellSummary
from manyhands.research.studies.analysis.charts import slugify
from manyhands.research.studies.analysis.sentences import describe_failures, describe_reliability
from manyhands.research.studies.fits import noise_scale
from manyhands.research.studies.grid import Study
from manyhands.research.studies.store import Row

_REPEATS_NOTE = "Points are medians over repeats with 95 % bootstrap intervals."
_SEEDS_NOTE = "Points are means over seeds, with the lowest and the highest."


def analyze(study: Study, rows: Sequence[Row], lines: Sequence[CellSummary]) -> Analysis:
    """Test the four conclusions of Xin Ma's slides against the study's runs; return verdicts, charts and notes."""
    finished = collect_trials(study, rows)
    results = evaluate_conclusions(finished)
    scales = [describe_noise_scale(finished, setting) for setting in list_settings(finished, design.NOISE_GRID)]
    return Analysis(
        (_summarize_outcomes([j.verdict.outcome for j in results]), *(j.brief for j in results)),
        charts=build_charts(finished),
        verdicts=tuple(j.verdict for j in results),
        notes=(*_describe_full_trainings(finished), *scales, *describe_reliability(lines), *describe_failures(lines)),
    )


def _summarize_outcomes(outcomes: Sequence[ClaimOutcome]) -> str:
    counts = {outcome: outcomes.count(outcome) for outcome in get_args(ClaimOutcome)}
    text = [f"{n} {'is' if n == 1 else 'are'} {outcome}" for outcome, n in counts.items() if n]
    return f"Of the slides' {len(outcomes)} conclusions {', '.join(text)}, judged by several networks and losses."


def _describe_full_trainings(runs: Sequence[XinMaTrial]) -> list[str]:
    return [
        f"Trained to its end under {t.variant} (seed {t.seed}), the CNN reaches {100 * t.accuracy:.2f} % accuracy."
        for t in select_trials(runs, design.LEARNING_GRID)
        if t.accuracy is not None
    ]


def build_charts(runs: Sequence[XinMaTrial]) -> tuple[Chart, ...]:
    """Build every chart for which there is data."""
    charts: list[Chart | None] = [
        *(plot_time_by_nodes(runs, setting) for setting in list_settings(runs, design.TIME_BY_NODES_GRID)),
        plot_time_by_batch(runs),
        plot_accuracy_by_batch(runs),
        *(plot_accuracy_by_nodes(runs, setting) for setting in list_settings(runs, design.ACCURACY_BY_NODES_GRID)),
        *(plot_update_variance(runs, setting) for setting in list_settings(runs, design.NOISE_GRID)),
        plot_bytes_per_step(runs),
        plot_learning_curves(runs),
    ]
    return tuple(chart for chart in charts if chart is not None and any(s.points for s in chart.series))


def plot_time_by_nodes(runs: Sequence[XinMaTrial], setting: str) -> Chart | None:
    """Plot the step time of each variant and transport on two nodes, next to one node (experiment 1)."""
    cells = select_trials(runs, design.TIME_BY_NODES_GRID, setting=setting, oversubscribed=False)
    single_s = [t.step_s for t in cells if t.nodes == 1]
    two_s = group_pairs(
        (t.variant if t.transport == Shared.name else f"{t.variant} on {t.transport}", t.step_s)
        for t in cells
        if t.nodes == 2
    )
    if not single_s or not two_s:
        return None
    steps_s = {"one node": single_s, **two_s}
    bars = {label: Point.at(label, estimate_median(times).map(lambda s: 1e3 * s)) for label, times in steps_s.items()}
    ratios = {v.name: bars[v.name].y / bars["one node"].y for v in VARIANTS if v.own_batch and v.name in bars}
    title = (
        f"two nodes do twice the work of one in {_format_named_range(ratios)} its time"
        if ratios
        else "one node beside two"
    )
    if any(t.row.noisy for t in cells):
        title = "one node beside two, with disturbed runs"
    elif min(ratios.values(), default=1.0) * cells[0].row.cores < 2:
        title = "one node beside two; ratios above the cores are doubtful"
    return Chart(
        f"time-against-nodes-{slugify(setting)}",
        f"{setting}: {title}",
        "update variant, two nodes",
        "time per step, ms",
        (Series("median step", tuple(bars.values())),),
        kind="bars",
        note=f"Batch {CENTER_BATCH}: a node's own under U1, U2b and sharded, so that two nodes do twice the work in a "
        f"step; the one batch of all under U1s and U2. {_REPEATS_NOTE}",
    )


def plot_time_by_batch(runs: Sequence[XinMaTrial]) -> Chart | None:
    """Plot the epoch time by batch size, relative to batch size 50, next to the published values (experiment 2)."""
    series = []
    for setting in list_settings(runs, design.TIME_BY_BATCH_GRID):
        for nodes in design.NODES_FOR_TIME:
            cells = select_trials(runs, design.TIME_BY_BATCH_GRID, setting=setting, nodes=nodes, oversubscribed=False)
            base = estimate_median([t.step_s / t.batch for t in cells if t.batch == SMALL_BATCH] or [0.0]).value
            if not base:
                continue
            per_sample = group_pairs((t.batch, t.step_s / t.batch / base) for t in cells)
            points = tuple(Point.at(batch, estimate_median(times)) for batch, times in sorted(per_sample.items()))
            series.append(Series(f"{setting.partition(',')[0]}, {format_count(nodes, 'node')}", points))
    if not series:
        return None
    shape = {batch: s / PUBLISHED_EPOCH_S[SMALL_BATCH] for batch, s in PUBLISHED_EPOCH_S.items()}
    series.append(Series("slides, 2018", tuple(Point(b, y) for b, y in shape.items()), "published"))
    at_large = [p.y for s in series[:-1] for p in s.points if p.x == LARGE_BATCH]
    quiet = not any(t.row.noisy for t in select_trials(runs, design.TIME_BY_BATCH_GRID))
    text = (
        f"An epoch at batch {LARGE_BATCH} takes {_format_range(at_large)} of its time at batch {SMALL_BATCH}; on the "
        "slides it took "
    )
    return Chart(
        "time-against-batch",
        f"{text}{shape[LARGE_BATCH]:.2f}" if at_large and quiet else "Time for an epoch against the batch size",
        "batch size of a node",
        f"time per epoch, over that at batch {SMALL_BATCH}",
        tuple(series),
        note="The slides give 9.18, 11.95, 12.99 and 11.69 s an iteration, taken to be an epoch, without the number of "
        f"nodes or the machine: only their shape compares. {_REPEATS_NOTE}",
    )


def plot_accuracy_by_batch(runs: Sequence[XinMaTrial]) -> Chart:
    """Plot accuracy against batch size after the same number of samples (experiment 3)."""
    verbs = {"supported": "raises", "not supported": "lowers", "undecided": "does not clearly move"}
    signs: dict[str, list[str]] = {verb: [] for verb in verbs.values()}
    series = []
    for setting in list_settings(runs, design.EQUAL_SAMPLES_GRID):
        cells = select_trials(runs, design.EQUAL_SAMPLES_GRID, setting=setting)
        if points := _make_accuracy_points(cells, "batch"):
            series.append(Series(setting, points))
            signs[verbs[classify_interval(fit_accuracy_per_doubling(cells, "batch"))]].append(setting)
    finding = "; ".join(f"{verb} {' and '.join(f'“{n}”' for n in names)}" for verb, names in signs.items() if names)
    return Chart(
        "accuracy-against-batch",
        f"After as many epochs, a larger batch {finding}",
        "batch size",
        "test accuracy, %",
        tuple(series),
        note="One node. The slides' loss is a sum over the batch beside a fixed λ, so a larger batch weighs the data "
        f"more against λ and makes larger steps; under cross-entropy it only makes fewer. {_SEEDS_NOTE}",
    )


def plot_accuracy_by_nodes(runs: Sequence[XinMaTrial], setting: str) -> Chart | None:
    """Plot accuracy against the number of nodes after the same number of updates (experiment 4)."""
    cells = select_trials(runs, design.ACCURACY_BY_NODES_GRID, setting=setting)
    series = tuple(
        Series(f"batch {batch} a node", _make_accuracy_points([t for t in cells if t.batch == batch], "nodes"))
        for batch in (SMALL_BATCH, LARGE_BATCH)
    )
    if not all(s.points for s in series):
        return None
    gains = [f"{s.points[-1].y - s.points[0].y:+.1f}".replace("-", "−") for s in series]
    least, most = series[0].points[0].x, series[0].points[-1].x
    return Chart(
        f"accuracy-against-nodes-{slugify(setting)}",
        f"{setting}: {most} nodes instead of {least} change accuracy by {gains[0]} points at batch {SMALL_BATCH} and "
        f"by {gains[1]} at batch {LARGE_BATCH}",
        "nodes",
        "test accuracy, %",
        series,
        log_x=True,
        note=f"U1, as many updates for each; more nodes see more samples. {_SEEDS_NOTE}",
    )


def plot_update_variance(runs: Sequence[XinMaTrial], setting: str) -> Chart | None:
    """Plot the variance of each variant's update against the number of nodes (conclusion d)."""
    series = []
    for variant in VARIANTS:
        points = collect_variances(runs, setting, variant.name)
        if len(points) > 1:
            series.append(Series(variant.name, _make_mean_points(points)))
    if not series:
        return None
    alone = [v for p, v in collect_variances(runs, setting, "U1") if p == 1]
    counts = sorted({p.x for s in series for p in s.points if not isinstance(p.x, str)})
    if alone:
        series.append(Series("1/P", tuple(Point(p, statistics.fmean(alone) / p) for p in counts), "ideal"))
    law = fit_variance_exponent(runs, setting, "U1")
    finding = f"falls as nodes to the power of {law}" if law else "is drawn against nodes"
    return Chart(
        f"noise-{slugify(setting)}",
        f"{setting}: the variance of U1's update {finding.replace('-', '−')}",
        "nodes",
        "variance of an update (trace of its covariance)",
        tuple(series),
        log_x=True,
        log_y=True,
        note="64 updates after each of three trainings: their mean, the lowest and the highest. Batch "
        f"{SMALL_BATCH} a node (U1, U2b, sharded) or in all (U1s, U2). U2b averages nothing: each slice has the noise "
        "of one node's batch.",
    )


def plot_bytes_per_step(runs: Sequence[XinMaTrial]) -> Chart | None:
    """Plot the bytes that a node sends per step under each variant of the parameter update."""
    cells = select_trials(runs, design.TIME_BY_NODES_GRID, nodes=2, transport="shared")
    names = list_settings(cells, design.TIME_BY_NODES_GRID)
    series = []
    for setting in names:
        sent = {
            t.variant: t.row.measurement.sent_B_per_step / 1e3
            for t in cells
            if t.setting == setting and t.row.measurement
        }
        series.append(Series(setting, tuple(Point(v.name, sent[v.name]) for v in VARIANTS if v.name in sent)))
    if not series or not series[0].points:
        return None
    least = min(series[0].points, key=lambda p: p.y)
    return Chart(
        "bytes-per-step",
        f"{least.x} sends least, {least.y:,.0f} kB a step of each of two nodes ({series[0].name})",
        "update variant",
        "payload per node and step, kB",
        tuple(series),
        kind="bars",
        note="U1 and U1s send the whole gradient P − 1 times, U2 and U2b a slice of the parameters, sharded "
        "a slice of each.",
    )


def plot_learning_curves(runs: Sequence[XinMaTrial]) -> Chart:
    """Plot the accuracy of the CNN over a full training run."""
    curves = group_pairs(
        (t.variant, (round(measured.epochs * record["step"] / measured.steps, 3), 100 * record["test_accuracy"]))
        for t in select_trials(runs, design.LEARNING_GRID)
        for record in t.row.history
        if record["test_accuracy"] is not None and (measured := t.row.measurement)
    )
    series = tuple(Series(name, _make_mean_points(curve)) for name, curve in curves.items())
    ends = ", ".join(f"{s.points[-1].y:.2f} % under {s.name}" for s in series)
    return Chart(
        "learning",
        f"Trained to its end, the CNN reaches an accuracy of {ends}",
        "epochs",
        "test accuracy, %",
        series,
        note=f"Two nodes, batch {CENTER_BATCH}, {LEARNING_OPTIMIZER}, the rate falling along a cosine. Means of "
        "seeds, from the lowest to the highest.",
    )


def describe_noise_scale(runs: Sequence[XinMaTrial], setting: str) -> str:
    """Describe the gradient noise scale fitted to the runs of the baseline update variant, U1."""
    cells = select_trials(runs, design.NOISE_GRID, setting=setting, variant="U1")
    fit = noise_scale([(t.row.noise["batch"], t.row.noise["mean_square"]) for t in cells if t.row.noise])
    return f"{setting}: {fit.sentence()}"


def _make_accuracy_points(cells: Sequence[XinMaTrial], factor: str) -> tuple[Point, ...]:
    return _make_mean_points((getattr(t, factor), 100 * t.accuracy) for t in cells if t.accuracy is not None)


def _make_mean_points(pairs: Iterable[tuple[float, float]]) -> tuple[Point, ...]:
    """Return one point per distinct x, with the mean, minimum and maximum of its y values."""
    return tuple(Point(x, sum(ys) / len(ys), min(ys), max(ys)) for x, ys in sorted(group_pairs(pairs).items()))


def _format_named_range(values: Mapping[str, float]) -> str:
    """Format the smallest and the largest value with their names."""
    least, most = min(values, key=values.__getitem__), max(values, key=values.__getitem__)
    text = f"{values[least]:.2f} ({least})"
    return text if least == most else f"{text} to {values[most]:.2f} ({most}) times"


def _format_range(values: Sequence[float]) -> str:
    low, high = min(values, default=0.0), max(values, default=0.0)
    return f"{low:.2f}" if f"{low:.2f}" == f"{high:.2f}" else f"{low:.2f} to {high:.2f}"
