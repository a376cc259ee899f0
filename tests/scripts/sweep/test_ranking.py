"""The best setting, the verdict of its seeds, and metrics over the epochs."""

import csv
import dataclasses
import math

import pytest

from manyhands._internal.reports.terminal import format_blocks
from manyhands.scripts.sweep.folder import SweepFolder, TrialRecord
from manyhands.scripts.sweep.metrics import TrialMetric, parse_metrics
from manyhands.scripts.sweep.ranking import RankedSetting, SweepRanking, estimate_difference
from manyhands.scripts.sweep.report import SweepReport
from manyhands.scripts.sweep.results import SweepResults
from manyhands.scripts.sweep.settings import SettingsGrid, parse_values
from manyhands.scripts.sweep.sweep import ScriptSweep
from tests.launch.hosts.fake_ssh import write_files

#: Student's data on two drugs. R's t.test gives the intervals below.
SLEEP = [0.7, -1.6, -0.2, -1.2, -0.1, 3.4, 3.7, 0.8, 0.0, 2.0], [1.9, 0.8, 1.1, 0.1, -0.1, 4.4, 5.5, 1.6, 4.6, 3.4]


def make_sweep(folder, over, outputs, **options):
    grid = SettingsGrid(list(map(parse_values, over)))
    sweep = ScriptSweep(id="", words=["a.py"], grid=grid, mean_over=[x for x in grid.names if x == "seed"], **options)
    (folder := SweepFolder(folder)).store(sweep)
    for settings, output in zip(grid, outputs, strict=True):
        if output is None:
            continue
        (attempt := folder.begin("any")).joinpath("output.log").write_text(str(output))
        TrialRecord(settings=settings, status="done" if output else "failed", seconds=1).store(attempt)
        folder.settle(attempt)
    return sweep, folder


def test_intervals_are_the_published_ones():
    def rank(values, prefix):
        return RankedSetting({}, values={(f"{prefix}{seed}",): value for seed, value in enumerate(values)})

    assert estimate_difference(rank(SLEEP[0], ""), rank(SLEEP[1], "")) == pytest.approx((-2.4598858, -0.7001142))
    assert estimate_difference(rank([*SLEEP[0], 99], ""), rank(SLEEP[1], "")) == pytest.approx((-2.4598858, -0.7001142))
    assert estimate_difference(rank(SLEEP[0], "a"), rank(SLEEP[1], "b")) is None
    assert estimate_difference(rank([1], ""), rank([2], "")) is None


@pytest.mark.wide
@pytest.mark.parametrize(
    ("is_maximized", "order", "verdict"),
    [(True, ["1", "0.1", "0.01"], "cannot tell them apart"), (False, ["0.01", "0.1", "1"], "seeds tell them apart")],
)
def test_best_setting_comes_first_and_a_diverged_one_last(tmp_path, is_maximized, order, verdict):
    scores = [5, 5.2, 5.1, 99, "nan", 99, 4, 7, 5, 1, 1.1, 1.2]
    outputs = [f"score {x}" for x in scores]
    options = {"metrics": ["score"], "objective": "score", "is_maximized": is_maximized}
    document = SweepReport(*make_sweep(tmp_path, ["lr=0.1,10,1,0.01", "seed=1..3"], outputs, **options)).write(
        with_data=True
    )
    lines = format_blocks(document.blocks).splitlines()
    assert lines[0].startswith(f"Best: lr={order[0]}, with score")
    assert lines[0].endswith("over 3 trials.")
    assert lines[1] == "Runner-up: lr=0.1, with score 5.1 ± 0.1 over 3 trials."
    assert verdict in lines[2]
    assert [row["settings"]["lr"] for row in document.data["summary"]] == [*order, "10"]
    assert document.data["best"]["is_significant"] != is_maximized
    ranked = sorted((x for x in scores if isinstance(x, int | float)), reverse=is_maximized)
    assert [row["metrics"]["score"] for row in document.data["trials"]] == [*ranked, None]


def judge(folder, scores):
    """Return the verdict on a score for each model and seed. An empty one has failed, and None has not run."""
    over = [f"model={','.join(scores)}", f"seed=1..{len(scores['a'])}"]
    outputs = [x and f"score {x}" for own in scores.values() for x in own]
    sweep, folder = make_sweep(folder, over, outputs, metrics=["score"], objective="score", is_maximized=True)
    results = SweepResults(sweep, folder)
    return " ".join(SweepRanking(sweep, results.names, results.rows).explain())


