"""Tests of charts: titles match the points, and speed charts exclude oversubscribed plans."""

import dataclasses

import pytest

from manyhands.parallel.interfaces import StepParts
from manyhands.research.studies.analysis import charts
from manyhands.research.studies.analysis.charts import format_title
from manyhands.research.studies.analysis.curves import is_within_noise
from tests.research.studies.fake_curves import Runs
from tests.research.studies.fakes import cell, measurement, row

BATCH = {"batch_size": 400}


def both(**two):
    return Runs().add(spread=0).add(workers=2, **{"spread": 0, **two}).contenders


def series(chart, name):
    return next(s for s in chart.series if s.name == name).points


def without_history(runs):
    runs.rows = [dataclasses.replace(r, history=[]) for r in runs.rows]
    return runs


def test_speed_up_chart_reports_the_gain_and_draws_the_ideal():
    (chart,) = charts.plot_speed_up(both(speed=1.7))
    assert chart.title == "Synchronous with 2 workers does 1.70× the work of one worker"
    assert [(p.x, round(p.y, 1)) for p in series(chart, "synchronous")] == [(1, 1.0), (2, 1.7)]
    assert [(p.x, p.y) for p in series(chart, "ideal")] == [(1, 1), (2, 2)]
    assert chart.series[-1].role == "ideal"
    (chart,) = charts.plot_speed_up(both(speed=1.7, spread=0.1))
    gained = series(chart, "synchronous")[1]
    assert gained.low < gained.y < gained.high


def test_strategies_that_differ_are_both_in_the_title():
    runs = Runs().add(spread=0).add(workers=2, speed=1.7, spread=0).add("slice_update", 2, speed=0.9, spread=0)
    (chart,) = charts.plot_speed_up(runs.contenders)
    assert chart.title == "Synchronous with 2 workers does 1.70× the work of one worker, slice_update 0.90×"


def test_oversubscribed_plans_are_excluded_from_speed_charts():
    plans = Runs().add().add(workers=4, speed=9).contenders
    drawn = [
        *charts.plot_speed_up(plans),
        *charts.plot_step_breakdown(plans),
        *charts.plot_throughput(plans),
        *charts.plot_metric_by_time(plans),
    ]
    for chart in drawn:
        assert not any("4 workers" in f"{s.name} {p.x}" for s in chart.series for p in s.points)
    assert charts.plot_speed_up(plans) == ()


def test_without_one_worker_there_is_no_speed_up():
    assert charts.plot_speed_up(Runs().add(workers=2).contenders) == ()


def test_speed_up_excludes_plans_with_more_threads_than_the_baseline():
    plans = Runs(cores=4).add().add(workers=2, threads=2, speed=3.0).contenders
    assert charts.plot_speed_up(plans) == ()


def test_phases_sum_to_the_step_and_title_names_the_largest_overhead():
    plans = Runs().add().add(workers=2, speed=1.7).contenders
    (chart,) = charts.plot_step_breakdown(plans)
    assert chart.kind == "stack"
    assert [s.name for s in chart.series] == ["computing", "communicating", "waiting", "updating"]
    total = sum(series(chart, s.name)[0].y for s in chart.series)  # the shortest step comes first
    assert total == pytest.approx(10 / 1.7, rel=0.05)
    assert chart.title == "Synchronous with 2 workers spends 30 % of its step communicating and waiting"


def test_each_task_has_its_own_chart():
    runs = Runs().add().add(workers=2).add(task=BATCH, global_batch=400).add(workers=2, task=BATCH, global_batch=400)
    for build, name in (
        (charts.plot_speed_up, "speed-up"),
        (charts.plot_step_breakdown, "step-parts"),
        (charts.plot_throughput, "throughput"),
        (charts.plot_bytes_sent, "bytes-per-step"),
    ):
        built_charts = build(runs.contenders)
        assert [chart.name for chart in built_charts] == [f"{name}-batch-50", f"{name}-batch-400"]
        assert built_charts[0].title.endswith(" (batch 50)")


