"""The default study's answer: from made-up rows whose right values are known, and from real runs."""

import dataclasses
import re
import tomllib

import pytest

import manyhands as mh
from manyhands import studies
from manyhands._internal.host import cpus
from manyhands.engine.kernels.bindings import library
from manyhands.research.studies import presets
from manyhands.research.studies import result as reporting
from manyhands.tasks.data.built_in import mnist
from tests.research.studies.fakes import TINY, row, study

BASELINE = "one process (PyTorch)"


@pytest.fixture(autouse=True)
def two_cores(monkeypatch):
    monkeypatch.setattr(cpus, "count_usable_cores", lambda: 2)


@pytest.fixture
def predicted():
    """Replaces the folder's mock: predictions are real here."""


def make_result(folder, times_s, *, seeds=3, engine="native", change=lambda name, seed: {}):
    """Each run passes 95 % halfway between two evaluations, at ``times_s[name]`` (1 s otherwise; None: never)."""
    default = presets.build_default_study(task={"data": "digits"})
    rows = []
    for cell in default.cells():
        name, seed = cell.grids[0], cell.task["seed"]
        time_s = times_s.get(name, 1.0)
        if seed >= seeds or (time_s := time_s[seed] if isinstance(time_s, list) else time_s) == "left out":
            continue
        curve = [(0.5, 0.5), (1.5, 0.6)] if time_s is None else [(0.5 * time_s, 0.94), (1.5 * time_s, 0.96)]
        history = [
            {"step": 8 * i, "samples": 512 * i, "train_s": x, "test_accuracy": y} for i, (x, y) in enumerate(curve, 1)
        ]
        fields = {"history": history, "threads": cell.plan["threads"], "cores": 2, "predicted_step_s": 0.012}
        fields["engine"] = "eager" if name == BASELINE else engine
        rows.append(dataclasses.replace(row(cell), **fields | change(name, seed)))
    return reporting.build_result(default, folder, rows)


def get_column(result, title):
    (table,) = result.analysis.tables
    return {cells[0]: cells[table.head.index(title)] for cells in table.body}


def test_headline_is_the_time_to_the_target_against_the_baseline(tmp_path):
    # The ratios are 4/1.1, 4 and 4.4; Student's t for three is 4.303, so the ends are 4 · 1.1^(∓4.303/√3).
    result = make_result(tmp_path, {BASELINE: 2.0, "gossip": [0.55, 0.5, 0.5 / 1.1]})
    assert result.analysis.brief[0] == "Fastest: gossip reaches 95.0 % accuracy 4.0× [3.2 … 5.1] as fast as PyTorch."
    assert get_column(result, "time")["gossip"] == "500 ms"
    assert get_column(result, "speed-up")["pipeline"] == "2.0×"
    assert "--strategy gossip --workers 2" in result.analysis.command


@pytest.mark.parametrize("one_worker_s", [0.148, [0.12, 0.16, 0.2]])
def test_a_tie_is_called_a_tie_and_the_smaller_plan_is_recommended(tmp_path, one_worker_s):
    result = make_result(tmp_path, {"one worker": one_worker_s, "synchronous": 0.147})
    assert result.findings[0].startswith("Tied for fastest: one worker reaches 95.0 % accuracy 6.")
    assert "The runs cannot tell it from synchronous." in result.analysis.brief
    assert "--workers 1" in result.analysis.command


def test_a_tie_with_the_baseline_recommends_nothing(tmp_path):
    result = make_result(tmp_path, {"gossip": [0.7, 0.9, 1.2]})
    assert result.findings[0].startswith(("No clear gain: ", "No plan is faster: "))
    assert not result.analysis.command


def test_first_chart_is_accuracy_over_time_of_each_median_run(tmp_path):
    chart = make_result(tmp_path, {"gossip": [4.0, 1.0, 2.0]}).analysis.charts[0]
    curves = {series.name: [(p.x, p.y) for p in series.points] for series in chart.series}
    assert len(curves) == 9
    assert curves["gossip"] == [(1.0, 94.0), (3.0, 96.0)]
    assert curves["target"] == [(0.0, 95.0), (3.0, 95.0)]


def test_plan_that_misses_the_target_once_has_no_speedup(tmp_path):
    result = make_result(tmp_path, {BASELINE: 2.0, "gossip": [0.1, None, 0.1], "pipeline": 0.5})
    assert result.findings[0].startswith("Fastest: pipeline ")
    assert (get_column(result, "time")["gossip"], get_column(result, "speed-up")["gossip"]) == ("missed in 1", "–")


