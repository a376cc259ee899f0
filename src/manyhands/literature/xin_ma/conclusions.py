"""Tests of the slides' four conclusions, each with a rule that was fixed before the runs.

Each network and loss is judged by itself. A conclusion is

    supported        if all of them support it
    not supported    if at least one contradicts and none supports
    undecided        if they differ or the intervals are too wide

Accuracy is bit-identical for equal seeds, so that two runs of the study give the same verdicts on it. The rule on time
needs a ratio whose whole interval lies beyond a margin.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import get_args

from manyhands.literature.xin_ma import design
from manyhands.literature.xin_ma.design import LARGE, SMALL
from manyhands.literature.xin_ma.trials import Trial, of, per_doubling, ratio_of, settings
from manyhands.reports.document import Outcome, Verdict
from manyhands.studies.fits import Estimate, PowerLaw, power_law

#: The largest gain in accuracy per doubling of the nodes that counts as "little": a quarter of a point.
LITTLE = 0.0025
#: The smallest overhead ratio that counts as a difference.
MARGIN = 1.1
#: The minimum number of undisturbed repeats for a verdict on overhead.
LEAST = 3
#: The largest distance from −1 of the exponent of the variance over nodes, including its interval.
NEAR = 0.15
_OPPOSITE: dict[Outcome, Outcome] = {"supported": "not supported", "not supported": "supported"}


@dataclass(frozen=True)
class Finding:
    """Whether the runs of one network and loss support a conclusion, with the evidence."""

    setting: str
    outcome: Outcome
    evidence: str


@dataclass(frozen=True)
class Judged:
    """The verdict on one conclusion, with the outcome for each network and loss."""

    verdict: Verdict
    findings: tuple[Finding, ...]
    parts: str = ""  # the outcome of each part, if the claim has several

    @property
    def brief(self) -> str:
        """The outcome in a sentence, with the number of networks and losses for and against."""
        counts = {o: sum(f.outcome == o for f in self.findings) for o in get_args(Outcome)}
        words = {"supported": "for", "not supported": "against", "undecided": "neither"}
        summary = self.parts or ", ".join(f"{n} {words[o]}" for o, n in counts.items() if n)
        return f"{self.verdict.claim}: {self.verdict.outcome}{f' ({summary})' if len(self.findings) > 1 else ''}."


def conclusions(runs: Sequence[Trial]) -> tuple[Judged, ...]:
    """Judge all four conclusions."""
    return (larger_batch(runs), many_nodes_at_large_batch(runs), many_nodes_at_small_batch(runs), smoothing(runs))


def larger_batch(runs: Sequence[Trial]) -> Judged:
    """Judge (a): a larger batch helps convergence."""
    findings, by_updates = [], []
    for setting in settings(runs, design.SAMPLES):
        fit = per_doubling(of(runs, design.SAMPLES, setting=setting), "batch")
        findings.append(Finding(setting, outcome_of(fit), f"{setting}: {_points(fit)} per doubling of the batch"))
        updates_fit = per_doubling(of(runs, design.UPDATES, setting=setting), "batch")
        by_updates.append(f"{setting} {_points(updates_fit)}")
    why = _joined(findings)
    if by_updates:
        why += f"\nWith as many updates instead of as many samples: {'; '.join(by_updates)}."
    return _judged(
        findings,
        "(a) A larger batch helps convergence",
        why,
        "Slope of test accuracy on log₂ of the batch (50 … 200) after as many epochs, over seeds: supported if its "
        "95 % interval lies above 0, contradicted if below.",
    )


def many_nodes_at_large_batch(runs: Sequence[Trial]) -> Judged:
    """Judge (b): at a large batch more nodes bring little."""
    findings = []
    for setting in settings(runs, design.ACCURACY_NODES):
        large, small = (_gain(runs, setting, batch) for batch in (LARGE, SMALL))
        outcome = outcome_of(large, above=LITTLE, below=LITTLE)
        evidence = f"{setting}: {_points(large)} per doubling of the nodes, against {_points(small)} at batch {SMALL}"
        findings.append(Finding(setting, _OPPOSITE.get(outcome, outcome), evidence))
    return _judged(
        findings,
        f"(b) At a large batch ({LARGE}) more nodes bring little",
        _joined(findings),
        "Slope of test accuracy on log₂ of the nodes (1 … 8) after as many updates, over seeds: supported if its 95 % "
        f"interval lies below {100 * LITTLE:g} points, a loss included, contradicted if above.",
    )


def many_nodes_at_small_batch(runs: Sequence[Trial]) -> Judged:
    """Judge (c): at a small batch more nodes help, with more overhead. Both parts must hold."""
    helps = []
    for setting in settings(runs, design.ACCURACY_NODES):
        fit = _gain(runs, setting, SMALL)
        helps.append(Finding(setting, outcome_of(fit), f"Help, {setting}: {_points(fit)} per doubling of the nodes"))
    overheads = []
    for setting in settings(runs, design.TIME_BATCH):
        ratio, quiet = overhead_ratio(runs, setting)
        if ratio is not None:
            evidence = f"Overhead, {setting}: {ratio} times the share of a step that it takes at batch {LARGE}"
            outcome = outcome_of(ratio, above=MARGIN, below=1 / MARGIN) if quiet else "undecided"
            overheads.append(Finding(setting, outcome, evidence + ("" if quiet else ", from runs that were disturbed")))
    findings = [*helps, *overheads]
    verdict = Verdict(
        f"(c) At a small batch ({SMALL}) more nodes help, with more overhead",
        both(combined(helps), combined(overheads)),
        _joined(findings),
        "Help: the slope of (b) at the small batch lies above 0. Overhead: the share of communication and waiting in a "
        f"step of two nodes, batch {SMALL} over batch {LARGE}, lies beyond {MARGIN:g} by its whole interval (Student's "
        f"on logarithms, {LEAST} repeats or more that nothing disturbed). Both must be supported; if "
        "one is contradicted, so is the claim.",
    )
    return Judged(verdict, tuple(findings), f"help {combined(helps)}, overhead {combined(overheads)}")


def smoothing(runs: Sequence[Trial]) -> Judged:
    """Judge (d): more nodes smooth the gradient."""
    findings = []
    for setting in settings(runs, design.NOISE):
        exponent = variance_exponent(runs, setting, "U1")
        outcome: Outcome = "undecided"
        evidence = "too few points"
        if exponent is not None and exponent.ends:
            low, high = exponent.ends
            near = low >= -1 - NEAR and high <= -1 + NEAR
            outcome = "supported" if near else "not supported" if low > -0.5 else outcome
            evidence = f"the variance of an update goes as nodes to the power of {exponent}"
        findings.append(Finding(setting, outcome, f"{setting}: {evidence}"))
    return _judged(
        findings,
        "(d) More nodes smooth the gradient",
        _joined(findings) + _other_exponents(runs),
        f"Exponent of the variance of U1's update over 1 … 8 nodes, batch {SMALL} a node, after three trainings: "
        f"supported if its 95 % interval lies within −1 ± {NEAR}, contradicted if above −0.5.",
    )


def _judged(findings: Sequence[Finding], claim: str, why: str, rule: str) -> Judged:
    return Judged(Verdict(claim, combined(findings), why, rule), tuple(findings))


def variance_exponent(runs: Sequence[Trial], setting: str, variant: str) -> Estimate | None:
    """Fit a power law to the update variance over the number of nodes, and return its exponent."""
    fit = power_law(variances(runs, setting, variant))
    return fit.exponent if isinstance(fit, PowerLaw) else None


def variances(runs: Sequence[Trial], setting: str, variant: str) -> list[tuple[int, float]]:
    """Return (nodes, update variance) pairs for a variant; all variants share the single-node runs."""
    cells = of(runs, design.NOISE, setting=setting)
    chosen = [t for t in cells if t.variant == variant or t.nodes == 1]
    return sorted((t.nodes, t.row.noise["variance"]) for t in chosen if t.row.noise is not None)


def overhead_ratio(runs: Sequence[Trial], setting: str) -> tuple[Estimate | None, bool]:
    """Estimate the ratio of communication overhead at the small batch to that at the large batch, on two nodes.

    The flag is True if at least `LEAST` pairs of undisturbed runs were used; else all runs were.
    """
    cells = [t for t in of(runs, design.TIME_BATCH, setting=setting, nodes=2) if not t.oversubscribed]
    small = {t.row.repeat: t for t in cells if t.batch == SMALL and t.overhead > 0}
    large = {t.row.repeat: t for t in cells if t.batch == LARGE and t.overhead > 0}
    pairs = [(small[r], large[r]) for r in sorted(small.keys() & large.keys())]
    quiet = [pair for pair in pairs if not any(t.row.noisy for t in pair)]
    chosen = quiet if len(quiet) >= LEAST else pairs
    return (ratio_of([(a.overhead, b.overhead) for a, b in chosen]) if chosen else None), chosen is quiet


def both(one: Outcome, other: Outcome) -> Outcome:
    """Return the outcome of a claim that holds only if both of its parts hold."""
    if "not supported" in (one, other):
        return "not supported"
    return "supported" if one == other == "supported" else "undecided"


def combined(findings: Iterable[Finding]) -> Outcome:
    """Combine the outcomes of several settings by the rule in the module docstring."""
    outcomes = {f.outcome for f in findings}
    if outcomes == {"supported"}:
        return "supported"
    return "not supported" if "not supported" in outcomes and "supported" not in outcomes else "undecided"


def _gain(runs: Sequence[Trial], setting: str, batch: int) -> Estimate | None:
    return per_doubling(of(runs, design.ACCURACY_NODES, setting=setting, batch=batch), "nodes")


def outcome_of(estimate: Estimate | None, *, above: float = 0.0, below: float = 0.0) -> Outcome:
    """Classify an interval: supported if it lies over ``above``, not supported if under ``below``, else undecided."""
    if estimate is None or estimate.ends is None:
        return "undecided"
    low, high = estimate.ends
    return "supported" if low > above else "not supported" if high < below else "undecided"


def _points(slope: Estimate | None) -> str:
    """Format an accuracy slope in percentage points."""
    if slope is None:
        return "no slope (too few runs)"
    points = slope.map(lambda share: 100 * share)
    return f"{points.value:+.2f} points [{points.range_text('{:+.2f}'.format)}]".replace("-", "−")


def _joined(findings: Sequence[Finding]) -> str:
    """Join the evidence of the findings, one per line."""
    return "\n".join(f"{f.evidence}." for f in findings) or "No runs answer this."


def _other_exponents(runs: Sequence[Trial]) -> str:
    """Describe the variance exponents of the variants other than U1, for the first setting."""
    names = settings(runs, design.NOISE)
    if not names:
        return ""
    laws = {v: variance_exponent(runs, names[0], v) for v in ("U1s", "U2", "U2b", "sharded")}
    exponents = [f"{v} {law.value:+.2f}".replace("-", "−") for v, law in laws.items() if law is not None]
    return f"\nExponents of the other variants ({names[0]}): {', '.join(exponents)}." if exponents else ""
