"""Tests the four conclusions of Xin Ma's 2018 slides, each by a rule that was fixed before the training runs.

Each network and loss is judged by itself. A conclusion is

    supported        if all of them support it
    not supported    if at least one contradicts and none supports
    undecided        if they differ or the intervals are too wide

Accuracy is bit-identical for equal seeds, so that two runs of the study give the same verdicts on it. The rule on time
needs a ratio whose whole interval lies beyond a margin.
"""

import math
import statistics
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Any, get_args

from manyhands._internal.reports.document import ClaimOutcome, Verdict
from manyhands._internal.statistics import estimate_student_mean
from manyhands.research.literature.xin_ma import SETTINGS, VARIANTS, design
from manyhands.research.literature.xin_ma.design import LARGE_BATCH, SMALL_BATCH
from manyhands.research.studies.fits import Estimate, PowerLaw, SlopeFit, bootstrap, power_law, slope
from manyhands.research.studies.grid import BATCH_PER_WORKER, Cell, Study
from manyhands.research.studies.store import Row

#: The largest gain in accuracy per doubling of the nodes that counts as "little": a quarter of a point.
MAX_NEGLIGIBLE_GAIN = 0.0025
#: The smallest overhead ratio that counts as a difference.
MIN_OVERHEAD_RATIO = 1.1
#: The minimum number of undisturbed repeats for a verdict on overhead.
MIN_REPEATS = 3
#: The largest distance from −1 of the exponent of the variance over nodes, including its interval.
EXPONENT_TOLERANCE = 0.15
_OPPOSITE: dict[ClaimOutcome, ClaimOutcome] = {"supported": "not supported", "not supported": "supported"}


@dataclass(frozen=True)
class SettingOutcome:
    """Whether the training runs of one network and loss support a conclusion of the slides, with the evidence."""

    setting: str
    outcome: ClaimOutcome
    evidence: str


@dataclass(frozen=True)
class ConclusionResult:
    """The verdict on one conclusion, with the outcome for each network and loss."""

    verdict: Verdict
    findings: tuple[SettingOutcome, ...]
    parts: str = ""  # the outcome of each part, if the claim has several

    @property
    def brief(self) -> str:
        """A one-sentence verdict, with the number of network and loss settings for and against the conclusion."""
        counts = {o: sum(f.outcome == o for f in self.findings) for o in get_args(ClaimOutcome)}
        words = {"supported": "for", "not supported": "against", "undecided": "neither"}
        summary = self.parts or ", ".join(f"{n} {words[o]}" for o, n in counts.items() if n)
        return f"{self.verdict.claim}: {self.verdict.outcome}{f' ({summary})' if len(self.findings) > 1 else ''}."


def evaluate_conclusions(runs: Sequence[XinMaTrial]) -> tuple[ConclusionResult, ...]:
    """Test the four conclusions of Xin Ma's slides against the finished training runs."""
    return (
        evaluate_larger_batch(runs),
        evaluate_nodes_at_large_batch(runs),
        evaluate_nodes_at_small_batch(runs),
        evaluate_gradient_smoothing(runs),
    )


def evaluate_larger_batch(runs: Sequence[XinMaTrial]) -> ConclusionResult:
    """Test the slides' conclusion (a), that a larger batch helps convergence."""
    findings, by_updates = [], []
    for setting in list_settings(runs, design.EQUAL_SAMPLES_GRID):
        fit = fit_accuracy_per_doubling(select_trials(runs, design.EQUAL_SAMPLES_GRID, setting=setting), "batch")
        findings.append(
            SettingOutcome(
                setting, classify_interval(fit), f"{setting}: {_format_slope(fit)} per doubling of the batch"
            )
        )
        updates_fit = fit_accuracy_per_doubling(
            select_trials(runs, design.EQUAL_UPDATES_GRID, setting=setting), "batch"
        )
        by_updates.append(f"{setting} {_format_slope(updates_fit)}")
    why = _join_evidence(findings)
    if by_updates:
        why += f"\nWith as many updates instead of as many samples: {'; '.join(by_updates)}."
    return _build_result(
        findings,
        "(a) A larger batch helps convergence",
        why,
        "Slope of test accuracy on log₂ of the batch (50 … 200) after as many epochs, over seeds: supported if its "
        "95 % interval lies above 0, contradicted if below.",
    )


