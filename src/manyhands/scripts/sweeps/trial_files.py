"""What a sweep asks of its trials' workspaces, and which of their files are to be published."""

import contextlib
import os
import re
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from pathlib import Path

from manyhands.engine.autostart.workspace import landlock, overlay, places
from manyhands.engine.autostart.workspace.copies import CopiedView
from manyhands.engine.autostart.workspace.overlay import OverlayMounts
from manyhands.engine.autostart.workspace.paths import COMMON, OWN, find_existing, find_kind, is_within, is_within_any
from manyhands.engine.autostart.workspace.plan import Workspace, WorkspacePlan
from manyhands.engine.autostart.workspace.snapshot import (
    MAX_CODE_FILES,
    MAX_ROOTS,
    SYSTEM_FOLDERS,
    ProjectSnapshot,
    get_home,
)
from manyhands.engine.autostart.workspace.written import is_result, iter_files, place_new_file
from manyhands.launch.hosts.files.names import format_names
from manyhands.launch.hosts.job import iter_path_candidates, replace_paths
from manyhands.scripts.sweeps.folder import SweepFolder
from manyhands.scripts.sweeps.publication import TrialOutputs, describe_output
from manyhands.scripts.sweeps.settings import fill_words, list_placeholders
from manyhands.scripts.sweeps.sweep import ScriptSweep

#: In the sweep's folder: the snapshot for the tasks of Slurm.
SNAPSHOT_FILE = "slurm/snapshot.tar"
#: A trial's needless copy of a file is named from this size on.
MIN_NAMED_COPY_B = 2**24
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
        for path in self._list_templates():
            folder_name = os.path.dirname(path.partition("{")[0])
            with contextlib.suppress(OSError):  # no view can add a folder to the root
                os.makedirs(folder_name) if find_existing(folder_name) == os.sep else None
        spelled = places.list_spelled_paths(snapshot, [word.partition("{")[0] for word in _list_words(sweep)])
        kinds = places.choose_trial_places(snapshot, spelled)
        shared = list(map(os.path.realpath, sweep.shared))
        kinds = {path: x for path, x in kinds.items() if not is_within_any(path, shared)}
        self._temporary = places.list_temporary_folders()
        self._outputs = tuple(x for x in (get_home(), *spelled) if x not in self._temporary)
        self.plan = WorkspacePlan(
            snapshot,
            kinds | dict.fromkeys(shared, COMMON),
            [get_home(), *spelled],
            hidden=str(folder.path),
            masked=[x for x in sweep.masked if not sweep.is_remote and not is_within_any(x, shared)],
            is_enforced=not sweep.is_unprotected,
        )

    def _list_templates(self) -> list[str]:
        paths = (x for word in self._sweep.words for x in iter_path_candidates(localize_word(word, self._sweep)))
        return [path for path in paths if os.path.isabs(path) and list_placeholders([path])]

    def list_warnings(self) -> Iterator[str]:
        """Yield what the user has to know before the first trial."""
        plan = self.plan
        if len(self._snapshot.roots) >= MAX_ROOTS:
            yield f"the project links to over {MAX_ROOTS} places; further ones in caches are not protected"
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
        system = set(SYSTEM_FOLDERS) - {"/dev"}  # which has shared memory
        for line in lines:
            for name in re.findall(r"""(?<=['"‘])[^'"‘’]+(?=['"’])|[^\s'"‘’:]+""", line):
                real = os.path.realpath(os.path.join(workspace.current, name))
                is_ours = find_kind(self.plan.places, real) == OWN and not is_within_any(real, private)
                is_users = os.access(find_existing(real), os.W_OK) and not is_within_any(real, system)
                if is_ours and is_users and (has_failed or is_within_any(real, self._snapshot.roots)):
                    shown = os.path.relpath(real) if is_within(real, self._snapshot.current) else real
                    if not os.path.lexists(real):
                        return (
                            f"may not create {shown} by this path. Use a relative one, pass it as an argument, or "
                            "name its folder with --shared"
                        )
                    return f"may not write {shown}, which belongs to you. {_CURE}"
        return ""

    def explain_denial(self, lines: Sequence[str]) -> list[str]:
        """Return the notes for a trial that has failed at a write without naming the file."""
        if any("Value too large" in line for line in lines):
            return [f"An overlay cannot change the files of another user or group. Set {overlay.VARIABLE}=0."]
        linked = self.plan.view.linked if isinstance(self.plan.view, CopiedView) else ()
        names = f", such as {format_names(map(os.path.relpath, linked))}" * bool(linked)
        return [f"A trial may have tried to change a file of yours that it has no copy of{names}. {_CURE}."]

    def explain_copies(self, workspace: Workspace, written: Collection[str]) -> list[str]:
        """Return a note on the large files that a trial has opened for writing, and has left as they were."""
        copies = (x for x in iter_files(workspace.root) if x not in written and x not in workspace.stamps)
        large = [x for x in copies if os.lstat(workspace.root + x).st_size >= MIN_NAMED_COPY_B]
        return [
            f"Trials copy {format_names(map(os.path.relpath, large))}, since they open that for writing, as np.memmap "
            'and SQLite do by default. Open it with mode="r" or ?mode=ro, or name it with --shared.'
        ] * bool(large)

    def keep_bytecode(self, workspace: Workspace, written: Iterable[str]) -> None:
        """Move the compiled modules of libraries to their real paths, or each trial would compile them."""
        for path in (x for x in written if x.endswith(".pyc") and not is_result(x)):
            if "/lib/python" in path or not is_within_any(path, self._snapshot.roots):
                with contextlib.suppress(OSError):
                    place_new_file(workspace.root + path, path)

    def list_outputs(self, attempt: Path, appended: Mapping[str, int], replaced: Collection[str]) -> TrialOutputs:
        """Return what a collected attempt has written outside the project, apart from nameless temporary files."""
        outputs = TrialOutputs(attempt)
        for path in iter_files(outputs.locate("")):
            is_named = path.startswith(self._outputs) or not is_within_any(path, self._temporary)
            if is_named and not is_within_any(path, self._snapshot.roots):
                with contextlib.suppress(OSError):
                    outputs.files[path] = describe_output(
                        outputs.locate(path), path, appended_at=appended.get(path), is_replaced=path in replaced
                    )
        return outputs
