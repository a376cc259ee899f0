"""`make gpu`: its parts on the fakes, where the timings mean nothing, and what runs them."""

import importlib
import re
import sys
from pathlib import Path
from unittest import mock

import pytest

from tests.devices.runs import stand_in_only

pytestmark = pytest.mark.slow
RATIO = r"\d+\.\d\d \([\d.]+–[\d.]+\)"


def command(*arguments):
    with mock.patch.object(sys, "argv", ["gpu.py", *arguments]):
        return importlib.import_module("benchmarks.gpu.__main__").main()


@stand_in_only
@pytest.mark.parametrize(
    ("part", "rows"),
    [
        ("survey", [rf"{RATIO} \| {published}" for published in (1.36, 0.86, 11, 72.6, 63)]),
        ("questions", [r"CUDA\? \| yes", "4 buckets over nccl", "to start", f"conv2d {RATIO}", "MB predicted"]),
        ("steps", [rf"`eager`.*{RATIO} \| 1 ", rf"`graph`.*{RATIO} \| 3 ", rf"(?s)two GPUs.*`graph`.*{RATIO}"]),
    ],
)
def test_a_part_writes_its_rows(gpus, part, rows, tmp_path):
    with mock.patch.multiple("benchmarks.gpu._steps", BACKEND="gloo", BATCHES=[50]):  # DDP calls NCCL from C++
        assert command("--quick", f"--only={part}", f"--out={tmp_path}") == 0
    page = Path(tmp_path, "results.md").read_text()
    assert all(re.search(row, page) for row in rows), page


@pytest.fixture
def driver():
    return importlib.import_module("benchmarks.gpu.__main__")


def test_parts_that_hang_or_fail_are_reported_and_the_others_run(driver, tmp_path):
    page = driver.Page(tmp_path / "results.md", 1, True)
    parts = {"hangs": ["sleep", "100"], "fails": ["false"], "works": ["echo", "3 passed"]}
    assert not driver.run_parts(page, parts, {"hangs": 0.1, "fails": 30, "works": 20})
    assert re.search(r"hangs.*cut off.*\n.*fails.*status 1.*\n.*works \| passed.*3 passed", page.path.read_text())


def test_the_command_runs_all_parts_with_deadlines_below_ten_minutes(driver, monkeypatch, tmp_path):
    deadlines_s = {}

    def run_part(command, output, timeout_s):
        output.touch()
        deadlines_s[output.stem] = timeout_s
        return "passed"

    monkeypatch.setattr(driver, "run_part", run_part)
    with mock.patch.multiple("torch.cuda", is_available=lambda: True, get_device_name=lambda: "some GPU"):
        assert command(f"--out={tmp_path}") == 0
    assert list(deadlines_s) == ["tests", "questions", "steps", "survey", "operators"]
    assert max(deadlines_s.values()) + 2 * driver.GRACE_S < 600
    assert "some GPU" in (tmp_path / "results.md").read_text()


def test_missing_device_is_reported_and_nothing_is_written(driver, monkeypatch, tmp_path, capsys):
    monkeypatch.setattr("torch.cuda.is_available", lambda: False)
    assert command(f"--out={tmp_path}/results") == 0
    assert re.fullmatch(r"No CUDA device.*\n", capsys.readouterr().out)
    assert not (tmp_path / "results").exists()
    assert command("--only=nothing") == 2