def evaluate_nodes_at_large_batch(runs: Sequence[XinMaTrial]) -> ConclusionResult:
    """Test the slides' conclusion (b), that more nodes barely improve accuracy at a large batch size."""
    findings = []
    for setting in list_settings(runs, design.ACCURACY_BY_NODES_GRID):
        large, small = (_fit_accuracy_gain(runs, setting, batch) for batch in (LARGE_BATCH, SMALL_BATCH))
        outcome = classify_interval(large, above=MAX_NEGLIGIBLE_GAIN, below=MAX_NEGLIGIBLE_GAIN)
        evidence = (
            f"{setting}: {_format_slope(large)} per doubling of the nodes, against {_format_slope(small)} at batch "
            f"{SMALL_BATCH}"
        )
        findings.append(SettingOutcome(setting, _OPPOSITE.get(outcome, outcome), evidence))
    return _build_result(
        findings,
        f"(b) At a large batch ({LARGE_BATCH}) more nodes bring little",
        _join_evidence(findings),
        "Slope of test accuracy on log₂ of the nodes (1 … 8) after as many updates, over seeds: supported if its 95 % "
        f"interval lies below {100 * MAX_NEGLIGIBLE_GAIN:g} points, a loss included, contradicted if above.",
    )


def evaluate_nodes_at_small_batch(runs: Sequence[XinMaTrial]) -> ConclusionResult:
    """Test the slides' conclusion (c), that at a small batch size more nodes both raise accuracy and add overhead."""
    helps = []
    for setting in list_settings(runs, design.ACCURACY_BY_NODES_GRID):
        fit = _fit_accuracy_gain(runs, setting, SMALL_BATCH)
        helps.append(
            SettingOutcome(
                setting, classify_interval(fit), f"Help, {setting}: {_format_slope(fit)} per doubling of the nodes"
            )
        )
    overheads = []
    for setting in list_settings(runs, design.TIME_BY_BATCH_GRID):
        ratio, quiet = compute_overhead_ratio(runs, setting)
        if ratio is not None:
            evidence = f"Overhead, {setting}: {ratio} times the share of a step that it takes at batch {LARGE_BATCH}"
            outcome = (
                classify_interval(ratio, above=MIN_OVERHEAD_RATIO, below=1 / MIN_OVERHEAD_RATIO)
                if quiet
                else "undecided"
            )
            overheads.append(
                SettingOutcome(setting, outcome, evidence + ("" if quiet else ", from runs that were disturbed"))
            )
    findings = [*helps, *overheads]
    verdict = Verdict(
        f"(c) At a small batch ({SMALL_BATCH}) more nodes help, with more overhead",
        require_both(combine_outcomes(helps), combine_outcomes(overheads)),
        _join_evidence(findings),
        "Help: the slope of (b) at the small batch lies above 0. Overhead: the share of communication and waiting in a "
        f"step of two nodes, batch {SMALL_BATCH} over batch {LARGE_BATCH}, lies beyond {MIN_OVERHEAD_RATIO:g} by its "
        f"whole interval (Student's on logarithms, {MIN_REPEATS} repeats or more that nothing disturbed). Both must be "
        "supported; if one is contradicted, so is the claim.",
    )
    return ConclusionResult(
        verdict, tuple(findings), f"help {combine_outcomes(helps)}, overhead {combine_outcomes(overheads)}"
    )


def evaluate_gradient_smoothing(runs: Sequence[XinMaTrial]) -> ConclusionResult:
    """Test the slides' conclusion (d), that more nodes smooth the gradient, that is, reduce its variance."""
    findings = []
    for setting in list_settings(runs, design.NOISE_GRID):
        exponent = fit_variance_exponent(runs, setting, "U1")
        outcome: ClaimOutcome = "undecided"
        evidence = "too few points"
        if exponent is not None and exponent.ends:
            low, high = exponent.ends
            near = low >= -1 - EXPONENT_TOLERANCE and high <= -1 + EXPONENT_TOLERANCE
            outcome = "supported" if near else "not supported" if low > -0.5 else outcome
            evidence = f"the variance of an update goes as nodes to the power of {exponent}"
        findings.append(SettingOutcome(setting, outcome, f"{setting}: {evidence}"))
    return _build_result(
        findings,
        "(d) More nodes smooth the gradient",
        _join_evidence(findings) + _describe_other_exponents(runs),
        f"Exponent of the variance of U1's update over 1 … 8 nodes, batch {SMALL_BATCH} a node, after three trainings: "
        f"supported if its 95 % interval lies within −1 ± {EXPONENT_TOLERANCE}, contradicted if above −0.5.",
    )


