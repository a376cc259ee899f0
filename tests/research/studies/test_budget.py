"""Tests of scheduling within a time budget. All clocks are fake."""

import dataclasses
import types

import pytest

from manyhands import api, studies
from manyhands._internal.host import cpus
from manyhands.errors import BadInput
from manyhands.research.studies import presets
from manyhands.research.studies import result as reporting
from manyhands.research.studies.grid import Cell, FactorGrid, parse_study
from manyhands.research.studies.lookup import find_study
from manyhands.research.studies.runner import machine_noise, rounds
from manyhands.research.studies.runner.budget import RunDeadline, StudyBudget, prioritize_cells
from tests.research.studies.fakes import TINY, measurement, row, study

SHORT = ("default", "compare", "scaling", "spectrum", "compression", "xin-ma")


@pytest.fixture(autouse=True)
def two_cores(monkeypatch):
    monkeypatch.setattr(cpus, "count_usable_cores", lambda: 2)


def chosen(of, run_s):
    runs = []
    budget = StudyBudget(of.budget_s, lambda: run_s * len(runs))
    for run in budget.runs(list(rounds.iter_runs(of.cells()))):
        runs += [run]
    return runs


@pytest.mark.parametrize("name", SHORT)
def test_quick_study_stays_within_its_budget_at_any_speed(name):
    short = find_study(name, quick=True)
    assert parse_study(short.to_toml()) == short
    assert len(chosen(short, 0.01)) == sum(cell.repeats for cell in short.cells())
    for run_s in (9, 25):
        assert 60 - 2 * run_s <= run_s * len(chosen(short, run_s)) <= 60


@pytest.mark.parametrize("name", SHORT[:4])
def test_the_first_two_runs_compare_one_process_with_all_cores(name, monkeypatch):
    monkeypatch.setattr(cpus, "count_usable_cores", lambda: 8)
    (_, one), (_, many) = chosen(find_study(name, workers=8, quick=True), 1000)
    assert (one.plan["workers"], many.plan["workers"], one.task) == (1, 8, many.task)


def test_a_slow_machine_repeats_a_few_plans_of_different_families():
    grid = {"plan.strategy": presets.COMPARED_STRATEGIES, "plan.workers": [2]}
    runs = chosen(study(grid, repeats=3, budget_s=110), 12)
    once, twice = ([cell for repeat, cell in runs if repeat == n] for n in (1, 2))
    assert once == twice
    assert {cell.strategy for cell in once} == {"synchronous", "local", "hogwild", "asynchronous"}


def test_the_default_study_runs_every_plan_before_a_second_seed():
    runs = [cell for _, cell in chosen(find_study("default"), 8.5)]
    assert len(runs) == 9
    assert len({cell.plan_key for cell in runs[:8]}) == 8
    assert runs[8].plan["engine"] == "eager"


def test_predictions_and_retries_get_a_limited_fraction_of_the_time():
    now = [0.0]
    assert not StudyBudget(20, lambda: now[0]).allows_extra("prediction", 1)
    budget = StudyBudget(300, lambda: now[0])
    with budget.extra("retry"):
        now[0] = 10
    assert not budget.allows_extra("retry", 1)
    with budget.extra("prediction"):
        now[0] = 109
    assert budget.allows_extra("retry", 1)
    assert budget.allows_extra("prediction", 1)
    assert not budget.allows_extra("prediction", 100)
    with budget.extra("prediction"):
        now[0] = 111
    assert not budget.allows_extra("prediction", 1)


def test_a_grid_of_higher_priority_runs_first():
    own = parse_study("[[grid]]\nplan.workers = 1\n[[grid]]\nplan.workers = 2\npriority = 1")
    assert [cell.plan["workers"] for cell in prioritize_cells(own.cells())] == [2, 1]


@pytest.mark.slow
@pytest.mark.parametrize("name", SHORT)
def test_every_report_works_wherever_the_budget_ends(name, tmp_path):
    short = find_study(name, quick=True)
    history = [{"step": 4, "samples": 400, "train_s": 1.0, "test_accuracy": 0.95}]
    noise = {"batch": 50, "workers": 1, "draws": 64, "variance": 0.4, "mean_square": 0.5, "square_of_mean": 0.1}
    rows = []
    for cell in prioritize_cells(short.cells())[:-1][:60]:
        fields = {"noise": noise, "measurement": None} if cell.measure == "noise" else {"history": history}
        rows.append(dataclasses.replace(row(cell), measure=cell.measure, **fields))
        assert (
            f"{len(short.cells()) - len(rows)} of " in reporting.build_result(short, tmp_path, rows).analysis.left_out
        )


