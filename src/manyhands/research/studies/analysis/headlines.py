"""Checks of whether measured speeds are reliable enough for a report's first sentence, advice or chart titles.

They are not if they rest on runs that other work disturbed, or if a plan seems more times as fast as one process than
there are cores. If the machine's changing speed explains such a ratio, a headline gives a range that ends at the cores.
Tables and charts always keep the measured values.
"""

from __future__ import annotations

from collections.abc import Sequence

from manyhands._internal.reports.formatting import format_count
from manyhands.research.studies.analysis.plan_stats import SPEED_TOLERANCE, PairedRatio, PlanStats

DISTURBED_TEXT = "other work on the machine disturbed the runs"
MEASURE_AGAIN_TEXT = "Measure again on a quiet machine (--again)."


def find_objection(speed: PairedRatio | None, cores: int, explained: float = 1.0) -> str:
    """Return why a measured speed-up is unreliable, or an empty string if it can be trusted.

    ``explained`` is the factor of the ratio that does not come from additional cores, such as a larger batch.
    """
    if speed is None:
        return ""
    if speed.disturbed:
        return DISTURBED_TEXT
    if speed.value / speed.drift[0] > cores * explained * (1 + SPEED_TOLERANCE):
        return (
            f"a plan seems faster than {format_count(cores, 'core')} can explain, so one process was probably slowed "
            "down"
        )
    return ""


def format_speed_ratio(gain: PairedRatio, cores: int, *, interval: bool = True, remark: str = "") -> str:
    """Format a reliable speed ratio with its interval, capping all values at the number of cores."""
    if round(gain.value, 2) > cores:
        return f"{gain.low:.2f} to {cores}×" if interval and gain.low and gain.low < cores else f"up to {cores}×"
    ends = gain.format_range(lambda end: f"{min(end, cores):.2f}") if interval else ""
    return f"{gain.value:.2f}×" + (f" [{ends}{remark}]" if ends else "")


def describe_unranked(plans: int) -> str:
    """Return a sentence counting the plans left unranked because of background load, or an empty string."""
    return f" Not ranked, as other work disturbed the runs: {format_count(plans, 'plan')}." if plans else ""


def choose_title(
    finding: str, subject: str, named: Sequence[PlanStats], speed_up: float = 1.0, ratios: Sequence[PairedRatio] = ()
) -> str:
    """Choose a chart title: the ``finding`` if the timings of the plans it names are reliable, else a neutral one.

    ``ratios``: those in the finding that pair runs. Most pairs can be disturbed where most runs of each plan are not.
    """
    if any(plan.disturbed for plan in named) or any(ratio.disturbed for ratio in ratios):
        return f"{subject}, from disturbed runs"
    if round(speed_up, 2) > named[0].cores:
        return f"{subject}; ratios above the {format_count(named[0].cores, 'core')} are doubtful"
    return finding
