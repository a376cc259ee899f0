"""CI has an end-to-end test of each library, example and README command, and skips none for a missing dependency."""

import ast
import functools
import re
import shutil
import tomllib

import pytest

from manyhands.communication import get_transport
from manyhands.operators.bindings import library
from tests import ci, test_examples
from tests.test_documentation import ROOT, blocks, commands

#: What has no end-to-end test of its own, and why.
EXEMPT = {
    **dict.fromkeys(("tensorboard", "pillow"), "quick tests use it"),
    **dict.fromkeys(("pyspark", "pandas"), "Spark only starts torchrun, and takes minutes to install and run"),
    "triton": "needs a GPU, or minutes in its interpreter",
    **dict.fromkeys(("make test", "make test-e2e"), "CI runs it"),
    "pip install torch --index-url https://download.pytorch.org/whl/cpu": "involves nothing of manyhands",
    **dict.fromkeys(('pip install "git+URL"', "pip install ."), "builds as a clone does"),
    "torchrun --nproc-per-node 2": "the command that ours replaces",
    "manyhands study": "make study runs it",
}


@functools.cache
def list_subjects():
    """Return the arguments of all ``e2e`` markers. They are read from the source, since not all may be collected."""
    texts = [path.read_text(encoding="utf-8") for path in (ROOT / "tests").rglob("test_*.py")]
    nodes = [node for text in texts if "mark.e2e" in text for node in ast.walk(ast.parse(text))]
    markers = [node for node in nodes if isinstance(node, ast.Call) and getattr(node.func, "attr", "") == "e2e"]
    return {ast.literal_eval(argument) for marker in markers for argument in marker.args}


def list_libraries():
    extras = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["project"]["optional-dependencies"]
    tested = extras.keys() - {"dev", "docs", "benchmark-libraries"}
    return {re.match(r"[\w-]+", line)[0] for extra in tested for line in extras[extra]}


def list_readme_commands():
    """Return the commands in fenced blocks, indented blocks and running text."""
    page = ROOT / "README.md"
    fenced = {command for block in blocks(page) if block.language == "sh" for command in commands(block)}
    pattern = r"(?:^    |`)((?:manyhands|make|pip|python|torchrun|mpirun) [^`#\n]+)"
    return fenced | {command.strip() for command in re.findall(pattern, page.read_text(encoding="utf-8"), re.MULTILINE)}


def test_every_library_example_and_readme_command_has_an_end_to_end_test():
    assert list_libraries() | set(test_examples.COMMANDS) | list_readme_commands() == list_subjects() | set(EXEMPT)


@pytest.mark.skipif(not ci.is_ci(), reason="only CI must have everything")
def test_ci_has_what_quick_tests_need():
    assert library.load() is not None, library.explain_missing()
    assert get_transport("mpi").get_unavailable_reason() is None
    assert [name for name in ("bash", "c++", "g++", "objdump") if not shutil.which(name)] == []


SKIPPING_TESTS = """
import unittest, pytest

def test_module(): pytest.importorskip("no_such_module")
def test_gpu(): pytest.skip("needs a CUDA device")

@pytest.mark.e2e
class TestEndToEnd:
    @pytest.mark.skipif(True, reason="needs Java")
    def test_program(self): pass
    def test_network(self): raise unittest.SkipTest("needs sshd")
    def test_data(self): pytest.skip("not in ../shared/data")
"""


@pytest.mark.parametrize(
    ("variable", "outcomes"), [("", {"skipped": 6}), ("true", {"skipped": 2, "failed": 2, "errors": 2})]
)
def test_a_missing_dependency_fails_only_in_ci(pytester, monkeypatch, variable, outcomes):
    monkeypatch.setenv("CI", variable)
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    pytester.makeini("[pytest]\nmarkers =\n e2e\n slow\n timeout")
    pytester.makepyfile(test_skips=SKIPPING_TESTS, test_file="import pytest; pytest.importorskip('no_such_module')")
    result = pytester.runpytest_inprocess("--continue-on-collection-errors", "-p", "no:faulthandler", plugins=[ci])
    result.assert_outcomes(**outcomes)
