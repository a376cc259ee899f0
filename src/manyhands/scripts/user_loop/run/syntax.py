"""Finds the uses of manyhands in a project's parsed code, under whichever names it is imported."""

from __future__ import annotations

import ast
import contextlib
import warnings
from collections.abc import Iterable
from pathlib import Path

_PACKAGE = "manyhands"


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
