"""Runs before each script that a command starts: installs the package `hook`, and removes its own traces.

This Python may lack manyhands, or have another one. So it loads that package's modules by their paths, under a name of
its own. That is also quicker than searching for them.
"""

import os
import sys

TYPE_CHECKING = False
if TYPE_CHECKING:
    from importlib.machinery import ModuleSpec, SourceFileLoader
    from typing import Any
else:  # the same classes, without importing a library
    from _frozen_importlib import ModuleSpec
    from _frozen_importlib_external import SourceFileLoader

#: Each imports only those before it.
_MODULES = "variables", "imports", "report", "role", "process"


def _load_process(folder: str) -> "Any":
    names = [f"_manyhands_hook.{name}" for name in _MODULES]
    for name in names:
        loader = SourceFileLoader(name, os.path.join(folder, f"{name.partition('.')[2]}.py"))
        module = sys.modules[name] = type(sys)(name)
        module.__spec__ = ModuleSpec(name, loader)
        loader.exec_module(module)
    for name in names:
        del sys.modules[name]
    return module.ScriptProcess()


if __name__ == "sitecustomize":
    _own_folder = os.path.dirname(__file__)
    sys.path[:] = [entry for entry in sys.path if entry != _own_folder]
    sys.path_importer_cache.pop(_own_folder, None)
    _process = _load_process(os.path.join(os.path.dirname(_own_folder), "hook"))
    _process.install()
    del sys.modules[__name__]
    try:
        __import__(__name__)  # the user's own; Python expects the ImportError if there is none
    finally:
        _process.role.await_script()
