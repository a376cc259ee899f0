"""Show manyhands the standard library of macOS: what it lacks is blocked, and little else is imitated.

Only imports made by manyhands see the difference, because torch and Python itself are still those for Linux. As
``sitecustomize`` this reaches workers, too. It finds uses of what is missing; it cannot show that a real system works.
"""

import builtins
import fnmatch

LINUX_ONLY = "os.memfd_create os.MFD_* os.sched_?etaffinity os.O_PATH os.pidfd_open os.posix_fa* os.fdatasync"


def pretend():
    """From now on, manyhands finds macOS."""
    lacking, changed = LINUX_ONLY.split(), {"sys.platform": "darwin"}
    viewed = {name.rpartition(".")[0] for name in (*lacking, *changed)}
    real_import = builtins.__import__

    def view(module):
        class View:
            def __getattr__(self, name):
                full_name = f"{module.__name__}.{name}"
                if any(fnmatch.fnmatchcase(full_name, pattern) for pattern in lacking):
                    raise AttributeError(f"macOS has no {full_name}")
                return changed.get(full_name) or getattr(module, name)

            def __setattr__(self, name, value):
                setattr(module, name, value)

        return View() if module.__name__ in viewed else module

    def importing(name, globals=None, locals=None, fromlist=(), level=0):
        if not str((globals or {}).get("__name__")).startswith("manyhands"):
            return real_import(name, globals, locals, fromlist, level)
        return view(real_import(name, globals, locals, fromlist, level))

    builtins.__import__ = importing
