"""Predictions beside measurements: made before a run, kept with its rows, shown in table, sentence and chart."""

import dataclasses

import pytest

from manyhands import api, studies
from manyhands.errors import BadInput
from manyhands.research.studies.analysis.cell_summary import summarize
from manyhands.research.studies.result import build_result
from manyhands.research.studies.runner import machine_noise, resolved_cells
from manyhands.research.studies.store import read_rows
from tests.research.studies.fakes import cell, measurement, row, study

pytestmark = pytest.mark.usefixtures("undrawn")

GRID = {"plan.strategy": ["synchronous", "replica_average"], "plan.workers": [1, 2]}


@pytest.fixture(autouse=True)
def trained(monkeypatch):
    def train(task, plan, **_):
        return api.Result(None, plan, measurement(plan.workers), [], None)

    monkeypatch.setattr(api, "train", train)
    monkeypatch.setattr(machine_noise, "time_calibration_loop", lambda: 1.0)


def test_each_plan_is_predicted_once_before_it_is_run(tmp_path, predicted):
    result = studies.run(study(GRID), out=tmp_path)
    assert len(predicted) == 4
    assert {(r.predicted_step_s, r.prediction_error, r.unpredicted) for r in result.rows} == {(0.011, 0.05, "")}
    assert read_rows(tmp_path) == list(result.rows)
    studies.run(study(GRID, repeats=3), out=tmp_path)
    assert len(predicted) == 4  # what a row says stands
    assert "predicted ms" in result.table
    assert "11.0 ± 5 % (+10 %)" in result.table
    assert "Steps of 4 plans were predicted with a mean error of 10 %" in result.table
    assert "predicted-against-measured" in result.as_dict()["charts"]


def test_seeds_of_a_plan_share_its_prediction(tmp_path, predicted):
    result = studies.run(study({"plan.workers": [1, 2], "task.seed": [0, 1, 2]}, repeats=1), out=tmp_path)
    assert predicted == [("synchronous", 1), ("synchronous", 2)]
    assert [r.predicted_step_s for r in result.rows] == [0.011] * 6


def test_a_study_prints_its_engine(tmp_path):
    result = studies.run(study({"plan.workers": [1], "plan.engine": ["eager"]}), out=tmp_path)
    assert "Engine: eager." in result.lines()


def test_failed_prediction_stores_its_reason(tmp_path, monkeypatch):
    def predict(task, plan, **_):
        raise BadInput("pipelines are not priced.\nUse another.")

    monkeypatch.setattr(api, "predict", predict)
    result = studies.run(study({"plan.workers": [1]}, repeats=1), out=tmp_path)
    assert result.rows[0].status == "done"
    assert result.rows[0].unpredicted.startswith("pipelines are not priced.")
    assert "1 plan could not be predicted (synchronous with 1 worker: pipelines are not priced)." in result.table
    assert "predicted ms" not in result.table


def test_prediction_can_be_disabled(tmp_path, predicted):
    result = studies.run(study({"plan.workers": [1]}, repeats=1), out=tmp_path, predict=False)
    assert predicted == []
    assert result.rows[0].predicted_step_s is None


def of(predicted_s, measured_s, **fields):
    """A row of a cell of its own."""
    done = row(cell(**fields), measured=measurement(1, measured_s))
    return dataclasses.replace(done, predicted_step_s=predicted_s, prediction_error=0.05)


def test_the_chart_has_the_diagonal_and_the_bars():
    cells = [cell(threads=1), cell(threads=2)]
    rows = [of(0.011, 0.010, threads=1), of(0.039, 0.040, threads=2)]
    lines = summarize(cells, rows)
    (chart,) = resolved_cells.plot_predictions(lines)
    points, diagonal = chart.series
    assert chart.kind == "points"
    assert [(p.x, p.y) for p in points.points] == [pytest.approx((10, 11)), pytest.approx((40, 39))]
    assert (points.points[0].low, points.points[0].high) == pytest.approx((11 * 0.95, 11 * 1.05))
    assert all(p.x == p.y for p in diagonal.points)
    assert diagonal.role == "ideal"
    assert resolved_cells.describe_predictions(lines)[0].endswith("; 1 of them within the error bar.")
    assert resolved_cells.plot_predictions(lines[:1]) == ()


def test_report_omits_predictions_if_rows_have_none():
    one = study({"plan.workers": [1]}, repeats=1)
    (only,) = one.cells()
    result = build_result(one, None, [row(only)])
    assert "redicted" not in result.table


def test_a_study_traces_its_runs_where_it_keeps_them(tmp_path, monkeypatch):
    traces = []

    def train(task, plan, *, trace, **_):
        traces.append(trace)
        return api.Result(None, plan, measurement(plan.workers), [], None)

    monkeypatch.setattr(api, "train", train)
    one = study({"plan.workers": [1]}, repeats=1)
    (row_,) = studies.run(one, out=tmp_path, trace=True).rows
    assert traces == [tmp_path / "runs" / f"{row_.cell}-1" / "trace.json"]
    with pytest.raises(BadInput, match="a trace is a file in the folder of its run"):
        studies.run(dataclasses.replace(one, keep="rows"), out=tmp_path / "other", trace=True)
