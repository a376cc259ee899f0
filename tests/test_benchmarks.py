"""The benchmarks of model families and pretrained models run, and their candidates train the same model."""

import json
import statistics
import subprocess
import sys
from pathlib import Path

import pytest

SCRIPT = Path(__file__).parents[1] / "benchmarks" / "models.py"


@pytest.mark.slow
@pytest.mark.timeout(300)
@pytest.mark.parametrize("family", ["ppo", "pinn", "gpt"])  # without dropout and BatchNorm, which depend on the shards
def test_all_candidates_have_the_losses_of_eager_pytorch(family, tmp_path):
    path = tmp_path / "models.json"
    options = ["--families", family, "--candidates", "loop,train,accelerate,eager,ddp", "--quick", "--json", path]
    done = subprocess.run([sys.executable, SCRIPT, *options], capture_output=True, text=True, timeout=280)
    assert done.returncode == 0, done.stdout + done.stderr

    row, mean = json.loads(path.read_text(encoding="utf-8"))["rows"]
    assert {"loop", "train", "accelerate", "eager", "DDP"} <= set(row["startups"])
    expected = row["startups"]["eager"][0]["losses"]
    for label, ranks in row["startups"].items():
        losses = [statistics.fmean(step) for step in zip(*(rank["losses"] for rank in ranks), strict=True)]
        assert losses == pytest.approx(expected, rel=1e-4), label  # float32 sums in another order, over five updates

    seconds = {label: spread["median"] for label, spread in row["seconds"].items()}
    best = min(value for label, value in seconds.items() if label.startswith(("eager", "DDP")))
    assert mean["speedups"]["loop"] == pytest.approx(best / seconds["loop"])
    assert f"| {mean['speedups']['loop']:.2f}× |" in done.stdout


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_partitioned_candidates_have_the_losses_of_their_rivals(tmp_path):
    path = tmp_path / "pretrained.json"
    command = [sys.executable, SCRIPT.with_name("pretrained.py"), "--quick", "--json", path]
    done = subprocess.run(command, capture_output=True, text=True, timeout=580)
    assert done.returncode == 0, done.stdout + done.stderr

    rows = json.loads(path.read_text(encoding="utf-8"))["rows"]
    assert [len(row["losses"]) for row in rows] == [4, 5, 4]
    for row in rows:
        *others, expected = row["losses"].values()
        assert expected[0] > expected[1] > expected[2]
        assert others == [pytest.approx(expected, rel=1e-4)] * len(others)  # float32 sums in another order
