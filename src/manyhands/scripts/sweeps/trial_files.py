"""What a sweep asks of its trials' workspaces, and what becomes of the files that they write outside the project."""

import contextlib
import itertools
import os
import re
import shutil
import stat
from collections.abc import Iterable, Iterator, Mapping, Sequence
from pathlib import Path

from manyhands.engine.autostart.workspace import landlock, places
from manyhands.engine.autostart.workspace.audit import name_claim
from manyhands.engine.autostart.workspace.copies import CopiedView
from manyhands.engine.autostart.workspace.libc import copy_file
from manyhands.engine.autostart.workspace.overlay import OverlayMounts
from manyhands.engine.autostart.workspace.paths import (
    COMMON,
    OWN,
    find_existing,
    find_kind,
    is_within,
    is_within_any,
)
from manyhands.engine.autostart.workspace.plan import Workspace, WorkspacePlan
from manyhands.engine.autostart.workspace.snapshot import (
    MAX_CODE_FILES,
    MAX_ROOTS,
    SYSTEM_FOLDERS,
    ProjectSnapshot,
    get_home,
    iter_entries,
)
from manyhands.engine.autostart.workspace.written import ELSEWHERE, is_result
from manyhands.launch.hosts.files.names import format_names
from manyhands.launch.hosts.job import iter_path_candidates, replace_paths
from manyhands.scripts.sweeps.folder import SweepFolder
from manyhands.scripts.sweeps.settings import fill_words, list_placeholders
from manyhands.scripts.sweeps.sweep import ScriptSweep

#: In the sweep's folder: the snapshot for the tasks of Slurm.
SNAPSHOT_FILE = "slurm/snapshot.tar"
#: The most files of earlier trials, once delivered, that are hidden from a later one.
MAX_HIDDEN = 300
_CURE = "Move it away, give each trial a path of its own with {trial}, or let all write it with --shared"


def localize_word(word: str, sweep: ScriptSweep) -> str:
    """Return an argument with this machine's paths for those of the machine on which the sweep was started."""
    word = replace_paths(word, sweep.relocated)
    for origin in sweep.origins if sweep.is_remote else ():
        word = re.sub(rf"(?<![\w./-]){re.escape(origin)}(?![\w.-])", lambda _: os.getcwd(), word)
    return word


def _list_words(sweep: ScriptSweep) -> list[str]:
    values = [x for name in sweep.grid.names for x in sweep.grid.list_values(name) if "/" in x]
    return [localize_word(x, sweep) for x in (*sweep.words, *(fill_words(["{x}"], {"x": x})[0] for x in values))]


def take_snapshot(sweep: ScriptSweep, folder: SweepFolder) -> ProjectSnapshot:
    """Return the project as it is now."""
    code = [*sweep.code, *(localize_word(path, sweep) for path in sweep.configurations)]
    return ProjectSnapshot(code, _list_words(sweep), skipped=[str(folder.path), *map(os.path.realpath, sweep.shared)])


