"""The stable API is complete, and type checkers see the same names as the interpreter."""

import ast
import importlib
import inspect
from pathlib import Path

import pytest

import manyhands as mh
from manyhands.communication.compression import compressors
from manyhands.parallel.partitions import cut_strategies
from manyhands.strategies import strategies

MODULES = [mh, *filter(inspect.ismodule, (getattr(mh, name) for name in mh.__all__))]


def find_typed_exports(module):
    """Return the objects that a module exports to type checkers by ``import name as name``."""
    tree = ast.parse(Path(module.__file__).read_text(encoding="utf-8"))
    return {
        alias.name: getattr(importlib.import_module(node.module), alias.name)
        for node in ast.walk(tree)
        if isinstance(node, ast.ImportFrom)
        for alias in node.names
        if alias.asname == alias.name
    }


@pytest.mark.parametrize("module", MODULES, ids=lambda module: module.__name__)
def test_star_import_gives_exactly_all(module):
    namespace = {}
    exec(f"from {module.__name__} import *", namespace)
    assert sorted(namespace.keys() - {"__builtins__"}) == sorted(module.__all__)


@pytest.mark.parametrize("module", [mh, mh.strategies, mh.compressors, mh.operators, mh.data], ids=lambda m: m.__name__)
def test_type_checkers_see_the_lazy_exports(module):
    exports = {name: getattr(module, name) for name in module.__all__ if name != "__version__"}
    assert find_typed_exports(module) == exports
    assert set(exports) <= set(dir(module))


@pytest.mark.parametrize(
    ("module", "registries"), [(mh.strategies, [strategies, cut_strategies]), (mh.compressors, [compressors])]
)
def test_every_registered_class_is_exported(module, registries):
    classes = {registry.load(name) for registry in registries for name in registry}
    assert {getattr(module, name) for name in module.__all__} == classes


@pytest.mark.parametrize("name", ["train", "predict", "simulate", "search", "scale", "calibrate"])
def test_result_types_are_exported(name):
    annotation = inspect.signature(getattr(mh, name)).return_annotation
    assert getattr(annotation, "__name__", annotation) in mh.__all__


def test_errors_exports_all_its_exceptions():
    exceptions = {name for name, x in vars(mh.errors).items() if inspect.isclass(x) and issubclass(x, Exception)}
    assert exceptions <= set(mh.errors.__all__)


def test_unknown_name_raises_attribute_error():
    with pytest.raises(AttributeError, match="has no attribute 'Lokal'"):
        _ = mh.strategies.Lokal
