"""Sentences of a report's top: learning, trust, failures."""

import dataclasses

import pytest

from manyhands.research.studies.analysis import plan_stats, sentences
from manyhands.research.studies.analysis.advice import recommend_plan
from manyhands.research.studies.analysis.headline import describe_choice
from manyhands.research.studies.analysis.plan_stats import group_by_task
from manyhands.research.studies.analysis.presets import GENERAL
from tests.research.studies.fake_curves import Runs
from tests.research.studies.fakes import measurement, study


def analyze(runs):
    return GENERAL(study(), runs.rows, runs.lines)


def describe_learning(runs):
    return sentences.describe_learning(
        [recommend_plan(p, to_target=False) for p in group_by_task(runs.contenders).values()]
    )


def describe_fastest(runs):
    comparisons = [recommend_plan(plans, to_target=False) for plans in group_by_task(runs.contenders).values()]
    return [" ".join(describe_choice(advice)) for advice in comparisons]


def test_equal_learning_is_reported():
    runs = Runs().add(ends=0.95).add(workers=2, ends=0.948)
    assert describe_learning(runs) == [
        "Every plan learns as much as one process: the accuracy at the end is 94.8 % to 95.0 %."
    ]


def test_learning_is_unknown_without_evaluation():
    runs = Runs(scale="train_loss").add()
    assert describe_learning(runs) == [
        "It is not known what was learned: the task has no test set, or was not evaluated."
    ]


def test_without_one_worker_there_is_no_comparison():
    assert "no single process to compare with" in describe_learning(Runs().add(workers=2))[0]


@pytest.mark.parametrize(
    ("runs", "says"),
    [
        (Runs().add(runs=1), "Every plan ran once, so that differences may be noise."),
        (Runs().add(runs=3), "Every plan ran 3 times."),
        (Runs().add(runs=3).add(workers=2, runs=2), "Every plan ran 2 to 3 times."),
        (Runs().add(runs=1, seeds=(0, 1)), "Every plan ran once with each of 2 seeds."),
        (
            Runs().add(runs=1, seeds=(0, 1, 2)).add(workers=2, runs=2),
            "Every plan ran 2 to 3 times in all, 1 of 2 plans with 3 seeds, the others with one.",
        ),
        (
            Runs().add(runs=1, seeds=(0, 1, 2)).add(workers=2, runs=1, seeds=(0, 1)),
            "Every plan ran 2 to 3 times in all, 2 of 2 plans with 2 to 3 seeds.",
        ),
    ],
)
def test_repeat_count_is_reported(runs, says):
    assert sentences.describe_reliability(runs.lines) == [says]


def test_disturbances_and_spread_are_reported():
    lines = [dataclasses.replace(line, noisy=2) for line in Runs().add(spread=0.9).lines]
    (said,) = sentences.describe_reliability(lines)
    assert "2 of 3 runs were disturbed" in said
    assert "repeats differ by up to" in said


def test_load_from_the_study_itself_is_not_a_disturbance():
    runs = Runs().add(spread=0).add(workers=2, spread=0)
    runs.rows = [dataclasses.replace(row, load_average=9.0) for row in runs.rows]
    assert sentences.describe_reliability(runs.lines) == ["Every plan ran 3 times."]


def test_oversubscribed_times_do_not_count_as_noise():
    (said,) = sentences.describe_reliability(Runs().add(spread=0).add(workers=4, spread=0.9).lines)
    assert "repeats differ" not in said


def test_engines_that_differ_without_being_asked_for_are_named():
    runs = Runs().add().add(workers=2)
    runs.rows = [dataclasses.replace(row, engine="native" if row.workers == 1 else "eager") for row in runs.rows]
    assert "different engines (eager, native)" in sentences.describe_reliability(runs.lines)[0]


def test_oversubscribed_cells_are_counted():
    assert (
        "1 cell with more workers × threads than the 2 cores"
        in sentences.describe_reliability(Runs().add().add(workers=4).lines)[0]
    )


def test_failures_are_reported_with_a_reason():
    runs = Runs().add().fail(workers=2, reason="RuntimeError: no\nmore").fail("slice_update", 2, status="refused")
    assert sentences.describe_failures(runs.lines) == [
        "1 plan was refused (strategy=slice_update, workers=2: it broke); "
        "1 run failed (synchronous with 2 workers on shared: RuntimeError: no)."
    ]
    assert sentences.describe_failures(Runs().add().lines) == []


def test_long_reason_is_truncated():
    (said,) = sentences.describe_failures(Runs().fail(reason="x" * 1000).lines)
    assert len(said) < 260


def test_empty_study_has_no_sentences():
    for each in (
        sentences.describe_reliability,
        sentences.describe_failures,
        sentences.describe_learning,
        sentences.describe_anomalies,
    ):
        assert each(()) == []


# -- the fastest plan --------------------------------------------------------------------------------------------------


