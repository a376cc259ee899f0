"""Ranks a sweep's settings by one metric, and tests whether its seeds can tell the first two apart.

Two settings are compared only on the seeds or folds that both have. The best one beats or ties each other in that way,
and has failed nowhere unless all its rivals have failed there, too. If no setting does both, none is best.
"""

import bisect
import dataclasses
import functools
import math
import statistics
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any

from manyhands._internal.reports.formatting import format_count, format_number
from manyhands.scripts.sweep.results import TrialRow
from manyhands.scripts.sweep.settings import Settings, format_settings
from manyhands.scripts.sweep.sweep import ScriptSweep

#: The values of the settings that are averaged over.
Repetition = tuple[str, ...]


@dataclass(eq=False)
class RankedSetting:
    """The trials that differ only in the settings that are averaged over."""

    settings: Settings
    rows: list[TrialRow] = field(default_factory=list)
    #: The objective of those that have a finite one.
    values: dict[Repetition, float] = field(default_factory=dict)
    #: Those that have ended without one, and those of them that have reported NaN or infinity.
    failed: set[Repetition] = field(default_factory=set)
    diverged: set[Repetition] = field(default_factory=set)

    @property
    def mean(self) -> float:
        """NaN if there is no value."""
        return statistics.fmean(self.values.values()) if self.values else math.nan

    @property
    def std(self) -> float | None:
        """None for a single value."""
        return statistics.stdev(self.values.values()) if len(self.values) > 1 else None

    def average(self, repetitions: frozenset[Repetition]) -> float:
        """Return the mean of some of its values."""
        return statistics.fmean(map(self.values.__getitem__, repetitions))

    def restrict_to(self, other: RankedSetting) -> RankedSetting:
        """Return a copy with the values of the repetitions that both have."""
        return dataclasses.replace(self, values={key: x for key, x in self.values.items() if key in other.values})


def rank_value(sweep: ScriptSweep, value: float | None) -> float:
    """Return a key by which better values of the objective come first, and missing ones last."""
    if value is None or not math.isfinite(value):
        return math.inf
    return -value if sweep.is_maximized else value


def estimate_difference(first: RankedSetting, second: RankedSetting) -> tuple[float, float] | None:
    """Return Student's 95 % interval of the mean difference on common seeds or folds; None unless there are two."""
    from manyhands._internal.statistics import compute_t_quantile  # imports NumPy, which starts threads

    differences = [x - second.values[key] for key, x in first.restrict_to(second).values.items()]
    if (count := len(differences)) < 2:
        return None
    half = compute_t_quantile(count - 1) * statistics.stdev(differences) / math.sqrt(count)
    return statistics.fmean(differences) - half, statistics.fmean(differences) + half


