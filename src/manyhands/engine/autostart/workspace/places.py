"""Decides which paths a script writes in place. All others are its own, so what is missed here damages nothing."""

import contextlib
import itertools
import os
import re
import sys
import tempfile
from collections.abc import Collection, Sequence

from manyhands.engine.autostart.workspace.paths import (
    COMMON,
    OWN,
    TEMPORARY,
    find_existing,
    find_kind,
    is_within,
    is_within_any,
    iter_parents,
)
from manyhands.engine.autostart.workspace.snapshot import (
    SYSTEM_FOLDERS,
    ProjectSnapshot,
    get_home,
    iter_entries,
    list_hidden_folders,
)

#: Limits on what is looked up: spelled paths, and entries beside a project in the temporary folder.
MAX_SPELLED, MAX_NEIGHBORS = 300, 50
DEVICES = "/dev", "/proc"
#: It begins with a fixed character, which makes the search ten times as fast.
_ABSOLUTE_PATH = re.compile(rb"""/(?<![\w./})\]<*$-]/)[\w.@+~-][^\s'"`,;:(){}\[\]<>|*%$\\]*""")
_CACHE_VARIABLE = re.compile(r".*CACHE.*|HF_HOME|TORCH_HOME|TORCH_EXTENSIONS_DIR|MPLCONFIGDIR")
_SHELL_VARIABLES = "HOME", "PWD", "OLDPWD", "SHELL", "_"


def list_temporary_folders() -> list[str]:
    """Return the folders in which programs meet."""
    folders = tempfile.gettempdir(), "/tmp", "/var/tmp", "/dev/shm", "/run/user", "/run/lock"
    return list(dict.fromkeys(map(os.path.realpath, filter(os.path.isdir, folders))))


def list_cache_variables() -> list[str]:
    """Return the names of the variables that move a library's cache."""
    return [name for name, value in os.environ.items() if _CACHE_VARIABLE.fullmatch(name) and os.path.isabs(value)]


def list_spelled_paths(snapshot: ProjectSnapshot, words: Sequence[str]) -> list[str]:
    """Return the absolute paths in the arguments, the environment, the code and the configuration."""
    values = [word.partition("=")[2] if re.match(r"[\w.-]+=", word) else word for word in words]
    values += (value for name, value in os.environ.items() if name not in _SHELL_VARIABLES and os.pathsep not in value)
    text = re.sub(rb":///+", b" /", b"\n".join(snapshot.list_texts()))  # as in sqlite:////data/runs.db
    for home in b"~/", b"$HOME/", b"${HOME}/":
        text = text.replace(home, b" /~/")
    values += map(os.fsdecode, _ABSOLUTE_PATH.findall(text))
    expanded = (os.path.expanduser(re.sub(r"^/~", "~", value)) for value in dict.fromkeys(values))
    absolute = (x for x in expanded if os.path.isabs(x) and "\0" not in x and not is_within_any(x, SYSTEM_FOLDERS))
    paths = map(os.path.realpath, itertools.islice(absolute, MAX_SPELLED))
    return [x for x in dict.fromkeys(paths) if find_existing(x) != os.sep and not is_within_any(x, snapshot.roots)]


def choose_trial_places(snapshot: ProjectSnapshot, spelled: Collection[str]) -> dict[str, str]:
    """Return the places of a trial, which shares caches, the Python and temporary folders with all others."""
    home = get_home()
    own = [root for root in snapshot.roots if not is_within(home, root)]  # a sweep may start in the home folder
    moved = [x for name in list_cache_variables() if not is_within_any(x := os.environ[name], own)]
    for path in f"{home}/.cache", *moved:
        with contextlib.suppress(OSError):
            os.mkdir(path, 0o700)  # or each trial would fill one of its own
    caches = [*list_hidden_folders(), f"{home}/Library/Caches", *moved]
    temporary = list_temporary_folders()
    places = dict.fromkeys(DEVICES, COMMON)
    for path in map(os.path.realpath, [*caches, sys.prefix, sys.base_prefix]):
        if os.path.isdir(path) and not is_within(snapshot.current, path) and not is_within_any(path, own):
            places[path] = COMMON
    places |= dict.fromkeys([home] * (home != os.sep and os.path.isdir(home)), OWN)
    places |= dict.fromkeys(temporary, TEMPORARY)
    places |= {root: OWN for root in snapshot.roots if root not in temporary or root == snapshot.current}
    places |= dict.fromkeys(_list_neighbors(snapshot.project, places, spelled), OWN)
    for path in snapshot.files:
        if find_kind(places, path) != OWN:
            folder = os.path.dirname(path)
            is_package = path.endswith(".py") and not any(is_within(place, folder) for place in places)
            places[folder if is_package else path] = OWN
    return places


def _list_neighbors(project: str, places: dict[str, str], spelled: Collection[str]) -> list[str]:
    """Return what relative paths reach from a project in a temporary folder, unless an absolute one names it, too."""
    neighbors: list[str] = []
    for folder in iter_parents(project):
        if folder in places or find_kind(places, folder) != TEMPORARY:
            break
        if any(is_within(path, folder) for path in spelled):
            entries = (x.path for x in itertools.islice(iter_entries(folder), MAX_NEIGHBORS) if not x.is_symlink())
            neighbors += (x for x in entries if x not in places and not any(is_within(path, x) for path in spelled))
        else:
            neighbors.append(folder)
    return neighbors
