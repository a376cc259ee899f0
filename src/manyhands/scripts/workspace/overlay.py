"""Mounts overlays on the user's folders in a mount namespace, and makes all other disks read-only there.

With a user namespace around it, that needs no privileges (Linux 5.13). The upper layer of an overlay is the same path
below the view's root. The numbers are those of ``linux/sched.h`` and ``linux/mount.h``.
"""

import contextlib
import os
import re
import stat
import struct
import subprocess
import sys
import tempfile
from collections.abc import Collection, Iterable, Mapping
from pathlib import Path

from manyhands.scripts.workspace.libc import call_libc, require_libc
from manyhands.scripts.workspace.paths import find_existing, is_own, is_within, is_within_any, iter_parents
from manyhands.scripts.workspace.places import SHARED_MEMORY, iter_parts_without
from manyhands.scripts.workspace.snapshot import ProjectSnapshot, is_foreign
from manyhands.scripts.workspace.written import remove_tree

#: With the value 0, workspaces are copies even where an overlay works.
VARIABLE = "MANYHANDS_OVERLAY"
_NEW_MOUNTS, _NEW_USER = 0x20000, 0x10000000
_BIND, _RECURSIVE, _SLAVE = 0x1000, 0x4000, 0x80000
_SET_MOUNT_ATTRIBUTES, _AT_CURRENT, _AT_RECURSIVE, _READ_ONLY = 442, -100, 0x8000, 1
#: One of these is covered with real folders that the script needs, so that no ``rm -rf`` of its own comes across them.
_UNUSED_FOLDERS = "/sys/kernel/debug", "/sys/power", "/sys/firmware"


def list_mounts() -> dict[str, bool]:
    """Return each mount point, and whether it is writable."""
    rows = (line.split() for line in Path("/proc/self/mountinfo").read_bytes().splitlines())
    return {
        os.fsdecode(re.sub(rb"\\([0-7]{3})", lambda code: bytes([int(code[1], 8)]), row[4])): row[5].startswith(b"rw")
        for row in rows
    }


def get_alias(name: str) -> str:
    """Return the path at which the script finds one of the ``aliases`` of `OverlayMounts.enter`."""
    return os.path.join(next(filter(os.path.isdir, _UNUSED_FOLDERS), _UNUSED_FOLDERS[-1]), name)


