"""Starts the real ``python script.py`` with a start-up hook, so nothing of the interpreter has to be emulated."""

from __future__ import annotations

import importlib.util
import os
import sys
from collections.abc import Sequence
from importlib.machinery import PathFinder
from pathlib import Path

from manyhands._internal.files import check_regular
from manyhands._internal.host import system
from manyhands.autostart.startup import sitecustomize
from manyhands.errors import BadInput


def check_program(name: str, *, is_module: bool) -> None:
    """Raise `BadInput` unless Python will find a module, or a script, folder or zip file. This runs none of it."""
    if is_module:
        _check_module(name)
    elif not os.path.exists(name):
        raise BadInput(f"There is no script {name}. Name a Python file, or a module after -m.")
    elif not os.access(name, os.R_OK):
        raise BadInput(f"The script {name} cannot be read: Permission denied.")
    elif name.endswith(".ipynb"):
        raise BadInput(f"{name} is a notebook. Call mh.accelerate() in its first cell instead.")
    elif (os.path.isdir(name) or name.endswith((".zip", ".pyz"))) and not _has_main([name]):
        raise BadInput(f"{name} has no __main__.py. Name a Python file, or a module after -m.")


def _has_main(folders: Sequence[str]) -> bool:
    return PathFinder.find_spec("__main__", [os.path.abspath(folder) for folder in folders]) is not None


def _check_module(name: str) -> None:
    first, *rest = name.split(".")
    sys.path.insert(0, os.getcwd())
    try:
        spec = importlib.util.find_spec(first) if first not in ("", "__main__") else None
        for part in rest:
            spec = spec and PathFinder.find_spec(part, list(spec.submodule_search_locations or ()))
        if spec is None:
            hint = "Name a script without -m." if name.endswith(".py") else f"Install it for {sys.executable}."
            raise BadInput(f"There is no module {name}. {hint}")
        if (folders := spec.submodule_search_locations) and not _has_main(folders):
            raise BadInput(f"The package {name} has no __main__.py. Name one of its modules.")
    finally:
        del sys.path[0]


def create_report_file(path: Path, command: Sequence[str]) -> Path:
    """Create or empty the file, so that a killed script leaves no older report, and return its absolute path."""
    try:
        check_regular(path)
        named = [word for word in command if os.path.exists(word)]
        if os.path.realpath(path).endswith(".py") or (path.exists() and any(map(path.samefile, named))):
            raise BadInput(
                f"--report {path} would overwrite a script or its input. Name another file, such as report.json."
            )
        path.write_bytes(b"")
    except OSError as e:
        raise BadInput(f"--report {path} cannot be written: {e.strerror}.") from None
    return path.resolve()


def launch(command: Sequence[str], *, is_module: bool, is_quiet: bool, report: Path | None) -> int:
    """Replace this process by Python with an accelerated script. On Windows, wait for it and return its exit status."""
    variables = dict(os.environ)
    if (own_path := variables.get("PYTHONPATH")) is not None:
        variables[sitecustomize.PATH_VARIABLE] = own_path
    folder = os.path.dirname(os.path.abspath(sitecustomize.__file__))
    variables["PYTHONPATH"] = os.pathsep.join(filter(None, (folder, own_path)))
    variables[sitecustomize.QUIET_VARIABLE] = "1" * is_quiet
    variables[sitecustomize.REPORT_VARIABLE] = str(report or "")
    options = ["-m"] if is_module else ["--"] * command[0].startswith("-")
    return system.replace_process([sys.executable, *options, *command], variables)
