"""Follow the imports of a user's code through the user's own modules, without running any of it."""

import ast
import contextlib
import importlib.metadata
import os
import re
import site
import sys
import warnings
from collections.abc import Iterator, Sequence
from pathlib import Path

#: Bounds the time of reading a script's imports in a large project. Modules near the script are read first.
MAX_MODULES = 200
#: The same where the modules are copied, to a host or for a trial, so that a missing one would matter.
MAX_COPIED_MODULES = 5000


def list_own_packages() -> set[str]:
    """Return the names whose import counts as one of manyhands: its own, and those of packages that require it."""
    return {"manyhands", *_list_dependent_packages()}


def list_own_roots() -> list[Path]:
    """Return the current folder, and those on the import path that belong to no installation."""
    installed = [Path(entry).resolve() for entry in (sys.prefix, sys.base_prefix, site.getusersitepackages())]
    folders = [Path(entry).resolve() for entry in sys.path]
    own = [folder for folder in folders if not any(map(folder.is_relative_to, installed))]
    return [Path.cwd(), *(folder for folder in own if folder.name not in ("site-packages", "dist-packages"))]


def follow_imports(files: list[Path], roots: Sequence[Path], limit: int) -> Iterator[str]:
    """Yield the top-level name of each absolute import in ``files``, and add the modules in ``roots`` that they run.

    The list grows to ``limit`` files at most. The modules of manyhands are left out.
    """
    for file in files:  # which grows
        for level, parts in _list_imports(file):
            if not level:
                yield parts[0]
            if level or parts[0] != "manyhands":
                for module in find_modules(parts, file.parents[level - 1 : level] if level else roots):
                    if module not in files and len(files) < limit:
                        files.append(module)


def _list_dependent_packages() -> Iterator[str]:
    """Yield the top-level import names of the installed distributions that always require manyhands."""
    for distribution in importlib.metadata.distributions():
        with contextlib.suppress(OSError, ValueError, TypeError):  # another package's damaged metadata
            if any(re.match(r"(?i)manyhands(?![\w.-])(?!.*\bextra\b)", line) for line in distribution.requires or ()):
                yield from (distribution.read_text("top_level.txt") or "").split()
                yield from (file.parts[0].removesuffix(".py") for file in distribution.files or ())


def _list_imports(file: Path) -> list[tuple[int, list[str]]]:
    """Return the number of leading dots and the parts of each name that a file imports."""
    try:
        with warnings.catch_warnings(action="ignore"):
            nodes = list(ast.walk(ast.parse(file.read_bytes())))
    except OSError, SyntaxError, ValueError:  # Python reports it if the module is really imported
        return []
    imports = [(0, name.name.split(".")) for node in nodes if isinstance(node, ast.Import) for name in node.names]
    for node in nodes:
        if isinstance(node, ast.ImportFrom):
            package = node.module.split(".") if node.module else []
            imports += [(node.level, [*package, name.name]) for name in node.names]
        match node:
            case ast.Call(
                func=ast.Name(id="import_module" | "__import__") | ast.Attribute(attr="import_module"),
                args=[ast.Constant(value=str(module))],
            ) if all(map(str.isidentifier, module.split("."))):
                imports.append((0, module.split(".")))
    return imports


def find_modules(parts: Sequence[str], roots: Sequence[Path]) -> Iterator[Path]:
    """Yield the files that an import runs. As in Python, a module or package hides those of later roots."""
    for root in roots:
        for end in range(1, len(parts) + 1):
            path = root.joinpath(*parts[:end])
            yield from filter(os.path.isfile, (path.with_suffix(".py"), path / "__init__.py"))
        if any(map(os.path.isfile, (root / f"{parts[0]}.py", root / parts[0] / "__init__.py"))):
            return
