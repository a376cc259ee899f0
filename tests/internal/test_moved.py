"""Old import paths give the same objects as the new ones, and old arguments still work."""

import ast
import importlib
import pickle
import runpy
import subprocess
import sys
from pathlib import Path

import pytest
import torch

import manyhands
from manyhands._internal.moved import MOVED, MovedFinder, update_paths
from manyhands._internal.registry import import_object
from manyhands.parallel.interfaces import slice_samples

FILES = {
    "__init__.py": "",
    "api/__init__.py": "from shop.api.train import train",
    "api/train.py": "def train(): ...",
    "api/deep/__init__.py": "",
    "api/deep/leaf.py": "class Leaf: ...",
    "tools.py": "def renamed(): ...",
    "lazy.py": "def __getattr__(name):\n    if name == 'own':\n        return 1\n    raise AttributeError(name)",
}
TABLE = {
    "shop.oldest": "shop.verbs",
    "shop.verbs": "shop.api",
    "shop.verbs.helpers": "shop.tools",
    "shop.verbs.train:helper": "shop.verbs.helpers:renamed",
    "shop.lazy:Leaf": "shop.api.deep.leaf:Leaf",
    "shop.tools.part": "shop.tools",
    "shop:train": "shop.api:train",
}


@pytest.fixture
def shop(tmp_path, monkeypatch):
    """Import a package whose names have moved as `TABLE` says."""
    for name, text in FILES.items():
        file = tmp_path / "shop" / name
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(text)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(sys, "meta_path", list(sys.meta_path))
    package = importlib.import_module("shop")
    MovedFinder(TABLE).install()
    yield package
    for name in [name for name in sys.modules if name.partition(".")[0] == "shop"]:
        del sys.modules[name]


@pytest.mark.parametrize("old_first", [True, False])
@pytest.mark.parametrize(
    ("old", "new"),
    [
        ("shop.verbs", "shop.api"),
        ("shop.verbs.deep.leaf", "shop.api.deep.leaf"),
        ("shop.verbs.helpers", "shop.tools"),
        ("shop.oldest.helpers", "shop.tools"),
        ("shop.oldest.train", "shop.api.train"),
        ("shop.tools.part", "shop.tools"),
        ("shop.verbs.helpers.part", "shop.tools"),
    ],
)
def test_moved_module_is_the_same_object(shop, old, new, old_first):
    first, second = map(importlib.import_module, (old, new) if old_first else (new, old))
    assert first is second
    assert first.__name__ == first.__spec__.name == new


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ("shop.verbs.train:helper", "shop.tools:renamed"),
        ("shop.api.train:helper", "shop.tools:renamed"),
        ("shop.lazy:Leaf", "shop.api.deep.leaf:Leaf"),
        ("shop:train", "shop.api.train:train"),
    ],
)
def test_moved_name_is_the_same_object(shop, old, new):
    assert import_object(old) is import_object(new)


def test_moved_name_is_imported_on_first_use(shop):
    lazy = importlib.import_module("shop.lazy")
    assert lazy.own == 1
    assert not hasattr(lazy, "absent")
    assert "shop.api" not in sys.modules


def test_alias_does_not_replace_a_function_of_the_same_name(shop):
    module = importlib.import_module("shop.verbs.train")
    assert shop.api.train is module.train


def test_missing_module_is_reported_by_the_name_that_was_imported(shop):
    with pytest.raises(ModuleNotFoundError, match=r"'shop\.verbs\.absent'"):
        importlib.import_module("shop.verbs.absent")


def test_module_with_moved_names_is_serialized_by_name(shop):
    assert pickle.loads(pickle.dumps(shop)) is shop


def test_moved_module_is_still_an_attribute_of_its_package(shop):
    assert shop.verbs.helpers is importlib.import_module("shop.tools")


def test_moved_module_runs_as_a_program(shop, tmp_path):
    (tmp_path / "shop" / "tools.py").write_text("name = __name__")
    assert runpy.run_module("shop.verbs.helpers", run_name="__main__")["name"] == "__main__"


@pytest.mark.parametrize(
    ("stored", "expected"),
    [
        ("manyhands.optim.muon.Muon with momentum", "manyhands.tasks.optim.muon.Muon with momentum"),
        ("manyhands.optim.schedules:cosine(a=1)", "manyhands.tasks.optim.schedules:cosine(a=1)"),
        ("manyhands.tasks.optim.muon.Muon", "manyhands.tasks.optim.muon.Muon"),
        ("my.manyhands.optim.Own", "my.manyhands.optim.Own"),
    ],
)
def test_stored_text_gets_todays_paths(stored, expected):
    assert update_paths(stored) == expected


#: Importing the first starts a fork server's work; the others need an optional package.
NOT_IMPORTED = ("preload", "manyhands.integrations.", "recurrent_kernels", "transports.mpi.")


def test_every_line_of_the_table_resolves():
    for old, new in MOVED.items():
        if not any(part in new for part in NOT_IMPORTED):
            load = import_object if ":" in old else importlib.import_module
            assert load(old) is load(new), old


@pytest.mark.parametrize(
    "path",
    [
        "memory.fitting:fits",
        "memory.fitting:would_fit",
        "memory.footprint:footprint",
        "operations:count",
        "operators:measure",
        "operators:price",
    ],
)
def test_imports_of_the_first_manual_work(path):
    assert import_object(f"manyhands.modelling.{path}") is import_object(f"manyhands.costs.{path}")


def test_importing_the_package_loads_no_moved_module():
    code = "import sys; before = set(sys.modules); import manyhands\n"
    code += "assert not {'torch', 're', 'manyhands.planning'} & (sys.modules.keys() - before)"
    code += "; import manyhands.modelling; assert manyhands.modelling is manyhands.prediction"
    subprocess.run([sys.executable, "-c", code], check=True, timeout=30)


def test_rows_of_takes_its_bounds_by_either_name():
    x = torch.arange(5)
    for rows in (
        slice_samples(x, 0, 2),
        slice_samples(x, lo=0, hi=2),
        slice_samples(x, first=0, last=2),
        slice_samples(x, 0, last=2),
    ):
        assert rows.tolist() == [0, 1]
    with pytest.raises(TypeError, match="each bound once"):
        slice_samples(x, 0, 2, first=1)
    with pytest.raises(TypeError, match="each bound once"):
        slice_samples(x, 0)


@pytest.mark.parametrize("stub", sorted(Path(manyhands.__file__).parent.glob("*.pyi")), ids=lambda path: path.stem)
def test_a_stub_shows_type_checkers_the_module_that_its_path_imports(stub):
    (statement,) = ast.parse(stub.read_text(encoding="utf-8")).body
    assert [alias.name for alias in statement.names] == ["*"]
    assert statement.module == importlib.import_module(f"manyhands.{stub.stem}").__name__
