"""Tests of plan recommendation: the target, the choice and the report's sentences."""

import dataclasses
import math
import shlex
import statistics

import pytest
from hypothesis import given
from hypothesis import strategies as st

from manyhands.cli import options
from manyhands.cli.arguments.request import build_task_and_plan
from manyhands.research.studies.analysis.advice import format_train_command, recommend_plan
from manyhands.research.studies.analysis.cell_summary import summarize
from manyhands.research.studies.analysis.curves import compute_mean_curve, find_cost_to_target, find_crossing
from manyhands.research.studies.analysis.plan_stats import collect_plan_stats, estimate_paired_ratio
from manyhands.research.studies.analysis.presets import COMPARE
from manyhands.research.studies.fits import compute_t_quantile
from tests.research.studies.fake_curves import EPOCH, Runs, history
from tests.research.studies.fakes import cell, row, study


def analyze_runs(runs):
    return COMPARE(study(analysis="compare"), runs.rows, runs.lines)


def one():
    return Runs().add()


# -- until a target ----------------------------------------------------------------------------------------------------

values = st.lists(st.floats(0, 1), min_size=1, max_size=12)


@given(values, st.floats(0, 1))
def test_target_crossing_lies_between_the_surrounding_records(ys, target):
    at = find_cost_to_target(history(ys), target, "test_accuracy", "samples")
    first = next((i for i, y in enumerate(ys) if y >= target), None)
    if first is None:
        assert at is None
    else:
        assert EPOCH * max(first, 1 if first == 0 else first) <= at <= EPOCH * (first + 1) * (1 + 1e-12)


@given(values, st.floats(0, 1), st.floats(0, 1))
def test_a_higher_target_is_never_reached_earlier(ys, a, b):
    low, high = sorted((a, b))
    early, late = (find_cost_to_target(history(ys), target, "test_accuracy", "samples") for target in (low, high))
    assert late is None or early <= late + 1e-9


@given(values, st.floats(0, 1))
def test_falling_loss_behaves_like_rising_accuracy(ys, target):
    losses = [-y for y in ys]
    assert find_cost_to_target(
        history(losses, scale="test_loss"), -target, "test_loss", "samples"
    ) == find_cost_to_target(history(ys), target, "test_accuracy", "samples")


def test_target_crossing_is_interpolated_linearly():
    assert find_crossing([(0, 0.0), (10, 0.5), (20, 1.0)], 0.75, "test_accuracy") == 15
    assert find_crossing([(5, 0.9), (10, 1.0)], 0.5, "test_accuracy") == 5


def test_records_without_an_evaluation_are_skipped():
    records = [{**history([0.1])[0], "test_accuracy": None}, *history([0.0, 1.0])[1:]]
    assert find_cost_to_target(records, 0.5, "test_accuracy", "samples") == 2 * EPOCH


def test_a_mean_curve_has_the_steps_that_every_run_has():
    curve = compute_mean_curve([history([0.1, 0.3, 0.5]), history([0.3, 0.5])], "test_accuracy")
    assert [(at.samples, pytest.approx(at.value), at.low, at.high) for at in curve] == [
        (1000, 0.2, 0.1, 0.3),
        (2000, 0.4, 0.3, 0.5),
    ]


# -- the choice --------------------------------------------------------------------------------------------------------


def test_default_target_is_worst_single_process_result_minus_a_point():
    advice = recommend_plan(Runs().add(ends=0.95, seeds=(0, 1)).add(workers=2, ends=0.99).contenders)
    assert advice.target.value == pytest.approx(0.94)
    assert "minus one point" in advice.target.why


def test_target_uses_the_batch_size_at_which_one_process_learns_best():
    runs = Runs().add(ends=0.95).add(ends=0.60, task={"batch_size": 400}, global_batch=400)
    advice = recommend_plan(runs.contenders)
    assert advice.target.value == pytest.approx(0.94)
    assert [each.learns for each in advice.judged] == ["as much", "less"]


def test_task_can_set_the_target():
    task = {"target_accuracy": 0.9}
    advice = recommend_plan(Runs().add(task=task).add(workers=2, task=task, speed=1.8, ends=0.91).contenders)
    assert (advice.target.value, advice.target.from_task) == (0.9, True)
    assert advice.use.plan.workers == 2


def test_faster_plan_is_recommended_with_reason_interval_and_command():
    analysis = analyze_runs(one().add(workers=2, speed=1.7).add("slice_update", 2, speed=0.9))
    first = analysis.sentences[0]
    assert first.startswith("Fastest: synchronous with 2 workers reaches 94.0 % accuracy ")
    assert "1.71× [" in first  # the mean of ratios that differ a little
    assert "95 % over 3 pairs of runs] as fast as one process with 1 thread. It takes 173 ms" in first
    assert "because it trains on 1.71× as many samples a second" in first
    assert "--strategy synchronous --workers 2 --threads 1 " in analysis.command
    assert analysis.tables[0].body[0][0] == "synchronous with 2 workers"
    assert "recommended" in analysis.tables[0].body[0][-1]
    assert 2 <= len(analysis.sentences) <= 5


