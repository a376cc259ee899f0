"""The benchmarks' stopwatch runs commands in turns, and leaves none behind."""

import os
import signal
import sys
from pathlib import Path

import pytest

from benchmarks.harness import stopwatch

ROOT = str(Path(__file__).parents[1])

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")


@pytest.fixture
def alternate(monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    head = "import os, time\nfrom pathlib import Path\nfrom benchmarks.harness.stopwatch import *\n"

    def alternate(timeout_s=50, **scripts):
        variables = {"PYTHONPATH": ROOT}
        commands = {k: stopwatch.Command([sys.executable, "-c", head + x], variables) for k, x in scripts.items()}
        return stopwatch.alternate(commands, timeout_s=timeout_s)

    return alternate


def test_a_command_finds_its_rival_stopped_and_their_clocks_leave_that_out(alternate):
    script = """
os.symlink(f"/proc/{{os.getpid()}}", "{0}")
while not Path("{1}").exists() or "(stopped)" not in Path("{1}/status").read_text(): pass
paused_s = time.perf_counter() - read_clock()
while time.perf_counter() - read_clock() < paused_s + SLICE_S / 2: pass
Path("{0} saw").touch()
while not Path("{1} saw").exists(): pass
print("{0}")
"""
    timings = alternate(a=script.format("a", "b"), b=script.format("b", "a"))
    assert [(x.status, x.output) for x in timings.values()] == [(0, "a\n"), (0, "b\n")]


def test_a_command_that_fails_or_never_ends_does_not_hold_up_the_others(alternate):
    waits = "wait_for_rivals()\nwhile time.process_time() < 2 * SLICE_S: pass\nprint(os.getpid())"
    timings = alternate(waits=waits, fails="raise SystemExit(3)")
    assert [x.status for x in timings.values()] == [0, 3]
    assert not os.path.exists(f"/proc/{int(timings['waits'].output)}")
    assert alternate(timeout_s=0.1, endless="while True: pass")["endless"].status == -signal.SIGKILL


def test_a_command_that_has_lost_to_its_rival_is_given_up():
    quick = stopwatch.Command([sys.executable, "-c", ""])
    endless = stopwatch.Command([sys.executable, "-c", "while True: pass"], rival="quick")
    assert list(stopwatch.alternate({"quick": quick, "endless": endless})) == ["quick"]
