"""Present a search: the best plans with reasons, ties, rejected plans, and how many workers are worth it."""

from __future__ import annotations

import shlex
from collections.abc import Sequence
from typing import TYPE_CHECKING

import torch

from manyhands._internal.reports.document import Document, Element, Section
from manyhands._internal.reports.formatting import format_bytes, format_count, format_seconds
from manyhands._internal.reports.table import Table
from manyhands.communication.topology import Mesh
from manyhands.communication.transports import SIMULATED, SINGLE_WORKER
from manyhands.communication.transports import choose_default_transport as default_transport
from manyhands.planning.prediction.search import ranking
from manyhands.planning.prediction.search.ranking import (
    MAX_SHOWN_PLANS,
    Ranked,
    Ranking,
    RejectedPlan,
    find_bottleneck,
    group_by_reason,
)
from manyhands.planning.simulation.scaling import MIN_DOUBLING_GAIN
from manyhands.training.plan import Plan
from manyhands.training.plan.engines import AUTO, EAGER
from manyhands.training.task import Task, format_spec

if TYPE_CHECKING:
    from manyhands.research.studies.analysis.target_samples import StudySampleCounts

#: How many plans with unknown sample efficiency are printed.
MAX_UNRANKED_SHOWN = 5
#: How many reasons for rejecting plans are printed.
MAX_REASONS_SHOWN = 8
#: About how much longer a command with worker processes takes to start: they import torch, too.
WORKER_STARTUP_S = 1.0


def build_document(task: Task, result: Ranking, reached: StudySampleCounts | None = None) -> Document:
    """Build the output of ``manyhands search``: the recommended plan, the ranking, and the rejected plans."""
    took = f"{format_seconds(result.took_s)}, of which {format_seconds(result.measuring_s)} measuring steps"
    head = (
        f"{format_spec(task.model)} on {format_spec(task.data)}, batch {task.batch_size}, on {result.cluster}: "
        f"{result.looked_at:,} plans, {len(result.ranked):,} ranked, {len(result.apart):,} listed "
        f"separately, {len(result.refused):,} refused, in {took}"
    )
    blocks: list[Element] = [
        head,
        *(["Interrupted: this is the best so far."] if result.interrupted else []),
        "",
        *([_build_advice(result), ""] if result.advice is None else []),
    ]
    if reached is not None and result.by == "target":
        blocks.append(
            f"By the time to reach {reached.scale} {reached.target:.4g}, with as many samples as in the study:"
        )
    elif result.target is not None:
        blocks.append(f"By the time to reach {result.target}, with as many samples as in a simulation with this seed:")
    elif result.ranked:
        blocks.append("By the time of an epoch; all of these learn as much from a sample as one process does:")
    if result.ranked:
        blocks.append(_build_table(result.ranked[:MAX_SHOWN_PLANS], result.by))
    if result.advice is None:
        blocks.append(Section("", _compare_with_best(result)))
    if result.apart:
        why = (
            "it is not known how much these learn from a sample; a --target that is reached, such as accuracy=0.97 "
            "or loss=0.3, finds that out"
            if result.by == "epoch" and not any(entry.learning == "missed" for entry in result.apart)
            else "these are not known to reach the target"
        )
        blocks += [
            "",
            f"Listed separately, by the time of an epoch: {why}.",
            _build_table(result.apart[:MAX_UNRANKED_SHOWN], "epoch"),
        ]
    blocks += _build_rejected_section(result.refused)
    return Document([*blocks, *_build_scaling_section(result), Section("", result.notes)], result.as_dict())


def format_best_so_far(result: Ranking, before_s: float = 0.0) -> str:
    """Format one line for the best plan so far; the search began ``before_s`` seconds after the command."""
    assert result.choice is not None
    cost = "to the target" if result.by == "target" else "an epoch"
    plan, time = format_plan(result.choice.plan), format_seconds(ranking.get_sort_key(result.choice)[0])
    return f"best after {before_s + result.took_s:.1f} s: {plan}: {time} {cost}"