def test_faster_but_learning_less_is_not_recommended():
    analysis = analyze_runs(one().add("slice_own_batch", 2, speed=1.9, ends=0.90))
    assert analysis.sentences[0].startswith("Stay with one process with 1 thread")
    assert "1 plan of several workers learns less than one process" in analysis.sentences[0]
    assert "slice_own_batch with 2 workers learns least: 90.0 % accuracy against 95.0 %" in analysis.sentences[1]
    assert "--workers 1 " in analysis.command


def test_tie_recommends_one_process():
    analysis = analyze_runs(one().add(workers=2, speed=1.02, spread=0.2))
    assert "Stay with one process" in analysis.sentences[0]
    assert "--workers 1 " in analysis.command
    assert "these runs show no clear difference" in analysis.sentences[0]


def test_slower_plan_recommends_one_process():
    analysis = analyze_runs(one().add(workers=2, speed=0.5))
    assert "clearly slower" in analysis.sentences[0]
    assert "communication and waiting are 30 % of its step" in analysis.sentences[0]


def test_an_oversubscribed_plan_is_never_recommended_however_fast():
    analysis = analyze_runs(one().add(workers=4, speed=9.0))
    assert analysis.sentences[0].startswith("Stay with one process")
    assert "would need more cores than there are" in analysis.sentences[0]
    listed = analysis.tables[0].body[-1]
    assert "oversubscribed" in listed[-1]
    assert [listed[analysis.tables[0].head.index(k)] for k in ("speed-up", "time to target", "gain")] == ["–"] * 3
    shown = {
        p.x
        for c in analysis.charts
        if c.kind == "bars" and c.name != "bytes-per-step"
        for s in c.series
        for p in s.points
    }
    assert not any("4 workers" in str(x) for x in shown)


def test_single_runs_need_a_large_gain_and_report_unknown_uncertainty():
    little = analyze_runs(Runs().add(runs=1).add(workers=2, speed=1.1, runs=1))
    assert little.sentences[0].startswith("No clear gain: ")
    assert "Stay with one process with 1 thread: the gain is too small to rely on after one run" in little.sentences[0]
    much = analyze_runs(Runs().add(runs=1).add(workers=2, speed=1.6, runs=1))
    assert much.sentences[0].startswith("Fastest: synchronous with 2 workers")
    assert "measured only once" in much.sentences[0]


def test_best_single_process_is_chosen_across_thread_counts():
    runs = one().add(threads=2, speed=1.9).add(workers=2, speed=1.7)
    advice = recommend_plan(runs.contenders)
    assert advice.baseline.plan.threads == 2
    assert advice.use is advice.baseline
    assert "Stay with one process with 2 threads" in analyze_runs(runs).sentences[0]


def test_fewer_samples_count_as_a_gain_like_faster_steps():
    early = (0.94, 0.95, 0.95)
    analysis = analyze_runs(one().add("slice_own_batch", 2, speed=1.0, values=early))
    assert analysis.sentences[0].startswith("Fastest: slice_own_batch with 2 workers")
    assert "because it needs 0.3" in analysis.sentences[0]


def test_plan_that_misses_the_target_once_has_no_time():
    runs = one().add(workers=2, speed=1.9, values=(0.1, 0.2, 0.3), ends=0.945)
    advice = recommend_plan(runs.contenders)
    late = next(each for each in advice.judged if each.plan.workers == 2)
    assert (late.learns, late.reached, late.gain) == ("as much", False, None)
    analysis = analyze_runs(runs)
    assert analysis.sentences[0].startswith("Stay with one process")
    assert "did not reach the target in every run" in analysis.sentences[0]
    assert "not reached" in analysis.tables[0].body[-1]


def test_insignificant_difference_over_three_seeds_is_ignored():
    """0.90, 0.95 and 1.00 against 0.97 each: two points lower, by 9 to 0 … too uncertain to say."""
    runs = Runs()
    for seed, right in enumerate((0.90, 0.95, 1.00)):
        runs.add(ends=0.97, seeds=(seed,), runs=1)
        runs.add(workers=2, ends=right, seeds=(seed,), runs=1)
    assert [each.learns for each in recommend_plan(runs.contenders).judged] == ["as much", "as much"]
    two = Runs()
    for seed, right in enumerate((0.90, 0.99)):
        two.add(ends=0.97, seeds=(seed,), runs=1, data="own")
        two.add(workers=2, ends=right, seeds=(seed,), runs=1, data="own")
    assert [each.learns for each in recommend_plan(two.contenders).judged] == ["as much", "less"]


