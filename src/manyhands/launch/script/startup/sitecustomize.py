"""Runs before each script that a command starts: installs the package `hook`, and removes its own traces.

This Python may lack manyhands, or have another one. So it loads that package by its path, under a name of its own.
"""

import os
import sys

_PACKAGE = "_manyhands_hook"

if __name__ == "sitecustomize":
    _own_folder = os.path.dirname(__file__)
    _hook_folder = os.path.join(os.path.dirname(_own_folder), "hook")
    sys.path[:] = [entry for entry in sys.path if entry != _own_folder]
    sys.modules[_PACKAGE] = type(sys)(_PACKAGE)
    sys.modules[_PACKAGE].__path__ = [_hook_folder]
    _process = __import__(f"{_PACKAGE}.process").process.ScriptProcess()
    for _name in [name for name in sys.modules if name.startswith(_PACKAGE)]:
        del sys.modules[_name]
    for _folder in _own_folder, _hook_folder:
        sys.path_importer_cache.pop(_folder, None)
    _process.install()
    del sys.modules[__name__]
    try:
        __import__(__name__)  # the user's own; Python expects the ImportError if there is none
    finally:
        _process.role.await_script()
