"""What a sweep asks of its trials' workspaces, and which of their files are to be published."""

import contextlib
import errno
import os
import re
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from pathlib import Path

from manyhands.launch.hosts.files.names import format_names
from manyhands.launch.hosts.job import iter_path_candidates, replace_paths
from manyhands.scripts.sweep.folder import SweepFolder
from manyhands.scripts.sweep.publication import TrialOutputs, describe_output
from manyhands.scripts.sweep.settings import Settings, fill_words
from manyhands.scripts.sweep.sweep import ScriptSweep
from manyhands.scripts.workspace import landlock, overlay, places
from manyhands.scripts.workspace.copies import CopiedView
from manyhands.scripts.workspace.overlay import OverlayMounts
from manyhands.scripts.workspace.paths import find_existing, is_own, is_within, is_within_any
from manyhands.scripts.workspace.plan import Workspace, WorkspacePlan
from manyhands.scripts.workspace.snapshot import SYSTEM_FOLDERS, ProjectSnapshot, get_home
from manyhands.scripts.workspace.written import is_result, iter_files, place_new_file

#: In the sweep's folder: the snapshot for the tasks of Slurm.
SNAPSHOT_FILE = "slurm/snapshot.tar"
#: A trial's needless copy of a file is named from this size on.
MIN_NAMED_COPY_B = 2**24
_CURE = "Move it away, give each trial a path of its own with {trial}, or let all write it with --shared"
_CURE_FOR_NEW = "Use a relative one, pass it as an argument, or name its folder with --shared"


def localize_word(word: str, sweep: ScriptSweep) -> str:
    """Return an argument with this machine's paths for those of the machine on which the sweep was started."""
    word = replace_paths(word, sweep.relocated)
    for origin in sweep.origins if sweep.is_remote else ():
        word = re.sub(rf"(?<![\w./-]){re.escape(origin)}(?![\w.-])", lambda _: os.getcwd(), word)
    return word


def _list_words(sweep: ScriptSweep) -> list[str]:
    grid, files = sweep.outline, [file for file, _ in sweep.keys.values()]
    values = [x for name in grid.names for x in grid.list_values(name) if "/" in x]
    return [
        localize_word(x, sweep) for x in (*sweep.words, *files, *(fill_words(["{x}"], {"x": x})[0] for x in values))
    ]


def take_snapshot(sweep: ScriptSweep, folder: SweepFolder) -> ProjectSnapshot:
    """Return the project as it is now."""
    code = [*sweep.code, *(localize_word(path, sweep) for path in sweep.configurations)]
    return ProjectSnapshot(code, _list_words(sweep), skipped=[str(folder.path), *map(os.path.realpath, sweep.shared)])


class TrialFiles:
    """The workspaces of a sweep's trials on this machine."""

    def __init__(self, sweep: ScriptSweep, folder: SweepFolder, snapshot: ProjectSnapshot) -> None:
        words = _list_words(sweep)
        for path in (x for word in words for x in iter_path_candidates(word) if os.path.isabs(x) and "{" in x):
            with contextlib.suppress(OSError):  # no view can add a folder to the root
                if find_existing(top := os.path.dirname(path.partition("{")[0])) == os.sep:
                    os.makedirs(top)
        spelled = places.list_spelled_paths(snapshot, [word.partition("{")[0] for word in words])
        kinds = places.choose_trial_places(snapshot, spelled)
        shared = list(map(os.path.realpath, sweep.shared))
        kinds = {path: x for path, x in kinds.items() if not is_within_any(path, shared)}
        kinds |= dict.fromkeys(shared, False)
        seeds = [get_home(), *spelled]
        self._temporary = places.list_temporary_folders()
        self._outputs = tuple(x for x in seeds if x not in self._temporary)
        masked = [x for x in sweep.masked if not sweep.is_remote and is_own(kinds, x) and x not in snapshot.files]
        is_enforced = not sweep.is_unprotected
        self.plan = WorkspacePlan(snapshot, kinds, seeds, str(folder.path), masked=masked, is_enforced=is_enforced)

    def edit_configurations(self, sweep: ScriptSweep, settings: Settings) -> dict[str, bytes]:
        """Put a trial's values into this process's snapshot, and return the contents that they replace."""
        frozen, originals = self.plan.snapshot.files, dict[str, bytes]()
        for file, values in sweep.list_edits(settings).items():
            from manyhands.scripts.sweep.configuration import set_values

            if (original := frozen.get(path := os.path.realpath(localize_word(file, sweep)))) is None:
                raise FileNotFoundError(errno.ENOENT, "this machine has no such configuration", file)
            originals.setdefault(path, original.content)
            # Its time tells a read of this version from one of the user's.
            content = set_values(file, original.content, values)
            frozen[path] = original._replace(content=content, modified_ns=original.modified_ns + 2 * 10**9)
        return originals

    def list_warnings(self) -> Iterator[str]:
        """Yield what the user has to know before the first trial."""
        plan = self.plan
        yield from self.plan.snapshot.warnings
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
                f"{cause if plan.is_enforced else plan.obstacle}. They can change what they reach by an "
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
                is_ours = is_own(self.plan.places, real) and not is_within_any(real, private)
                is_users = os.access(find_existing(real), os.W_OK) and not is_within_any(real, system)
                if is_ours and is_users and (has_failed or is_within_any(real, self.plan.snapshot.roots)):
                    shown = os.path.relpath(real) if is_within(real, self.plan.snapshot.current) else real
                    if os.path.lexists(real):
                        return f"may not write {shown}, which belongs to you. {_CURE}"
                    return f"may not create {shown} by this path. {_CURE_FOR_NEW}"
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
            if "/lib/python" in path or not is_within_any(path, self.plan.snapshot.roots):
                with contextlib.suppress(OSError):
                    place_new_file(workspace.root + path, path)

    def list_outputs(self, attempt: Path, appended: Mapping[str, int], replaced: Collection[str]) -> TrialOutputs:
        """Return what a collected attempt has written outside the project, apart from nameless temporary files."""
        outputs = TrialOutputs(attempt)
        for path in iter_files(outputs.locate("")):
            is_named = path.startswith(self._outputs) or not is_within_any(path, self._temporary)
            if is_named and not is_within_any(path, self.plan.snapshot.roots):
                with contextlib.suppress(OSError):
                    outputs.files[path] = describe_output(
                        outputs.locate(path), path, appended_at=appended.get(path), is_replaced=path in replaced
                    )
        return outputs