def test_seeds_of_one_plan_are_merged():
    plans = Runs().add(seeds=(0, 1), runs=2).add(workers=2, seeds=(0, 1), runs=2, speed=1.5).contenders
    assert [len(each.rows) for each in plans] == [4, 4]
    assert recommend_plan(plans).use.gain.value == pytest.approx(1.5, rel=0.05)


def test_interval_is_over_seed_means_regardless_of_repeats():
    logs = {0: math.log(1.0), 1: math.log(1.5), 2: math.log(2.0)}
    once = estimate_paired_ratio(
        {(seed, 1): math.exp(log) for seed, log in logs.items()}, {(seed, 1): 1.0 for seed in logs}
    )
    runs = {(seed, repeat): math.exp(log) for seed, log in logs.items() for repeat in range(1, 6)}
    often = estimate_paired_ratio(runs, dict.fromkeys(runs, 1.0))
    assert (often.low, often.high) == pytest.approx((once.low, once.high))
    assert (often.over, often.pairs) == ("3 seeds", 15)
    half = compute_t_quantile(2) * statistics.stdev(logs.values()) / math.sqrt(3)
    assert often.high == pytest.approx(often.value * math.exp(half))


def test_with_two_seeds_each_must_show_a_gain():
    def advised(second):
        runs = Runs().add(seeds=(0, 1), runs=8)
        runs.add(workers=2, seeds=(0,), speed=2.5, runs=8).add(workers=2, seeds=(1,), speed=second, runs=8)
        return analyze_runs(runs).sentences[0]

    assert advised(1.5).startswith("Fastest: synchronous with 2 workers")
    assert advised(0.95).startswith("No clear gain: ")
    assert "Stay with one process with 1 thread: the gain does not show with every seed" in advised(0.95)


def test_the_best_of_many_plans_must_gain_more_than_the_only_one():
    runs = one().add(workers=2, speed=1.2, spread=0.16)
    alone = next(each.gain for each in recommend_plan(runs.contenders).judged if each.plan.workers == 2)
    for period in range(2, 12):
        runs.add(f"replica_average(period={period})", 2, speed=0.8)
    many = recommend_plan(runs.contenders)
    same = next(each.gain for each in many.judged if each.plan.strategy == "synchronous" and each.plan.workers == 2)
    assert same.value == pytest.approx(alone.value)
    wider = math.log(same.high / same.low) / math.log(alone.high / alone.low)
    assert wider == pytest.approx(compute_t_quantile(2, 1 - 0.025 / 11) / compute_t_quantile(2))
    assert "the fastest of 11" in " ".join(analyze_runs(runs).notes)


def test_disturbed_runs_are_marked_and_excluded_if_two_others_remain():
    runs = Runs().add(runs=4, spread=0).add(workers=2, speed=1.6, runs=4, spread=0)
    rows = []
    for each in runs.rows:
        noisy = each.workers == 2 and each.repeat > 2
        history = [{**record, "train_s": 10 * record["train_s"]} for record in each.history] if noisy else each.history
        rows.append(dataclasses.replace(each, noisy=noisy, history=history))
    runs.rows = rows
    gain = recommend_plan(runs.contenders).use.gain
    assert (gain.value, gain.pairs) == (pytest.approx(1.6), 2)
    analysis = analyze_runs(runs)
    assert "2 of 4 disturbed" in analysis.tables[0].body[0][-1]
    assert "over 2 pairs of runs" in analysis.sentences[0]


# -- where something is missing ----------------------------------------------------------------------------------------


def test_everything_failed():
    analysis = analyze_runs(Runs().fail().fail(workers=2))
    assert analysis.sentences[0].startswith("No plan can be recommended")
    assert any("2 runs failed" in x and "it broke" in x for x in analysis.sentences)
    assert (analysis.charts, analysis.command) == ((), "")
    assert [listed[-1] for listed in analysis.tables[0].body] == ["failed", "failed"]


def test_nothing_measured_yet():
    analysis = COMPARE(study(analysis="compare"), [], [])
    assert analysis.sentences[0].startswith("No plan can be recommended")
    assert (analysis.charts, analysis.tables) == ((), ())


def test_the_single_process_failed():
    analysis = analyze_runs(Runs().fail().add(workers=2))
    assert analysis.sentences[0].startswith("Fastest: synchronous with 2 workers")
    assert "there is no single process to compare it with" in analysis.sentences[0]