def _build_result(findings: Sequence[SettingOutcome], claim: str, why: str, rule: str) -> ConclusionResult:
    return ConclusionResult(Verdict(claim, combine_outcomes(findings), why, rule), tuple(findings))


def fit_variance_exponent(runs: Sequence[XinMaTrial], setting: str, variant: str) -> Estimate | None:
    """Fit a power law to the update variance over the number of nodes, and return its exponent."""
    fit = power_law(collect_variances(runs, setting, variant))
    return fit.exponent if isinstance(fit, PowerLaw) else None


def collect_variances(runs: Sequence[XinMaTrial], setting: str, variant: str) -> list[tuple[int, float]]:
    """Return (nodes, update variance) pairs for one update variant; all variants share the single-node runs."""
    cells = select_trials(runs, design.NOISE_GRID, setting=setting)
    chosen = [t for t in cells if t.variant == variant or t.nodes == 1]
    return sorted((t.nodes, t.row.noise["variance"]) for t in chosen if t.row.noise is not None)


def compute_overhead_ratio(runs: Sequence[XinMaTrial], setting: str) -> tuple[Estimate | None, bool]:
    """Estimate the ratio of communication overhead at the small batch to that at the large batch, on two nodes.

    The flag is True if at least `MIN_REPEATS` pairs of undisturbed runs were used; else all runs were.
    """
    cells = select_trials(runs, design.TIME_BY_BATCH_GRID, setting=setting, nodes=2, oversubscribed=False)
    small = {t.row.repeat: t for t in cells if t.batch == SMALL_BATCH and t.overhead > 0}
    large = {t.row.repeat: t for t in cells if t.batch == LARGE_BATCH and t.overhead > 0}
    pairs = [(small[r], large[r]) for r in sorted(small.keys() & large.keys())]
    quiet = [pair for pair in pairs if not any(t.row.noisy for t in pair)]
    chosen = quiet if len(quiet) >= MIN_REPEATS else pairs
    return (estimate_ratio([(a.overhead, b.overhead) for a, b in chosen]) if chosen else None), chosen is quiet


def require_both(one: ClaimOutcome, other: ClaimOutcome) -> ClaimOutcome:
    """Return the outcome of a claim that holds only if both of its parts hold."""
    if "not supported" in (one, other):
        return "not supported"
    return "supported" if one == other == "supported" else "undecided"


def combine_outcomes(findings: Iterable[SettingOutcome]) -> ClaimOutcome:
    """Combine the outcomes of several network settings: supported if all support the claim, not supported if some
    contradict it and none supports it, otherwise undecided.
    """
    outcomes = {f.outcome for f in findings}
    if outcomes == {"supported"}:
        return "supported"
    return "not supported" if "not supported" in outcomes and "supported" not in outcomes else "undecided"


def _fit_accuracy_gain(runs: Sequence[XinMaTrial], setting: str, batch: int) -> Estimate | None:
    return fit_accuracy_per_doubling(
        select_trials(runs, design.ACCURACY_BY_NODES_GRID, setting=setting, batch=batch), "nodes"
    )


def classify_interval(estimate: Estimate | None, *, above: float = 0.0, below: float = 0.0) -> ClaimOutcome:
    """Classify a claim by an estimate's confidence interval: supported if it is entirely above the upper threshold, not
    supported if entirely below the lower one, otherwise undecided.
    """
    if estimate is None or estimate.ends is None:
        return "undecided"
    low, high = estimate.ends
    return "supported" if low > above else "not supported" if high < below else "undecided"


def _format_slope(slope: Estimate | None) -> str:
    """Format an accuracy slope in percentage points."""
    if slope is None:
        return "no slope (too few runs)"
    points = slope.map(lambda share: 100 * share)
    return f"{points.value:+.2f} points [{points.format_range('{:+.2f}'.format)}]".replace("-", "−")


def _join_evidence(findings: Sequence[SettingOutcome]) -> str:
    """Join the evidence of the findings, one per line."""
    return "\n".join(f"{f.evidence}." for f in findings) or "No runs answer this."


