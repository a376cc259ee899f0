"""Show manyhands the standard library of macOS: what it lacks is blocked, and little else is imitated.

Only imports made by manyhands see the difference, because torch and Python itself are still those for Linux. As
``sitecustomize`` this reaches workers, too. It finds uses of what is missing; it cannot show that a real system works.
"""

import builtins
import fcntl
import fnmatch
import multiprocessing
import os
import sys
from pathlib import Path

LINUX_ONLY = "os.memfd_create os.MFD_* os.sched_?etaffinity os.O_PATH os.pidfd_open os.posix_fa* os.fdatasync"
F_GETPATH = 50


def make_environment(folder):
    """Return the variables with which a new Python pretends."""
    (folder / "sitecustomize.py").write_text(f"{Path(__file__).read_text()}\npretend()\n")
    return os.environ | {"PYTHONPATH": os.pathsep.join([str(folder), *sys.path]), "HOME": str(folder)}


def control_file(fd, command, *arguments, readlink=os.readlink):
    if command == F_GETPATH:
        return readlink(b"/proc/self/fd/%d" % fd).ljust(len(arguments[0]), b"\0")
    return fcntl.fcntl(fd, command, *arguments)


def read_link(path, readlink=os.readlink, **options):
    if str(path).startswith("/proc/"):
        raise FileNotFoundError(f"macOS has no {path}")
    return readlink(path, **options)


def fork(real_fork=os.fork):
    assert "torch" not in sys.modules, "macOS may abort this child"
    return real_fork()


def pretend():
    """From now on, manyhands finds macOS."""
    lacking, changed = LINUX_ONLY.split(), {"sys.platform": "darwin"}
    changed |= {"fcntl.F_GETPATH": F_GETPATH, "fcntl.fcntl": control_file, "os.readlink": read_link}
    os.fork = fork
    multiprocessing.context._default_context._default_context = multiprocessing.get_context("spawn")
    viewed = {name.rpartition(".")[0] for name in (*lacking, *changed)}
    real_import = builtins.__import__

    def view(module):
        class View:
            def __getattribute__(self, name):
                full_name = f"{module.__name__}.{name}"
                if any(fnmatch.fnmatchcase(full_name, pattern) for pattern in lacking):
                    raise AttributeError(f"macOS has no {full_name}")
                return changed.get(full_name) or getattr(module, name)

        if module.__name__ not in viewed:
            return module
        result = View()
        result.__dict__ = vars(module)  # so that a patch finds and changes the real module's functions
        return result

    def importing(name, globals=None, locals=None, fromlist=(), level=0):
        if not str((globals or {}).get("__name__")).startswith("manyhands"):
            return real_import(name, globals, locals, fromlist, level)
        return view(real_import(name, globals, locals, fromlist, level))

    builtins.__import__ = importing