@pytest.mark.wide
@pytest.mark.parametrize(
    ("scores", "expected"),
    [
        (
            {"a": [8, 8, ""], "b": [9, 9, 1]},
            "Best: model=b, with score 9 ± 0 over only 2 of 3 trials. Runner-up: model=a",
        ),
        ({"a": [8, 8, None], "b": [9, 9, 1]}, "Best: model=b, with score 9 ± 0 over only 2 of 3 trials."),
        ({"a": [9, 9, ""], "b": [8, 8, ""]}, "Best: model=a"),
        ({"a": [9, 9, "nan"], "b": [8, 8, 8]}, "Best: model=b, with score 8 ± 0 over 3 trials. No other setting has a"),
        (
            {"a": [9, "", ""], "b": [8, 8, 8]},
            "model=a leads where it has a value, but has failed with seed=2 and 1 more",
        ),
        ({"a": [9, ""], "b": [8, None]}, "but has failed with seed=2, unlike model=b."),
        ({"a": [9, "nan"], "b": [8, "nan"]}, "since model=a leads, but has no finite score with seed=2."),
        ({"a": [9, None], "b": [None, 8]}, "since model=a and model=b have no seeds in common."),
        ({"a": [2, None, 1], "b": [1, 2, None], "c": [None, 1, 2]}, "each loses to another"),
        ({"a": [""], "b": ["nan"]}, "No setting is best, since none has a finite score."),
    ],
)
def test_settings_are_compared_on_the_same_evidence(tmp_path, scores, expected):
    assert expected in judge(tmp_path, scores)


@pytest.mark.wide
@pytest.mark.parametrize(
    ("checksums", "best", "expected"),
    [
        (["old", "", ""], "b", "Outdated trials are left out of this."),
        (["old", "old", "old"], "a", "All these trials are outdated."),
        (["old", "older", "old"], None, "No setting is best, since its trials ran with different versions"),
    ],
)
def test_trials_of_different_versions_are_not_ranked_together(tmp_path, checksums, best, expected):
    options = {"metrics": ["loss"], "objective": "loss"}
    sweep, folder = make_sweep(tmp_path, ["model=a,b,c", "seed=1"], ["loss 1", "loss 2", "loss 3"], **options)
    for (number, settings), checksum in zip(enumerate(sweep.grid), checksums, strict=True):
        dataclasses.replace(folder.get_record(settings), checksum=checksum).store(folder.trials / sweep.name(number))
    data = SweepReport(sweep, folder).write(with_data=True).data
    assert (data["best"] and data["best"]["settings"]["model"]) == best
    assert expected in " ".join(data["verdict"])
    assert data["trials"][0]["settings"]["model"] == (best or "a")
    assert sum(x["values"]["loss"]["count"] for x in data["summary"]) == {"a": 3, "b": 2, None: 0}[best]


@pytest.mark.parametrize(
    ("output", "test", "remark"),
    [
        ("epoch 1 val 9\nepoch 2 val 5\nfinal test 4", 4, "a single value"),
        ("epoch 1 val 9\nepoch 2 val 5\nepoch 2 test 4", None, "no value at that epoch"),
        ("epoch 1 val 9\nepoch 2 val 5\nfinal val 5 test 4", None, "beside another value"),
        ("epoch 1 val 9.004\nepoch 2 val 5\nbest val 9.00 test 8", 8, "a single value"),
        ("epoch 0 val 5\nepoch 1 test 4\nepoch 1 val 9\nepoch 2 test 8", None, "from 0, and the other from 1"),
        ("epoch 0 val 1\nepoch 1 val 9 test 8\nepoch 2 test 4", 8, ""),
        ("val 1\ntest 1\nval 9\ntest 8", None, "Log the epoch"),
        ("step 9 val 5\nstep 18 val 9\nepoch 1 test 4\nepoch 2 test 8", None, "Log the epoch"),
        ("epoch 1 test 8\nepoch 2 test 4\nbest val 9", None, "Log the epoch"),
        ("".join(f"epoch {n % 2} val {x}\nepoch {n % 2} test {x - 1}\n" for n, x in enumerate([3, 9, 4, 5])), 8, ""),
    ],
)
def test_metric_is_paired_by_its_epoch_or_left_empty(tmp_path, output, test, remark):
    options = {"metrics": ["val", "test"], "objective": "val", "is_maximized": True, "at_best_epoch": True}
    [row] = SweepResults(*make_sweep(tmp_path, ["a=1"], [output], **options)).rows
    assert row.values["test"] == test
    assert [remark in x for x in row.remarks] == [True] * bool(remark)


