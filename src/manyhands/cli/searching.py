"""Prints a search: the best plans with reasons, ties, refused plans, and how many workers are worth it."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from manyhands.cli.summary import align
from manyhands.communication.topology import Mesh
from manyhands.costs.search import ranking
from manyhands.costs.search.ranking import KNEE, SHOWN, Ranked, Ranking, Refused, bound, grouped
from manyhands.plan import Plan
from manyhands.plan.engines import AUTO, EAGER
from manyhands.studies.words import counted, seconds
from manyhands.studies.words import in_bytes as size
from manyhands.task import Task, described

if TYPE_CHECKING:
    from manyhands.studies.reached import Reached

#: How many plans of unmeasured learning, and how many reasons for a refusal, are printed.
APART, REASONS = 5, 8


def lines(task: Task, result: Ranking, reached: Reached | None = None) -> list[str]:
    """The whole answer, line by line, the best plans first."""
    took = f"{seconds(result.took_s)}, of which {seconds(result.measuring_s)} measuring steps"
    head = (
        f"{described(task.model)} on {described(task.data)}, batch {task.batch_size}, on {result.cluster}: "
        f"{result.looked_at:,} plans, {len(result.ranked):,} ranked, {len(result.apart):,} listed "
        f"separately, {len(result.refused):,} refused, in {took}"
    )
    text = [head]
    if reached is not None and result.by == "target":
        text.append(
            f"ranked by the time to reach {reached.scale} {reached.target:.4g}, with as many samples as in the study"
        )
    elif result.ranked:
        text.append("ranked by the time of an epoch; all of these learn as much from a sample as one process does")
    text += _table(result.ranked[:SHOWN], result.by)
    text += _comparison(result)
    if result.apart:
        text += [
            "",
            "Listed separately, by time of an epoch: it is not known how much these learn from a sample (--study DIR "
            "takes it from a study).",
        ]
        text += _table(result.apart[:APART], "epoch")
    text += _refused(result.refused)
    return [*text, *_worker_counts(result), *(f"  {note}" for note in result.notes)]


def plan_text(plan: Plan) -> str:
    """A plan in a few words.

    >>> plan_text(Plan(strategy="local", workers=2, threads=1))
    'local, 2 workers × 1 thread'
    """
    parts = [str(plan.strategy), f"{counted(plan.workers or 1, 'worker')} × {counted(plan.threads, 'thread')}"]
    if isinstance(plan.mesh, Mesh):
        parts += [f"{axis}={plan.mesh[axis]}" for axis in plan.mesh if axis != "data" and plan.mesh[axis] > 1]
    if plan.micro_batches is not None and plan.micro_batches > 1:
        parts.append(f"{plan.micro_batches} micro-batches")
    if plan.recompute:
        parts.append("recompute")
    if plan.engine not in (AUTO, EAGER):
        parts.append(plan.engine)
    return ", ".join(parts)


def _table(ranked: Sequence[Ranked], by: str) -> list[str]:
    criterion = "to target" if by == "target" else "epoch"
    rows = [("", "plan", criterion, "step", "largest part", "sent per step", "memory", "measured")]
    for i, entry in enumerate(ranked, 1):
        run = entry.prediction.summary
        part, share = bound(run.step_parts_s)
        measured = ""
        if entry.timed is not None:
            off = entry.epoch_s / entry.timed.epoch_s - 1
            measured = f"{seconds(entry.timed.epoch_s)} ± {entry.timed.spread:.0%} (predicted {off:+.0%})"
        rows.append(
            (
                f"{i}.",
                plan_text(entry.plan),
                f"{seconds(ranking.key(entry)[0])} ± {entry.prediction.error:.0%}",
                seconds(run.wall_s / run.steps),
                f"{part} {share:.0%}",
                size(run.sent_B_per_step),
                "" if entry.needed_B is None else size(entry.needed_B),
                measured,
            )
        )
    filled_columns = [column for column in zip(*rows, strict=True) if any(column[1:])]
    return align(list(zip(*filled_columns, strict=True)))


def _comparison(result: Ranking) -> list[str]:
    choice = result.choice
    if choice is None:
        return ["  no plan can be ranked, for the reasons below"]
    remarks = []
    if result.regret is not None:
        remarks.append(
            f"  measured: the plan with the best prediction takes {result.regret:.1%} longer than the fastest one"
        )
    if not result.ties:
        return [
            *remarks,
            f"  the first is faster than all others by more than the error bars: {plan_text(choice.plan)}",
        ]
    others = "one other is" if len(result.ties) == 1 else f"{len(result.ties)} others are"
    text = f"  {others} within the error bars of the first"
    if choice.timed is None:
        text += ", so that predictions cannot tell which is faster" + ("; --measure 3 runs them" if result.here else "")
    fewest = min((choice, *result.ties), key=lambda entry: (entry.plan.workers or 1) * max(entry.plan.threads, 1))
    cores = [] if fewest is choice else [f"  the one with the fewest cores: {plan_text(fewest.plan)}"]
    return [*remarks, text, *cores]


def _refused(refused: Sequence[Refused]) -> list[str]:
    if not refused:
        return []
    groups = grouped(refused)
    text = ["", "Not ranked:"]
    for group in groups[:REASONS]:
        first = group[0]
        reason = " ".join(first.reason.split())
        text.append(f"  {counted(len(group), 'plan')} ({first.why}): {reason} E.g. {plan_text(first.plan)}")
    if len(groups) > REASONS:
        hidden = sum(map(len, groups[REASONS:]))
        text.append(f"  {hidden:,} more, for {len(groups) - REASONS} other reasons (--json has all)")
    return text


def _worker_counts(result: Ranking) -> list[str]:
    worth = result.worth
    if worth is None or len(worth.points) < 2:
        return []
    assert result.choice is not None
    priced = worth.points[0].price is not None
    text = ["", f"How many workers are worth it, with {result.choice.plan.strategy}:"]
    for point in worth.points:
        gain = "" if point.gain is None else f", × {point.gain:.2f} per doubling"
        price = "" if point.price is None else f", {point.price:.3g} per epoch"
        text.append(
            f"  {point.workers:>6,} workers × {point.plan.threads}: an epoch {seconds(point.epoch_s)}{gain}{price}"
        )
    knee, fastest, cheapest = (counted(p.workers, "worker") for p in (worth.knee, worth.fastest, worth.cheapest))
    text.append(f"  knee: {knee}; up to there each doubling makes an epoch at least {KNEE} times as fast")
    cost = "price" if priced else "worker-seconds"
    return [*text, f"  fastest: {fastest}; lowest {cost} per epoch: {cheapest}"]
