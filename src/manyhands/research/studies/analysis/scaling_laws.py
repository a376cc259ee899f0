"""Fits the scaling laws to each series of plans that differ only in their number of workers."""

from collections.abc import Sequence

from manyhands._internal.grouping import group_by, group_pairs, make_key_without
from manyhands.research.studies import fits
from manyhands.research.studies.analysis import charts
from manyhands.research.studies.analysis.plan_stats import PlanStats
from manyhands.research.studies.grid import BATCH_PER_WORKER


def describe_scaling_laws(plans: Sequence[PlanStats]) -> list[str]:
    """Describe the fits of Amdahl's, Gustafson's and the universal scalability law for each strategy, or why they fail.

    Strategies with the same sentence share it.
    """
    names_by_sentence = group_pairs(
        (text, name) for name, series in _group_scaling_series(plans).items() for text in _fit_laws(series)
    )
    return [f"{_format_names(names)}: {sentence}" for sentence, names in names_by_sentence.items()]


def _format_names(names: Sequence[str]) -> str:
    """Join up to three names; for more, give the first and the number of others."""
    return ", ".join(names) if len(names) <= 3 else f"{names[0]} and {len(names) - 1} others"


def _group_scaling_series(all_plans: Sequence[PlanStats]) -> dict[str, list[PlanStats]]:
    """Group plans that differ only in the number of workers, by series name. Each group has a multi-worker plan."""
    eligible = [
        plan for plan in all_plans if not plan.oversubscribed and not plan.disturbed and charts.compute_speed_ups(plan)
    ]
    alone = group_by((plan for plan in eligible if plan.alone), lambda p: (p.group, p.threads, p.strategy))
    series = group_by(
        (plan for plan in eligible if not plan.alone),
        lambda p: (
            p.group,
            p.threads,
            p.strategy,
            make_key_without(p.lines[0].cell.plan, "workers", "threads", "mesh"),
        ),
    )
    transports = len({plan.transport for plans in series.values() for plan in plans}) > 1
    named: dict[str, list[PlanStats]] = {}
    for (group, threads, strategy, _), plans in series.items():
        on = f" on {plans[0].transport}" if transports else ""
        name = f"{strategy}{on}{plans[0].options}" + (f" ({group})" if group else "")
        named[name] = [*alone.get((group, threads, strategy), []), *plans]
    return named


def _fit_laws(plans: Sequence[PlanStats]) -> list[str]:
    weak = any(BATCH_PER_WORKER in plan.lines[0].cell.task for plan in plans)
    speed_ups = [(float(plan.workers), ratio) for plan in plans for ratio in charts.compute_speed_ups(plan)]
    speeds = [(float(plan.workers), speed) for plan in plans for speed in plan.speeds.values()]
    law = fits.gustafson(speed_ups) if weak else fits.amdahl(speed_ups)
    return [law.sentence(), fits.usl(speeds).sentence()]
