"""The general report of a study: the fastest plan, surprises, scaling laws, and charts of speed and learning."""

from __future__ import annotations

from collections.abc import Sequence

from manyhands._internal.grouping import all_but, by_key, group_by
from manyhands.reports.document import Analysis
from manyhands.studies import fits
from manyhands.studies.analysis import charts, sentences
from manyhands.studies.analysis.cell_summary import Line
from manyhands.studies.analysis.plan_stats import Contender, contenders
from manyhands.studies.grid import PER_WORKER, Study
from manyhands.studies.runner import simulated_cells
from manyhands.studies.store import Row


def analyse(study: Study, rows: Sequence[Row], lines: Sequence[Line]) -> Analysis:
    """Analyze a study of any kind."""
    trained = [line for line in lines if line.cell.measure == "train"]
    plans = contenders(trained, rows)
    fastest = sentences.fastest(plans)
    parallel = [plan for plan in plans if not plan.alone and not plan.oversubscribed]
    summary = [
        *fastest[:1],
        *sentences.learning(trained),
        *sentences.limits(max(parallel, key=lambda plan: plan.samples_per_s, default=None)),
        *sentences.trust(trained),
        *sentences.wrong(trained),
    ]
    all_charts = (
        *charts.speed_up(plans),
        *simulated_cells.simulated_charts(lines),
        *charts.results(plans),
        *charts.parts(plans),
        *charts.throughput(plans),
        *charts.against_samples(plans),
        *charts.against_seconds(plans),
        *charts.against_batch(plans),
        *charts.sent(plans),
    )
    notes = (*fastest[1:], *sentences.surprises(trained), *laws(plans), *simulated_cells.simulated_sentences(lines))
    return Analysis(tuple(summary[:5]), all_charts, notes=notes)


def laws(plans: Sequence[Contender]) -> list[str]:
    """Describe the fits of Amdahl's, Gustafson's and the universal scalability law for each strategy, or why they fail.

    Strategies with the same sentence share it.
    """
    names_by_sentence = by_key((text, name) for name, series in _scalings(plans).items() for text in _laws(series))
    return [f"{_list_of_names(names)}: {sentence}" for sentence, names in names_by_sentence.items()]


def _list_of_names(names: Sequence[str]) -> str:
    """Join up to three names; for more, give the first and the number of others."""
    return ", ".join(names) if len(names) <= 3 else f"{names[0]} and {len(names) - 1} others"


def _scalings(all_plans: Sequence[Contender]) -> dict[str, list[Contender]]:
    """Group plans that differ only in the number of workers, by series name. Each group has a multi-worker plan."""
    eligible = [
        plan for plan in all_plans if not plan.oversubscribed and not plan.disturbed and charts.speed_ups_of(plan)
    ]
    alone = group_by((plan for plan in eligible if plan.alone), lambda p: (p.group, p.threads, p.strategy))
    series = group_by(
        (plan for plan in eligible if not plan.alone),
        lambda p: (p.group, p.threads, p.strategy, all_but(p.lines[0].cell.plan, "workers", "threads", "mesh")),
    )
    transports = len({plan.transport for plans in series.values() for plan in plans}) > 1
    named: dict[str, list[Contender]] = {}
    for (group, threads, strategy, _), plans in series.items():
        on = f" on {plans[0].transport}" if transports else ""
        name = f"{strategy}{on}{plans[0].options}" + (f" ({group})" if group else "")
        named[name] = [*alone.get((group, threads, strategy), []), *plans]
    return named


def _laws(plans: Sequence[Contender]) -> list[str]:
    weak = any(PER_WORKER in plan.lines[0].cell.task for plan in plans)
    speed_ups = [(float(plan.workers), ratio) for plan in plans for ratio in charts.speed_ups_of(plan)]
    speeds = [(float(plan.workers), speed) for plan in plans for speed in plan.speeds.values()]
    law = fits.gustafson(speed_ups) if weak else fits.amdahl(speed_ups)
    return [law.sentence(), fits.usl(speeds).sentence()]
