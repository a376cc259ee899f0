"""Present the result of ``manyhands accelerate --compare``."""

import dataclasses

from manyhands._internal.reports.document import Document
from manyhands.scripts.accelerate.compare.procedure import AccelerationComparison
from manyhands.scripts.accelerate.compare.verdict import SnapshotDifference
from manyhands.scripts.check.verdict import format_error

_OUTCOMES = {
    "equal": "the results agree",
    "rounding": "the runs agree at first, then drift apart as plain runs do from rounding errors",
    "different": "the results do NOT agree, and rounding does not explain it. Run it without acceleration",
    "undecided": "NO verdict, since rounding or timing alone may change this training as much",
    "unrepeatable": "NO verdict, since the script does not repeat its own results. Seed all its random generators",
    "nonfinite": "NO verdict, since its weights become NaN in plain PyTorch",
    "untrained": "NO verdict, since nothing was trained or evaluated in its first process. Check its arguments",
}


def build_document(comparison: AccelerationComparison, *, is_quiet: bool) -> Document:
    """Report the differences and the times, the accelerated run's details, and at last the verdict."""
    verdict = comparison.verdict
    runs = {"plain": comparison.plain, "accelerated": comparison.accelerated}
    plain, fast = runs.values()
    yardstick = "between two plain runs" if verdict.outcome == "unrepeatable" else "plain, perturbed weights"
    differences = {
        "largest difference": verdict.largest,
        "when the replays begin": verdict.early,
        "first beyond rounding": verdict.unexplained,
        "in the trained model": verdict.final,
        "in evaluations": verdict.evaluation if plain.steps else None,
        yardstick: verdict.yardstick,
    }
    rows = {label: _format_difference(x) for label, x in differences.items() if x is not None}
    rows["steps"] = f"{plain.steps:,} plain, {fast.steps:,} accelerated"
    if plain.evaluations or fast.evaluations:
        counts = f"{plain.evaluations:,} plain, {fast.evaluations:,} accelerated"
        rows["evaluations"] = f"{counts}, {verdict.compared_evaluations:,} compared"
    rows["threads"] = str(fast.threads)
    if min(plain.steps, fast.steps) > 1:
        rows["first to last step"] = _format_times(plain.training_s, fast.training_s)
    if min(plain.steps, fast.steps) > 1 or fast.evaluations:
        rows["whole script"] = _format_times(plain.total_s, fast.total_s)
    if plain.gpu_peak_B:
        rows["the GPU's memory"] = (
            f"{plain.gpu_peak_B / 1e6:,.0f} MB plain, {fast.gpu_peak_B / 1e6:,.0f} MB accelerated"
        )
    lines = [f"{comparison.command[0]} with and without acceleration:", ""]
    lines += [f"  {label:26}{text}" for label, text in rows.items()]
    if fast.steps and not fast.snapshots[-1]["has_replayed"]:
        lines += ["", "No step was replayed, so this says nothing about a longer training in which steps are."]
    if plain.evaluations and not verdict.compared_evaluations:
        lines += ["", "No evaluation was compared: each got other inputs, was a part of a step, or could not be read."]
    elif fast.evaluations and not fast.report.get("native_evaluations"):
        lines += ["", "No evaluation was replayed, so this says nothing about a longer one that is."]
    if not (plain.is_complete and fast.is_complete):
        lines += ["", "The script was compared until a write by compiled code or another program was rejected."]
    if not is_quiet:
        lines += ["", *fast.summary.splitlines()]
    lines += ["", _format_verdict(comparison)]
    keys = "steps", "evaluations", "threads", "total_s", "training_s", "gpu_peak_B", "is_complete"
    data = {"command": comparison.command, "agrees": verdict.agrees, **dataclasses.asdict(verdict)}
    data |= {name: {key: getattr(run, key) for key in keys} for name, run in runs.items()}
    return Document(lines, {**fast.report, "comparison": data})


def _format_verdict(comparison: AccelerationComparison) -> str:
    outcome, plain, fast = _OUTCOMES[comparison.verdict.outcome], comparison.plain, comparison.accelerated
    if not comparison.verdict.agrees:
        return f"{outcome[0].upper()}{outcome[1:]}."
    ratio = plain.total_s / fast.total_s
    speed = f"ran {ratio:.1f} times as fast" if ratio >= 1.05 else "took as long"
    speed = speed if ratio > 0.95 else f"was slower, and took {1 / ratio:.1f} times as long"
    return f"OK: {outcome}. With manyhands the script {speed}."


def _format_difference(x: SnapshotDifference) -> str:
    size = format_error(x.error) if x.error < 10 else "over 1000%"
    when = "at the end" if x.step is None else f"step {x.step:,}" if x.step else "before any step"
    quantity = "BatchNorm's statistics" if x.quantity == "statistics" else x.quantity
    return f"{size} ({quantity}, {when})" if x.error else "none"


def _format_times(plain_s: float, fast_s: float) -> str:
    return f"{plain_s:,.2f} s plain, {fast_s:,.2f} s accelerated: {plain_s / fast_s:.2f} times as fast"