class SweepRanking:
    """``settings`` are in the order of the rows, or with the best first if the sweep has an objective.

    If all ``names`` are averaged over, their values are ranked instead, unless the trials are ``always_averaged``.
    """

    def __init__(
        self, sweep: ScriptSweep, names: Sequence[str], rows: Sequence[TrialRow], *, always_averaged: bool = False
    ) -> None:
        self._sweep = sweep
        self._sign = -1 if sweep.is_maximized else 1
        self._rank = functools.partial(rank_value, sweep)
        compared = [name for name in names if name not in sweep.mean_over] or ([] if always_averaged else names)
        self._repeated = [name for name in names if name not in compared]
        self._repeats = " and ".join(f"{name}s" for name in self._repeated)
        groups: dict[tuple[str, ...], RankedSetting] = {}
        for row in rows:
            settings = {name: row.record.settings[name] for name in compared}
            self._add(row, groups.setdefault(tuple(settings.values()), RankedSetting(settings)))
        self.settings = list(groups.values())
        if sweep.objective:
            self.settings.sort(key=lambda x: (not x.values, bool(x.diverged), bool(x.failed), self._rank(x.mean)))
        self._rivals = [x for x in self.settings if x.values]
        self._leaders: list[RankedSetting] = []
        self._obstacle = f"none has a finite {sweep.objective}"
        if not all(row.is_comparable for row in rows):
            self._obstacle = "its trials ran with different versions of the code or the data"
        if self._rivals:
            first = functools.reduce(self._choose, self._rivals)
            self._obstacle = self._find_obstacle(first)
            if not self._obstacle:
                self._lead_with(first)
        self._interval = estimate_difference(*self._leaders) if len(self._leaders) == 2 else None

    def _add(self, row: TrialRow, group: RankedSetting) -> None:
        group.rows.append(row)
        if row.record.status == "missing" or not row.is_comparable:
            return
        key, value = tuple(row.record.settings[name] for name in self._repeated), row.values.get(self._sweep.objective)
        if value is not None and math.isfinite(value):
            group.values[key] = value
        else:
            group.failed.add(key)
            group.diverged.update([key] * (value is not None))

    def _lead_with(self, best: RankedSetting) -> None:
        others = [x for x in self._rivals if x is not best and not x.diverged]
        leaders = [best, functools.reduce(self._choose, others)] if others else [best]
        self.settings = [*leaders, *(x for x in self.settings if x not in leaders)]
        self._leaders = [x.restrict_to(other) for x, other in zip(leaders, reversed(leaders), strict=True)]

    def compute_ranks(self) -> dict[RankedSetting, float] | None:
        """Return the rank of each setting; None if one has not run, or two have no repetition in common.

        A rank is 1, plus 1 for each setting that is better on the repetitions of both, plus a half for each tie. The
        settings that have failed where a rival has not, or have no value, share the last ranks.
        """
        if not self._rivals or not all(x.values or x.failed for x in self.settings):
            return None
        groups: dict[frozenset[Repetition], list[RankedSetting]] = defaultdict(list)
        for setting in self._list_sound():
            groups[frozenset(setting.values)].append(setting)
        ranks = {x: 0.5 for group in groups.values() for x in group}  # each also ties with itself
        for own, group in groups.items():
            for others, rivals in groups.items():
                if not (common := own & others):
                    return None
                means = sorted(self._rank(x.average(common)) for x in rivals)
                for setting in group:
                    mean = self._rank(setting.average(common))
                    ranks[setting] += (bisect.bisect_left(means, mean) + bisect.bisect_right(means, mean)) / 2
        return dict.fromkeys(self.settings, (len(ranks) + 1 + len(self.settings)) / 2) | ranks

    def _list_sound(self) -> list[RankedSetting]:
        """Return the settings with values that have failed only where all such have."""
        excused = set.intersection(*(x.failed for x in self._rivals))
        return [x for x in self._rivals if x.failed <= excused]

    def list_winners(self) -> list[RankedSetting]:
        """Return the best setting, and those that tie with it."""
        if not self._leaders:
            return []
        return [x for x in self._list_sound() if not (x.diverged or self._beats(self.settings[0], x))]

    def _beats(self, one: RankedSetting, other: RankedSetting) -> bool:
        """Return whether a setting is better on common repetitions. A NaN is worse there than any number."""
        has_diverged, other_has = bool(one.diverged & other.values.keys()), bool(other.diverged & one.values.keys())
        if has_diverged != other_has:
            return other_has
        common = frozenset(one.values.keys() & other.values.keys())
        return bool(common) and self._rank(one.average(common)) < self._rank(other.average(common))

    def _choose(self, leader: RankedSetting, challenger: RankedSetting) -> RankedSetting:
        return challenger if self._beats(challenger, leader) else leader

    def _find_obstacle(self, leader: RankedSetting) -> str:
        """Return why the only setting that could be best is not; nothing if it is."""
        name = format_settings(leader.settings)
        if leader.diverged:
            return f"{name} leads, but has no finite {self._sweep.objective} with {self._name(leader.diverged)}"
        for rival in self._rivals:
            other = format_settings(rival.settings)
            if failed := leader.failed - rival.failed:
                return f"{name} leads where it has a value, but has failed with {self._name(failed)}, unlike {other}"
            if self._beats(rival, leader):
                return f"the settings ran with different {self._repeats}, and each loses to another on those of both"
            if leader.values.keys().isdisjoint(rival.values) and not self._beats(leader, rival):
                return f"{name} and {other} have no {self._repeats} in common"
        return ""

    def _name(self, repetitions: set[Repetition]) -> str:
        first = format_settings(dict(zip(self._repeated, min(repetitions), strict=True)))
        return first + f" and {len(repetitions) - 1:,} more" * (len(repetitions) > 1)

    @property
    def are_apart(self) -> bool | None:
        """Whether the seeds tell the first two settings apart; None if they allow no test."""
        return None if self._interval is None else not self._interval[0] <= 0 <= self._interval[1]

    def as_dict(self) -> dict[str, Any] | None:
        """Return the first two settings for JSON, with their values on common repetitions; None if none is best."""
        if not self._leaders:
            return None
        best, *second = (
            {"settings": x.settings, "mean": x.mean, "std": x.std, "count": len(x.values)} for x in self._leaders
        )
        goal = {"metric": self._sweep.objective, "goal": "maximize" if self._sweep.is_maximized else "minimize"}
        runner_up = {"runner_up": second[0] if second else None, "difference": self._interval}
        return {**goal, **best, **runner_up, "is_significant": self.are_apart}

    def explain(self, *, is_final: bool = True) -> list[str]:
        """Return the best setting, the runner-up and the verdict as sentences, or why there are none."""
        if not self._sweep.objective:
            return []
        if self._leaders:
            lines = self._compare_leaders(is_final=is_final)
        else:
            lines = [f"No setting {'is best' if is_final else 'leads so far'}, since {self._obstacle}."]
        if outdated := [row for x in self.settings for row in x.rows if row.change is not None]:
            are_used = outdated[0].is_comparable
            lines.append("All these trials are outdated." if are_used else "Outdated trials are left out of this.")
        return lines

    def _compare_leaders(self, *, is_final: bool) -> list[str]:
        first = "Best" if is_final else "Leader so far"
        lines = [
            f"{title}: {self._describe(x)}." for title, x in zip((first, "Runner-up"), self._leaders, strict=False)
        ]
        if len(self._leaders) == 1:
            return lines + ["No other setting has a finite mean."] * (len(self.settings) > 1)
        if self._leaders[0].mean == self._leaders[1].mean:
            lines.append("They are tied.")
        elif self._interval is not None:
            low, high = sorted(-self._sign * x for x in self._interval)
            lead = f"the lead lies between {format_number(low, 2)} and {format_number(high, 2)} with 95 % confidence"
            lines.append(f"The {self._repeats} {'tell' if self.are_apart else 'cannot tell'} them apart: {lead}.")
        elif set(self._leaders[0].settings) - set(self._sweep.mean_over):
            advice = " Repeat each with several seeds." * is_final
            lines.append(f"A single trial cannot show whether that lead is chance.{advice}")
        if any(len(x.values) < len(x.rows) for x in self._leaders):
            lines.append(f"Only the {self._repeats} at which both have a value are compared.")
        return lines

    def _describe(self, ranked: RankedSetting) -> str:
        spread = "" if ranked.std is None else f" ± {format_number(ranked.std, 2)}"
        count = format_count(len(ranked.rows), "trial")
        count = count if len(ranked.values) == len(ranked.rows) else f"only {len(ranked.values)} of {count}"
        extent = f" over {count}" * bool(self._repeated) + " at the best epoch" * self._sweep.at_best_epoch
        value = f"{self._sweep.objective} {format_number(ranked.mean)}{spread}"
        return f"{format_settings(ranked.settings)}, with {value}{extent}"
