"""Every name of torch in the source exists in the installed version, also in code that no quick test reaches."""

import ast
import pkgutil
from pathlib import Path

import pytest

PACKAGE = Path(__file__).parents[2] / "src" / "manyhands"


def list_torch_names(path):
    """Return the dotted names of torch that a file imports or spells out."""
    nodes = list(ast.walk(ast.parse(path.read_text(encoding="utf-8"))))
    imported = {}
    for node in nodes:
        if isinstance(node, ast.Import | ast.ImportFrom):
            prefix = f"{node.module}." if isinstance(node, ast.ImportFrom) else ""
            imported |= {alias.asname or alias.name: prefix + alias.name for alias in node.names}

    def spell(node):
        if isinstance(node, ast.Attribute):
            return f"{spell(node.value)}.{node.attr}"
        return imported.get(node.id, "") if isinstance(node, ast.Name) else ""

    return {name for name in (*imported.values(), *map(spell, nodes)) if name.startswith("torch.")}


def is_defined(name):
    try:
        pkgutil.resolve_name(name)
    except AttributeError:
        return False
    return True


@pytest.mark.slow
@pytest.mark.timeout(300)  # it imports torch's compiler
def test_every_name_of_torch_exists():
    names = {name for path in PACKAGE.rglob("*.py") for name in list_torch_names(path)}
    assert "torch.nn.functional.linear" in names
    missing = {name for name in names if not is_defined(name)}
    assert {name for name in missing if "ProcessGroupNCCL" not in name} == set()  # only builds for CUDA have it
