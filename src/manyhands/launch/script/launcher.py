"""Starts the real ``python script.py`` or a command with a start-up hook, so nothing of either has to be emulated."""

import contextlib
import dataclasses
import importlib.util
import os
import re
import shutil
import sys
import tempfile
from collections.abc import Sequence
from importlib.machinery import PathFinder
from pathlib import Path

from manyhands._internal.files import check_regular
from manyhands._internal.host import placement, process_control, system
from manyhands._internal.own_files import check_replaceable
from manyhands.errors import BadInput
from manyhands.launch.script.record import StartRecord, format_cpus, format_pages

#: A word of Python's command line: switches, then perhaps an option that takes a value, and that value.
_PYTHON_OPTIONS = re.compile(r"-(?=\w)([^cmWX]*)([cmWX]?)(.*)", re.DOTALL)
#: Not passed on: -P would hide the script's modules, -i and -x concern the command itself, and -E and -S would turn the
#: hook off. `StartRecord.export` does what -E asks for.
_OWN_OPTIONS = "PixES"


def find_program(name: str) -> tuple[str, bool]:
    """Return the path for a name that may be a command on ``PATH``, and whether it is for this Python to run."""
    if os.path.exists(name):
        has_other_interpreter = os.path.isfile(name) and _is_executable(name) and not _is_python_file(name)
        return name, not has_other_interpreter
    if os.path.dirname(name) or (path := shutil.which(name)) is None:
        return name, True
    interpreter = _read_head(path).removeprefix(b"#!").partition(b"\n")[0].strip()
    # The interpreter of a virtual environment is a link, so its folder has to be the same, too.
    is_own = os.path.dirname(interpreter) == os.path.dirname(os.fsencode(sys.executable))
    return path, is_own and os.path.exists(interpreter) and os.path.samefile(interpreter, sys.executable)


def _read_head(path: str) -> bytes:
    with contextlib.suppress(OSError), open(path, "rb") as file:
        return file.read(4096)
    return b""


def _is_executable(path: str) -> bool:
    return path.lower().endswith((".exe", ".bat", ".cmd")) if system.IS_WINDOWS else os.access(path, os.X_OK)


def _is_python_file(path: str) -> bool:
    if path.endswith((".py", ".pyc", ".pyz", ".zip", ".ipynb")):
        return True
    if (head := _read_head(path)).startswith(b"#!"):
        return b"python" in head.partition(b"\n")[0]
    return not system.IS_WINDOWS and b"\0" not in head


def explain_other_environment() -> str:
    """Return a note if ``python`` would run a script in an active environment other than this one, as under pipx."""
    active = os.environ.get("VIRTUAL_ENV") or os.environ.get("CONDA_PREFIX")
    if not active or not os.path.isdir(active) or os.path.samefile(active, sys.prefix):
        return ""
    return (
        f"the script runs with the packages of {sys.prefix}, where manyhands is installed, and not with those of the "
        f"active environment {active}. To use that, install manyhands there and run `python -m manyhands accelerate`."
    )


def check_program(name: str, *, is_module: bool) -> None:
    """Raise `BadInput` unless Python will find a module, or a script, folder or zip file. This runs none of it."""
    if is_module:
        _check_module(name)
    elif not os.path.exists(name):
        raise BadInput(f"There is no script {name}. Name a Python file, a command, or a module after -m.")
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
        check_replaceable(path, "report", rb'\{\s*"(native_steps|comparison|obstacle)": ')
        path.write_bytes(b"")
    except OSError as e:
        raise BadInput(f"--report {path} cannot be written: {e.strerror}.") from None
    return path.resolve()


def launch(command: Sequence[str], *, is_module: bool, is_quiet: bool, report: Path | None) -> int:
    """Replace this process by Python with an accelerated script. On Windows, wait for it and return its exit status."""
    prints = "never" if is_quiet else "always"
    record = dataclasses.replace(make_record(), prints=prints, report=str(report or ""), pages=format_pages())
    words = [sys.executable, *list_python_words(command, is_module=is_module)]
    return process_control.replace_process(words, record.export(os.environ))


def list_python_words(command: Sequence[str], *, is_module: bool = False) -> list[str]:
    """Return what follows ``python`` to run a script or a module with its arguments."""
    return [*list_python_options(), *(["-m"] if is_module else ["--"] * command[0].startswith("-")), *command]


def list_python_options() -> list[str]:
    """Return the options on this interpreter's command line, for those that run a script in its place."""
    options, words = [], iter(sys.orig_argv[1:])
    for word in words:
        if word == "--check-hash-based-pycs":
            options += [word, next(words)]
            continue
        if not (parts := _PYTHON_OPTIONS.fullmatch(word)):
            break
        letters, last, value = parts.groups()
        options += [f"-{letter}" for letter in letters.replace("I", "s") if letter not in _OWN_OPTIONS]
        if last in ("c", "m"):
            break
        if last:
            options += [f"-{last}", value or next(words)]
    return options


def supervise(command: Sequence[str], *, is_quiet: bool, report: Path | None) -> int:
    """Run any program with all its Pythons accelerated, report on them, and return its exit status."""
    from manyhands.launch.script.hook.report import remove_folder

    record = make_record()
    try:
        status = process_control.run_in_foreground(
            [os.path.abspath(command[0]), *command[1:]], record.export(os.environ)
        )
    except OSError as e:
        raise BadInput(f"The command {command[0]} cannot be started: {e.strerror}.") from None
    else:
        report_children(record.folder, prints="never" if is_quiet else "always", path=str(report or ""))
    finally:
        remove_folder(record.folder)
    return status


def report_children(folder: str, *, prints: str, path: str = "") -> None:
    """Deliver the report of a command that has itself run no script."""
    from manyhands.engine.acceleration_report import AccelerationReport
    from manyhands.launch.script.hook.report import deliver_report
    from manyhands.launch.script.reports import format_reports

    nothing = AccelerationReport.from_dict({"obstacle": "the command has neither trained nor evaluated a model"})
    deliver_report(*format_reports(nothing, folder, prints=prints), path=path)


def make_record() -> StartRecord:
    """Return the record of an accelerated command, with a new folder for the reports of children.

    The user's launcher places its ranks, unless OpenMP would bind all of them to its own first CPU.
    """
    folder = ""
    with contextlib.suppress(OSError):  # without a temporary folder, children stay plain
        folder = tempfile.mkdtemp(prefix="manyhands-accelerate-")
    is_rank = not os.environ.keys().isdisjoint(("LOCAL_RANK", "MPI_LOCALRANKID", "OMPI_COMM_WORLD_LOCAL_RANK"))
    return StartRecord(folder=folder, cpus=format_cpus() if placement.is_binding_requested() and not is_rank else "")
