"""The benchmarks of models and whole trainings run, and their candidates train the same model."""

import importlib
import json
import pstats
import statistics
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[1]


def run(module, *options, timeout_s=580):
    command = [sys.executable, "-m", f"benchmarks.{module}", *options]
    return subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=timeout_s)


@pytest.mark.slow
def test_the_demo_also_trains_on_a_gpu_and_compares_there(monkeypatch, capsys):
    """The CPU stands in for the GPU."""
    demo = importlib.import_module("benchmarks.demo")
    translated = *demo.ACCELERATE, "--cuda-as-cpu"
    monkeypatch.setattr(demo, "ACCELERATE", translated)
    monkeypatch.setattr(demo, "PROGRAMS", dict.fromkeys(demo.PROGRAMS, translated))
    monkeypatch.setattr(demo.torch.cuda, "is_available", lambda: True)
    monkeypatch.setattr(demo.torch, "get_num_threads", lambda: 1)
    monkeypatch.setattr(sys, "argv", ["demo", "--epochs", "1"])
    assert demo.main() == 0
    output = capsys.readouterr().out
    assert [line.split()[0] for line in output.splitlines() if "×" in line] == ["1", "GPU"]
    assert "MANYHANDS_GRAPHS=1 manyhands accelerate" in output


IMPORT_EACH = """
import importlib, sys
for name in sys.argv[1:]:
    try:
        importlib.import_module(name)
    except ModuleNotFoundError as error:  # a rival need not be installed
        if error.name.startswith(("manyhands", "benchmarks", "validation", "tests")):
            raise
"""


def test_nothing_is_stored_under_this_commit_if_another_manyhands_is_installed(tmp_path, monkeypatch):
    (tmp_path / "manyhands").mkdir()
    (tmp_path / "manyhands" / "__init__.py").touch()
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    done = run("__main__", "--store", "startup", timeout_s=60)
    assert (done.returncode, done.stdout) == (2, "")
    assert "install this clone first" in done.stderr


@pytest.mark.wide
def test_every_benchmark_and_validation_can_be_imported():
    paths = [
        path.relative_to(ROOT) for folder in ("benchmarks", "validation") for path in (ROOT / folder).rglob("*.py")
    ]
    names = [".".join(path.with_suffix("").parts) for path in paths if "scripts" not in path.parts]
    assert "benchmarks.gpu._steps" in names
    command = [sys.executable, "-c", IMPORT_EACH, *names]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=110)
    assert done.returncode == 0, done.stderr


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_all_candidates_have_the_losses_of_eager_pytorch(tmp_path):
    family = "ppo"  # without dropout and BatchNorm, which depend on the shards
    path = tmp_path / "models.json"
    options = ["--families", family, "--candidates", "loop,train,accelerate,eager,ddp", "--quick", "--json", path]
    done = run("engine.steps", *options, timeout_s=280)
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
@pytest.mark.extra
def test_partitioned_candidates_have_the_losses_of_their_rivals(tmp_path):
    path = tmp_path / "pretrained.json"
    done = run("workers.pretrained", "--quick", "--json", path)
    assert done.returncode == 0, done.stdout + done.stderr

    rows = json.loads(path.read_text(encoding="utf-8"))["rows"]
    assert [len(row["losses"]) for row in rows] == [4, 5, 4]
    for row in rows:
        *others, expected = row["losses"].values()
        assert expected[0] > expected[1] > expected[2]
        assert others == [pytest.approx(expected, rel=1e-4)] * len(others)  # float32 sums in another order


@pytest.mark.slow
@pytest.mark.parametrize(("script", "case"), [("small_steps", "policy"), ("evaluations", "tabular")])
@pytest.mark.sampled
def test_a_case_prints_the_ratio_of_its_stored_times(script, case, tmp_path):
    done = run(f"engine.{script}", "--cases", case, "--quick", "--json", tmp_path / "x.json", timeout_s=110)
    assert done.returncode == 0, done.stdout + done.stderr

    (row,) = json.loads((tmp_path / "x.json").read_text(encoding="utf-8"))["rows"]
    assert f"| {row['seconds']['plain'] / row['seconds']['ours']:.2f}× |" in done.stdout


def run_trainings(*options, folder):
    path = folder / "trainings.json"
    done = run("engine.trainings", "--quick", "--json", path, *options)
    assert path.exists(), done.stdout + done.stderr
    return done, json.loads(path.read_text(encoding="utf-8"))["rows"]