def test_throughput_bars_are_sorted():
    (chart,) = charts.plot_throughput(both(speed=1.6))
    assert [p.x for p in chart.series[0].points] == ["synchronous with 2 workers", "one process with 1 thread"]
    assert chart.title.startswith("Synchronous with 2 workers trains on 16,")


def test_bytes_chart_compares_equal_worker_counts():
    runs = Runs().add().add(workers=2, sent_B_per_step=2e6).add("slice_update", 2, sent_B_per_step=1e6)
    (chart,) = charts.plot_bytes_sent(runs.contenders)
    assert [(p.x, p.y) for p in chart.series[0].points] == [("synchronous", 2.0), ("slice_update", 1.0)]
    assert chart.title == "Synchronous sends 2 MB in a step from each of 2 workers, slice_update 1 MB"
    assert chart.y.endswith("MB")


def test_title_reports_equal_learning():
    (chart,) = charts.plot_metric_by_samples(both(ends=0.948))
    assert chart.title == "All plans learn equally well: 94.8 % accuracy or better after 3,000 samples"
    assert [p.x for p in chart.series[0].points] == [1000, 2000, 3000]
    assert chart.series[0].points[-1].y == pytest.approx(95)


def test_title_names_the_worst_plan_and_its_result():
    (chart,) = charts.plot_metric_by_samples(both(ends=0.90))
    assert chart.title == (
        "One process with 1 thread has 95.0 % accuracy after 3,000 samples, synchronous with 2 workers 90.0 % accuracy"
    )


def test_time_chart_names_the_first_plan_to_reach_the_target():
    (chart,) = charts.plot_metric_by_time(both(speed=2.0), target=0.94)
    assert chart.title.startswith("Synchronous with 2 workers reaches 94.0 % accuracy first, after 147 ms; one process")
    assert series(chart, "target")[0].y == 94.0
    (none,) = charts.plot_metric_by_time(both(), target=0.99)
    assert none.title == "No plan reaches 99.0 % accuracy"


def test_note_states_that_run_spread_is_not_a_confidence_interval():
    runs = Runs().add(seeds=(0,), ends=0.95).add(seeds=(1,), ends=0.93).add(workers=2, seeds=(0, 1))
    (chart,) = charts.plot_metric_by_samples(runs.contenders)
    last = series(chart, "one process with 1 thread")[-1]
    assert (last.low, last.y, last.high) == pytest.approx((93, 94, 95))
    assert "not a confidence interval" in chart.note


def test_a_task_without_accuracy_is_drawn_by_its_loss():
    plans = Runs(scale="test_loss").add(ends=0.4).add(workers=2, ends=0.4).contenders
    (chart,) = charts.plot_metric_by_samples(plans)
    assert chart.name == "test-loss-by-samples"
    assert chart.y == "test loss"
    assert "0.4" in chart.title


def test_batch_chart_reports_the_accuracy_cost_of_a_larger_batch():
    runs = Runs().add(ends=0.95).add(ends=0.90, task=BATCH, global_batch=400)
    (chart,) = charts.plot_metric_by_batch(runs.contenders)
    assert chart.title == "One process with 1 thread: 95.0 % accuracy at batch 100, 90.0 % accuracy at batch 400"
    assert chart.log_x


def test_batch_chart_note_states_the_stopping_criterion():
    def note(**task):
        runs = Runs().add(task=task).add(ends=0.90, task={**BATCH, **task}, global_batch=400)
        return charts.plot_metric_by_batch(runs.contenders)[0].note

    assert "pass over the data equally often, so a larger batch has fewer steps" in note()
    assert "equally many steps, so a larger batch has seen more samples" in note(steps=100)
    assert "passes" not in note(steps=100)
    assert "may differ in length" in note(seconds=3.0)


def test_strong_and_weak_scaling_are_two_lines():
    runs = Runs()
    for batch, ends in ((100, 0.95), (400, 0.90)):
        runs.add(workers=2, ends=ends, task={"batch_size": batch}, global_batch=batch)
        weak = {"batch_size": None, "batch_per_worker": batch}
        runs.add(workers=2, ends=ends - 0.1, task=weak, global_batch=2 * batch)
    (chart,) = charts.plot_metric_by_batch(runs.contenders)
    drawn = {s.name: [(p.x, round(p.y)) for p in s.points] for s in chart.series}
    name = "synchronous with 2 workers"
    assert drawn == {name: [(100, 95), (400, 90)], f"{name}, batch per worker": [(200, 85), (800, 80)]}