def _build_advice(result: Ranking) -> Element:
    choice, alone = result.choice, result.alone
    if choice is None:
        return "No plan can be advised."
    # A run is compared only with a run: a model may be far off.
    comparable = [entry for entry in result.ranked if (entry.timed is None) == (choice.timed is None)]
    rival = next((entry for entry in comparable if (entry.plan.workers == 1) != (choice is alone)), None)
    take = f"Take {format_count(choice.plan.workers, 'worker')}"
    if rival is None:
        untried = any(entry.plan.workers != choice.plan.workers for entry in result.ranked if entry.timed is None)
        untried |= any(each.why == "not looked at" for each in result.refused)
        other = "more workers" if choice is alone else "one worker"
        text = f"{take}; no plan with {other} was run." if untried and choice.timed else f"{take}."
    elif choice is alone:
        ratio = ranking.get_sort_key(rival)[0] / ranking.get_sort_key(choice)[0]
        why = f"takes {ratio:.2f} times as long" if ratio > 1.005 else "is not clearly faster"
        text = f"Stay with one worker: the best plan with more {why}."
    else:
        text = f"{take}: {ranking.get_sort_key(rival)[0] / ranking.get_sort_key(choice)[0]:.2f} times as fast as one."
        saved_s = _get_run_time_s(rival) - _get_run_time_s(choice)
        if choice.timed is not None and saved_s < WORKER_STARTUP_S:
            text += f" A run of this length saves only {format_seconds(saved_s)}, less than it takes to start them."
    return Section(text, [f"Add to train: {format_train_options(choice.plan)}"])


def _get_run_time_s(entry: Ranked) -> float:
    return entry.prediction.summary.wall_s if entry.target_s is None else entry.target_s


def format_train_options(plan: Plan, *, launched: bool = False) -> str:
    """Format the ``manyhands train`` options that select the plan, quoted for a shell.

    ``launched``: a launcher sets the number of workers, and with it the usual transport.

    >>> format_train_options(Plan(strategy="local(every=4)", workers=2, mesh=Mesh(data=2), threads=1))
    '--workers 2 --threads 1 --strategy "local(every=4)"'
    """
    table, usual = plan.as_table(), Plan(mesh=Mesh(data=plan.workers or 1)).as_table()
    names = [
        "threads",
        "engine",
        "mesh",
        "tensor",
        "pipeline",
        "shard",
        "precision",
        "allocator",
        "buffers",
        "shares",
        "batch_norm",
    ]
    if not launched:
        names.insert(0, "workers")
    has_stages = isinstance(plan.mesh, Mesh) and plan.mesh["pipeline"] > 1
    if plan.micro_batches != 1 or has_stages:  # a pipeline has several by default
        names.append("micro_batches")
    if not launched and plan.transport not in (SINGLE_WORKER, SIMULATED, default_transport()):
        names.append("transport")
    if plan.device == "cpu" and plan.transport != SIMULATED and torch.cuda.device_count():
        names.append("device")
    if plan.workers != 1 or table["strategy"].partition("(")[0] != usual["strategy"]:
        names.append("strategy")
    changed = (name for name in names if table.get(name) != usual.get(name))
    options = [f"--{name.replace('_', '-')} {quote_for_shell(str(table[name]))}" for name in changed]
    return " ".join([*options, *(["--recompute"] if plan.recompute else [])])


def quote_for_shell(word: str) -> str:
    """Quote a word for a shell, preferring double quotes, since strategies contain single ones."""
    quoted = shlex.quote(word)
    return quoted if quoted == word or set(word) & set('"$`\\!') else f'"{word}"'


def format_plan(plan: Plan) -> str:
    """Summarize a plan in a few words.

    >>> format_plan(Plan(strategy="local", workers=2, threads=1))
    'local, 2 workers × 1 thread'
    """
    parts = [
        str(plan.strategy),
        f"{format_count(plan.workers or 1, 'worker')} × {format_count(plan.threads, 'thread')}",
    ]
    if isinstance(plan.mesh, Mesh):
        parts += [f"{axis}={plan.mesh[axis]}" for axis in plan.mesh if axis != "data" and plan.mesh[axis] > 1]
    if plan.micro_batches is not None and plan.micro_batches > 1:
        parts.append(f"{plan.micro_batches} micro-batches")
    if plan.recompute:
        parts.append("recompute")
    if plan.engine not in (AUTO, EAGER):
        parts.append(plan.engine)
    return ", ".join(parts)


