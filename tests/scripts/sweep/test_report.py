"""Metrics, their means, and the files of a sweep's report."""

import csv
import json
import math
import statistics

import pytest

from manyhands._internal.reports.terminal import format_blocks
from manyhands.scripts.sweep import readings
from manyhands.scripts.sweep.folder import SweepFolder, TrialRecord
from manyhands.scripts.sweep.metrics import TrialMetric
from manyhands.scripts.sweep.report import SweepReport
from manyhands.scripts.sweep.settings import SettingsGrid, parse_values
from manyhands.scripts.sweep.sweep import ScriptSweep
from tests.launch.hosts.fake_ssh import write_files


@pytest.mark.parametrize(
    ("metric", "output", "value"),
    [
        ("loss", "loss: 3\nLoss = -1.5e-3, val_loss 9 train/loss 8\nloss is bad\n", -1.5e-3),
        ("loss", "\rloss=3\rloss=\x1b[32m2\x1b[0m]", 2),
        ("loss", "loss 1\nloss inf\nloss info", math.inf),
        ("loss", "loss tensor(0.25, grad_fn=<Mean>)", 0.25),
        ("eval_f1", "{'eval_f1': np.float64(0.5), 'epoch': 3}", 0.5),
        ("test ppl", "| test  ppl | 1,234.5 |", 1234.5),
        ("b", "b 1\nb array([1.e-05]), val-b 7", 1e-5),
        ("c", "c: 0.9\nc: [0.1]\nc of 10000 images", 0.1),
        (r"d=d (\S+)", "d 0.9\nd 0.1.", 0.1),
        ("top", "top5 3", None),
        ("loss", "loss: 0,345\nSaved loss: a.png", 0.345),
        (r"accuracy=\((\d+)%\)", "Accuracy: 9876/10000 (99%)", 99),
    ],
)
def test_last_number_of_the_output_counts(tmp_path, monkeypatch, metric, output, value):
    monkeypatch.setattr(readings, "_BLOCK_B", 64)
    for padding in range(64):
        (tmp_path / "output.log").write_text(output + "\n" * padding)
        found = TrialMetric.parse(metric).read(tmp_path)
        assert (found and found.value) == value


def test_json_files_give_their_last_value(tmp_path):
    texts = {
        "step-500/state.json": '{"log": [{"a.b": 1}]}',
        "step-1000/state.json": '{"log": [{"a.b": 2}, {"a.b": 3, "c": 1}, {"c": null}]}',
        "log.jsonl": '{"a": 4}\n{"a": 5}\n{"b": 6}\n',
    }
    write_files({tmp_path / "files" / name: text for name, text in texts.items()})
    assert TrialMetric.parse("*/state.json:log.a.b").read(tmp_path).value == 3
    assert TrialMetric.parse("log.jsonl:a").read(tmp_path).value == 5
    assert math.isnan(TrialMetric.parse("*/state.json:log.c").read(tmp_path).value)
    assert TrialMetric.parse("*/state.json:log.d").read(tmp_path) is None


def test_second_result_of_a_trial_is_kept_but_does_not_count(tmp_path):
    (folder := SweepFolder(tmp_path)).store(ScriptSweep(id="", words=[], grid=SettingsGrid([])))
    for host in "ab":
        TrialRecord(settings={"x": "1"}, status="done", host=host).store(attempt := folder.begin("x-1"))
        assert bool(folder.settle(attempt)) == (host == "a")
    assert folder.get_record({"x": "1"}).host == "a"
    assert json.loads((tmp_path / "earlier/x-1.1/result.json").read_text())["host"] == "b"


@pytest.mark.wide
def test_means_leave_out_failed_trials_and_show_diverged_ones(tmp_path):
    grid = SettingsGrid(list(map(parse_values, [r"model=-1,<script>$\x$,=A1", "seed=1..3"])))
    sweep = ScriptSweep(id="", words=["<b>.py"], grid=grid, metrics=["loss"], mean_over=["seed"])
    (folder := SweepFolder(tmp_path)).store(sweep)
    for number, loss in enumerate([1, 2, 6, 4, 100, 8, "nan", 1]):
        (attempt := folder.begin("any")).joinpath("output.log").write_text(f"loss {loss}")
        TrialRecord(settings=grid[number], status="failed" if loss == 100 else "done", seconds=1).store(attempt)
        folder.settle(attempt)
    document = SweepReport(sweep, folder).write(with_data=True)
    assert [row["values"]["loss"] for row in document.data["summary"]] == [
        {"mean": 3, "std": statistics.stdev([1, 2, 6]), "count": 3},
        {"mean": 6, "std": statistics.stdev([4, 8]), "count": 2},
        {"mean": None, "std": None, "count": 2},
    ]
    assert "9 trials: 7 done, 1 failed, 1 missing." in format_blocks(document.blocks)
    rows = list(csv.DictReader((tmp_path / "results.csv").read_text().splitlines()))
    assert [(row["model"], row["loss"]) for row in rows[::3]] == [
        ("-1", "1.0"),
        (r"<script>$\x$", "4.0"),
        ("'=A1", "nan"),
    ]
    page = (tmp_path / "report.html").read_text()
    assert "<svg" in page
    assert "<script" not in page
    assert "<b>" not in page
