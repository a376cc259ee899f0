"""A ranking for each data set, or whatever else ``--per`` keeps apart, and each setting's mean rank over them.

Raw values are never compared between two such contests. A contest enters the mean ranks only if it gives every
setting a rank, so all means cover the same contests, and no setting gains by having skipped a hard one.
"""

import statistics
from collections import defaultdict
from collections.abc import Sequence
from typing import Any, NamedTuple

from manyhands._internal.reports.table import Table
from manyhands.launch.hosts.files.names import format_names
from manyhands.scripts.sweep.ranking import RankedSetting, SweepRanking
from manyhands.scripts.sweep.results import TrialRow
from manyhands.scripts.sweep.settings import Settings, format_settings
from manyhands.scripts.sweep.sweep import ScriptSweep

#: The values of the settings that are compared.
Contender = tuple[str, ...]
RANK_RULE = "Ties share a rank, and a setting that has failed where another has not comes last."


class SweepContest(NamedTuple):
    """The trials that agree in the ``settings`` of ``--per``. Without that option, those are all."""

    settings: Settings
    rows: list[TrialRow]
    ranking: SweepRanking


def identify(setting: RankedSetting) -> Contender:
    """Return what a setting has in common with itself in other contests."""
    return tuple(setting.settings.values())


def _leave_out_stopped(sweep: ScriptSweep, rows: Sequence[TrialRow]) -> Sequence[TrialRow]:
    """Return the rows of the settings of which a search has stopped no trial, if there are any."""

    def get_setting(row: TrialRow) -> Contender:
        return tuple(x for name, x in row.record.settings.items() if name not in sweep.mean_over)

    stopped = {get_setting(row) for row in rows if row.record.status == "stopped"}
    return [row for row in rows if get_setting(row) not in stopped] or rows if stopped else rows


