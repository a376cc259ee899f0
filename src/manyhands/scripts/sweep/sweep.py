"""What every machine has to know to run the trials of a sweep."""

import contextlib
import dataclasses
import hashlib
import os
import re
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any

from manyhands._internal import local_imports
from manyhands._internal.cache import hash_key
from manyhands.launch.hosts.job import iter_path_candidates
from manyhands.scripts.sweep.settings import Settings, SettingsGrid, fill_words, name_trial
from manyhands.scripts.sweep.space import SweepSpace
from manyhands.scripts.workspace.snapshot import CODE_SUFFIXES

#: Those of the files among the arguments that a stored checksum covers.
_CONFIGURATION_SUFFIXES = ".py", ".yaml", ".yml", ".toml", ".json", ".ini", ".cfg", ".gin"
#: A larger file is data.
MAX_CONFIGURATION_B = 2**20


@dataclasses.dataclass(frozen=True, kw_only=True)
class ScriptSweep:
    """The content of ``sweep.json``. Relative paths begin in the folder in which the sweep was started."""

    #: A random name, which stays when the sweep is continued.
    id: str
    #: The script, module or command, and its arguments with their placeholders.
    words: Sequence[str]
    is_module: bool = False
    #: For a search, the trials that it has added so far.
    grid: SettingsGrid
    search: SweepSpace | None = None
    #: For each setting that lies in a configuration, its file, which may have placeholders, and its key there.
    keys: Mapping[str, Sequence[str]] = dataclasses.field(default_factory=dict)
    #: How often ``--rerun`` has named a trial. An attempt resumes only from one that has had the same count.
    reruns: Mapping[str, int] = dataclasses.field(default_factory=dict)
    #: The files of `list_code`, and their `hash_code` at the last start.
    code: Sequence[str] = ()
    checksum: str = ""
    #: The result of `hash_configurations` then.
    configurations: Mapping[str, str] = dataclasses.field(default_factory=dict)
    #: Of each trial; 0 until they are chosen.
    threads: int = 0
    at_once: int | None = None
    timeout_s: float | None = None
    #: The paths that all trials write in place. Those of folders end with a slash.
    shared: Sequence[str] = ()
    metrics: Sequence[str] = ()
    mean_over: Sequence[str] = ()
    #: The settings, such as the data set, for each of whose values a best one of the others is named.
    per: Sequence[str] = ()
    #: The name of the metric that ranks the settings, and whether all are taken at its best epoch instead of the last.
    objective: str = ""
    is_maximized: bool = False
    at_best_epoch: bool = False
    #: The settings of `SettingsGrid.list_switches`, also of earlier commands.
    switches: Sequence[str] = ()
    #: Of each trial; None if it gets one in case it uses one.
    gpus: int | None = None
    is_unprotected: bool = False
    #: The variables that carry options of the command, since a job may begin with an empty environment.
    variables: Mapping[str, str] = dataclasses.field(default_factory=dict)
    #: The checksums of the command's variables.
    environment: Mapping[str, str] = dataclasses.field(default_factory=dict)
    #: The files that earlier commands have published, which no trial may resume from.
    masked: Sequence[str] = ()
    #: The folder in which the sweep was started, and how the shell spelled it.
    origins: Sequence[str] = ()
    is_on_slurm: bool = False
    #: That of the job array, unless it is Slurm's default.
    cluster: str = ""
    #: Whether the current folder is a host's copy of the user's.
    is_remote: bool = False
    #: On a host, the copy of each path that leads out of the current folder.
    relocated: Mapping[str, str] = dataclasses.field(default_factory=dict)

    @property
    def outline(self) -> SettingsGrid:
        """A grid that has each value which may name a file, also before a search has begun."""
        return self.grid if self.search is None else self.search.outline

    def count_planned(self) -> int:
        """Return about how many trials a search has yet to add to the grid."""
        return 0 if self.search is None else self.search.count_planned()

    def has_finished(self, status: str) -> bool:
        """Return whether a trial with this status need not run again. One that a search has stopped must, in a grid."""
        return status == "done" or (status == "stopped" and self.search is not None)

    def name(self, number: int) -> str:
        """Return the name of a trial of the grid."""
        return name_trial(self.grid[number])

    def fill(self, settings: Settings, **late_values: str) -> list[str]:
        """Return the command line of a trial."""
        return fill_words(self.words, settings, self.switches, **late_values)

    def list_edits(self, settings: Settings) -> dict[str, dict[str, str]]:
        """Return a trial's values in configurations, by file and key."""
        edits: dict[str, dict[str, str]] = {}
        for name, (file, key) in self.keys.items():
            if name in settings:
                edits.setdefault(fill_words([file], settings)[0], {})[key] = settings[name]
        return edits

    def count_reruns(self, settings: Settings) -> int:
        """Return how often ``--rerun`` has named a trial."""
        return self.reruns.get(name_trial(settings), 0)

    def hash_trial(self, settings: Settings) -> str:
        """Return the checksum of the code, and of those configurations that a trial's arguments or settings name."""
        edits = self.list_edits(settings)
        named = [*_list_named(self.fill(settings), _CONFIGURATION_SUFFIXES), *sorted(edits)]
        places = [hash_key(ascii(sorted((x, sorted(keys)) for x, keys in edits.items())), 12)] * bool(edits)
        return "-".join([self.checksum, *filter(None, map(self.configurations.get, named)), *places])

    def as_dict(self) -> dict[str, Any]:
        """Return the sweep as values for JSON."""
        return vars(self) | {"grid": self.grid.as_list(), "search": self.search and self.search.as_dict()}

    @classmethod
    def from_dict(cls, values: Mapping[str, Any]) -> ScriptSweep:
        """Return the sweep of `as_dict`."""
        search = SweepSpace.from_dict(values["search"]) if values.get("search") else None
        return cls(**{**values, "grid": SettingsGrid.from_list(values["grid"]), "search": search})


