"""The best setting, the verdict of its seeds, and metrics over the epochs."""

import csv
import dataclasses
import math

import pytest

from manyhands._internal.reports.terminal import format_blocks
from manyhands.scripts.sweeps.folder import SweepFolder, TrialRecord
from manyhands.scripts.sweeps.metrics import TrialMetric, parse_metrics
from manyhands.scripts.sweeps.ranking import RankedSetting, estimate_difference
from manyhands.scripts.sweeps.report import SweepReport
from manyhands.scripts.sweeps.settings import SettingsGrid, parse_values
from manyhands.scripts.sweeps.sweep import ScriptSweep
from tests.launch.hosts.fake_ssh import write_files

#: Student's data on two drugs. R's t.test gives the intervals below.
SLEEP = [0.7, -1.6, -0.2, -1.2, -0.1, 3.4, 3.7, 0.8, 0.0, 2.0], [1.9, 0.8, 1.1, 0.1, -0.1, 4.4, 5.5, 1.6, 4.6, 3.4]


def make_sweep(folder, over, outputs, **options):
    grid = SettingsGrid(list(map(parse_values, over)))
    sweep = ScriptSweep(id="", words=["a.py"], grid=grid, mean_over=[x for x in grid.names if x == "seed"], **options)
    (folder := SweepFolder(folder)).store(sweep)
    for settings, output in zip(grid, outputs, strict=True):
        (attempt := folder.begin("any")).joinpath("output.log").write_text(str(output))
        TrialRecord(settings=settings, status="done" if output else "failed", seconds=1).store(attempt)
        folder.settle(attempt)
    return sweep, folder


def test_intervals_are_the_published_ones():
    def rank(values, prefix):
        return RankedSetting({}, values={(f"{prefix}{seed}",): value for seed, value in enumerate(values)})

    assert estimate_difference(rank(SLEEP[0], ""), rank(SLEEP[1], "")) == pytest.approx((-2.4598858, -0.7001142))
    # Welch's 17.8 degrees of freedom are rounded down, which widens R's interval a little.
    assert estimate_difference(rank(SLEEP[0], "a"), rank(SLEEP[1], "b")) == pytest.approx((-3.3655, 0.2055), abs=0.007)
    assert estimate_difference(rank([1], ""), rank([2], "")) is None


@pytest.mark.wide
@pytest.mark.parametrize(
    ("is_maximized", "order", "verdict"),
    [(True, ["1", "0.1", "0.01"], "cannot tell them apart"), (False, ["0.01", "0.1", "1"], "seeds tell them apart")],
)
def test_best_setting_comes_first_and_a_diverged_one_last(tmp_path, is_maximized, order, verdict):
    scores = [5, 5.2, 5.1, 99, "nan", 99, 4, 7, 5, 1, 1.1, None]
    outputs = [f"score {x}" * bool(x) for x in scores]
    options = {"metrics": ["score"], "objective": "score", "is_maximized": is_maximized}
    document = SweepReport(*make_sweep(tmp_path, ["lr=0.1,10,1,0.01", "seed=1..3"], outputs, **options)).write(
        with_data=True
    )
    lines = format_blocks(document.blocks).splitlines()
    assert lines[0].startswith(f"Best: lr={order[0]}, with score")
    assert ("over only 2 of 3 trials" in lines[0]) != is_maximized
    assert lines[1] == "Runner-up: lr=0.1, with score 5.1 ± 0.1 over 3 trials."
    assert verdict in lines[2]
    assert [row["settings"]["lr"] for row in document.data["summary"]] == [*order, "10"]
    assert document.data["best"]["is_significant"] != is_maximized
    ranked = sorted((x for x in scores if isinstance(x, int | float)), reverse=is_maximized)
    assert [row["metrics"]["score"] for row in document.data["trials"]] == [*ranked, None, None]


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
    from torch.utils.tensorboard import SummaryWriter

    with SummaryWriter(tmp_path / "files/runs/first") as writer:
        for step, value in (10, 0.5), (20, 0.25):
            writer.add_scalar("val/loss", value, step, new_style=new_style)
            writer.add_scalar("val/loss_2", 9, step)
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
