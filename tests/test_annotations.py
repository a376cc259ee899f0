"""`inspect.signature` works on each function of the library.

It evaluates the annotations, unless their module keeps them as text with ``from __future__ import annotations``.
"""

import ast
import importlib
import subprocess
import sys
import typing

import pytest

from tests.test_source import FILES, SOURCE
from tests.waiting import HANG_GUARD_S

#: A module that imports one of these is checked only where that library is installed.
EXTRAS = {"accelerate", "lightning", "ray", "timm", "torchvision", "transformers", "triton"}


def list_failing_annotations(text, names):
    """Return the annotations of parameters and results that a module's names do not suffice for, by line."""
    nodes = list(ast.walk(ast.parse(text)))
    parameters = [x for node in nodes for x in getattr(node, "type_params", ())]
    names = names | {x.name: getattr(typing, type(x).__name__)(x.name) for x in parameters}
    failures = []
    for node in nodes:
        if annotation := node.annotation if isinstance(node, ast.arg) else getattr(node, "returns", None):
            try:
                eval(f"[{ast.unparse(annotation)}]", names)
            except Exception as error:
                failures.append(f"{annotation.lineno}: {type(error).__name__}")
    return failures


def check_library():
    failures = []
    for path in FILES:
        text = path.read_text(encoding="utf-8")
        if "from __future__ import annotations" in text or path.stem == "__main__":
            continue
        name = ".".join(path.relative_to(SOURCE).with_suffix("").parts).removesuffix(".__init__")
        try:
            module = importlib.import_module(name)
        except ModuleNotFoundError as error:
            if error.name.partition(".")[0] not in EXTRAS:
                raise
            continue
        failures += [f"{path}:{failure}" for failure in list_failing_annotations(text, vars(module))]
    sys.exit("\n".join(failures) or None)


@pytest.mark.wide
def test_all_annotations_of_signatures_can_be_evaluated():
    command = [sys.executable, "-c", f"import {__name__} as test; test.check_library()"]
    done = subprocess.run(command, cwd=SOURCE.parent, capture_output=True, text=True, timeout=HANG_GUARD_S)
    assert done.returncode == 0, done.stderr


@pytest.mark.parametrize(
    ("text", "failures"),
    [
        ("def f(x: OnlyForTypeCheckers): ...", ["1: NameError"]),
        ("def f():\n    def g() -> int[str]: ...", ["2: TypeError"]),
        ("def f[T, *S](x: T | None, *y: *S) -> 'Text': ...", []),
    ],
)
def test_annotations_that_cannot_be_evaluated_are_found(text, failures):
    assert list_failing_annotations(text, {}) == failures