def _list_named(words: Iterable[str], suffixes: tuple[str, ...]) -> list[str]:
    return [x for word in words for x in iter_path_candidates(word) if x.endswith(suffixes)]


def hash_configurations(sweep: ScriptSweep) -> dict[str, str]:
    """Return the checksums of the configuration files among the arguments and settings of any trial."""
    named = [x for settings in sweep.outline for x in _list_named(sweep.fill(settings)[1:], _CONFIGURATION_SUFFIXES)]
    named += (x for settings in sweep.outline for x in sweep.list_edits(settings))
    small = (x for x in set(filter(os.path.isfile, named)) if os.path.getsize(x) <= MAX_CONFIGURATION_B)
    return {x: hash_code(read_code([x])) for x in small if not any(map(Path(x).is_relative_to, sweep.shared))}


def list_code(words: Sequence[str], *, is_module: bool) -> list[str]:
    """Return the scripts that a command line or its shell scripts name, and the user's modules that those import."""
    named = _list_named(words, CODE_SUFFIXES) + [words[0]] * (not is_module and not os.path.isabs(words[0]))
    for text in read_code(x for x in named if x.endswith(".sh")).values():
        named += re.findall(r"[\w./-]+\.py\b", text.decode(errors="replace"))
    found = list(dict.fromkeys(Path(name).resolve() for name in named if os.path.isfile(name)))
    own = [root for root in local_imports.list_own_roots() if not any(root.glob("*.dist-info"))]
    above = [Path(path).parent.parent for path, text in read_code(named).items() if b"sys.path" in text]
    roots = list(dict.fromkeys([*(file.parent for file in found), *own, *above]))
    if is_module and words[0] != "manyhands":
        found += local_imports.find_modules([*words[0].split("."), "__main__"], roots)
    list(local_imports.follow_imports(found, roots, local_imports.MAX_COPIED_MODULES))
    return sorted(set(map(os.path.relpath, found)))


def read_code(paths: Iterable[str]) -> dict[str, bytes]:
    """Return the contents of those files that exist, by their absolute paths."""
    contents = {}
    for path in paths:
        with contextlib.suppress(OSError):
            contents[os.path.abspath(path)] = Path(path).read_bytes()
    return contents


def hash_code(contents: Mapping[str, bytes]) -> str:
    """Return a checksum that ignores the paths, which differ between hosts."""
    return hashlib.sha256(b"".join(sorted(hashlib.sha256(x).digest() for x in contents.values()))).hexdigest()[:12]