@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.parametrize(  # all but distilgpt2, which is a download
    "trainings",
    [
        "recommender,gcn",
        *(
            pytest.param(names, marks=pytest.mark.extra)
            for names in ("text,molecules,lstm", "gan,resnet,unet", "gpt,dqn,llama,autoencoder")
        ),
    ],
)
@pytest.mark.extra
def test_whole_trainings_end_with_the_loss_of_the_plain_script(trainings, tmp_path):
    options = ["--trainings", trainings, "--candidates", "plain,tuned,ours", "--fixed-shapes"]
    done, (*rows, mean) = run_trainings(*options, folder=tmp_path)
    assert done.returncode == 0, done.stdout + done.stderr

    speedups = {}
    for row in rows:
        (plain,), (tuned,), (ours,) = row["runs"].values()
        losses = [run["metrics"]["loss"] for run in (tuned, ours)]
        # Adam's first updates amplify the rounding errors of small gradients.
        assert losses == pytest.approx([plain["metrics"]["loss"]] * 2, rel=1e-3), row["training"]
        assert ours["engine_report"].splitlines()[0] in done.stdout
        assert row["ratios"]["whole command, plain / ours"]["median"] == plain["command_s"] / ours["command_s"]
        speedups[row["training"]] = plain["whole_s"] / ours["whole_s"]
    expected = statistics.geometric_mean(speedups[name] for name in trainings.split(","))
    assert mean["ratios"]["plain / ours"] == pytest.approx(expected)
    assert f"| {expected:.2f}× |" in done.stdout


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_the_timed_part_of_a_training_has_our_imports_but_not_the_generation_of_data(tmp_path):
    path = tmp_path / "profile"
    options = ["--trainings", "gcn", "--candidates", "ours", "--in-process", "--profile", path]
    done, _ = run_trainings(*options, folder=tmp_path)
    assert done.returncode == 0, done.stdout + done.stderr

    called = {(Path(file).parent.name, function) for file, _, function in pstats.Stats(str(path)).stats}
    assert {("manyhands", "<module>"), ("own", "forward")} <= called
    assert ("own", "make_graph") not in called


@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.extra
def test_a_failed_training_is_reported_and_the_next_one_runs(tmp_path, monkeypatch):
    (tmp_path / "gymnasium.py").write_text("", encoding="utf-8")
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    options = ["--trainings", "dqn,gcn", "--candidates", "plain", "--rounds", "2"]
    done, (failed, finished, _) = run_trainings(*options, folder=tmp_path)
    assert done.returncode == 1
    assert "has no attribute 'make'" in failed["failures"]["plain"]
    first, second = finished["runs"]["plain"]
    assert first["metrics"] == second["metrics"]


@pytest.mark.extra
@pytest.mark.slow
@pytest.mark.timeout(600)
def test_library_trainings_are_replayed_without_passing_their_models(tmp_path):
    done, (*rows, mean) = run_trainings("--trainings", "skorch_mlp,sb3_ppo", folder=tmp_path)
    assert done.returncode == 0, done.stdout + done.stderr

    speedups = []
    for row in rows:
        assert list(row["runs"]) == ["plain", "ours", "threads"]
        (plain,), (ours,), (threads,) = row["runs"].values()
        assert 0 == plain["replayed_share"] < ours["replayed_share"] < 1
        distances = [abs(run["metrics"]["loss"] / plain["metrics"]["loss"] - 1) for run in (ours, threads)]
        assert max(distances) < 1e-3  # float32 sums in another order, over hundreds of updates
        assert f"| {ours['replayed_share']:.0%} | {distances[0]:.1e} | {distances[1]:.1e} |" in done.stdout
        assert row["ratios"]["best rival / ours"] == row["ratios"]["plain / ours"]
        speedups.append(plain["whole_s"] / ours["whole_s"])
    assert ["evaluation, plain / ours" in row["ratios"] for row in (*rows, mean)] == [False, True, False]
    assert mean["ratios"]["plain / ours"] == pytest.approx(statistics.geometric_mean(speedups))


@pytest.mark.slow
def test_a_program_is_timed_with_and_without_the_engine_and_a_failure_is_reported(tmp_path):
    script = "import torch\nm = torch.nn.Linear(4, 4)\nfor _ in range(20): m(torch.ones(2, 4)).sum().backward()"
    (tmp_path / "train.py").write_text(script)
    (tmp_path / "programs.toml").write_text('[works]\ncommand = "train.py"\n[fails]\ncommand = "absent.py"\n')
    done = run("engine.programs", tmp_path / "programs.toml", "--json", tmp_path / "x.json", timeout_s=110)
    assert (done.returncode, "fails has failed" in done.stdout) == (1, True)
    works, mean = json.loads((tmp_path / "x.json").read_text(encoding="utf-8"))["figures"].values()
    assert mean["plain / ours"] == pytest.approx(works["plain"] / works["ours"])
    assert 0.5 < works["replayed"] < 1