def _build_table(ranked: Sequence[Ranked], by: str) -> Table:
    criterion = "to target" if by == "target" else "epoch"
    rows = [("", "plan", "hosts", criterion, "samples", "step", "largest part", "sent per step", "memory", "from")]
    for i, entry in enumerate(ranked, 1):
        run = entry.prediction.summary
        part, share = find_bottleneck(run.step_parts_s)
        source = "a model" if entry.timed is None else format_count(entry.timed.runs, "run")
        if entry.modelled_s is not None:
            source += f" (the model said {entry.modelled_s / entry.epoch_s - 1:+.0%})"
        samples = "" if entry.samples_to_target is None else f"{entry.samples_to_target:,.0f}"
        rows.append(
            (
                f"{i}.",
                format_plan(entry.plan),
                ", ".join(entry.prediction.hosts),
                f"{format_seconds(ranking.get_sort_key(entry)[0])} ± {entry.prediction.error:.0%}",
                "too many" if entry.learning == "missed" else samples,
                format_seconds(run.wall_s / run.steps),
                f"{part} {share:.0%}",
                format_bytes(run.sent_B_per_step),
                "" if entry.needed_B is None else format_bytes(entry.needed_B),
                source,
            )
        )
    filled_columns = [column for column in zip(*rows, strict=True) if any(column[1:])]
    head, *body = zip(*filled_columns, strict=True)
    return Table(head, body)


def _compare_with_best(result: Ranking) -> list[str]:
    choice = result.choice
    if choice is None:
        return ["no plan can be ranked; see below"]
    remarks = []
    if result.regret is not None:
        remarks.append(
            f"measured: the plan that the model put first takes {result.regret:.1%} longer than the fastest one"
        )
    if len(result.ranked) == 1:
        return remarks
    if not result.ties:
        return [
            *remarks,
            f"the first is faster than all others by more than the error bars: {format_plan(choice.plan)}",
        ]
    others = "one other is" if len(result.ties) == 1 else f"{len(result.ties)} others are"
    text = f"{others} within the error bars of the first"
    if choice.timed is None:
        text += ", so that predictions cannot tell which is faster" + ("; --measure 3 runs them" if result.here else "")
    fewest = min((choice, *result.ties), key=lambda entry: (entry.plan.workers or 1) * max(entry.plan.threads, 1))
    cores = [] if fewest is choice else [f"the one with the fewest cores: {format_plan(fewest.plan)}"]
    return [*remarks, text, *cores]


def _build_rejected_section(refused: Sequence[RejectedPlan]) -> list[Element]:
    if not refused:
        return []
    groups = group_by_reason(refused)
    text = []
    for group in groups[:MAX_REASONS_SHOWN]:
        first = group[0]
        reason = " ".join(first.reason.split())
        text.append(f"{format_count(len(group), 'plan')} ({first.why}): {reason} E.g. {format_plan(first.plan)}")
    if len(groups) > MAX_REASONS_SHOWN:
        hidden = sum(map(len, groups[MAX_REASONS_SHOWN:]))
        text.append(f"{hidden:,} more, for {len(groups) - MAX_REASONS_SHOWN} other reasons (--json has all)")
    return ["", Section("Not ranked:", text)]


def _build_scaling_section(result: Ranking) -> list[Element]:
    worth = result.worth
    if worth is None or len(worth.points) < 2:
        return []
    assert result.choice is not None
    priced = worth.points[0].price is not None
    text = []
    for point in worth.points:
        gain = "" if point.gain is None else f", × {point.gain:.2f} per doubling"
        price = "" if point.price is None else f", {point.price:.3g} per epoch"
        workers = format_count(point.workers, "worker")
        text.append(f"{workers:>14} × {point.plan.threads}: an epoch {format_seconds(point.epoch_s)}{gain}{price}")
    knee, fastest, cheapest = (format_count(p.workers, "worker") for p in (worth.knee, worth.fastest, worth.cheapest))
    text.append(f"knee: {knee}; up to there each doubling makes an epoch at least {MIN_DOUBLING_GAIN} times as fast")
    cost = "price" if priced else "worker-seconds"
    text.append(f"fastest: {fastest}; lowest {cost} per epoch: {cheapest}")
    return ["", Section(f"How many workers are worth it, with {result.choice.plan.strategy}:", text)]