def test_phase_chart_title_covers_all_plans_and_counts_omitted_ones():
    runs = Runs().add()
    for period in range(2, 20):
        runs.add(f"replica_average(period={period})", 2)
    worst = {"step_parts_s": StepParts(0.001, 0.009, 0.0, 0.0)}
    runs.add("slice_update", 2, **worst)
    (chart,) = charts.plot_step_breakdown(runs.contenders)
    assert len(chart.series[0].points) == 16
    assert chart.title.startswith("slice_update with 2 workers spends 90 % of its step")
    assert chart.note.endswith("4 further plans are left out.")
    assert "left out" not in charts.plot_step_breakdown(both())[0].note
    (chart,) = charts.plot_throughput(runs.contenders)
    assert chart.note.endswith("4 slower plans are left out.")


def test_rows_without_records_draw_no_curve():
    runs = without_history(Runs().add().add(workers=2))
    assert charts.plot_metric_by_samples(runs.contenders) == ()
    assert charts.plot_metric_by_time(runs.contenders) == ()


@pytest.mark.parametrize(
    "build",
    [
        charts.plot_speed_up,
        charts.plot_step_breakdown,
        charts.plot_throughput,
        charts.plot_bytes_sent,
        charts.plot_metric_by_samples,
        charts.plot_metric_by_time,
        charts.plot_metric_by_batch,
    ],
)
def test_empty_study_has_no_charts(build):
    assert build(()) == ()
    failed = Runs().fail().fail(workers=2)
    assert build(failed.contenders) == ()


def test_chart_names_are_file_names_and_charts_convert_to_tables():
    runs = Runs().add().add(workers=2, task=None).add(task=BATCH, global_batch=400)
    plans = runs.contenders
    for chart in (
        *charts.plot_speed_up(plans),
        *charts.plot_step_breakdown(plans),
        *charts.plot_metric_by_samples(plans),
        *charts.plot_bytes_sent(plans),
    ):
        assert all(c.isalnum() or c == "-" for c in chart.name)
        head, body = chart.table()
        assert all(len(each) == len(head) for each in body)
        assert chart.note


def test_zero_step_time_gives_no_speed():
    runs = Runs().add()
    runs.rows = [dataclasses.replace(r, measurement=measurement(1, 0.0)) for r in runs.rows]
    assert charts.plot_throughput(runs.contenders) == ()


def test_one_point_less_is_a_tie_and_identifiers_keep_their_case():
    assert is_within_noise(0.95, 0.94, "test_accuracy")
    assert not is_within_noise(0.95, 0.93, "test_accuracy")
    assert is_within_noise(0.95, 0.93, "test_accuracy", 360)
    assert not is_within_noise(0.95, 0.91, "test_accuracy", 360)
    assert format_title("slice_update is slow") == "slice_update is slow"
    assert format_title("one process") == "One process"


@pytest.mark.parametrize(("key", "values"), [("compress", ("none", "int8")), ("mesh", ("data=2", "tensor=2"))])
def test_plans_of_one_strategy_keep_their_own_names_lines_and_bars(key, values):
    runs = Runs().add()
    for value, sent_B in zip(values, (4000.0, 1000.0), strict=True):
        runs.cells[value] = cell(workers=2, task={"seed": 0}, threads=1, **{key: value})
        runs.rows.append(row(runs.cells[value], measured=measurement(2, sent_B_per_step=sent_B)))
    names = [f"synchronous, {key}={value}" for value in values]
    assert len({plan.name for plan in runs.contenders}) == 3
    (sent,), (speed_up,) = charts.plot_bytes_sent(runs.contenders), charts.plot_speed_up(runs.contenders)
    assert [(p.x, p.y) for p in series(sent, "sent")] == [(names[0], 4.0), (names[1], 1.0)]
    assert [s.name for s in speed_up.series] == [*names, "ideal"]