def test_the_fastest_plan_is_compared_run_by_run_with_the_best_single_process():
    """The machine is three times slower in the second round, which is no difference between plans."""
    runs = Runs().add(spread=0).add(threads=2, speed=1.25, spread=0).add(workers=2, speed=2.0, spread=0)
    runs.rows = [
        dataclasses.replace(
            row, measurement=measurement(row.workers, row.measurement.step_s.median * (3 if row.repeat == 2 else 1))
        )
        for row in runs.rows
    ]
    assert describe_fastest(runs) == [
        "Fastest: synchronous with 2 workers is 1.60× [1.60 … 1.60, 95 % over 3 pairs of runs] as fast as one process "
        "with 2 threads. It trains on 20,000 samples a second, and ends with 95.0 % accuracy."
    ]


def test_plans_without_a_clear_difference_are_a_tie():
    (said,) = describe_fastest(Runs().add().add(workers=2, speed=1.02, spread=0.3))
    assert said.startswith("No clear gain: synchronous with 2 workers is 1.1")
    assert "Fastest" not in said
    (once,) = describe_fastest(Runs().add(runs=1, spread=0).add(workers=2, speed=1.02, spread=0, runs=1))
    assert once.startswith("No clear gain: synchronous with 2 workers is 1.02× as fast")
    runs = Runs().add().add(workers=2, speed=1.9).add("slice_update", 2, speed=1.9)
    (two,) = describe_fastest(runs)
    assert two.startswith("Tied for fastest: synchronous with 2 workers ")
    assert "The runs cannot tell it from slice_update with 2 workers." in two


def test_worse_or_oversubscribed_plan_is_not_the_fastest():
    runs = Runs().add().add(workers=2, speed=1.5).add("slice_own_batch", 2, speed=1.9, ends=0.8).add(workers=4, speed=9)
    (said,) = describe_fastest(runs)
    assert said.startswith("Fastest among those that learn as much: synchronous with 2 workers is 1.5")


def test_each_task_has_its_own_single_process():
    runs = Runs()
    for batch, speed in ((100, 1.5), (400, 0.5)):
        task = {"batch_size": batch}
        runs.add(task=task, global_batch=batch).add(workers=2, speed=speed, task=task, global_batch=batch)
    first, second = describe_fastest(runs)
    assert first.startswith("Fastest: synchronous with 2 workers at batch 100 is 1.5")
    assert second.startswith("No plan is faster: ")
    assert "Stay with one process with 1 thread at batch 400" in second


# -- learning less -----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("data", "ends", "less"),
    [
        ("digits", 0.93, False),
        ("digits", 0.91, True),
        ("mnist", 0.945, False),
        ("mnist", 0.935, True),
        ("own", 0.93, True),
    ],
)
def test_learning_less_depends_on_the_size_of_the_test_set(data, ends, less):
    runs = Runs().add(ends=0.95, data=data).add(workers=2, ends=ends, data=data)
    assert ("1 plan of 2 learns less" in describe_learning(runs)[0]) == less
    assert any("learns less" in said for said in analyze(runs).notes) == less


def test_overly_wide_interval_is_omitted():
    gain = plan_stats.PairedRatio(1.15, 0.03, 44.52, 2)
    assert plan_stats.is_too_wide(gain)
    assert not plan_stats.is_too_wide(plan_stats.PairedRatio(1.15, 1.05, 1.25, 3))


def test_one_plan_is_not_compared_with_itself():
    assert describe_learning(Runs().add()) == ["The accuracy at the end is 95.0 %."]


def test_plan_without_a_baseline_gets_no_learning_claim():
    runs = Runs().add().add(workers=2).add(workers=2, ends=0.2, task={"batch_size": 400}, global_batch=400)
    assert describe_learning(runs) == [
        "The accuracy at the end is 20.0 % to 95.0 %; for 1 plan there is no single process to compare with."
    ]


def test_headline_is_qualified_if_a_faster_plan_learns_less():
    runs = Runs().add().add(threads=2, speed=1.2).add("local", 2, speed=1.9, ends=0.5)
    assert describe_fastest(runs) == [
        "Stay with one process with 2 threads: 1 plan of several workers learns less than one process."
    ]
    assert describe_fastest(runs.add(workers=2, speed=0.5))[0].startswith("No plan that learns as much is faster: ")


def test_one_run_is_singular():
    (line,) = Runs().add(runs=1).lines
    assert (
        "1 of 1 run was disturbed by other work, and its"
        in sentences.describe_reliability([dataclasses.replace(line, noisy=1)])[0]
    )
    assert "failed in 1 of 1 run: " in sentences.describe_anomalies(Runs().fail().lines)[0]


def test_the_seeds_of_a_plan_count_as_one_plan():
    runs = Runs().add(seeds=(0, 1)).add(workers=2, seeds=(0,), ends=0.5).add(workers=2, seeds=(1,), ends=0.7)
    (sentence,) = describe_learning(runs)
    assert sentence.startswith("1 plan of 2 learns less")
    assert sentence.endswith("60.0 % accuracy against 95.0 %.")
