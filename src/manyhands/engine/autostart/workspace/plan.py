"""Chooses how a script's writes are kept apart on this machine, and builds and enters its workspaces."""

import contextlib
import json
import os
import re
import tempfile
import time
from collections.abc import Mapping, Sequence
from pathlib import Path

from manyhands.engine.autostart.workspace import landlock, overlay
from manyhands.engine.autostart.workspace.copies import CopiedView
from manyhands.engine.autostart.workspace.paths import (
    COMMON,
    OWN,
    TEMPORARY,
    find_existing,
    find_kind,
    is_within,
    is_within_any,
    iter_parts_without,
)
from manyhands.engine.autostart.workspace.snapshot import ProjectSnapshot
from manyhands.engine.autostart.workspace.written import CONTROL, FILES, ROOT, WORK, Stamp, read_stamp, remove_tree

#: In the control folder: what `audit` logs.
LOG_FILE = "log"
#: How far the access time of a snapshot's copy precedes its modification. A later one shows that the script read it.
UNREAD_NS = 3 * 10**9
_PATH_IN_WORD = re.compile(r"""^(?:[\w.-]+=)?(/.*)|(?<=['"])(/[^'"]*)""", re.DOTALL)


class WorkspacePlan:
    """What all workspaces in the folder ``hidden`` have in common.

    Besides its own ``places``, a script may write near the ``seeds``. Unless it ``is_enforced``, it has neither
    an overlay nor Landlock.
    """

    def __init__(
        self,
        snapshot: ProjectSnapshot,
        places: Mapping[str, str],
        seeds: Sequence[str],
        *,
        hidden: str,
        is_enforced: bool = True,
    ) -> None:
        self.snapshot = snapshot
        self.places = dict(places)
        self.seeds = tuple(seeds)
        self.hidden = hidden
        #: Files that are written in place, with others beside them: databases, and files that do not exist yet.
        self.databases = [x for x, kind in places.items() if kind == COMMON and _may_be_database(x)]
        #: Why there is no overlay.
        self.obstacle = "this system has no overlays" if is_enforced else "--unprotected is given"
        self.view: overlay.OverlayMounts | CopiedView
        if is_enforced and overlay.is_wanted():
            self.view = overlay.OverlayMounts(
                {path: kind for path, kind in places.items() if path not in self.databases},
                [*seeds, *self.databases],
                current=snapshot.current,
                hidden=hidden,
                frozen=snapshot.files,
            )
            self.obstacle = self.view.find_obstacle(hidden)
        elif is_enforced and overlay.VARIABLE in os.environ:
            self.obstacle = f"{overlay.VARIABLE} is 0"
        self.level = "landlock" if is_enforced and landlock.is_available() else "none"
        if not self.obstacle:
            self.level = "overlay"
            return
        self.view = CopiedView(snapshot, places, seeds, hidden=hidden)
        if any(is_within_any(os.path.dirname(x), snapshot.roots) for x in self.databases):
            self.level = "none"  # Landlock could allow a database's journal only with all else in its folder


def _may_be_database(path: str) -> bool:
    if not os.path.isfile(path):
        return not os.path.exists(path)
    with contextlib.suppress(OSError), open(path, "rb") as file:
        return file.read(15) in (b"", b"SQLite format 3")
    return False


class Workspace:
    """One script's workspace in ``folder``. ``claims`` is a folder of all trials; a dry run has none."""

    def __init__(self, plan: WorkspacePlan, folder: Path, *, trial: str = "", claims: str = "") -> None:
        self.plan = plan
        self.folder = folder
        self.root = str(folder / ROOT)
        #: Of the copies that the view has begun with.
        self.stamps: dict[str, Stamp | None] = {}
        self.began_ns = time.time_ns()
        self.trial = trial
        self._temporary = ""
        self._aliases = {"control": str(folder / CONTROL), **({"claims": claims} if claims else {})}
        self._aliases |= {f"shared-{n}": os.path.dirname(path) for n, path in enumerate(plan.databases)}
        #: What precedes a real path in the script's view.
        self.prefix = "" if plan.level == "overlay" else self.root
        self.current = self.prefix + plan.snapshot.current

    def build(self) -> None:
        """Make the view, to whose current folder `FILES` leads."""
        plan, root = self.plan, self.root
        for name in CONTROL, WORK:
            (self.folder / name).mkdir()
        self.stamps = {path: read_stamp(root + path) for path in plan.view.build(root) or ()}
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
        is_divided = any(is_within(path, temporary) for path, kind in plan.places.items() if kind == OWN)
        if self.trial and plan.level == "landlock" and is_divided:  # then no file can be made directly in it
            self._temporary = tempfile.mkdtemp(prefix="trial-")

    def locate(self, name: str) -> str:
        """Return the path at which the script finds the real folder ``control`` or ``claims``."""
        return self._aliases[name] if self.prefix else overlay.get_alias(name)

    def lead(self, word: str) -> str:
        """Return an argument whose absolute paths to the script's own files lead into its view."""

        def replace(match: re.Match[str]) -> str:
            path = match[1] or match[2]
            known = find_existing(real := os.path.realpath(path))
            is_program = os.path.isfile(path) and os.access(path, os.X_OK) and real not in self.plan.snapshot.files
            is_own = find_kind(self.plan.places, real) == OWN and known != os.sep and not is_program
            is_in_view = real.startswith(self.plan.seeds) or os.path.exists(self.root + known)
            if not (is_own and is_in_view) or is_within(real, self.plan.hidden):
                return match[0]
            return match[0].removesuffix(path) + self.root + path

        return _PATH_IN_WORD.sub(replace, word) if self.prefix else word

    def describe(self) -> str:
        """Return the field ``workspace`` of the script's start record, which has the arguments of `audit.FileAudit`."""
        return json.dumps(
            {
                "trial": self.trial,
                "root": self.prefix,
                "project": self.plan.snapshot.project,
                "hidden": self.plan.hidden,
                "places": self.plan.places | dict.fromkeys(self._aliases.values() if self.prefix else (), COMMON),
                "log": os.path.join(self.locate("control"), LOG_FILE),
                "claims": self.locate("claims") if self.trial else "",
            }
        )

    def list_variables(self) -> dict[str, str]:
        """Return what has to change in the script's environment."""
        home = {"HOME": self.lead(os.path.expanduser("~"))} if self.prefix else {}
        return {"PWD": self.current, **home} | ({"TMPDIR": self._temporary} if self._temporary else {})

    def enter(self) -> None:
        """Confine this process, which must have one thread and is about to run the script. Raises OSError."""
        plan = self.plan
        if isinstance(plan.view, overlay.OverlayMounts):
            plan.view.enter(self.root, str(self.folder / WORK), self._aliases)
            return
        os.chdir(self.current)
        if plan.level == "landlock":
            own = [path for path, kind in plan.places.items() if kind == OWN]
            # A cache has to take new files beside one of which the view has a copy.
            holes = [x for x in own if x not in self.stamps or find_kind(plan.places, os.path.dirname(x)) != COMMON]
            others = [x for path in plan.places.keys() - own for x in iter_parts_without(path, holes)]
            temporary = [path for path, kind in plan.places.items() if kind == TEMPORARY]
            landlock.restrict_writes([self.root, *self._aliases.values(), *others], temporary)

    def close(self) -> None:
        """Remove what lies outside the workspace's folder."""
        if self._temporary:
            remove_tree(self._temporary)
