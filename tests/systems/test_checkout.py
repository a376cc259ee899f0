"""What the package needs of its installation, and what other libraries need of its files."""

import importlib.metadata
import re

import pytest
from safetensors import safe_open

import manyhands as mh
from tests.systems import lowest


def test_every_dependency_has_a_lower_bound_that_is_tested():
    pinned = lowest.pinned()
    for name, bound in lowest.bounds().items():
        assert bound, name
        assert name in lowest.TESTS or f"{pinned[name]}.".startswith(f"{bound}."), name


def test_the_tests_of_the_lower_bounds_exist():
    for test in lowest.tests():
        file, _, name = test.partition("::")
        assert f"def {name}" in (lowest.ROOT / file).read_text()


def test_the_tests_of_a_wheel_exist_and_need_no_source_of_the_native_library():
    arguments = (lowest.ROOT / "tests/systems/wheel_tests.txt").read_text().splitlines()
    paths = [lowest.ROOT / line for line in arguments if line.startswith("tests/")]
    ignored = {lowest.ROOT / line.removeprefix("--ignore=") for line in arguments if line.startswith("--ignore=")}
    assert all(path.exists() for path in paths)
    texts = {file: file.read_text(encoding="utf-8") for path in paths for file in path.rglob("test_*.py")}
    assert {file for file, text in texts.items() if "\nfrom manyhands.engine.kernels.native " in text} == ignored


def test_every_dependency_is_imported():
    source = "\n".join(path.read_text() for path in (lowest.ROOT / "src").rglob("*.py"))
    imported = set(re.findall(r"^ *(?:from|import) (?:torch\.utils\.)?(\w+)", source, re.MULTILINE))
    assert {
        name.removesuffix("-skinny").replace("pyyaml", "yaml").replace("-", "_") for name in lowest.TESTS
    } - imported == {
        "mpich",
        "hatchling",
    }


@pytest.mark.slow
@pytest.mark.parametrize(("transport", "workers"), [("single", 1), ("shared", 2), ("gloo", 2)])
def test_uninstalled_checkout_writes_checkpoints_with_pytorch_metadata(tmp_path, monkeypatch, transport, workers):
    installed = importlib.metadata.version
    monkeypatch.setattr(importlib.metadata, "version", lambda name: installed(name.replace("manyhands", "absent")))
    mh.train(mh.Task("perceptron", "digits", steps=3), mh.Plan(workers=workers, transport=transport), out=tmp_path)
    assert mh.__version__ in (tmp_path / "summary.json").read_text()
    with safe_open(next(tmp_path.rglob("model.safetensors")), "pt") as file:
        assert file.metadata() == {"format": "pt"}


def test_the_citation_has_the_packages_version():
    assert f"\nversion: {mh.__version__}\n" in (lowest.ROOT / "CITATION.cff").read_text(encoding="utf-8")
