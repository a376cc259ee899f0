"""When the scheduler runs a program on the calling thread alone. Its clocks and its team are fakes."""

import subprocess
import sys
from pathlib import Path

import pytest

from manyhands.engine.kernels.bindings import library
from manyhands.engine.kernels.native import build

pytestmark = [pytest.mark.wide, pytest.mark.skipif(sys.platform != "linux", reason="it replaces Linux's clocks")]
TIMEOUT_S = 200
#: In milliseconds: a team that is faster than one thread, one that waits for a busy core, and a stopped process.
GAIN, BUSY, STOPPED = -4, 10, 500


@pytest.fixture(scope="module")
def run_programs(tmp_path_factory):
    compiler = build.compiler() or pytest.skip("there is no C++ compiler")
    flags = [*(flag for flag in build.FLAGS if flag != "-shared"), *build.targets()[library.get_instruction_set()]]
    sources = build.HERE / "runtime/program.cpp", Path(__file__).with_name("attendance.cpp")
    driver = tmp_path_factory.mktemp("attendance") / "driver"
    subprocess.run([*compiler, *flags, "-O0", f"-I{build.HERE}", *sources, "-o", driver], check=True, timeout=TIMEOUT_S)
    return lambda *delays_ms: subprocess.check_output([driver, *map(str, delays_ms)], text=True, timeout=TIMEOUT_S)


def test_a_team_that_gains_is_kept(run_programs):
    assert run_programs(*[GAIN] * 20) == "T" * 20


def test_each_loss_beside_a_busy_core_makes_the_pause_four_times_as_long(run_programs):
    assert run_programs(*[BUSY] * 46) == "T" + "." * 2 + "T" + "." * 8 + "T" + "." * 32 + "T"


def test_the_team_returns_once_the_core_is_free(run_programs):
    assert run_programs(*[BUSY] * 4, *[GAIN] * 20) == "T..T" + "." * 8 + "T" * 12


def test_a_stopped_process_is_not_taken_for_a_busy_core(run_programs):
    assert run_programs(*[GAIN, GAIN, STOPPED] * 7) == "T" * 21
