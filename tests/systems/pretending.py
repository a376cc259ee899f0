"""Show manyhands the standard library of macOS or Windows: what they lack is blocked, and little else is imitated.

Only imports made by manyhands see the difference, because torch and Python itself are still those for Linux. As
``sitecustomize`` this reaches workers, too. It finds uses of what is missing; it cannot show that a real system works.
"""

import builtins
import errno
import fcntl
import fnmatch
import os
import types

LINUX_ONLY = "os.memfd_create os.MFD_* os.sched_?etaffinity os.O_PATH os.pidfd_open os.posix_fa* os.fdatasync"
UNIX_ONLY = """
fcntl resource termios pwd grp os.fork os.register_at_fork os.killpg os.?etpg* os.get*uid os.pread* os.pwrite*
os.sysconf os.statvfs os.getloadavg os.sched_* os.uname os.nice os.O_NOFOLLOW os.O_CLOEXEC os.O_DIRECTORY os.fchmod
signal.pthread_* signal.SIGKILL signal.SIGHUP signal.SIGSTOP signal.SIGCONT signal.SIGTSTP signal.SIGTT* signal.SIGPIPE
signal.SIGUSR? socket.AF_UNIX mmap.MAP_* time.clock_gettime multiprocessing.reduction.DupFd
"""


def _open_no_folder(path, *args, **kwargs):
    if os.path.isdir(path):
        raise PermissionError(errno.EACCES, "Permission denied", path)
    return os.open(path, *args, **kwargs)


def pretend(system):
    """From now on, manyhands finds ``system``: darwin or win32."""
    lacking, changed = LINUX_ONLY.split(), {"sys.platform": system}
    if system == "win32":
        lacking += UNIX_ONLY.split()
        changed["os.open"] = _open_no_folder
    viewed = {name.rpartition(".")[0] for name in (*lacking, *changed)}
    real_import = builtins.__import__

    def view(module):
        class View:
            def __getattr__(self, name):
                full_name = f"{module.__name__}.{name}"
                if any(fnmatch.fnmatchcase(full_name, pattern) for pattern in lacking):
                    raise AttributeError(f"{system} has no {full_name}")
                return changed.get(full_name) or getattr(module, name)

            def __setattr__(self, name, value):
                setattr(module, name, value)

        return View() if module.__name__ in viewed else module

    def importing(name, globals=None, locals=None, fromlist=(), level=0):
        if not str((globals or {}).get("__name__")).startswith("manyhands"):
            return real_import(name, globals, locals, fromlist, level)
        if name in lacking:
            raise ModuleNotFoundError(f"{system} has no {name}")
        if (name, system) == ("msvcrt", "win32"):
            return types.SimpleNamespace(
                LK_NBLCK=fcntl.LOCK_EX | fcntl.LOCK_NB, locking=lambda fd, how, _: fcntl.flock(fd, how)
            )
        return view(real_import(name, globals, locals, fromlist, level))

    builtins.__import__ = importing
