"""What a command reads from a script before it starts that: whether it is valid, and which launcher it needs."""

import ast
import codecs
import contextlib
import functools
import re
import traceback
import warnings
from collections.abc import Iterable, Iterator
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

_DIVIDES_CPUS = re.compile(r"sched_setaffinity|cpu_affinity|taskset|numactl")
_STARTS_GROUP = {"init_process_group", "init_device_mesh"}
_DISTRIBUTING_LIBRARIES = {"accelerate", "lightning", "pytorch_lightning", "transformers"}
_JOINS = re.compile(r"manyhands\.(join|train|integrations|scripts\.user_loop)\b")
_PACKAGE = "manyhands"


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
    """The code of a script or a module, with the user's modules that it imports."""

    def __init__(self, name: str | Path, *, is_module: bool = False) -> None:
        self.name = name
        found = find_modules([*str(name).split("."), "__main__"], list_own_roots()) if is_module else [Path(name)]
        #: The files that run first; none for an installed module.
        self.mains = [path.resolve() for path in found if path.is_file()]
        files = list(self.mains)
        added = [folder for file in files for folder in _iter_added_folders(file)]
        names = set(follow_imports(files, [*(x.parent for x in files), *list_own_roots(), *added], MAX_MODULES))
        self._names = names | ({str(name).partition(".")[0]} if is_module else set())
        self._nodes = [node for file in files for node in ast.walk(parse_file(file))]

    @functools.cached_property
    def is_for_torchrun(self) -> bool:
        """Whether it has no use for `mh.join`. Libraries start DDP as soon as they find torchrun's variables.

        A wrong answer is noticed when the script joins, starts a process group, or trains without either.
        """
        if self._names.isdisjoint(list_own_packages()):
            return True
        if not self.starts_group:
            return False
        own = OwnNames(self._nodes)
        return not any(map(_JOINS.match, (*own.imported, *map(own.resolve, self._nodes))))

    @property
    def starts_group(self) -> bool:
        """Whether it names a function that starts a process group."""
        return not _STARTS_GROUP.isdisjoint(map(get_identifier, self._nodes))

    @property
    def may_distribute(self) -> bool:
        """Whether it may divide its work when it finds torchrun's variables."""
        return self.is_for_torchrun and (self.starts_group or not self._names.isdisjoint(_DISTRIBUTING_LIBRARIES))

    @property
    def places_itself(self) -> bool:
        """Whether it may divide the CPUs among its ranks, for which each has to see all of them."""
        docstrings = {
            node.value for node in self._nodes if isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant)
        }
        return any(_divides_cpus(node) for node in self._nodes if node not in docstrings) and not is_binding_requested()


def _iter_added_folders(file: Path) -> Iterator[Path]:
    """Yield the folders that a file adds to `sys.path`. One that it computes is taken to be the one above its own."""
    for node in ast.walk(parse_file(file)):
        match node:
            case ast.Call(func=ast.Attribute(value=owner, attr="append" | "insert"), args=[*_, folder]):
                if ast.unparse(owner) == "sys.path":
                    yield Path(str(folder.value)).resolve() if isinstance(folder, ast.Constant) else file.parent.parent


def _divides_cpus(node: ast.AST) -> bool:
    match node:
        case ast.Call(func=ast.Name(id="len"), args=[ast.Call(func=function)]):
            return get_identifier(function) == "sched_getaffinity"
        case ast.Constant(value=str(text)):  # such as a shell's command
            return bool(_DIVIDES_CPUS.search(text))
    return bool(_DIVIDES_CPUS.search(get_identifier(node)))


def parse_file(file: Path) -> ast.Module:
    """Return a file's syntax tree. It is empty if the file is unreadable or invalid, which Python reports by itself."""
    with warnings.catch_warnings(action="ignore"), contextlib.suppress(OSError, SyntaxError, ValueError):
        return ast.parse(file.read_bytes())
    return ast.Module([], [])


def get_identifier(node: ast.AST) -> str:
    """Return the name that a node reads or imports, without what qualifies it; nothing for any other node."""
    match node:
        case ast.Name(id=name) | ast.Attribute(attr=name) | ast.alias(name=name):
            return name
    return ""


class OwnNames:
    """The names for manyhands and its members in the ``nodes`` of several modules, which may pass them on."""

    def __init__(self, nodes: Iterable[ast.AST]) -> None:
        #: The full names of the modules and members that they bind to a name.
        self.imported: set[str] = set()
        self._aliases = {"mh": _PACKAGE, _PACKAGE: _PACKAGE}
        assignments = []
        for node in nodes:
            match node:
                case ast.Import(names=names):
                    for x in names:
                        self._add(x.asname or x.name, x.name)
                case ast.ImportFrom(module=str(module), level=0, names=[ast.alias(name="*")]):
                    self._add("*", module)
                    self._aliases |= {x: f"{module}.{x}" for x in ("join", "train", "Plan") if module == _PACKAGE}
                case ast.ImportFrom(module=str(module), level=0, names=names):
                    for x in names:
                        self._add(x.asname or x.name, f"{module}.{x.name}")
                case (
                    ast.Assign(targets=[*_, target], value=value)
                    | ast.AnnAssign(target=target, value=ast.expr() as value)
                ):
                    assignments.append((get_identifier(target), value))
        for name, value in assignments:
            self._add(name, self.resolve(value))

    def _add(self, name: str, full_name: str) -> None:
        if name and full_name.partition(".")[0] == _PACKAGE:
            self._aliases[name] = full_name
            self.imported.add(full_name)

    def resolve(self, node: ast.AST) -> str:
        """Return the full name of an expression, such as ``manyhands.join``; nothing unless it is part of manyhands."""
        match node:
            case ast.Name(id=name):
                return self._aliases.get(name, "")
            case (
                ast.Attribute(value=owner, attr=name)
                | ast.Call(func=ast.Name(id="getattr"), args=[owner, ast.Constant(value=str(name)), *_])
            ):
                if prefix := self.resolve(owner):
                    return f"{prefix}.{name}"
                return _PACKAGE if self._aliases.get(name) == _PACKAGE else ""
            case ast.Call(func=function, args=[ast.Constant(value=str(name))]):
                if get_identifier(function) in ("import_module", "__import__") and name.partition(".")[0] == _PACKAGE:
                    return name
        return ""