@pytest.mark.wide
@pytest.mark.parametrize(("at_best_epoch", "best", "values"), [(False, "b", (0.7, 0.2)), (True, "a", (0.9, 0.5))])
def test_metrics_are_the_last_ones_or_those_of_the_best_epoch(tmp_path, at_best_epoch, best, values):
    curves = [(0.1, 0.3), (0.9, 0.5), (0.6, 0.8)], [(0.1, 0.1), (0.2, 0.1), (0.7, 0.2)]
    outputs = ["".join(f"epoch {n}: val {x} test {y}\n" for n, (x, y) in enumerate(curve)) for curve in curves]
    options = {"metrics": ["val", "test"], "objective": "val", "is_maximized": True, "at_best_epoch": at_best_epoch}
    document = SweepReport(*make_sweep(tmp_path, ["model=a,b"], outputs, **options)).write(with_data=True)
    first = document.data["trials"][0]
    assert (first["settings"]["model"], tuple(first["metrics"].values())) == (best, values)
    assert "0.9 at epoch 1" in format_blocks(document.blocks)
    assert "A single trial cannot show whether that lead is chance" in format_blocks(document.blocks)
    assert "val during training" in (tmp_path / "report.html").read_text()


@pytest.mark.wide
def test_tables_hold_all_trials_of_the_folder_in_distinct_columns(tmp_path):
    make_sweep(tmp_path, ["host=a", "loss=l1", "seed=9..10"], ["loss 9", "loss 10"])
    sweep, folder = make_sweep(tmp_path, ["host=a", "loss=l1", "seed=1..2"], ["loss 1", "loss 2"], metrics=["loss"])
    assert "4 trials: 4 done. The tables include 2 trials of earlier" in format_blocks(
        SweepReport(sweep, folder).write().blocks
    )
    rows = list(csv.DictReader((tmp_path / "results.csv").read_text().splitlines()))
    assert [(x["host"], x["loss"], x["seed"], x["metric_loss"], x["trial_host"]) for x in rows] == [
        ("a", "l1", str(seed), f"{seed}.0", "") for seed in (1, 2, 9, 10)
    ]


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("epoch,step,a,b\n0,5,,9\n0,9,0.5,\n1,14,,8\n1,19,0.25,\n", [("epoch", 0, 0.5), ("epoch", 1, 0.25)]),
        ("\ufeff  Epoch;   a\r\n1;0,5\r\nEpoch;a\r\n2;0,75\r\n", [("epoch", 1, 0.5), ("epoch", 2, 0.75)]),
        ('epoch\ta\n1\t3\n0\t"tensor(4., device=0)"\n', [("value", 1, 3), ("value", 2, 4)]),
        ("", []),
    ],
    ids=["sparse", "spreadsheet", "restarted", "empty"],
)
def test_column_of_a_table_is_a_curve(tmp_path, text, expected):
    write_files({tmp_path / "x-1/files/.logs/x-1/[1]/log.csv": text})
    curve = TrialMetric.parse("*/{trial}/{x}/log.csv:a").read_curve(tmp_path / "x-1", {"x": "[1]"})
    assert [(x.axis, x.position, x.value) for x in curve] == expected


@pytest.mark.wide
@pytest.mark.parametrize("new_style", [False, True])
def test_scalar_of_tensorboard_is_a_curve(tmp_path, new_style):
    pytest.importorskip("tensorboard")
    import torch
    from torch.utils.tensorboard import SummaryWriter

    for run, step, value in ("another", 5, 9), ("first", 10, 0.5), ("first", 20, 0.25):  # each starts a file
        with SummaryWriter(tmp_path / "files/runs" / run) as writer:
            writer.add_scalar("val/loss", value, step, new_style=new_style)
            writer.add_scalar("val/loss_2", 9, step)
            writer.add_histogram("val/loss", torch.ones(3), step)
            writer.add_tensor("val/loss", torch.ones(3), step)
    curve = TrialMetric.parse("tensorboard:val/loss").read_curve(tmp_path, {})
    assert [(x.axis, x.position, x.value) for x in curve] == [("step", 10, 0.5), ("step", 20, 0.25)]


@pytest.mark.parametrize(
    "last", ["loss: None", "loss None", "loss=N/A", "loss: diverged", "{'loss': null}", "loss: --"]
)
def test_last_value_that_is_no_number_hides_earlier_ones(tmp_path, last):
    (tmp_path / "output.log").write_text(f"loss: 0.5\n{last}\nthe loss is bad\nloss: MSELoss()")
    reading = TrialMetric.parse("loss").read(tmp_path)
    assert math.isnan(reading.value)
    assert reading.source == last


def test_same_key_of_two_files_has_two_names():
    metrics = parse_metrics(["val.json:f1", "test.json:f1", "loss=lr=1/a.csv:b", r"c=a.csv:(\d)"])
    assert [dataclasses.astuple(x)[::2] for x in metrics] == [
        ("val.json:f1", "val.json"),
        ("test.json:f1", "test.json"),
        ("loss", "lr=1/a.csv"),
        ("c", ""),
    ]
