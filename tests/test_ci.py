"""CI runs its tests once, within nested deadlines, and skips none for a missing dependency.

It has an end-to-end test of each library, example and README command.
"""

import ast
import functools
import os
import re
import shlex
import shutil
import subprocess
import sys
import tomllib
from unittest import mock

import pytest

from manyhands import testing
from manyhands.communication import get_transport
from manyhands.engine.kernels.bindings import library
from tests import ci, durations, test_examples
from tests.test_documentation import ROOT, blocks, commands
from tests.waiting import HANG_GUARD_S, UNREACHABLE_TIMEOUT_S

#: What has no end-to-end test of its own, and why.
EXEMPT = {
    **dict.fromkeys(("tensorboard", "pillow"), "quick tests use it"),
    **dict.fromkeys(("pyspark", "pandas"), "Spark only starts torchrun, and takes minutes to install and run"),
    "triton": "needs a GPU, or minutes in its interpreter",
    "make test": "CI runs it",
    "pip install torch --index-url https://download.pytorch.org/whl/cpu": "involves nothing of manyhands",
    'pip install "git+URL"': "builds as a clone does",
    "torchrun --nproc-per-node 2": "the command that ours replaces",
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


#: Logs its arguments, and fails for the target FAILING.
MOCK_MAKE = """#!/bin/bash
[[ $1 != --* ]] || shift
echo "${*@Q}" >>"$CALLS"
echo "output of $1"
[[ $1 != "$FAILING" ]] || exit 2
"""


@pytest.fixture
def run_ci(tmp_path):
    """``run_ci()`` runs the script with a mock of make, and returns the process and the arguments of each call."""
    if sys.platform != "linux" or not (ROOT / ".ci").exists():
        pytest.skip("needs Linux and a clone")
    for name in ("make", "g++", "ip", "ssh", "sshd"):  # with these it installs nothing
        (tmp_path / name).write_text(MOCK_MAKE)
        (tmp_path / name).chmod(0o755)

    def run_ci(failing="", commit="00000fa"):
        (tmp_path / "git").write_text(f"#!/bin/sh\necho {commit}")
        (tmp_path / "git").chmod(0o755)
        variables = {"CALLS": str(tmp_path / "calls"), "FAILING": failing}
        variables |= {"PATH": f"{tmp_path}:{os.environ['PATH']}", "TMPDIR": str(tmp_path)}
        words = ["bash", ROOT / ".ci/run"]
        done = subprocess.run(words, env=os.environ | variables, capture_output=True, text=True, timeout=HANG_GUARD_S)
        return done, list(map(shlex.split, (tmp_path / "calls").read_text().splitlines()))

    return run_ci


def read_outcomes(output):
    """Return the outcome of each stage, from the table that ends the output."""
    rows = re.fullmatch(r"(?s).*\nstage +time\n(.*)\ntotal +\d+:\d\d\n", output)[1].splitlines()
    return dict(re.fullmatch(r"(.+?) +\d+:\d\d  (\w+)", row).groups() for row in rows)


@pytest.mark.parametrize("failing", ["", "test", "test-e2e"])
def test_ci_runs_and_reports_each_stage_even_after_a_failure(run_ci, failing):
    done, calls = run_ci(failing)
    assert done.returncode == bool(failing), done.stderr
    assert re.findall(r"output of (.+)", done.stdout) == [target for target, *_ in calls]
    stages = "test", "test-e2e", "test-rest-3"
    assert read_outcomes(done.stdout) == {x: "FAILED" if x == failing else "passed" for x in stages}


def test_commits_take_turns_among_the_shards(run_ci):
    stages = [run_ci(commit=f"abcdef{digit:x}")[1][-1] for digit in range(durations.SHARDS)]
    assert stages == [[f"test-rest-{number + 1}"] for number in range(durations.SHARDS)]


def list_pytest_commands(*arguments):
    """Return the words of each command with which make would run pytest."""
    variables = {name: value for name, value in os.environ.items() if not name.startswith("MAKE")}
    words = ["make", "--dry-run", *arguments]
    lines = subprocess.check_output(words, cwd=ROOT, env=variables, text=True, timeout=HANG_GUARD_S).splitlines()
    return [shlex.split(line) for line in lines if line.startswith(".venv/bin/pytest ")]


#: The markers that a test can have.
KINDS = "", "wide", "slow", "slow wide", "slow extra", "e2e", "e2e wide", "e2e measures"


def get_selection(command):
    return command[command.index("-m") + 1]


@pytest.fixture
def select(pytester, monkeypatch):
    """``select(commands)`` returns the markers of each test that these commands run, among tests of every kind."""
    if not shutil.which("make"):
        pytest.skip("needs make")
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    pytester.makeini("[pytest]\nmarkers =\n " + "\n ".join([*durations.KINDS, "timeout"]))
    tests = [
        "".join(f"@pytest.mark.{x}\n" for x in kind.split()) + f"def test_{n}(): pass" for n, kind in enumerate(KINDS)
    ]
    pytester.makepyfile("\n".join(["import pytest", *tests]))

    def select(commands):
        runs = [pytester.inline_run("--collect-only", "-m", get_selection(x), plugins=[ci]) for x in commands]
        items = [item for run in runs for item in run.getcall("pytest_collection_finish").session.items]
        return sorted(KINDS[int(item.name.removeprefix("test_"))] for item in items)

    return select


def test_ci_runs_each_test_of_its_shard_exactly_once(run_ci, select):
    commands = [command for call in run_ci()[1] for command in list_pytest_commands(*call)]
    assert select(commands) == sorted(kind for kind in KINDS if "extra" not in kind)


def test_the_stages_of_test_all_and_the_rare_tests_run_each_test_exactly_once(select):
    commands = [command for x in ("test-shard-1", "test-measuring", "test-rare") for command in list_pytest_commands(x)]
    assert select(commands) == sorted(KINDS)
    shards = " ".join(str(number + 1) for number in range(durations.SHARDS))
    assert f"$(addprefix test-shard-,{shards}) test-measuring" in (ROOT / "Makefile").read_text(encoding="utf-8")


def test_deadlines_nest():
    with mock.patch.object(testing, "start_worker_group") as start:
        testing._start_group("gloo", 2)
    settings = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["tool"]["pytest"]["ini_options"]
    deadlines_s = [start.call_args.kwargs["timeout_s"], testing.DEADLINE_S, HANG_GUARD_S, settings["timeout"]]
    deadlines_s.append(ci.E2E_TIMEOUT_S)
    assert deadlines_s[-1] < UNREACHABLE_TIMEOUT_S
    if (workflow := ROOT / ".github/workflows/tests.yml").exists():  # not in an sdist
        deadlines_s.append(60 * min(map(int, re.findall(r"timeout-minutes: .*?(\d+)\D*$", workflow.read_text(), re.M))))
    assert deadlines_s == sorted(set(deadlines_s))


def test_no_test_has_a_timeout_within_the_hang_guard():
    too_short = [
        f"{path.relative_to(ROOT)}: {match[0]}"
        for path in (ROOT / "tests").rglob("*.py")
        for match in re.finditer(r"mark\.timeout\((\d+|HANG_GUARD_S)\)", path.read_text(encoding="utf-8"))
        if not match[1].isdigit() or int(match[1]) <= HANG_GUARD_S
    ]
    assert too_short == [], "remove these marks: the default is longer"