@pytest.fixture
def clock(monkeypatch, undrawn):
    """A budget is 110 s; a run takes 30 s, or 1,000 s with several threads."""
    now = types.SimpleNamespace(s=0.0)

    def train(task, plan, *, callbacks, **_):
        for _ in range(30 if plan.threads == 1 else 1000):
            now.s += 1
            if any(callback.on_step(None) for callback in callbacks):
                break
        return api.Result(None, plan, measurement(plan.workers), [], None)

    monkeypatch.setattr(api, "train", train)
    monkeypatch.setattr(machine_noise, "time_calibration_loop", lambda: 1.0)
    monkeypatch.setattr(rounds, "StudyBudget", lambda _: StudyBudget(110, lambda: now.s))
    return now


def test_skipped_runs_are_reported_and_run_on_resume(tmp_path, clock):
    grid = {"plan.strategy": ["elastic", "gossip", "local", "synchronous"], "plan.workers": [2]}
    result = studies.run(study(grid, repeats=1), out=tmp_path, budget_s=110)
    sentence = "Left out within the budget of 110 s: 1 of 4 cells (elastic)."
    assert result.as_dict()["left_out"] == sentence
    assert sentence in result.table
    assert sentence in result.report.read_text()
    assert not studies.run(tmp_path / "study.toml", out=tmp_path).analysis.left_out


def test_very_slow_threaded_run_is_stopped_without_a_row(tmp_path, clock):
    grids = (FactorGrid({"plan.workers": (1,), "plan.threads": (1, 2)}), FactorGrid({"plan.workers": (2,)}))
    result = studies.run(study(grids=grids, repeats=1), out=tmp_path, budget_s=110)
    assert [(r.workers, r.threads) for r in result.rows] == [(1, 1), (2, 1)]
    assert 60 < clock.s < 110
    assert "threads=2" in result.analysis.left_out


@pytest.mark.slow
@pytest.mark.parametrize(("now_s", "steps"), [(0.0, 4), (2.0, 1)])
def test_a_deadline_ends_a_real_run(now_s, steps):
    task, plan = Cell(TINY | {"epochs": 1}, {"workers": 1, "threads": 2}).make()
    result = api.train(task, plan, progress=False, callbacks=[RunDeadline(1.0, lambda: now_s)])
    assert result.summary.steps == steps


def test_invalid_budgets_and_priorities_are_rejected():
    with pytest.raises(BadInput, match="--time-limit 300"):
        find_study(budget_s=0)
    for text in ("[study]\nbudget_s = nan", "[grid]\npriority = 'high'"):
        with pytest.raises(BadInput, match="it must be"):
            parse_study(text)


def test_a_run_that_fits_is_not_stopped_before_its_expected_end():
    now = [0.0]
    budget, deadlines = StudyBudget(110, lambda: now[0]), []
    for _, cell in budget.runs([(1, Cell(TINY, {"threads": threads})) for threads in (1, 2, 3)]):
        deadlines.append(budget.deadline(cell))
        now[0] += 30
    assert [deadline and deadline.end_s for deadline in deadlines] == [None, None, 60 + 1.5 * 30]


@pytest.mark.parametrize(
    "grids",
    [
        "[grid]\nplan.workers = [1, 2]\ntask.batch_size = [50, 100]",
        "[grid]\nplan.workers = [2, 1]\ntask.batch_size = [50, 100]",
        "[[grid]]\nplan.workers = 1\nplan.transport = 'single'\n"
        "[[grid]]\nplan.workers = 2\nplan.strategy = ['synchronous', 'local']",
    ],
)
def test_first_two_runs_of_a_user_grid_form_a_comparison(grids):
    first, second, *_ = prioritize_cells(parse_study(grids).cells())
    assert ({first.plan["workers"], second.plan["workers"]}, first.task) == ({1, 2}, second.task)