class SweepStandings:
    """The verdict on a sweep's rows. Unless it ``is_final``, it names leaders and calls none best.

    A search has chosen its leaders by their values, so only their trials on fresh seeds can make one best.
    """

    def __init__(
        self, sweep: ScriptSweep, names: Sequence[str], rows: Sequence[TrialRow], *, is_final: bool = True
    ) -> None:
        self._sweep = sweep
        fresh = [row for row in rows if sweep.search and sweep.search.is_confirmation(row.record.settings)]
        if not any(row.counts for row in fresh):
            fresh = []
        rows = fresh or _leave_out_stopped(sweep, [row for row in rows if not self._is_fresh(row)])
        self.is_confirmed = bool(fresh)
        self.has_ended = is_final
        self.is_final = is_final and (
            sweep.search is None or (self.is_confirmed and all(x.record.status != "missing" for x in fresh))
        )
        self.names = [name for name in names if name not in sweep.per]
        self.compared = [name for name in self.names if name not in sweep.mean_over]
        groups: dict[tuple[str, ...], list[TrialRow]] = defaultdict(list)
        for row in rows:
            groups[tuple(row.record.settings[name] for name in sweep.per)].append(row)
        self.contests = [
            SweepContest(
                dict(zip(sweep.per, key, strict=True)),
                own,
                SweepRanking(sweep, self.names, own, always_averaged=bool(sweep.per)),
            )
            for key, own in groups.items()
        ]
        #: In the order of the rows.
        self.contenders = list(dict.fromkeys(tuple(row.record.settings[x] for x in self.compared) for row in rows))
        self._left_out: list[SweepContest] = []
        #: The lowest comes first.
        self.mean_ranks = self._average_ranks() if sweep.per and len(self.contenders) > 1 else {}

    def _is_fresh(self, row: TrialRow) -> bool:
        search = self._sweep.search
        return search is not None and row.record.settings.get(search.seed) in search.fresh_seeds

    def _average_ranks(self) -> dict[Contender, float]:
        ranks: dict[Contender, list[float]] = {contender: [] for contender in self.contenders}
        for contest in self.contests:
            own = contest.ranking.compute_ranks() or {}
            if len(own) < len(ranks):
                self._left_out.append(contest)
                continue
            for setting, rank in own.items():
                ranks[identify(setting)].append(rank)
        means = {contender: statistics.fmean(own) for contender, own in ranks.items() if own}
        return dict(sorted(means.items(), key=lambda pair: pair[1]))

    def _name(self, contender: Contender) -> Settings:
        return dict(zip(self.compared, contender, strict=True))

    def conclude(self) -> list[str]:
        """Return the sentences about the whole sweep."""
        if (search := self._sweep.search) is None:
            return self._conclude_ranking()
        lines = self._conclude_ranking() if self.mean_ranks or not self._sweep.per else []
        if self.is_confirmed:
            seeds = f"{search.seed}={search.fresh_seeds[0]}..{search.fresh_seeds[-1]}"
            return [*lines, f"Only the search's leaders are compared, on {seeds}, by which they were not chosen."]
        if not any(x.values for contest in self.contests for x in contest.ranking.settings):
            return lines
        advice = " Add --confirm 5 to compare the leaders on fresh seeds." * (not search.fresh_seeds)
        return [*lines, f"A search favors lucky trials, so a leader's value is too good.{advice}"]

    def _conclude_ranking(self) -> list[str]:
        if not self._sweep.per:
            return self.contests[0].ranking.explain(is_final=self.is_final)
        if len(self.contenders) < 2:
            return [f"Each {' and '.join(self._sweep.per)} has a single setting, so there is nothing to rank."]
        if not self.mean_ranks:
            return [
                f"There is no mean rank{' yet' * (not self.is_final)}, since no {' and '.join(self._sweep.per)} has "
                "results that compare all settings."
            ]
        lowest = min(self.mean_ranks.values())
        leaders = [format_settings(self._name(x)) for x, rank in self.mean_ranks.items() if rank == lowest]
        title = "Lowest mean rank" + " so far" * (not self.is_final)
        tie = ", which are tied" * (len(leaders) > 1)
        return [
            f"{title}: {format_names(leaders)}{tie}, with {lowest:.2f} {self._describe_extent()}.",
            *self.list_gaps(),
        ]

    def _describe_extent(self) -> str:
        count, per = len(self.contests), self._sweep.per
        part = f"{count - len(self._left_out):,} of " * bool(self._left_out)
        return f"over {part}{count:,} {'combination' if per[1:] else 'value'}{'s' * (count > 1)} of {' and '.join(per)}"

    def list_gaps(self) -> list[str]:
        """Return a sentence on the contests that the mean ranks leave out, if there are any."""
        if not self._left_out:
            return []
        names = format_names([format_settings(contest.settings) for contest in self._left_out])
        return [f"The mean ranks leave out {names}, where the results do not compare all settings."]

    def list_verdicts(self, limit: int, *, is_brief: bool = False) -> list[tuple[str, str]]:
        """Return the name of each contest of ``--per`` and its verdict, or only the first sentence of that."""
        if not self._sweep.per or len(self.contenders) < 2:
            return []
        verdicts = [
            (
                format_settings(x.settings),
                " ".join(x.ranking.explain(is_final=self.is_final)[: 1 if is_brief else None]),
            )
            for x in self.contests[:limit]
        ]
        return verdicts + [(f"{len(self.contests) - limit:,} more", "See results.json.")] * (len(self.contests) > limit)

    def explain(self, limit: int) -> list[str]:
        """Return the verdicts of the first contests, and the conclusion."""
        return [*(f"{name}: {verdict}" for name, verdict in self.list_verdicts(limit)), *self.conclude()]

    def format_ranks(self, max_rows: int) -> Table | None:
        """Format the lowest mean ranks; return None if there are none."""
        if not self.mean_ranks:
            return None
        body = [[*contender, f"{rank:.2f}"] for contender, rank in self.mean_ranks.items()]
        remarks = (RANK_RULE, *[f"table.csv has all {len(body):,} rows."] * (len(body) > max_rows))
        left, title = frozenset(range(len(self.compared))), f"Mean rank {self._describe_extent()}"
        return Table([*self.compared, "mean rank"], body[:max_rows], left, remarks, title)

    def as_dict(self) -> dict[str, Any]:
        """Return the verdict's keys of ``results.json``. With ``--per`` no setting is ``best`` of all."""
        if not self._sweep.objective:
            return {}
        verdict = self.explain(len(self.contests))
        if not self._sweep.per:
            return {**self._describe_first(self.contests[0]), "verdict": verdict}
        left_out = {id(contest) for contest in self._left_out}
        per = [
            {
                "settings": contest.settings,
                **(self._describe_first(contest) if len(self.contenders) > 1 else {"best": None}),
                "verdict": contest.ranking.explain(is_final=self.is_final) if len(self.contenders) > 1 else [],
                "is_ranked": bool(self.mean_ranks) and id(contest) not in left_out,
            }
            for contest in self.contests
        ]
        ranks = [{"settings": self._name(x), "mean_rank": rank} for x, rank in self.mean_ranks.items()]
        return {"best": None, "verdict": verdict, "per": per, "mean_ranks": ranks}

    def _describe_first(self, contest: SweepContest) -> dict[str, Any]:
        first = contest.ranking.as_dict()
        return {"best": None, "leader": first} if self._sweep.search and not self.is_final else {"best": first}
