"""Chooses how a script's writes are kept apart on this machine, and builds and enters its workspaces."""

import contextlib
import dataclasses
import json
import os
import re
import shutil
import tempfile
import time
from collections.abc import Mapping, Sequence
from pathlib import Path

from manyhands.scripts.workspace import landlock, overlay
from manyhands.scripts.workspace.audit import FileAudit
from manyhands.scripts.workspace.copies import CopiedView, is_small_folder
from manyhands.scripts.workspace.paths import find_existing, is_own, is_within, is_within_any, iter_entries
from manyhands.scripts.workspace.places import SHARED_MEMORY, iter_parts_without, make_temporary_folder
from manyhands.scripts.workspace.snapshot import ProjectSnapshot
from manyhands.scripts.workspace.written import CONTROL, FILES, ROOT, WORK, Stamp, read_stamp, remove_tree

#: In the control folder: what `audit` logs.
LOG_FILE = "log"
#: In the workspace's folder: what a trial has left in a temporary folder of its own.
TEMPORARY = "temporary"
#: How far the access time of a snapshot's copy precedes its modification. A later one shows that the script read it.
UNREAD_NS = 3 * 10**9
_PATH_IN_WORD = re.compile(r"""^(?:[\w.-]+=)?(/.*)|(?<=['"])(/[^'"]*)""", re.DOTALL)


@dataclasses.dataclass
class WorkspacePlan:
    """What all workspaces in the folder ``hidden`` have in common.

    Besides its own ``places``, a script may write near the ``seeds``. It does not see the ``masked`` files. Unless it
    ``is_enforced``, it has neither an overlay nor Landlock.
    """

    snapshot: ProjectSnapshot
    places: Mapping[str, bool]
    seeds: Sequence[str]
    hidden: str
    masked: Sequence[str] = ()
    is_enforced: bool = True

    def __post_init__(self) -> None:
        snapshot, places = self.snapshot, self.places
        #: Files that are written in place, with others beside them: databases, and files that do not exist yet.
        self.databases = [x for x in places if not places[x] and _may_be_database(x)]
        #: Why there is no overlay.
        self.obstacle = "this system has no overlays" if self.is_enforced else "--unprotected is given"
        self.view: overlay.OverlayMounts | CopiedView
        if self.is_enforced and overlay.is_wanted():
            mounted = {path: places[path] for path in places.keys() - self.databases}
            seeds = [*self.seeds, *self.databases, *snapshot.foreign]
            self.view = overlay.OverlayMounts(snapshot, mounted, seeds, hidden=self.hidden)
            self.obstacle = self.view.find_obstacle(self.hidden)
        elif self.is_enforced and overlay.VARIABLE in os.environ:
            self.obstacle = f"{overlay.VARIABLE} is 0"
        self.level = "landlock" if self.is_enforced and landlock.is_available() else "none"
        if not self.obstacle:
            self.level = "overlay"
            return
        self.view = CopiedView(snapshot, places, self.seeds, hidden=self.hidden, masked=self.masked)
        if any(is_within_any(os.path.dirname(x), snapshot.roots) for x in self.databases):
            self.level = "none"  # Landlock could allow a database's journal only with all else in its folder


def _may_be_database(path: str) -> bool:
    if not os.path.isfile(path):
        return not os.path.exists(path)
    with contextlib.suppress(OSError), open(path, "rb") as file:
        return file.read(15) in (b"", b"SQLite format 3")
    return False