class TrialFiles:
    """The workspaces of a sweep's trials on this machine."""

    def __init__(self, sweep: ScriptSweep, folder: SweepFolder, snapshot: ProjectSnapshot) -> None:
        self._sweep = sweep
        self._snapshot = snapshot
        self._claims = str(folder.claims)
        for path in self._list_templates():
            folder_name = os.path.dirname(path.partition("{")[0])
            with contextlib.suppress(OSError):  # no view can add a folder to the root
                os.makedirs(folder_name) if find_existing(folder_name) == os.sep else None
        spelled = places.list_spelled_paths(snapshot, [word.partition("{")[0] for word in _list_words(sweep)])
        kinds = places.choose_trial_places(snapshot, spelled)
        shared = list(map(os.path.realpath, sweep.shared))
        kinds = {path: x for path, x in kinds.items() if not is_within_any(path, shared)} | dict.fromkeys(
            shared, COMMON
        )
        self._outputs = [x for x in spelled if not is_within(snapshot.project, x)]
        self.plan = WorkspacePlan(
            snapshot,
            kinds,
            [get_home(), *spelled],
            hidden=str(folder.path),
            is_enforced=not sweep.is_unprotected,
        )

    def _list_templates(self) -> list[str]:
        paths = (x for word in self._sweep.words for x in iter_path_candidates(localize_word(word, self._sweep)))
        return [path for path in paths if os.path.isabs(path) and list_placeholders([path])]

    def list_warnings(self) -> Iterator[str]:
        """Yield what the user has to know before the first trial."""
        plan = self.plan
        if len(self._snapshot.roots) >= MAX_ROOTS:
            yield f"the project links to over {MAX_ROOTS} places; further caches and temporary files are not protected"
        if self._snapshot.lacks_code:
            yield f"the project has more than {MAX_CODE_FILES:,} files of code, so edits of some reach running trials"
        if not isinstance(plan.view, CopiedView):
            return
        linked = format_names(map(os.path.relpath, plan.view.linked))
        if linked:
            yield (
                f"{plan.obstacle}, so each trial works in a copy of the project. What is too large for that is a link, "
                f"which `find` follows only with -L: {linked}"
            )
        if plan.level == "none":
            cause = "a shared database lies among them" if plan.databases else "this system has no Landlock"
            yield (
                f"nothing protects your files from a trial's compiled code and other programs, since "
                f"{plan.obstacle if self._sweep.is_unprotected else cause}. They can change what they reach by an "
                f"absolute path{f' or behind the links to {linked}' * bool(linked)}. Press Ctrl-C if you have no backup"
            )
        elif landlock.get_version() < landlock.COMPLETE_VERSION:
            yield "before Linux 6.2, a trial's compiled code can still shorten one of your files with truncate()"

    def find_rejected(self, workspace: Workspace, lines: Sequence[str], *, has_failed: bool) -> str:
        """Return the reason for which a trial fails, if some lines of its output show a write that we have rejected."""
        view = self.plan.view
        private = view.areas if isinstance(view, OverlayMounts) else [workspace.root]
        for line in lines:
            for name in re.findall(r"""(?<=['"‘])[^'"‘’]+(?=['"’])|[^\s'"‘’:]+""", line):
                real = os.path.realpath(os.path.join(workspace.current, name))
                is_ours = find_kind(self.plan.places, real) == OWN and not is_within_any(real, private)
                is_users = os.access(find_existing(real), os.W_OK) and not is_within_any(real, SYSTEM_FOLDERS)
                if is_ours and is_users and (has_failed or is_within_any(real, self._snapshot.roots)):
                    shown = os.path.relpath(real) if is_within(real, self._snapshot.current) else real
                    if not os.path.lexists(real):
                        return (
                            f"may not create {shown} by this path. Use a relative one, pass it as an argument, or "
                            "name its folder with --shared"
                        )
                    return f"may not write {shown}, which belongs to you. {_CURE}"
        return ""

    def explain_denial(self) -> list[str]:
        """Return the notes for a trial that has failed at a write without naming the file."""
        linked = self.plan.view.linked if isinstance(self.plan.view, CopiedView) else ()
        names = f", such as {format_names(map(os.path.relpath, linked))}" * bool(linked)
        return [f"A trial may have tried to change a file of yours that it has no copy of{names}. {_CURE}."]

    def deliver(self, workspace: Workspace, written: Iterable[str], appended: Mapping[str, int]) -> list[str]:
        """Move what is new from a view to the absolute paths that the script spells out; return notes on the rest.

        The trial has only ``appended`` to some files, from these offsets on.
        """
        kept = set()
        for path in written:
            source, is_outside = workspace.root + path, not is_within_any(path, self._snapshot.roots)
            is_spelled = is_outside and path.startswith(tuple(self._outputs))
            if not is_result(path):
                if path.endswith(".pyc") and (is_outside or "/lib/python" in path):  # or each trial would compile it
                    _place_new_file(source, path, keeps=False)
            elif is_spelled and path in appended and self._has_only_grown(source, path, appended[path]):
                _append_tail(source, path, appended[path])
            elif is_spelled and _place_new_file(source, path, keeps=self._sweep.is_remote or path in self._outputs):
                with contextlib.suppress(FileExistsError):
                    os.symlink(f"{workspace.trial} {path}", name_claim(self._claims, path))
            elif is_outside and "/.cache/" not in path:
                kept.add(find_existing(os.path.dirname(path)))
        return [
            f"What trials write in {folder} is in each one's {ELSEWHERE}/. Name that folder with --shared to let them "
            "write in place."
            for folder in sorted(kept)[:1]
        ]

    def _has_only_grown(self, source: str, target: str, offset: int) -> bool:
        """Return whether a trial's file began as the target does. It may have written the first bytes itself."""
        if os.path.islink(name_claim(self._claims, target)):
            return False
        with contextlib.suppress(OSError), open(source, "rb") as own, open(target, "rb") as log:
            sizes_B = (min(2**20, offset - start) for start in range(0, offset, 2**20))
            return all(own.read(size_B) == log.read(size_B) for size_B in sizes_B)
        return not offset

    def hide_delivered(self, workspace: Workspace) -> None:
        """Keep what `deliver` has moved out of a trial's overlay, since the script might resume from it."""
        for claim in itertools.islice(iter_entries(self._claims), MAX_HIDDEN * (self.plan.level == "overlay")):
            with contextlib.suppress(OSError):
                if find_kind(self.plan.places, path := os.readlink(claim).partition(" ")[2]) == OWN:
                    os.makedirs(os.path.dirname(workspace.root + path), exist_ok=True)
                    os.mknod(workspace.root + path, stat.S_IFCHR, 0)  # which marks a removed file

    def gather(self, workspace: Workspace, number: int, claimed: Iterable[str]) -> None:
        """On a host, copy what a trial has written in place into its folder, which travels to the user."""
        for top in {*fill_words(self._list_templates(), self._sweep.grid[number]), *claimed}:
            inner = (os.path.join(folder, name) for folder, _, names in os.walk(top) for name in names)
            for path in filter(os.path.isfile, (top, *inner)):
                is_shared = find_kind(self.plan.places, os.path.realpath(path)) == COMMON
                if not is_shared and os.stat(path).st_ctime_ns >= workspace.began_ns - 10**7:
                    (target := Path(f"{workspace.folder / ELSEWHERE}{path}")).parent.mkdir(parents=True, exist_ok=True)
                    copy_file(path, str(target))


def _append_tail(source: str, target: str, offset: int) -> None:
    """Add a trial's lines to a log that all trials keep. Its own version stays among its files."""
    with contextlib.suppress(OSError), open(source, "rb") as own:
        os.makedirs(os.path.dirname(target), exist_ok=True)
        with open(target, "ab") as log:
            own.seek(offset)
            shutil.copyfileobj(own, log, 2**20)


def _place_new_file(source: str, target: str, *, keeps: bool) -> bool:
    """Move or copy a file, unless the target exists or cannot be made. Return whether it is there."""
    try:
        os.makedirs(os.path.dirname(target), exist_ok=True)
        open(target, "xb").close()
    except OSError:
        return False
    try:
        copy_file(source, target) if keeps else shutil.move(source, target)
    except OSError:
        os.unlink(target)
        return False
    return True
