"""Turn ``--over``, ``--settings`` and ``--search`` into the trials of a sweep, or into the space of its search."""

import dataclasses
import importlib.util
import re
from collections import Counter
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from manyhands.errors import BadInput, UnknownName
from manyhands.scripts.sweep.settings import SettingsGrid, SettingsTable, parse_values, read_settings, split_name
from manyhands.scripts.sweep.space import MAX_SEARCHED_TRIALS, SAMPLERS, SweepSpace, parse_range
from manyhands.scripts.sweep.summary import list_repetitions
from manyhands.scripts.sweep.sweep import ScriptSweep

EXAMPLE = "e.g. manyhands sweep --over seed=1..5 train.py --seed {seed}"
DEFAULT_TRIALS = 20
#: Of each key in a configuration, since each check parses the file.
MAX_CHECKED_VALUES = 50
_SEARCH_OPTIONS = "trials", "sampler", "sampler_seed", "stop_early", "confirm"


class SweepSettings(NamedTuple):
    """The fields of a `ScriptSweep` with these names."""

    grid: SettingsGrid
    search: SweepSpace | None
    keys: dict[str, Sequence[str]]
    mean_over: list[str]
    per: list[str]


def read_sweep_settings(options: Mapping[str, Any], words: Sequence[str]) -> SweepSettings:
    """Return the settings that some options name, if they fit the script's arguments. Raises `BadInput`."""
    tables = [read_settings(options["settings"])] if "settings" in options else []
    tables += map(parse_values, options.get("over", ()))
    ranges = list(map(parse_range, options.get("search", ())))
    if not tables and not ranges:
        raise BadInput(f"sweep needs --over, --settings or --search before the script's name, {EXAMPLE}")
    typed = [*(name for table in tables for name in table.names), *(x.name for x in ranges)]
    keys: dict[str, Sequence[str]] = {name: place for name, place in map(split_name, typed) if place}
    grid = SettingsGrid([SettingsTable([split_name(x)[0] for x in table.names], table.rows) for table in tables])
    ranges = [dataclasses.replace(x, name=split_name(x.name)[0]) for x in ranges]
    mean_over, per = _choose_axes(options, grid.names)
    search = None
    if ranges:
        count = options.get("trials", DEFAULT_TRIALS)
        search = SweepSpace(ranges=ranges, fixed=grid, repeated=mean_over, count=count)
    elif name := next(filter(options.__contains__, _SEARCH_OPTIONS), ""):
        raise BadInput(f"--{name.replace('_', '-')} needs --search, as in --search lr=1e-5..1e-1:log.")
    (search.outline if search else grid).check([*words, *(file for file, _ in keys.values())], keys)
    if search:
        search = _complete_search(search, options)
    return SweepSettings(search.build_grid() if search else grid, search, keys, mean_over, per)


def _choose_axes(options: Mapping[str, Any], names: Sequence[str]) -> tuple[list[str], list[str]]:
    """Return the settings that are averaged over, and those that are kept apart."""
    mean_over = list(filter(None, options.get("mean_over", list_repetitions(names))))
    per = list(dict.fromkeys(filter(None, options.get("per", ()))))
    for name in {*mean_over, *per} - set(names):
        raise UnknownName("listed setting" if "search" in options else "setting", name, names)
    for name in set(per) & set(options.get("mean_over", ())):
        raise BadInput(f"--per {name} keeps its values apart, and --mean-over averages them. Leave out one of the two.")
    return [name for name in mean_over if name not in per], per


def _complete_search(search: SweepSpace, options: Mapping[str, Any]) -> SweepSpace:
    confirmations, sampler = options.get("confirm", 0), options.get("sampler", SAMPLERS[0])
    if sampler not in SAMPLERS:
        raise UnknownName("sampler", sampler, SAMPLERS)
    if not 1 <= search.count * search.fixed.size <= MAX_SEARCHED_TRIALS:
        raise BadInput(f"--trials {search.count}: a search has from 1 to {MAX_SEARCHED_TRIALS:,} trials in all.")
    if "confirm" in options and not 2 <= confirmations <= 100:
        raise BadInput(f"--confirm {confirmations}: it takes from 2 to 100 fresh seeds.")
    if "detach" in options:
        raise BadInput("--search with --detach: the command itself chooses the values, so it has to keep running.")
    if "stop_early" in options and ("hosts" in options or "slurm" in options):
        raise BadInput("--stop-early watches the trials of this machine alone. Leave it out with --hosts or --slurm.")
    if not importlib.util.find_spec("optuna"):
        raise BadInput("--search needs Optuna. Install it with: pip install optuna")
    seed, first = "", 0
    if confirmations:
        seed = next((x for x in list_repetitions(search.repeated) if not x.lower().endswith("fold")), "")
        if not seed or not all(re.fullmatch(r"-?\d{1,18}", x) for x in search.fixed.list_values(seed)):
            raise BadInput("--confirm needs a seed that is an integer. Add --over seed=1, or else --over repeat=1.")
        first = max(map(int, search.fixed.list_values(seed))) + 1
    return dataclasses.replace(
        search,
        sampler=sampler,
        sampler_seed=options.get("sampler_seed", SweepSpace.sampler_seed),
        stops_early="stop_early" in options,
        seed=seed,
        fresh_seeds=[str(first + n) for n in range(confirmations)],
    )


def continue_search(sweep: ScriptSweep, earlier: ScriptSweep) -> ScriptSweep:
    """Return a sweep whose search has the candidates of an earlier one with the same settings."""
    if not (search := sweep.search) or not (old := earlier.search):
        return sweep
    names = set(search.names) - set(search.repeated)
    if names != set(old.names) - set(old.repeated):
        return sweep
    keeps_leaders = bool(search.fresh_seeds) and search.count <= old.count
    search = dataclasses.replace(search, candidates=old.candidates, leaders=old.leaders * keeps_leaders)
    return dataclasses.replace(sweep, search=search, grid=search.build_grid())


def check_configurations(sweep: ScriptSweep) -> None:
    """Raise `BadInput` unless each value can be put into its file."""
    if not sweep.keys:
        return
    from manyhands.scripts.sweep.configuration import read_file, set_values

    edits = {
        (file, key, x) for row in sweep.outline for file, own in sweep.list_edits(row).items() for key, x in own.items()
    }
    counts = Counter[tuple[str, str]]()
    for file, key, value in sorted(edits):
        counts[file, key] += 1
        if counts[file, key] > MAX_CHECKED_VALUES:
            continue
        if any(Path(file).resolve().is_relative_to(Path(x).resolve()) for x in sweep.shared):
            raise BadInput(f"{file} is shared, so trials cannot have versions of their own. Share a narrower path.")
        set_values(file, read_file(file), {key: value})
