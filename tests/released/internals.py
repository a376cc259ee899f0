"""Point an earlier release's tests to the places that internal names have today, so that their files can be imported.

Public modules are left alone, and so are the examples and the manual. An internal name that is gone becomes None, and
only the tests that use it fail.
"""

import ast
import contextlib
import functools
import pkgutil
import re
import subprocess
from pathlib import Path

import manyhands

SOURCE = Path(manyhands.__file__).resolve().parents[1]
PUBLIC = {"manyhands", "manyhands.integrations", *(f"manyhands.{name}" for name in manyhands.__all__)}


def name_module(path):
    return ".".join(Path(path).with_suffix("").parts).removeprefix("src.").removesuffix(".__init__")


@functools.cache
def exists(name):
    with contextlib.suppress(ImportError, AttributeError):
        pkgutil.resolve_name(name)
        return True
    return False


def list_moves(commit):
    """Return the present name of each module that has moved since a commit."""
    words = ["git", "diff", "-M30%", "-l0", "--name-status", "--diff-filter=R", commit, "--", "src/*.py"]
    lines = subprocess.check_output(words, cwd=SOURCE.parent, text=True, timeout=120).splitlines()
    moves = dict(map(name_module, line.split("\t")[1:]) for line in lines)
    return {old: new for old, new in moves.items() if old not in PUBLIC and not exists(old)}


@functools.cache
def index_definitions():
    homes = {}
    for path in sorted((SOURCE / "manyhands").rglob("*.py")):
        for name in re.findall(r"^(?:def |class )?(\w+)(?:[(:]| =)", path.read_text(encoding="utf-8"), re.MULTILINE):
            homes.setdefault(name, set()).add(name_module(path.relative_to(SOURCE)))
    return homes


def format_import(module, alias, moves):
    whole, homes = f"{module}.{alias.name}", index_definitions().get(alias.name, ())
    places = [moves.get(whole, whole), f"{moves.get(module, module)}.{alias.name}"]
    places += [f"{home}.{alias.name}" for home in homes if len(homes) == 1]
    place = places[0] if module in PUBLIC else next(filter(exists, places), None)
    bound = alias.asname or alias.name
    return f"{bound} = None" if place is None else "from {} import {} as {}".format(*place.rsplit(".", 1), bound)


def update_imports(folder, commit, replacements):
    """Rewrite the Python files in a folder. Their lines keep their numbers."""
    moves = list_moves(commit)
    moved = re.compile("|".join(rf"{re.escape(old)}\b" for old in sorted(moves, reverse=True)) or "(?!)")
    for path in folder.rglob("*.py"):
        text = path.read_text(encoding="utf-8")
        for old, new in replacements.items():
            text = text.replace(old, new)
        lines = text.split("\n")
        for node in ast.walk(ast.parse(text)):
            if isinstance(node, ast.ImportFrom) and re.match(r"manyhands\.(?!integrations)", node.module or ""):
                line = " " * node.col_offset + "; ".join(format_import(node.module, x, moves) for x in node.names)
                line += lines[node.end_lineno - 1].encode()[node.end_col_offset :].decode()
                lines[node.lineno - 1 : node.end_lineno] = [line, *[""] * (node.end_lineno - node.lineno)]
        path.write_text(moved.sub(lambda match: moves[match[0]], "\n".join(lines)), encoding="utf-8")
