"""Decides whether speeds may stand in a headline: a report's first sentence, its advice, or the title of a chart.

They may not if they rest on runs that other work disturbed, or if a plan seems more times as fast as one process than
there are cores. If the machine's changing speed explains such a ratio, a headline gives a range that ends at the cores.
Tables and charts always keep the measured values.
"""

from __future__ import annotations

from collections.abc import Sequence

from manyhands.reports.formatting import counted
from manyhands.studies.analysis.plan_stats import ALIKE, Contender, Ratio

DISTURBED = "other work on the machine disturbed the runs"
AGAIN = "Measure again on a quiet machine (--again)."


def objection(speed: Ratio | None, cores: int, explained: float = 1.0) -> str:
    """Why a ratio of speeds is no headline, or an empty text. ``explained``: a factor in it that needs no cores."""
    if speed is None:
        return ""
    if speed.disturbed:
        return DISTURBED
    if speed.value / speed.drift[0] > cores * explained * (1 + ALIKE):
        return f"a plan seems faster than {counted(cores, 'core')} can explain, so one process was probably slowed down"
    return ""


def times(gain: Ratio, cores: int, *, interval: bool = True, remark: str = "") -> str:
    """A ratio without objection, with its interval; no figure exceeds the cores."""
    if round(gain.value, 2) > cores:
        return f"{gain.low:.2f} to {cores}×" if interval and gain.low and gain.low < cores else f"up to {cores}×"
    ends = gain.range_text(lambda end: f"{min(end, cores):.2f}") if interval else ""
    return f"{gain.value:.2f}×" + (f" [{ends}{remark}]" if ends else "")


def unranked(plans: int) -> str:
    """A sentence that follows a headline for which disturbed plans were set aside."""
    return f" Not ranked, as other work disturbed the runs: {counted(plans, 'plan')}." if plans else ""


def title(
    finding: str, subject: str, named: Sequence[Contender], speed_up: float = 1.0, ratios: Sequence[Ratio] = ()
) -> str:
    """The ``finding`` about the plans ``named``, or only the chart's ``subject`` if their times are doubtful.

    ``ratios``: those in the finding that pair runs. Most pairs can be disturbed where most runs of each plan are not.
    """
    if any(plan.disturbed for plan in named) or any(ratio.disturbed for ratio in ratios):
        return f"{subject}, from disturbed runs"
    if round(speed_up, 2) > named[0].cores:
        return f"{subject}; ratios above the {counted(named[0].cores, 'core')} are doubtful"
    return finding
