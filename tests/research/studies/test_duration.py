"""Tests of a study's dry run: which runs it would perform, and their duration."""

import json

import pytest

from manyhands.planning.simulation.costs.compute import ComputeCost
from manyhands.research.studies.grid import FactorGrid, Study
from manyhands.research.studies.runner import duration
from manyhands.research.studies.runner.duration import ProbeTiming, estimate_study
from tests.research.studies.fakes import TINY, study

GRID = {"plan.strategy": ["synchronous", "slice_update"], "plan.workers": [1, 2]}


@pytest.fixture
def timed(monkeypatch):
    """A step takes 1 ms a sample, preparation 1 s, an evaluation 2 s, two workers' start 3 s; 2 cores."""
    asked = []

    def timing(each, shares, data_dir):
        asked.append((each.task.model, shares))
        if each.task.model == "perceptron":
            raise RuntimeError("it breaks")
        return ProbeTiming(200, 1.0, ComputeCost.from_points({b: 1e-3 * b for b in (shares[0], shares[-1])}), 2.0)

    monkeypatch.setattr(duration, "_run_probes", timing)
    monkeypatch.setattr(duration, "_time_worker_start", lambda transport, workers: 3.0)
    monkeypatch.setattr(duration.cpus, "count_usable_cores", lambda: 2)
    return asked


def seconds(result):
    return [each.seconds for each in result.cells]


def test_run_duration_is_the_sum_of_its_phases(timed):
    """20 steps on 50, or on 25 for two workers that divide the batch."""
    result = estimate_study(study(GRID))
    alone = 2 * 1 + 20 * 0.050 + 2
    assert seconds(result) == pytest.approx([alone, 3 + 2 + 20 * 0.025 + 1, alone, 3 + 2 + 20 * 0.050 + 1])
    assert result.runs == 8
    assert result.seconds == pytest.approx(2 * sum(seconds(result)))
    assert timed == [("logistic", [25, 50])]  # one kind of step, two shares


def test_more_workers_than_cores_share_them(timed):
    (one,) = estimate_study(study({"plan.workers": [4], "task.batch_per_worker": [50]}, repeats=1)).cells
    assert one.seconds == pytest.approx(3 + 1 + 2 + 2 * 5 * 0.050 + 1)


def test_per_epoch_evaluations_are_counted(timed):
    ends = [
        seconds(estimate_study(study({"plan.workers": [2]}, evaluate=when)))[0] for when in ("never", "end", "epoch", 5)
    ]
    # by two workers, who share it: once, after each of 5 epochs, and at every fifth of 20 steps
    assert [later - ends[0] for later in ends[1:]] == pytest.approx([1, 5, 4])


def test_rejected_cell_shows_its_reason_and_takes_no_time(timed):
    result = estimate_study(study({"plan.transport": ["single", "auto"], "plan.workers": [2]}))
    refused, able = result.cells
    assert "single has only one worker" in refused.refused
    assert result.seconds == pytest.approx(2 * able.seconds)
    text = "\n".join(result.lines())
    assert "refused: " in text
    assert "1 cell refused" in text
    assert result.exit_code == 0
    assert estimate_study(study({"plan.transport": ["single"], "plan.workers": [2]})).exit_code == 2


def test_a_model_that_breaks_does_not_stop_the_estimate(timed):
    result = estimate_study(study({"task.model": ["perceptron", "logistic"]}, repeats=1))
    assert result.cells[0].untimed == "RuntimeError: it breaks"
    assert result.cells[1].seconds > 0
    assert "1 cell could not be timed" in "\n".join(result.lines())


def test_finished_runs_are_not_counted(timed):
    one = study(GRID, repeats=1)
    first = one.cells()[0]
    result = estimate_study(one, done={(first.id, 1)})
    assert (result.runs, result.done) == (3, 1)
    assert result.seconds == pytest.approx(sum(seconds(result)[1:]))


def test_a_round_over_the_limit_is_left_out(timed):
    whole = estimate_study(study(GRID, repeats=3))
    result = estimate_study(study(GRID, repeats=3, limit_s=0.8 * whole.seconds))
    assert (result.runs, result.left_out) == (8, 4)


def test_first_round_over_the_limit_is_reported(timed):
    whole = estimate_study(study(GRID, repeats=1))
    for limit_s, reported in ((2 * whole.seconds, False), (0.5 * whole.seconds, True)):
        result = estimate_study(study(GRID, repeats=2, limit_s=limit_s))
        assert result.first_round_s == pytest.approx(whole.seconds)
        assert any("The first round alone takes" in line for line in result.lines()) is reported


def test_noise_is_computed_one_worker_after_the_other(timed):
    noise = Study("noise", TINY, {"threads": 1}, (FactorGrid({"plan.workers": (2,)}, measure="noise"),), repeats=1)
    assert seconds(estimate_study(noise)) == pytest.approx([64 * 2 * 0.025 + 2])


def test_output_has_named_grids_and_one_line_per_cell(timed):
    grids = (
        FactorGrid({"plan.workers": (1, 2), "task.seed": (0, 1)}, "speed"),
        FactorGrid({"plan.workers": (1,), "task.seed": (0,), "task.batch_size": (50,)}, "noise", 1, "noise"),
    )
    lines = estimate_study(Study("two", TINY, {"threads": 1}, grids, repeats=2)).lines()
    at = lines.index("speed:")
    assert lines[0] == "Study two: 5 cells"
    assert lines[at + 1].startswith("  synchronous with 1 worker, seed=0 ")
    assert "2 × " in lines[at + 1]
    assert lines[at + 6] == "noise:"
    assert lines[at + 7].startswith("  synchronous with 1 worker, noise")


def test_busy_machine_is_reported(timed, monkeypatch):
    for load, reported in ((1.5, False), (7.25, True)):
        monkeypatch.setattr("os.getloadavg", lambda load=load: (load, 0.0, 0.0))
        result = estimate_study(study(GRID))
        assert any("load average 7.2 on 2 cores" in line for line in result.lines()) is reported
        assert result.as_dict()["load_average"] == load


def test_estimate_converts_to_a_dict(timed):
    result = json.loads(json.dumps(estimate_study(study(GRID)).as_dict()))
    assert (result["runs"], result["refused"]) == (8, 0)
    assert result["minutes"] == pytest.approx(result["seconds"] / 60)
    assert [cell["repeats"] for cell in result["cells"]] == [2, 2, 2, 2]


def test_step_time_is_interpolated_between_timed_batch_sizes():
    cost = ComputeCost.from_points({10: 0.1, 50: 0.3})
    assert [cost.compute(b) for b in (10, 30, 50)] == pytest.approx([0.1, 0.2, 0.3])
    assert ComputeCost.from_points({10: 0.1}).compute(10) == 0.1


def test_real_steps_are_timed():
    result = estimate_study(study({"plan.workers": [1, 2]}, repeats=1))
    assert all(0 < each.seconds < 30 for each in result.cells)
    assert all(not each.untimed for each in result.cells)


def test_real_dry_run_detects_a_broken_model_and_missing_data():
    broken, lost = estimate_study(
        study(
            {"task.data": ["digits(limit=200)", "no_such_data"], "plan.workers": [1]},
            task={"model": "tests.research.studies.fakes:Broken"},
        )
    ).cells
    assert "one too many" in broken.untimed
    assert "no_such_data" in lost.refused
