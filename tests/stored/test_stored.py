"""Whatever a release has stored still opens, and continues as it would have in that release.

Each folder in ``data`` was written by the commit that its case names, and the expected values are those that the same
commit reached. Reports and TensorBoard's files are left out, and ``@FOLDER@`` stands for the absolute path of ``data``.
Never write one of them again. When a format gets a new number, add a folder from the last release of the old one.

The folders are subtests, since ``make test`` would run only one of a test's parameters.
"""

import csv
import functools
import json
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import manyhands as mh
from manyhands import cli
from manyhands._internal.registry import import_object
from manyhands.api.trained.stored import EXPORT_FORMAT
from manyhands.scripts.sweep import folder as sweep_folder
from manyhands.tasks.data.user_files.options import VERSION
from manyhands.tasks.optim.muon import Muon
from manyhands.training.checkpoints import migrations
from tests.waiting import HANG_GUARD_S

DATA = Path(__file__).parent / "data"
#: Other processors and engines round differently. A lost state, or other rows, change a loss by more than a percent.
ROUNDING = 1e-4

#: By folder: the commit, the step of the checkpoint, a later step, and the training loss and test accuracy there.
RUNS = {
    "run-1": ("682bbdb", 50, 90, 2.264787779914008, 108 / 360),  # random_k, whose default ratio has changed since
    "run-2": ("08321b5", 50, 90, 2.0355499188105264, 97 / 360),  # sharded AdamW, with a schedule
    "run-3": ("b45a3661", 50, 90, 0.7578731168889337, 246 / 360),  # DiLoCo, within a round
    "own-modules": ("f1a4d73a", 8, 16, 2.292368546128273, 88 / 360),  # Muon; model, data and loss as module:name
    # Dates, repeated rows and, in the last, estimates among numbers: the next version reads each table differently.
    "table-1-cp1252": ("b45a3661", 8, 16, 0.25798576325178146, 11 / 12),
    "table-2-utf-16": ("52168aec", 8, 16, 0.3273143470287323, 10 / 11),
    "table-3-utf-8": ("f1a4d73a", 8, 16, 0.39567316323518753, 10 / 12),
    "table-4-cp1252": ("e9e7ce67", 8, 16, 0.3954293429851532, 12 / 12),
    "table-4-utf-16": ("e9e7ce67", 8, 16, 0.3954293429851532, 12 / 12),
}
#: By folder: the commit, the optimizer, and the last layer's weights after four epochs.
LOOPS = {
    "loop-adam": ("08321b5", torch.optim.Adam, [0.27508795, 0.16826391, -0.23694821, -0.26596838]),
    "loop-muon": (
        "f1a4d73a",
        functools.partial(Muon, ns_dtype="float32"),
        [0.27061489, 0.22107974, -0.24166064, -0.22838950],
    ),
}
EXPORTS = {"export-1": "be27a72c", "export-2": "52168aec"}
SWEEPS = {"sweep-1": "f1a4d73a", "sweep-2": "e9e7ce67"}
STUDIES = ["study-682bbdb", "study-e9e7ce67"]
#: The script of the sweeps, which record its checksum.
SQUARE = 'import sys\nprint("loss", int(sys.argv[1]) ** 2)\nopen("model.txt", "w").write(sys.argv[1])\n'


@pytest.fixture
def restore(tmp_path, monkeypatch):
    """Provide ``restore(name)``, which copies a stored folder and the tables into the working directory."""
    monkeypatch.chdir(tmp_path)

    def restore(name):
        for table in DATA.glob("*.csv"):
            shutil.copy(table, tmp_path)
        folder = shutil.copytree(DATA / name, tmp_path / name)
        for path in (*folder.glob("*.json"), *folder.glob("*.toml")):
            path.write_bytes(path.read_bytes().replace(b"@FOLDER@", tmp_path.as_posix().encode()))
        return folder

    return restore


@pytest.fixture
def run(capsys):
    """Provide ``run("train", …)``, which runs a command that has to succeed, and returns its output."""

    def run(*arguments):
        status = cli.main(list(map(str, arguments)))
        output = capsys.readouterr()
        assert status == 0, output.err
        return output.out

    return run


def read_rows(path):
    return list(csv.DictReader(Path(path).read_text(encoding="utf-8").splitlines()))


def read_files(folder):
    return {path: path.read_bytes() for path in folder.rglob("*") if path.is_file()}


@pytest.mark.parametrize(
    ("kind", "current"),
    [("run", migrations.FORMAT), ("table", VERSION), ("export", EXPORT_FORMAT), ("sweep", sweep_folder.FORMAT)],
)
def test_each_earlier_format_has_a_folder(kind, current):
    numbers = {int(name.split("-")[1]) for name in (*RUNS, *EXPORTS, *SWEEPS) if name.startswith(kind)}
    assert numbers >= set(range(1, current))