def test_plan_with_fewer_runs_makes_no_headline(tmp_path):
    result = make_result(tmp_path, {BASELINE: 2.0, "gossip": [0.1, "left out", "left out"], "synchronous": 0.5})
    assert result.findings[0].startswith("Fastest over 3 runs: synchronous reaches 95.0 % accuracy 4.0×")


def test_baseline_that_misses_the_target_gives_no_speedup(tmp_path):
    result = make_result(tmp_path, {BASELINE: None})
    assert (
        result.analysis.brief[0] == f"No speed-up can be given: {BASELINE} did not reach 95.0 % accuracy in every run."
    )
    assert not result.analysis.command


def test_slower_plans_are_not_recommended(tmp_path):
    result = make_result(tmp_path, {BASELINE: 0.5})
    assert result.findings[0].startswith("No plan is faster: ")
    assert not result.analysis.command


def test_disturbed_baseline_makes_no_headline(tmp_path):
    result = make_result(tmp_path, {BASELINE: 30.0}, change=lambda name, _: {"noisy": name == BASELINE})
    assert result.analysis.brief[0] == "No plan can be recommended: other work on the machine disturbed the runs."
    assert get_column(result, "speed-up")["gossip"] == "30.0× [disturbed]"


@pytest.mark.parametrize(
    ("options", "caveat"),
    [
        ({"times_s": {"gossip": 0.5}}, None),
        ({}, "The runs cannot tell it from 6 other plans"),
        ({"seeds": 1, "times_s": {"gossip": 0.5}}, None),
        ({"engine": "eager"}, "No plan ran on the native engine"),
        ({"times_s": {"gossip": "left out"}}, "1 of 8 plans did not run"),
        ({"engine": "eager", "change": lambda _, seed: {"noisy": seed == 0}}, "disturbed 8 of 24 runs"),
    ],
)
def test_terminal_output_fits_100_columns_with_five_lines_below_the_table(options, caveat, tmp_path):
    result = make_result(tmp_path.relative_to(tmp_path), **{"times_s": {BASELINE: [12.0, 13.0, 15.0]}} | options)
    lines = result.lines()
    below = lines[3 + len(result.analysis.tables[0].body) :]
    assert max(map(len, lines)) <= 100
    assert len(below) <= 5
    assert below[-1] == "Report: report.html"
    assert caveat in "".join(below) if caveat else len(below) == 3


@pytest.mark.slow
@pytest.mark.usefixtures("undrawn")
def test_runs_that_share_loaded_data_learn_what_separate_runs_learn(tmp_path, monkeypatch):
    table = TINY | {"data": "auto(limit=200)"}
    reads = []
    monkeypatch.setattr(mnist, "find_local_folder", reads.append)
    monkeypatch.delenv("MANYHANDS_DATA", raising=False)
    result = studies.run(study({"plan.workers": [2, 1]}, task=table, repeats=1), out=tmp_path, predict=False)
    assert len(reads) == 1
    for shared in result.rows:
        alone = mh.train(mh.Task(**TINY), mh.Plan(**shared.plan), progress=False)
        assert shared.measurement.train_loss == alone.summary.train_loss
        stored = tomllib.loads((tmp_path / "runs" / f"{shared.cell}-1" / "plan.toml").read_text())
        assert stored["task"]["data"] == "auto(limit=200)"


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_every_plan_of_the_default_study_learns_and_is_predicted(tmp_path):
    default = dataclasses.replace(presets.build_default_study(task={"data": "digits"}, quick=True), budget_s=None)
    result = studies.run(default, out=tmp_path, simulate="4..4")
    trained = [row for row in result.rows if row.measure == "train"]
    # The baseline is first and the pipeline last.
    assert [row.engine for row in trained] == ["eager", *["native" if library.load() else "eager"] * 6, "eager"]
    assert all(row.status == "done" for row in result.rows)
    assert all(row.measurement.test_accuracy >= 0.95 for row in trained)
    assert all(row.predicted_step_s > 0 for row in trained)
    page = result.report.read_text()
    assert re.findall(r'<figure id="figure-([a-z-]+)', page)[0] == "accuracy-over-time"
    assert "cannot be fitted" not in page