class OverlayMounts:
    """Covers the own ``places``, and the ``seeds`` that a script is likely to write to, with few and large overlays.

    The folder ``hidden`` appears empty.
    """

    def __init__(
        self, snapshot: ProjectSnapshot, places: Mapping[str, bool], seeds: Iterable[str], hidden: str
    ) -> None:
        if any(places[x] and is_within(x, SHARED_MEMORY) and not os.path.isdir(x) for x in places):
            places = {**places, SHARED_MEMORY: True}  # although semaphores and a loader's batches then lie on a disk
        self._places = places
        self._current = current = snapshot.current
        self._hidden = hidden
        own = [path for path in places if places[path] and os.path.exists(path)]
        seeds = [x for x in {current, *own, *map(find_existing, seeds)} if is_own(places, x)]
        # Without privileges, the kernel rejects an overlay that would uncover what lies under another mount.
        divided = {os.sep, *(parent for point in list_mounts() for parent in iter_parents(point))}
        tops = {self._climb(x, divided) for x in seeds if x not in divided}
        single = {x for x in tops if not os.path.isdir(x)}  # files in a place of another kind, each a mount of its own
        tops -= single
        #: What the script writes there goes to the view.
        self.areas = [x for x in tops if tops.isdisjoint(iter_parents(x))]
        self._binds = [x for x in own if not is_within_any(x, self.areas)]
        holes = set(own) - single
        for path in (x for x in places if not places[x]):
            self._binds += iter_parts_without(path, holes) if is_within_any(path, self.areas) else [path]
        self._binds += single
        self.areas += single.intersection(snapshot.files)
        # The kernel cannot copy up another user's folder, so the view begins with those that lead to a seed.
        self._folders = {x if os.path.isdir(x) else os.path.dirname(x) for x in seeds if is_within_any(x, self.areas)}

    def _climb(self, path: str, divided: Collection[str]) -> str:
        while (parent := os.path.dirname(path)) not in divided and is_own(self._places, parent):
            path = parent
        return path

    def build(self, root: str, masked: Collection[str] = ()) -> None:
        """Make the folders of a view, in which the ``masked`` files are missing."""
        for folder in {*self._folders, *map(os.path.dirname, masked)}:
            os.makedirs(root + folder, exist_ok=True)
        for path in masked:
            os.mknod(root + path, stat.S_IFCHR, 0)  # which marks a removed file
        if is_within_any(self._hidden, self.areas) and self._hidden not in self._binds:
            for folder in self._hidden, *(x for x in self._binds if is_within(x, self._hidden)):
                os.makedirs(root + folder, exist_ok=True)
            os.setxattr(root + self._hidden, "user.overlay.opaque", b"y")

    def enter(self, root: str, work: str, aliases: Mapping[str, str]) -> None:
        """Move this process, which must have one thread, into a namespace with the mounts. Raises OSError."""
        _unshare()
        before = list_mounts()
        # Mounts hide the paths of later ones, and options cannot spell every path.
        sources = {x: _hold(x) for x in (*self._binds, *aliases.values()) if os.path.exists(x)}
        layers = {area: _hold_layers(area, root, work) for area in self.areas}
        overlays: list[str] = []
        for path in sorted({*self.areas, *self._binds}):
            if path in layers and self._try_overlay(path, layers[path]):
                overlays.append(path)
            elif path in layers or (path in sources and (path not in before or is_within_any(path, overlays))):
                require_libc("mount", sources.get(path, path), path, 0, _BIND | _RECURSIVE, 0)
        writable = {point for point in list_mounts() if not is_own(self._places, point)}
        writable = {x for x in writable if next((before[y] for y in (x, *iter_parents(x)) if y in before), True)}
        _set_read_only(os.sep, True)
        for path in *writable, *overlays:
            with contextlib.suppress(OSError):  # it is hidden
                _set_read_only(path, False)
        if aliases:
            require_libc("mount", "tmpfs", os.path.dirname(get_alias("")), "tmpfs", 0, 0)
        for name, path in aliases.items():
            os.mkdir(alias := get_alias(name))
            require_libc("mount", sources[path], alias, 0, _BIND | _RECURSIVE, 0)
            _set_read_only(alias, False)
        os.chdir(self._current)

    def _try_overlay(self, area: str, layers: Mapping[str, str]) -> bool:
        """Mount an overlay, or the copy of a single file. If that fails away from the project, it stays read-only."""
        try:
            if os.path.isdir(area):
                options = "".join(f"{name}={path}," for name, path in layers.items())
                # Without `volatile`, the end of each trial would sync the whole disk.
                require_libc("mount", "overlay", area, "overlay", 0, f"{options}userxattr,volatile,index=off")
                os.chmod(f"{layers['workdir']}/work", 0o700)  # or the user could not remove what a killed sweep leaves
            else:
                require_libc("mount", layers["upperdir"], area, 0, _BIND, 0)
        except OSError:
            if is_within(self._current, area):
                raise
            return False
        return True

    def find_obstacle(self, folder: str) -> str:
        """Return why views in a folder cannot be overlays, or nothing. It tries one in a child process."""
        if not is_within_any(self._current, self.areas):
            return "another disk is mounted inside the current folder"
        if is_foreign(self._current):
            return "the current folder belongs to another user or group"
        probe = tempfile.mkdtemp(prefix=".probe-", dir=folder)
        try:
            os.setxattr(probe, "user.manyhands", b"")  # in which an overlay notes the folders that are replaced
            self.build(root := f"{probe}/view")
            subprocess.run(["/bin/sh", "-c", ":"], preexec_fn=lambda: self.enter(root, probe, {"probe": probe}))
        except OSError:
            return f"the file system of {folder} cannot hold an overlay"
        except subprocess.SubprocessError:
            return "this system allows no overlay in a user namespace"
        finally:
            remove_tree(probe)
        return ""


def is_wanted() -> bool:
    """Return whether an overlay is worth trying."""
    return sys.platform == "linux" and os.environ.get(VARIABLE) != "0" and os.path.exists("/proc/self/mountinfo")


def join_namespace(pid: int) -> None:
    """Move this process into the mounts of another that has called `OverlayMounts.enter`. Raises OSError."""
    current = os.getcwd()
    handles = {kind: os.open(f"/proc/{pid}/ns/{kind}", os.O_RDONLY) for kind in ("user", "mnt")}
    for kind, handle in handles.items():
        if kind == "mnt" or not os.path.samestat(os.fstat(handle), os.stat("/proc/self/ns/user")):
            require_libc("setns", handle, 0)
    os.chdir(current)


def _unshare() -> None:
    """Enter a mount namespace, and a user namespace with the same ids unless this process is privileged."""
    user, group = os.geteuid(), os.getegid()
    if call_libc("unshare", _NEW_MOUNTS):
        require_libc("unshare", _NEW_USER | _NEW_MOUNTS)
        for name, text in ("setgroups", "deny"), ("uid_map", f"{user} {user} 1"), ("gid_map", f"{group} {group} 1"):
            Path("/proc/self", name).write_text(text)
    require_libc("mount", 0, os.sep, 0, _RECURSIVE | _SLAVE, 0)


def _hold(path: str) -> str:
    """Return a path that means the same file until this process runs another program."""
    return f"/proc/self/fd/{os.open(path, os.O_PATH)}"


def _hold_layers(area: str, root: str, work: str) -> dict[str, str]:
    layers = {"lowerdir": area, "upperdir": root + area, "workdir": tempfile.mkdtemp(dir=work)}
    return {name: _hold(path) for name, path in layers.items()}


def _set_read_only(path: str, is_on: bool) -> None:
    """Make a mount and all below it read-only, or a single one writable."""
    change = struct.pack("=QQQQ", _READ_ONLY * is_on, _READ_ONLY * (not is_on), 0, 0)
    require_libc("syscall", _SET_MOUNT_ATTRIBUTES, _AT_CURRENT, path, _AT_RECURSIVE * is_on, change, len(change))
