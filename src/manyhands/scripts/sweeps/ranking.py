"""Ranks a sweep's settings by one metric, and tests whether its seeds can tell the first two apart."""

import math
import statistics
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any

from manyhands._internal.reports.formatting import format_count, format_number
from manyhands.scripts.sweeps.results import TrialRow
from manyhands.scripts.sweeps.settings import Settings, format_settings
from manyhands.scripts.sweeps.sweep import ScriptSweep


@dataclass
class RankedSetting:
    """The trials that differ only in the settings that are averaged over."""

    settings: Settings
    rows: list[TrialRow] = field(default_factory=list)
    #: The objective of those that have it, by the values of those settings.
    values: dict[tuple[str, ...], float] = field(default_factory=dict)

    @property
    def mean(self) -> float:
        """NaN if there is no value, or one is not finite."""
        is_finite = self.values and all(map(math.isfinite, self.values.values()))
        return statistics.fmean(self.values.values()) if is_finite else math.nan

    @property
    def std(self) -> float | None:
        """None for a single value."""
        return statistics.stdev(self.values.values()) if len(self.values) > 1 else None


def estimate_difference(first: RankedSetting, second: RankedSetting) -> tuple[float, float] | None:
    """Return the 95 % interval of the difference of two means; None unless both have two values.

    Trials with the same seeds or folds are paired. Otherwise the interval is Welch's (Biometrika 34, 1947).
    """
    from manyhands._internal.statistics import compute_t_quantile  # imports NumPy, which starts threads

    if min(len(first.values), len(second.values)) < 2:
        return None
    if first.values.keys() == second.values.keys():
        samples = [[value - second.values[key] for key, value in first.values.items()]]
    else:
        samples = [list(first.values.values()), list(second.values.values())]
    variances = [statistics.variance(sample) / len(sample) for sample in samples]
    total, half = sum(variances), 0.0
    if total:
        freedom = 1 / sum((x / total) ** 2 / (len(sample) - 1) for x, sample in zip(variances, samples, strict=True))
        half = compute_t_quantile(int(freedom + 1e-9)) * math.sqrt(total)
    return first.mean - second.mean - half, first.mean - second.mean + half


class SweepRanking:
    """``settings`` are in the order of the rows, or with the best first if the sweep has an objective."""

    def __init__(self, sweep: ScriptSweep, names: Sequence[str], rows: Sequence[TrialRow]) -> None:
        self._sweep = sweep
        self._sign = -1 if sweep.is_maximized else 1
        compared = [name for name in names if name not in sweep.mean_over] or names
        self._repeated = [name for name in names if name not in compared]
        groups: dict[tuple[str, ...], RankedSetting] = {}
        for row in rows:
            settings = {name: row.record.settings[name] for name in compared}
            group = groups.setdefault(tuple(settings.values()), RankedSetting(settings))
            group.rows.append(row)
            if (value := row.values.get(sweep.objective)) is not None:
                group.values[tuple(row.record.settings[name] for name in self._repeated)] = value
        self.settings = sorted(groups.values(), key=lambda x: self.rank(x.mean))
        self._leaders = [x for x in self.settings[:2] if math.isfinite(x.mean)]
        self._interval = estimate_difference(*self._leaders) if len(self._leaders) == 2 else None

    def rank(self, value: float | None) -> float:
        """Return a key by which better values of the objective come first, and missing ones last."""
        return self._sign * value if value is not None and math.isfinite(value) else math.inf

    @property
    def _are_apart(self) -> bool | None:
        return None if self._interval is None else not self._interval[0] <= 0 <= self._interval[1]

    def as_dict(self) -> dict[str, Any] | None:
        """Return the first two settings for JSON; None if no setting has a value."""
        if not self._leaders:
            return None
        best, *second = (
            {"settings": x.settings, "mean": x.mean, "std": x.std, "count": len(x.values)} for x in self._leaders
        )
        goal = {"metric": self._sweep.objective, "goal": "maximize" if self._sweep.is_maximized else "minimize"}
        runner_up = {"runner_up": second[0] if second else None, "difference": self._interval}
        return {**goal, **best, **runner_up, "is_significant": self._are_apart}

    def explain(self) -> list[str]:
        """Return the best setting, the runner-up and the verdict as sentences."""
        if not self._leaders:
            return [f"No setting is best, since none has a finite {self._sweep.objective}."] * bool(
                self._sweep.objective
            )
        lines = [
            f"{title}: {self._describe(x)}." for title, x in zip(("Best", "Runner-up"), self._leaders, strict=False)
        ]
        repeats = " and ".join(f"{name}s" for name in self._repeated)
        if len(self._leaders) == 2 and self._leaders[0].mean == self._leaders[1].mean:
            lines.append("They are tied.")
        elif self._interval is not None:
            low, high = sorted(-self._sign * x for x in self._interval)
            lead = f"the lead lies between {format_number(low, 2)} and {format_number(high, 2)} with 95 % confidence"
            lines.append(f"The {repeats} {'tell' if self._are_apart else 'cannot tell'} them apart: {lead}.")
        elif len(self._leaders) == 2 and set(self._leaders[0].settings) - set(self._sweep.mean_over):
            lines.append("A single trial cannot show whether that lead is chance. Repeat each with several seeds.")
        if any(row.change is not None for x in self.settings for row in x.rows):
            lines.append("This ranking includes outdated trials.")
        return lines

    def _describe(self, ranked: RankedSetting) -> str:
        spread = "" if ranked.std is None else f" ± {format_number(ranked.std, 2)}"
        count = format_count(len(ranked.rows), "trial")
        count = count if len(ranked.values) == len(ranked.rows) else f"only {len(ranked.values)} of {count}"
        extent = f" over {count}" * bool(self._repeated) + " at the best epoch" * self._sweep.at_best_epoch
        value = f"{self._sweep.objective} {format_number(ranked.mean)}{spread}"
        return f"{format_settings(ranked.settings)}, with {value}{extent}"
