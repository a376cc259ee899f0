"""Decides which paths a script writes in place. All others are its own, so what is missed here damages nothing."""

import contextlib
import getpass
import glob
import itertools
import os
import re
import sys
import tempfile
from collections.abc import Collection, Iterator, Sequence

from manyhands.scripts.workspace.paths import find_existing, is_own, is_within, is_within_any, iter_entries
from manyhands.scripts.workspace.snapshot import SYSTEM_FOLDERS, ProjectSnapshot, get_home, list_hidden_folders

#: Limits on what is looked up: spelled paths, and the entries of a temporary folder and of each folder in that.
MAX_SPELLED, MAX_TEMPORARY, MAX_INNER = 300, 200, 20
DEVICES = "/dev", "/proc"
SHARED_MEMORY = "/dev/shm"
#: The caches in the home folder. The first are made if they are missing, or each trial would fill one of its own.
_MADE_CACHES = ".cache", *(".triton", ".nv") * (sys.platform == "linux")
_OTHER_CACHES = "Library/Caches", ".*/cache", ".ccache", ".cupy", ".keras", ".matplotlib", ".torch"
#: It begins with a fixed character, which makes the search ten times as fast.
_ABSOLUTE_PATH = re.compile(rb"""/(?<![\w./})\]<*$-]/)[\w.@+~-][^\s'"`,;:(){}\[\]<>|*%$\\]*""")
_CACHE_VARIABLE = re.compile(r".*CACHE.*|HF_HOME|TORCH_HOME|TORCH_EXTENSIONS_DIR|MPLCONFIGDIR")
_SHELL_VARIABLES = "HOME", "PWD", "OLDPWD", "SHELL", "_"


def list_temporary_folders() -> list[str]:
    """Return the folders for temporary files, the default one first."""
    folders = tempfile.gettempdir(), "/tmp", "/var/tmp"
    return list(dict.fromkeys(map(os.path.realpath, filter(os.path.isdir, folders))))


def _name_compiler_cache() -> str:
    """Return the folder in which `torch.compile` keeps its results, inside the temporary one."""
    with contextlib.suppress(OSError):
        return f"torchinductor_{getpass.getuser()}"
    return f"torchinductor_uid_{os.getuid()}"


def make_temporary_folder() -> str:
    """Make one with links into the user's. A view may lie on a network disk, and its path is too long for sockets."""
    folder, users = tempfile.mkdtemp(prefix="trial-"), tempfile.gettempdir()
    names = {x.name for x in itertools.islice(iter_entries(users), MAX_TEMPORARY) if x.path != folder}
    for name in names | {_name_compiler_cache()}:
        os.symlink(os.path.join(users, name), os.path.join(folder, name))
    return folder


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
    absolute = (x for x in expanded if os.path.isabs(x) and "\0" not in x)
    users = (x for x in absolute if x.startswith(f"{SHARED_MEMORY}/") or not is_within_any(x, SYSTEM_FOLDERS))
    paths = map(os.path.realpath, itertools.islice(users, MAX_SPELLED))
    return [x for x in dict.fromkeys(paths) if find_existing(x) != os.sep and not is_within_any(x, snapshot.roots)]


def choose_trial_places(snapshot: ProjectSnapshot, spelled: Collection[str]) -> dict[str, bool]:
    """Return whether some places are a trial's own. It shares caches, the Python, devices and sockets."""
    home, temporary = get_home(), list_temporary_folders()
    own = [root for root in snapshot.roots if not is_within(home, root)]  # a sweep may start in the home folder
    caches = [f"{home}/{name}" for name in _MADE_CACHES] + [f"{temporary[0]}/{_name_compiler_cache()}"]
    caches += (x for name in list_cache_variables() if not is_within_any(x := os.environ[name], own))
    for path in caches:
        with contextlib.suppress(OSError):
            os.mkdir(path, 0o700)
    caches += (x for pattern in _OTHER_CACHES for x in glob.glob(f"{glob.escape(home)}/{pattern}"))
    places = dict.fromkeys([*map(os.path.realpath, list_hidden_folders()), *temporary], True)
    places |= dict.fromkeys(
        [*DEVICES, *_list_sockets([*temporary, os.environ.get("CUDA_MPS_PIPE_DIRECTORY", "")])], False
    )
    for path in map(os.path.realpath, [*caches, sys.prefix, sys.base_prefix, "/run/user", "/run/lock"]):
        if os.path.isdir(path) and not is_within(snapshot.current, path) and not is_within_any(path, own):
            places[path] = False
    places |= dict.fromkeys([home] * (home != os.sep and os.path.isdir(home)) + snapshot.roots, True)
    places |= {x: True for x in spelled if is_within(x, SHARED_MEMORY) and not is_within_any(x, caches)}
    for path in snapshot.files:
        if not is_own(places, path):
            folder = os.path.dirname(path)
            is_package = path.endswith(".py") and not any(is_within(place, folder) for place in places)
            places[folder if is_package else path] = True
    return places


def iter_parts_without(folder: str, holes: Collection[str]) -> Iterator[str]:
    """Yield the largest files and folders that together cover a folder, apart from some ``holes`` below it."""
    if not (holes := [hole for hole in holes if is_within(hole, folder)]):
        yield folder
    elif folder not in holes and os.access(folder, os.R_OK):
        for name in os.listdir(folder):
            if not os.path.islink(path := os.path.join(folder, name)):
                yield from iter_parts_without(path, holes)


def _list_sockets(folders: Sequence[str]) -> list[str]:
    """Return the sockets and pipes of servers, such as ssh's agent or NVIDIA's MPS, which an overlay would cut off."""
    entries = [x for folder in folders for x in itertools.islice(iter_entries(folder), MAX_TEMPORARY)]
    inner = (itertools.islice(iter_entries(x.path), MAX_INNER) for x in entries if x.is_dir(follow_symlinks=False))
    return [x.path for x in itertools.chain(entries, *inner) if not (x.is_symlink() or x.is_dir() or x.is_file())]