class Workspace:
    """One script's workspace in ``folder``. A dry run has no ``trial``."""

    def __init__(self, plan: WorkspacePlan, folder: Path, *, trial: str = "") -> None:
        self.plan = plan
        self.folder = folder
        self.root = str(folder / ROOT)
        #: Of the copies that the view has begun with.
        self.stamps: dict[str, Stamp | None] = {}
        self.began_ns = time.time_ns()
        self.trial = trial
        self._aliases = {"control": str(folder / CONTROL)}
        self._aliases |= {f"shared-{n}": os.path.dirname(path) for n, path in enumerate(plan.databases)}
        #: What precedes a real path in the script's view.
        self.prefix = "" if plan.level == "overlay" else self.root
        self.current = self.prefix + plan.snapshot.current

    def build(self) -> None:
        """Make the view, to whose current folder `FILES` leads."""
        plan, root = self.plan, self.root
        for name in CONTROL, WORK:
            (self.folder / name).mkdir()
        if isinstance(plan.view, CopiedView):
            self.stamps = {path: read_stamp(root + path) for path in plan.view.build(root)}
        else:
            plan.view.build(root, plan.masked)
        for folder in set(map(os.path.dirname, [*plan.snapshot.files, *plan.databases])):
            os.makedirs(root + folder, exist_ok=True)
        for path, file in plan.snapshot.files.items():
            with open(root + path, "wb") as copy:
                copy.write(file.content)
            os.chmod(root + path, file.mode)
            os.utime(root + path, ns=(file.modified_ns - UNREAD_NS, file.modified_ns))  # compiled modules stay valid
            self.stamps[path] = read_stamp(root + path)
        if isinstance(plan.view, CopiedView):
            plan.view.link(root)
        else:
            for number, path in enumerate(plan.databases):  # SQLite keeps its journal beside a link's target
                os.symlink(os.path.join(self.locate(f"shared-{number}"), os.path.basename(path)), root + path)
        os.symlink(ROOT + plan.snapshot.current, self.folder / FILES)
        temporary = os.path.realpath(tempfile.gettempdir())
        is_covered = isinstance(plan.view, overlay.OverlayMounts) and is_within_any(temporary, plan.view.areas)
        if self.trial and not is_covered and is_own(plan.places, temporary):
            self._aliases[TEMPORARY] = make_temporary_folder()

    def locate(self, name: str) -> str:
        """Return the path at which the script finds a real folder, such as ``control``."""
        return self._aliases[name] if self.prefix else overlay.get_alias(name)

    def lead(self, word: str) -> str:
        """Return an argument whose absolute paths to the script's own files lead into its view."""

        def replace(match: re.Match[str]) -> str:
            path = match[1] or match[2]
            known = find_existing(real := os.path.realpath(path))
            is_program = os.path.isfile(path) and os.access(path, os.X_OK) and real not in self.plan.snapshot.files
            is_led = is_own(self.plan.places, real) and known != os.sep and not is_program
            is_in_view = real.startswith(tuple(self.plan.seeds)) or os.path.exists(self.root + known)
            if not (is_led and is_in_view) or is_within(real, self.plan.hidden):
                return match[0]
            if self.trial and is_small_folder(known):  # so that any program can write there
                FileAudit(**json.loads(self.describe())).make_own(self.root + known)
            return match[0].removesuffix(path) + self.root + path

        return _PATH_IN_WORD.sub(replace, word) if self.prefix else word

    def describe(self) -> str:
        """Return the field ``workspace`` of the script's start record, which has the arguments of `audit.FileAudit`."""
        places = {**self.plan.places, **dict.fromkeys(self._aliases.values() if self.prefix else (), False)}
        view = {"root": self.prefix, "project": self.plan.snapshot.project, "hidden": self.plan.hidden}
        log = os.path.join(self.locate("control"), LOG_FILE)
        return json.dumps(view | {"places": places, "trial": self.trial, "log": log})

    def list_variables(self) -> dict[str, str]:
        """Return what has to change in the script's environment."""
        paths = {name: x for name, x in os.environ.items() if self.trial and self.prefix and os.path.isabs(x)}
        variables = {name: self.lead(x) for name, x in paths.items() if os.path.realpath(x) in self.plan.seeds}
        variables |= {"PWD": self.current} | ({"HOME": self.lead(os.path.expanduser("~"))} if self.prefix else {})
        return variables | ({"TMPDIR": self.locate(TEMPORARY)} if TEMPORARY in self._aliases else {})

    def enter(self) -> None:
        """Confine this process, which must have one thread and is about to run the script. Raises OSError."""
        plan = self.plan
        if isinstance(plan.view, overlay.OverlayMounts):
            plan.view.enter(self.root, str(self.folder / WORK), self._aliases)
            return
        os.chdir(self.current)
        if plan.level == "landlock":
            own = [path for path in plan.places if plan.places[path]]
            # A cache has to take new files beside one of which the view has a copy.
            holes = [x for x in own if x not in self.stamps or is_own(plan.places, os.path.dirname(x))]
            holes = [x for x in holes if os.path.exists(x) and not is_within(x, SHARED_MEMORY)]  # semaphores need it
            others = [x for path in plan.places.keys() - own for x in iter_parts_without(path, holes)]
            landlock.restrict_writes([self.root, *self._aliases.values(), *others])

    def close(self) -> None:
        """Move what the script has left outside into the workspace's folder."""
        if temporary := self._aliases.get(TEMPORARY):
            for entry in (x for x in list(iter_entries(temporary)) if not x.is_symlink()):
                with contextlib.suppress(OSError):  # a socket
                    (self.folder / TEMPORARY).mkdir(exist_ok=True)
                    shutil.move(entry, self.folder / TEMPORARY)
            remove_tree(temporary)
