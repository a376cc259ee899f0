"""What a command reads from a script before it starts that: whether it is valid, and which launcher it needs."""

from __future__ import annotations

import codecs
import functools
import os
import re
import traceback
import warnings
from importlib.machinery import SourceFileLoader
from pathlib import Path

from manyhands._internal.host.placement import is_binding_requested
from manyhands._internal.local_imports import (
    MAX_MODULES,
    find_modules,
    follow_imports,
    list_own_packages,
    list_own_roots,
)
from manyhands.errors import BadInput

_DIVIDES_CPUS = re.compile(rb"sched_setaffinity|cpu_affinity|taskset|numactl|len\((os\.)?sched_getaffinity")
_STARTS_GROUP = re.compile(rb"init_process_group|init_device_mesh")
_JOINS = re.compile(
    rb"\b(mh|manyhands)\.(join|train|integrations|\w+_loop)\b|from manyhands import[^#=]*\b(join|train)\b"
)


def check_script(script: Path) -> None:
    """Raise `BadInput` unless the path is a readable Python script with valid syntax."""
    if not script.is_file():
        raise BadInput(f"There is no script {script}. Name a Python file; options of manyhands stand before it.")
    if script.suffix == ".ipynb":
        raise BadInput(f"{script} is a notebook, but workers run a script. Make one: jupyter nbconvert --to script")
    try:
        if script.read_bytes().startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)):
            raise BadInput(f"The script {script} is saved as UTF-16, which Python does not read. Save it as UTF-8.")
        with warnings.catch_warnings(action="ignore"):  # they come again when it runs
            SourceFileLoader("__main__", str(script)).source_to_code(script.read_bytes(), script)
    except OSError as e:
        raise BadInput(f"The script {script} cannot be read: {e.strerror}.") from None
    except (SyntaxError, ValueError) as e:
        where = "".join(traceback.format_exception_only(e)).rstrip()
        raise BadInput(f"The script {script} is not valid Python:\n{where}") from None


class ScriptSource:
    """The text of a script or a module, with the user's modules that it imports."""

    def __init__(self, name: str | Path, *, is_module: bool = False) -> None:
        self.name = name
        found = find_modules([*str(name).split("."), "__main__"], list_own_roots()) if is_module else [Path(name)]
        #: The files that run first; none for an installed module.
        self.mains = [path.resolve() for path in found if path.is_file()]
        files = list(self.mains)
        names = set(follow_imports(files, [*(x.parent for x in files), *list_own_roots()], MAX_MODULES))
        self._names = names | ({str(name).partition(".")[0]} if is_module else set())
        self._text = b"\n".join(file.read_bytes() for file in files if os.access(file, os.R_OK))

    @functools.cached_property
    def is_for_torchrun(self) -> bool:
        """Whether it has no use for `mh.join`. Libraries start DDP as soon as they find torchrun's variables."""
        if self._names.isdisjoint(list_own_packages()):
            return True
        return bool(_STARTS_GROUP.search(self._text)) and not _JOINS.search(self._text)

    @property
    def places_itself(self) -> bool:
        """Whether it may divide the CPUs among its ranks, for which each has to see all of them."""
        return bool(_DIVIDES_CPUS.search(self._text)) and not is_binding_requested()
