"""Starts the Python of a dry run in a workspace whose files are discarded.

This is a program of its own between the launcher and the script, since only a process with one thread can enter a user
namespace. The workers of one run share the workspace: the first builds it, and the others join.
"""

import contextlib
import glob
import json
import os
import sys
from collections.abc import Sequence
from pathlib import Path

from manyhands.launch.script.hook.variables import read_record, write_record
from manyhands.scripts.workspace import overlay, places, seccomp
from manyhands.scripts.workspace.paths import is_source
from manyhands.scripts.workspace.plan import Workspace, WorkspacePlan
from manyhands.scripts.workspace.snapshot import ProjectSnapshot, get_home
from manyhands.scripts.workspace.written import ROOT, is_result, iter_written

#: Variables that name the caches of compilers, which run as other programs.
_COMPILER_CACHES = "TORCHINDUCTOR_CACHE_DIR", "TRITON_CACHE_DIR", "TORCH_EXTENSIONS_DIR", "NUMBA_CACHE_DIR"
_PROGRAM = f"import sys; sys.path.append(sys.argv[1]); from {__name__} import main; main(sys.argv[2], sys.argv[3:])"


def wrap_words(
    words: Sequence[str], *, scratch: Path, folder: Path, common: str, shares_files: bool, unprotected: bool
) -> list[str]:
    """Return what follows ``python`` to run ``python WORDS`` in a workspace in ``folder``, which lies in ``scratch``.

    That stays writable, as do the paths that match the pattern ``common``.
    """
    settings = {"scratch": str(scratch), "folder": str(folder), "common": common}
    settings_text = json.dumps(settings | {"shares_files": shares_files, "unprotected": unprotected})
    return ["-I", "-S", "-c", _PROGRAM, str(Path(__file__).parents[3]), settings_text, *words]


def list_written_files(folder: Path) -> set[str]:
    """Return the real paths that the scripts in a folder have meant to write."""
    return {x for root in folder.glob(f"files-*/{ROOT}") for x in iter_written(str(root), {}) if is_result(x)}


def plan_workspace(words: Sequence[str], scratch: str, common: Sequence[str] = ()) -> WorkspacePlan:
    """Return the plan of a dry run, which shares nothing but ``scratch``, devices and the ``common`` folders."""
    snapshot = ProjectSnapshot([], words, skipped=[scratch])
    shared = map(os.path.realpath, [*places.DEVICES, places.SHARED_MEMORY, scratch, *common])
    kinds = dict.fromkeys(filter(os.path.isdir, shared), False)
    seeds = [get_home(), os.path.realpath(os.path.expanduser("~/.cache")), *snapshot.roots]
    seeds += [*places.list_temporary_folders(), *places.list_spelled_paths(snapshot, words)]
    return WorkspacePlan(snapshot, kinds | dict.fromkeys(snapshot.roots, True), seeds, hidden=scratch)


def main(settings_text: str, words: list[str]) -> None:
    """Enter the workspace, and become ``python WORDS``."""
    import fcntl

    settings = json.loads(settings_text)
    scratch, folder = settings["scratch"], settings["folder"]
    sessions = [x for name, x in os.environ.items() if name.startswith(("OMPI_", "PMIX_")) and "DIR" in name.upper()]
    common = [*glob.glob(settings["common"]), *(x for x in sessions if x not in ("", *places.list_temporary_folders()))]
    plan = plan_workspace(words, scratch, common)
    workspace = Workspace(plan, Path(folder, f"files-{0 if settings['shares_files'] else os.getpid()}"))
    workspace.folder.mkdir(exist_ok=True)
    with open(workspace.folder / "first", "a+") as first:
        with contextlib.suppress(OSError):  # a file system without locks
            fcntl.flock(first, fcntl.LOCK_EX)
        first.seek(0)
        if not (pid := first.read()):
            workspace.build()
            first.write(str(os.getpid()))
        if pid and plan.level == "overlay":
            overlay.join_namespace(int(pid))
        else:
            workspace.enter()
    is_safe = plan.level == "overlay" or (plan.level == "landlock" and seccomp.ignore_metadata_changes())
    if not is_safe and not settings["unprotected"]:
        sys.exit("The kernel did not accept the rules that protect existing files. --unprotected runs without them.")
    variables = {**os.environ, **workspace.list_variables(), "TMPDIR": folder, "PYTHONDONTWRITEBYTECODE": "1"}
    variables |= {name: workspace.lead(os.environ[name]) for name in places.list_cache_variables()}
    variables |= {name: os.path.join(scratch, name.lower()) for name in _COMPILER_CACHES}
    variables |= {"WANDB_MODE": "disabled", "HF_HUB_DISABLE_XET": "1"}  # whose compiled code cannot write to links
    record = read_record()
    folders = record.get("path", "").split(os.pathsep)
    path = [workspace.lead(x) if is_source(x, plan.snapshot.project) else x for x in folders]
    write_record(record | {"workspace": workspace.describe(), "path": os.pathsep.join(path)}, variables)
    os.execve(sys.executable, [sys.executable, *map(workspace.lead, words)], variables)