def test_runs_resume(restore, run, subtests):
    for name, (_, stored_step, last_step, loss, accuracy) in RUNS.items():
        with subtests.test(name):
            folder = restore(name)
            threads = ["--transport", "threads"] if name.startswith("run") else []  # of two workers
            command = "train", "--resume", "--out", folder, "--steps", last_step, "-q", "--json"
            summary = json.loads(run(*command, *threads))
            events = map(json.loads, (folder / "events.jsonl").read_text(encoding="utf-8").splitlines())
            assert [event["step"] for event in events if event["event"] == "resumed"] == [stored_step]
            assert (summary["train_loss"], summary["test_accuracy"]) == pytest.approx((loss, accuracy), rel=ROUNDING)


def resume_loop(folder, build_optimizer):
    """Run the loop that wrote ``folder`` to the end of its fourth epoch, and return the last layer's weights."""
    inputs = torch.arange(72.0).reshape(24, 3).sin()
    loader = DataLoader(TensorDataset(inputs, inputs.prod(1, keepdim=True)), batch_size=8, shuffle=True)
    model = nn.Sequential(nn.Linear(3, 4), nn.Tanh(), nn.Linear(4, 1))
    optimizer = build_optimizer(model.parameters(), lr=0.02)
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9)
    with mh.join() as worker:
        model, optimizer, scheduler, loader = worker.prepare(model, optimizer, scheduler, loader)
        worker.load(folder)
        for _ in range(worker.epoch, 4):
            for x, y in loader:
                optimizer.zero_grad()
                nn.functional.mse_loss(model(x), y).backward()
                optimizer.step()
            scheduler.step()
    return model[2].weight.flatten().tolist()


def test_loops_resume(restore, subtests):
    for name, (_, build_optimizer, weights) in LOOPS.items():
        with subtests.test(name):
            assert resume_loop(restore(name), build_optimizer) == pytest.approx(weights, rel=ROUNDING)


def test_exports_give_the_same_answers(restore, run, subtests):
    for name in EXPORTS:
        with subtests.test(name):
            run("apply", restore(name), "cp1252.csv", "--out", f"{name}.csv")
            answers, expected = read_rows(f"{name}.csv"), read_rows(f"{name}-answers.csv")
            assert [row["prediction"] for row in answers] == [row["prediction"] for row in expected]
            probabilities = [[float(row["probability"]) for row in rows] for rows in (answers, expected)]
            assert probabilities[0] == pytest.approx(probabilities[1], rel=ROUNDING)


@pytest.mark.skipif(sys.platform == "win32", reason="sweeps need WSL")
def test_sweeps_run_only_the_missing_trial(restore, subtests):
    for name in SWEEPS:
        with subtests.test(name):
            folder = restore(name)
            stored = read_files(folder / "trials")
            Path("square.py").write_text(SQUARE)
            # In a process of its own, since the command forks.
            words = "sweep", "--out", name, "--over", "seed=2,3,4", "--metric", "loss", "square.py", "{seed}"
            subprocess.run([sys.executable, "-m", "manyhands", *words], check=True, timeout=HANG_GUARD_S)
            losses = {row["seed"]: float(row["loss"]) for row in read_rows(folder / "results.csv")}
            assert losses == {"2": 4, "3": 9, "4": 16}
            assert stored.items() <= read_files(folder / "trials").items()


@pytest.mark.parametrize("name", STUDIES)
def test_study_keeps_its_rows_and_measures_nothing_again(restore, run, name):
    folder = restore(name)
    stored = list(map(json.loads, (folder / "rows.jsonl").read_text(encoding="utf-8").splitlines()))
    description = shutil.copy(folder / "study.toml", "rates.toml")
    rows = json.loads(run("study", description, "--out", folder, "--no-predict", "-q", "--json"))["rows"]
    assert [row["measurement"]["train_loss"] for row in rows] == [2.288978338241577, 1.9620368480682373]
    for key in ("cell", "status", "task", "plan", "started_at", "seconds"):
        assert [row[key] for row in rows] == [row[key] for row in stored]
    assert not (folder / "runs").exists()


@pytest.mark.parametrize(
    "earlier",
    [
        "manyhands.models.cnn:cnn",
        "manyhands.models.metrics:f1",
        "manyhands.data.sparse:ratings",
        "manyhands.data.mnist:mnist",
        "manyhands.data.loading:load",
        "manyhands.operators.boltzmann:RBM",
        "manyhands.consistency.local:Local",
        "manyhands.strategies.robust.krum:Krum",
        "manyhands.partition.ampnet.tree:tree_rnn",
    ],
)
def test_earlier_path_leads_to_the_same_name_today(earlier):
    assert import_object(migrations.update_paths(earlier)).__name__ == earlier.partition(":")[2]


def test_other_texts_keep_their_paths():
    for text in (
        "manyhands.tasks.optim.muon.Muon",
        "manyhands.strategies:Local",
        "my.manyhands.models.cnn:cnn",
        "file('manyhands.data.v2.csv')",
        "file('/data/manyhands.models.old.CSV')",
    ):
        assert migrations.update_paths(text) == text