def _describe_other_exponents(runs: Sequence[XinMaTrial]) -> str:
    """Describe how update variance scales with nodes for the update variants other than the baseline, U1, using the
    first network setting.
    """
    names = list_settings(runs, design.NOISE_GRID)
    if not names:
        return ""
    laws = {v: fit_variance_exponent(runs, names[0], v) for v in ("U1s", "U2", "U2b", "sharded")}
    exponents = [f"{v} {law.value:+.2f}".replace("-", "−") for v, law in laws.items() if law is not None]
    return f"\nExponents of the other variants ({names[0]}): {', '.join(exponents)}." if exponents else ""


@dataclass(frozen=True)
class XinMaTrial:
    """One finished run, described by the factors that the slides use: network, update variant, nodes and batch size."""

    grids: tuple[str, ...]
    setting: str  # a Setting's name
    variant: str  # a Variant's name, else the strategy
    nodes: int
    batch: int  # per node if each has its own, else the common one
    transport: str
    seed: int
    row: Row

    @property
    def accuracy(self) -> float | None:
        """Final accuracy on the test set."""
        return self.row.measurement.test_accuracy if self.row.measurement else None

    @property
    def step_s(self) -> float:
        """The median step time in seconds."""
        assert self.row.measurement is not None
        return self.row.measurement.step_s.median

    @property
    def overhead(self) -> float:
        """The fraction of a step spent communicating and waiting."""
        assert self.row.measurement is not None
        parts = self.row.measurement.step_parts_s
        total = parts.compute + parts.communicate + parts.wait + parts.update
        return (parts.communicate + parts.wait) / total if total else 0.0

    @property
    def oversubscribed(self) -> bool:
        """Whether the run needs more cores than the machine has, which invalidates its times."""
        return self.nodes * (self.row.threads or 1) > self.row.cores


def collect_trials(study: Study, rows: Iterable[Row]) -> list[XinMaTrial]:
    """Return one trial per finished run."""
    cells = {cell.id: cell for cell in study.cells()}
    return [_make_trial(cells[row.cell], row) for row in rows if row.status == "done" and row.cell in cells]


def _make_trial(cell: Cell, row: Row) -> XinMaTrial:
    per_node = BATCH_PER_WORKER in cell.task
    batch = cell.task[BATCH_PER_WORKER] if per_node else cell.task.get("batch_size", 0)
    strategy = str(cell.plan.get("strategy"))
    variant = next((v.name for v in VARIANTS if v.strategy == strategy and v.own_batch == per_node), strategy)
    squared = str(cell.task.get("loss", "")).startswith("squared_error")
    setting = next((s.name for s in SETTINGS if s.model == cell.task.get("model") and s.squared == squared), "")
    nodes = int(cell.plan.get("workers", 1))
    return XinMaTrial(
        cell.grids, setting, variant, nodes, int(batch), row.transport or "", int(cell.task.get("seed", 0)), row
    )


def select_trials(runs: Iterable[XinMaTrial], grid: str, **filters: Any) -> list[XinMaTrial]:
    """Return the trials of the named experiment grid whose attributes equal the given keyword values."""
    return [t for t in runs if grid in t.grids and all(getattr(t, k) == v for k, v in filters.items())]


def list_settings(runs: Sequence[XinMaTrial], grid: str) -> list[str]:
    """Return the names of the network and loss settings that have trials in the named experiment grid."""
    return list(dict.fromkeys(t.setting for t in runs if grid in t.grids))


def estimate_median(values: Sequence[float]) -> Estimate:
    """Estimate the median over repeats with its 95 % bootstrap interval."""
    estimate = bootstrap(list(values))
    return estimate if isinstance(estimate, Estimate) else Estimate(statistics.median(values))


def estimate_ratio(pairs: Sequence[tuple[float, float]]) -> Estimate:
    """Estimate the geometric mean of the pairs' ratios, with a 95 % t-interval on logarithms from three pairs up."""
    ratio = estimate_student_mean([math.log(a / b) for a, b in pairs]).map(math.exp)
    return ratio if len(pairs) >= 3 else Estimate(ratio.value)


def fit_accuracy_per_doubling(runs: Iterable[XinMaTrial], factor: str) -> Estimate | None:
    """Fit the change in accuracy per doubling of ``factor`` (batch or nodes); return None if there are too few runs."""
    fit = slope((math.log2(getattr(t, factor)), t.accuracy) for t in runs if t.accuracy is not None)
    return fit.slope if isinstance(fit, SlopeFit) else None