def test_task_without_accuracy_is_judged_by_test_loss():
    runs = Runs(scale="test_loss").add(ends=0.40).add(workers=2, speed=1.6, ends=0.40)
    runs.add("slice_own_batch", 2, speed=2.0, ends=0.60)
    analysis = analyze_runs(runs)
    assert analysis.sentences[0].startswith("Fastest: synchronous with 2 workers reaches a test loss of 0.408")
    assert "slice_own_batch with 2 workers learns least: a test loss of 0.6 against 0.4" in analysis.sentences[1]
    assert "test loss" in analysis.tables[0].head


def test_without_a_test_set_speed_decides_and_learning_is_unknown():
    runs = Runs().add().add(workers=2, speed=1.6)
    rows = []
    for each in runs.rows:
        done = each.measurement
        object.__setattr__(done, "test_accuracy", None)
        object.__setattr__(each, "history", [])
        rows.append(each)
    analysis = analyze_runs(runs)
    assert "samples a second" in analysis.sentences[0]
    assert "1.61×" in analysis.sentences[0]
    assert "is not known" in analysis.sentences[1]
    assert any("no target" in note for note in analysis.notes)


# -- the command -------------------------------------------------------------------------------------------------------


def test_recommended_command_is_accepted_by_train():
    task = {"optimizer": "adamw(lr=1e-3)", "model": "my_pkg:make", "data": "my pkg:data", "schedule": "cosine"}
    (analysis,) = Runs().add("replica_average(what='parameters')", 2, task=task).contenders
    words = shlex.split(format_train_command(analysis))
    assert words[:2] == ["manyhands", "train"]
    parsed = vars(options.parse(words[1:]))
    assert (parsed["model"], parsed["data"], parsed["optimizer"]) == ("my_pkg:make", "my pkg:data", "adamw(lr=1e-3)")
    assert (parsed["workers"], parsed["threads"], parsed["batch_size"], parsed["epochs"]) == (2, 1, 100, 5)
    made, plan, _ = build_task_and_plan(options.parse(words[1:]))
    assert (plan.strategy.what, made.schedule) == ("parameters", "cosine")


def test_ratio_interval_is_consistent_with_its_inverse():
    runs = Runs().add().add(workers=2, speed=2.0)
    forth = next(j.gain for j in recommend_plan(runs.contenders).judged if j.plan.workers == 2)
    assert math.sqrt(forth.low * forth.high) == pytest.approx(forth.value)


def test_unreachable_target_is_not_reported_as_learning_less():
    task = {"target_accuracy": 0.99}
    assert analyze_runs(Runs().add(task=task).add(workers=2, task=task, ends=0.97)).sentences[:2] == (
        "No plan can be recommended: 1 plan of several workers did not reach the target in every run.",
        "2 plans of 2 did not reach the target in every run; one process with 1 thread learns least: 95.0 % accuracy.",
    )


def test_learning_is_unknown_without_a_single_process():
    learning = analyze_runs(Runs().fail().add(workers=2)).sentences[1]
    assert learning == "The accuracy at the end is 95.0 %; for 1 plan there is no single process to compare with."


def test_fastest_plan_that_learns_less_is_not_reported_as_a_tie():
    runs = one().add("local", 2, speed=1.9, ends=0.5, values=(0.95, 0.7, 0.5))
    title = analyze_runs(runs).charts[0].title
    assert title.startswith("Local with 2 workers reaches 94.0 % accuracy first")
    assert "no clear difference" not in title


@pytest.mark.parametrize(
    "fields",
    [
        {"compress": "top_k(0.1)", "fetchers": 1},
        {"mesh": "pipeline=2", "pipeline": "gpipe", "micro_batches": 2, "recompute": True},
    ],
)
def test_recommended_command_reproduces_the_measured_plan(fields):
    of = cell(workers=2, task={"ema": 0.9, "nonfinite": "skip", "batch_size": 100}, threads=1, **fields)
    (plan,) = collect_plan_stats(summarize([of], [row(of)]), [row(of)])
    task, asked, _ = build_task_and_plan(options.parse(shlex.split(format_train_command(plan))[1:]))
    measured_task, measured_plan = of.make()
    assert (task.as_table(), asked) == (measured_task.as_table(), measured_plan)


def test_a_target_accuracy_is_not_drawn_as_a_loss():
    analysis = analyze_runs(Runs(scale="test_loss").add(task={"target_accuracy": 0.9}))
    curves = [chart for chart in analysis.charts if chart.name.startswith("test-loss")]
    assert [[s.name for s in chart.series] for chart in curves] == [["one process with 1 thread"]] * 2


def test_plans_without_a_common_round_are_not_reported_as_untimed():
    runs = Runs().add(runs=2).add(workers=2, runs=2)
    runs.rows = [run for run in runs.rows if run.repeat == run.workers]
    assert (
        analyze_runs(runs).sentences[0].endswith("2 workers has no run of the same seed and round to compare with it.")
    )
