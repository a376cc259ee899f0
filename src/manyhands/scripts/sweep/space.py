"""What a search may try, and what it has tried. A candidate is a choice of values, which runs once for each seed."""

import dataclasses
import math
import re
from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Any

from manyhands.errors import BadInput, shorten
from manyhands.scripts.sweep.settings import Settings, SettingsGrid, SettingsTable, parse_values

#: The sampler looks at all earlier trials for each new one.
MAX_SEARCHED_TRIALS = 10_000
#: How many candidates of each search are confirmed.
LEADERS = 3
SAMPLERS = "tpe", "random"
_NUMBER = r"[-+]?(?:\d+(?:\.\d+)?|\.\d+)(?:[eE][-+]?\d+)?"
_RANGE = re.compile(rf"([^=]+)=({_NUMBER})\.\.({_NUMBER})(:log)?")


@dataclasses.dataclass(frozen=True)
class SearchRange:
    """The ``values`` to choose from, or else the two ends of a range. It has integers if both ends are."""

    name: str
    values: Sequence[str]
    is_range: bool = False
    is_logarithmic: bool = False

    @property
    def has_integers(self) -> bool:
        """Whether it is a range of integers."""
        return self.is_range and all(re.fullmatch(r"[-+]?\d+", x) for x in self.values)

    def format(self, value: Any) -> str:
        """Return a drawn value as text. A real number keeps the digits that give about a thousand steps.

        >>> SearchRange("beta", ["0.99", "0.999"], is_range=True).format(0.99512345)
        '0.995123'
        """
        if not self.is_range or self.has_integers:
            return str(value)
        low, high = map(float, self.values)
        digits = 3 + max(round(math.log10(max(abs(low), abs(high)) / (high - low))), 0) + (not self.is_logarithmic)
        return repr(min(max(float(f"{value:.{digits}g}"), low), high))


def parse_range(text: str) -> SearchRange:
    """Parse the value of ``--search``. Raises `BadInput`."""
    if found := _RANGE.fullmatch(text):
        name, low, high, scale = found.groups()
        if not -1e18 < float(low) < float(high) < 1e18:
            raise BadInput(f"--search {shorten(text)}: a range rises, and stays within ±1e18.")
        if scale and float(low) <= 0:
            raise BadInput(f"--search {shorten(text)}: a logarithmic range begins above 0, as in 1e-6..1e-2:log.")
        return SearchRange(name, [low, high], is_range=True, is_logarithmic=bool(scale))
    if re.search(rf"=.*\d\.\.{_NUMBER}|:log$", text):
        raise BadInput(f"--search {shorten(text)}: write one range, as in 0.0..0.5, 1..8 or 1e-5..1e-1:log, or a list.")
    table = parse_values(text, "--search")
    return SearchRange(table.names[0], [value for (value,) in table.rows])


@dataclasses.dataclass(frozen=True, kw_only=True)
class SweepSpace:
    """Each combination of the ``fixed`` settings, apart from the ``repeated`` ones, has a search of its own."""

    ranges: Sequence[SearchRange]
    fixed: SettingsGrid
    repeated: Sequence[str]
    #: The number of candidates of each search.
    count: int
    sampler: str = SAMPLERS[0]
    sampler_seed: int = 1  # with 0, three of the first four candidates happen to lie side by side
    stops_early: bool = False
    #: The setting that is the seed, and its values on which the leaders are confirmed.
    seed: str = ""
    fresh_seeds: Sequence[str] = ()
    #: These grow while the search runs. Each has all settings but the repeated ones.
    candidates: list[Settings] = dataclasses.field(default_factory=list)
    leaders: list[Settings] = dataclasses.field(default_factory=list)
    #: The searches that have run out of new values.
    exhausted: list[Sequence[str]] = dataclasses.field(default_factory=list)

    @property
    def names(self) -> list[str]:
        """Those of all settings."""
        return [*(x.name for x in self.ranges), *self.fixed.names]

    @property
    def outline(self) -> SettingsGrid:
        """A grid in which each listed value, and each end of a range, occurs."""
        count = max(len(x.values) for x in self.ranges)
        rows = [[x.values[n % len(x.values)] for x in self.ranges] for n in range(count)]
        return SettingsGrid([SettingsTable([x.name for x in self.ranges], rows), *self.fixed.tables])

    def get_group(self, settings: Settings) -> tuple[str, ...]:
        """Return the values that tell which search a trial or a candidate belongs to."""
        return tuple(settings[name] for name in self.fixed.names if name not in self.repeated)

    def list_trials(self, candidate: Settings, *, are_fresh: bool = False) -> list[Settings]:
        """Return the settings of a candidate's trials in the search, or of those that confirm it."""
        trials = [{**candidate, **x} for x in self.fixed if self.get_group(x) == self.get_group(candidate)]
        if are_fresh:
            trials = [{**x, self.seed: seed} for seed in self.fresh_seeds for x in trials]
        rows = dict.fromkeys(tuple(x[name] for name in self.names) for x in trials)
        return [dict(zip(self.names, row, strict=True)) for row in rows]

    def build_grid(self) -> SettingsGrid:
        """Return the trials of the candidates and leaders so far."""
        trials = [x for candidate in self.candidates for x in self.list_trials(candidate)]
        trials += [x for leader in self.leaders for x in self.list_trials(leader, are_fresh=True)]
        return SettingsGrid([SettingsTable(self.names, [list(x.values()) for x in trials])])

    def count_planned(self) -> int:
        """Return about how many trials are yet to be added."""
        tried, sizes = Counter(map(self.get_group, self.candidates)), Counter(map(self.get_group, self.fixed))
        closed = set(map(tuple, self.exhausted))
        count = sum(max(self.count - tried[group], 0) * size for group, size in sizes.items() if group not in closed)
        if self.fresh_seeds and (count or not self.leaders):
            others = {tuple(x for name, x in row.items() if name != self.seed) for row in self.fixed}
            count += min(LEADERS, self.count) * len(self.fresh_seeds) * len(others)
        return count

    def is_confirmation(self, settings: Settings) -> bool:
        """Return whether a trial is one of those that confirm a leader."""
        candidate = {name: x for name, x in settings.items() if name in self.names and name not in self.repeated}
        return settings.get(self.seed) in self.fresh_seeds and candidate in self.leaders

    def as_dict(self) -> dict[str, Any]:
        """Return the space as values for JSON."""
        return vars(self) | {"ranges": list(map(vars, self.ranges)), "fixed": self.fixed.as_list()}

    @classmethod
    def from_dict(cls, values: Mapping[str, Any]) -> SweepSpace:
        """Return the space of `as_dict`."""
        ranges = [SearchRange(**x) for x in values["ranges"]]
        return cls(**{**values, "ranges": ranges, "fixed": SettingsGrid.from_list(values["fixed"])})
