"""An earlier release's test is left out only if all that it reaches equals today's."""

import sys

import pytest

from tests.released import fingerprints
from tests.released.__main__ import SETTINGS

FILES = {
    "tests/__init__.py": "",
    "tests/conftest.py": """
import pytest
@pytest.fixture(autouse=True)
def guard(): "guarded".upper()
@pytest.fixture
def shared(inner): return inner
@pytest.fixture
def inner(): return "inner value"
""",
    "tests/helpers.py": """
FACTOR, UNUSED = 2, 0
TABLE = {}
def double(x): return FACTOR * x
def other(): return "unreached"
""",
    "tests/workers.py": "def work(): return 'worked'",
    "tests/test_a.py": """
import pytest
from math import floor as rounded
from tests.helpers import double
pytestmark = pytest.mark.timeout(500)
LIMITS = {"a": 1}
LIMITS["b"] = 3
def on_rank(): return "by name"
def test_helper():
    "A docstring."
    assert double(rounded(1.5)) in LIMITS.values()  # a comment
def test_fixture(shared): pass
def test_spec(): assert f"{__name__}:on_rank" != "tests.workers:work"
@pytest.mark.parametrize("n", [1, pytest.param(2, marks=pytest.mark.wide)])
def test_cases(n): pass
def test_file(): assert __file__
""",
    "tests/test_examples.py": """
import pytest
@pytest.mark.slow
def test_example(): assert __file__ != "first.py"
""",
    "tests/test_pages.py": """
import pytest
@pytest.mark.slow
@pytest.mark.parametrize("page", ["a.md", "b.md"])
def test_page(page): assert __file__ != "python"
""",
    "examples/README.md": "| [first.py](first.py) | `python first.py` |\n| [second.py](second.py) |",
    "examples/first.py": "FIRST = 1",
    "examples/second.py": "SECOND = 1",
    "docs/a.md": "Prose.\n```python\nA = 1\n```\n```toml\n# grid.toml\nb = 1\n```\n```text\noutput\n```",
    "docs/b.md": "```python\nB = 1\n```",
}


@pytest.mark.parametrize(
    ("old", "new", "differing"),
    [
        ("def test_helper", "def test_renamed", []),
        ("A docstring", "Reworded", []),
        ("a comment", "reworded", []),
        ("timeout(500)", "timeout(600)", []),
        ("mark.wide", "mark.slow", []),
        ("unreached", "changed", []),
        ("guarded", "changed", []),
        ("SECOND = 1", "SECOND = 2", []),
        ("Prose", "Reworded", []),
        ("output", "changed", []),
        ("1.5", "1.6", ["test_helper"]),
        ("2, 0", "3, 0", ["test_helper"]),
        ("floor", "ceil", ["test_helper"]),
        ('["b"] = 3', '["b"] = 4', ["test_helper"]),
        ("TABLE = {}", "print(end='')", ["test_helper"]),
        ("inner value", "changed", ["test_fixture"]),
        ("by name", "changed", ["test_spec"]),
        ("worked", "changed", ["test_spec"]),
        ("[1, ", "[3, ", ["test_cases[3]", "test_cases[2]"]),
        ("FIRST = 1", "FIRST = 2", ["test_example"]),
        ("python first.py", "python first.py -v", ["test_example"]),
        ("A = 1", "A = 2", ["test_page[a.md]"]),
        ("b = 1", "b = 2", ["test_page[a.md]"]),
    ],
)
def test_only_tests_that_reach_a_difference_run(pytester, monkeypatch, old, new, differing):
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    covered = pytester.path / "covered.txt"

    def collect(release, files, option):
        root = pytester.path / release
        for name, text in (files | {"pytest.ini": "[pytest]\nmarkers =\n slow\n wide\n timeout"}).items():
            (root / name).parent.mkdir(parents=True, exist_ok=True)
            (root / name).write_text(text)
        with monkeypatch.context() as patch:
            for name in [name for name in sys.modules if name.partition(".")[0] == "tests"]:
                patch.delitem(sys.modules, name)
            run = pytester.inline_run(root, "--collect-only", f"{option}={covered}", plugins=[fingerprints])
        assert run.ret == pytest.ExitCode.OK
        return {item.name for item in run.getcall("pytest_collection_finish").session.items}

    assert len(collect("today", FILES, "--write-fingerprints")) == 9
    changed = {name: text.replace(old, new) for name, text in FILES.items()}
    assert changed != FILES
    assert collect("earlier", changed, "--covered") == {"test_file", *differing}


def test_exceptions_name_listed_releases():
    assert {name for exception in SETTINGS["exceptions"] for name in exception["releases"]} <= {*SETTINGS["releases"]}
