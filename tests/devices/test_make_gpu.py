"""`make gpu`: its parts on the fakes, where the timings mean nothing, and what runs them."""

import importlib
import json
import re
import subprocess
import sys
from pathlib import Path
from unittest import mock

import pytest
import torch
from torch.utils._python_dispatch import TorchDispatchMode

from benchmarks.gpu._by_hand import WARM_UP_STEPS, CapturedTraining
from benchmarks.gpu.trainings import TRAININGS
from tests.devices.runs import stand_in_only

RATIO = r"\d+\.\d\d \([\d.]+–[\d.]+\)"


def command(*arguments):
    with mock.patch.object(sys, "argv", ["gpu.py", *arguments]):
        return importlib.import_module("benchmarks.gpu.__main__").main()


@pytest.mark.slow
@stand_in_only
@pytest.mark.parametrize(
    ("part", "rows"),
    [
        ("survey", [rf"{RATIO} \| {published}" for published in (1.36, 0.86, 11, 72.6, 63)]),
        ("questions", [r"CUDA\? \| yes", "4 buckets over nccl", "to start", f"conv2d {RATIO}", "MB predicted"]),
        ("steps", [rf"`eager`.*{RATIO} \|\n", rf"`graph`.*{RATIO} \|\n", rf"(?s)two GPUs.*`graph`.*{RATIO}"]),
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


@pytest.mark.slow
def test_parts_that_hang_or_fail_are_reported_and_the_others_run(driver, tmp_path):
    page = driver.Page(tmp_path / "results.md", 1, True)
    parts = {"hangs": ["sleep", "100"], "fails": ["false"], "works": ["echo", "3 passed"]}
    assert not driver.run_parts(page, parts, {"hangs": 0.1, "fails": 30, "works": 20})
    assert re.search(r"hangs.*cut off.*\n.*fails.*status 1.*\n.*works \| passed.*3 passed", page.path.read_text())


@pytest.mark.slow
def test_the_command_runs_all_parts_with_deadlines_below_ten_minutes(driver, monkeypatch, tmp_path):
    deadlines_s = {}

    def run_part(command, output, timeout_s):
        output.touch()
        deadlines_s[output.stem] = timeout_s
        return "passed"

    monkeypatch.setattr(driver, "run_part", run_part)
    with mock.patch.multiple("torch.cuda", is_available=lambda: True, get_device_name=lambda: "some GPU"):
        assert command(f"--out={tmp_path}") == 0
    assert list(deadlines_s) == ["tests", "replays", "commands", "questions", "steps", "survey", "operators"]
    assert max(deadlines_s.values()) + 2 * driver.GRACE_S < 600
    assert "some GPU" in (tmp_path / "results.md").read_text()


@pytest.mark.slow
def test_missing_device_is_reported_and_nothing_is_written(driver, monkeypatch, tmp_path, capsys):
    monkeypatch.setattr("torch.cuda.is_available", lambda: False)
    assert command(f"--out={tmp_path}/results") == 0
    assert re.fullmatch(r"No CUDA device.*\n", capsys.readouterr().out)
    assert not (tmp_path / "results").exists()
    assert command("--only=nothing") == 2


LIBRARIES = {"resnet18": "torchvision", "bert": "transformers"}
#: These take long to build, and have the same kinds of step as the two above.
LEFT_OUT = "resnet50", "vit", "lora"


class RejectsHostValues(TorchDispatchMode):
    """Fails at what a capture forbids: reading a value, a shape that depends on values, or uploading a constant."""

    def __torch_dispatch__(self, func, types, args=(), kwargs=None):
        assert not {torch.Tag.data_dependent_output, torch.Tag.dynamic_output_shape} & set(func.tags), func
        assert func is not torch.ops.aten.lift_fresh.default
        return func(*args, **kwargs or {})


@pytest.mark.parametrize(
    "name",
    [
        pytest.param(name, marks=pytest.mark.slow if name in LIBRARIES else pytest.mark.wide)
        for name, kind in TRAININGS.items()
        if kind.has_fixed_shapes and name not in LEFT_OUT
    ],
)
def test_the_step_for_a_graph_reads_no_value_and_has_the_losses_of_the_plain_training(name, monkeypatch):
    pytest.importorskip(LIBRARIES.get(name, "torch"))
    monkeypatch.setattr(torch.distributions.Distribution, "_validate_args", True)
    monkeypatch.setattr("benchmarks.gpu.trainings.TOTAL_STEPS", 120 if name != "resnet18" else 12)  # so schedules show
    plain = TRAININGS[name]("cpu", quick=True)
    expected = [plain.step() for _ in range(WARM_UP_STEPS + 4)]
    captured = CapturedTraining(TRAININGS[name], "cpu", quick=True)
    learn = captured.learn

    def learn_as_in_a_capture():
        with RejectsHostValues():
            return learn()

    captured.learn = learn_as_in_a_capture
    assert [captured.step() for _ in expected] == pytest.approx(expected, rel=1e-3)  # fused updates round differently


def test_no_shape_of_the_changing_training_recurs():
    batches = TRAININGS["changing"]("cpu", quick=True).batches
    assert len({tuple(len(x) for x in next(batches)) for _ in range(5000)}) == 5000


def run_benchmark(name, folder, *options):
    words = [sys.executable, "-m", f"benchmarks.gpu.{name}", "--quick", f"--out={folder}", *options]
    done = subprocess.run(words, cwd=Path(__file__).parents[2], capture_output=True, text=True, timeout=230)
    assert (folder / f"gpu_{name}.json").exists(), done.stdout + done.stderr
    return done, json.loads((folder / f"gpu_{name}.json").read_text(encoding="utf-8"))["figures"]


@pytest.mark.wide
def test_steps_and_weights_are_compared_although_a_candidate_fails(tmp_path):
    (tmp_path / "gpu_replays" / "vae.hand.log").mkdir(parents=True)  # so that process ends at once
    done, figures = run_benchmark("replays", tmp_path, "--trainings=vae,lstm", "--candidates=plain,ours,hand")
    vae, lstm, mean = figures.values()
    assert (done.returncode, vae["hand"]) == (1, "failed")
    assert "hand / ours" in lstm
    assert ("plain / ours" in mean, "hand / ours" in mean) == (True, False)
    for row in (vae, lstm):
        assert row["weights, twin"] == 0
        assert row["weights, ours"] < 1e-4  # twelve steps in float32
    assert re.search(r"steps: [1-9]\d* of", done.stdout)


@pytest.mark.slow
@pytest.mark.parametrize("rivals", [["ours"], pytest.param(["ours", "cold", "warm"], marks=pytest.mark.extra)], ids=len)
def test_all_commands_take_the_steps_of_the_plain_one(tmp_path, rivals):
    candidates = f"--candidates=plain,{','.join(rivals)}"
    done, figures = run_benchmark("commands", tmp_path, "--trainings=pinn", "--seconds=0.05", candidates)
    assert done.returncode == 0, done.stdout
    (row,) = figures.values()
    for label in rivals:
        assert row[f"last loss, {label}"] == pytest.approx(row["last loss, plain"], rel=1e-2)  # stored with four digits
    assert "plain / ours" in row
    assert "cold" not in rivals or {"cold / ours", "warm / ours", "step, cold / ours"} <= row.keys()
