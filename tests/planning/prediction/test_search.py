"""Tests of plan search: the space, rejections, order and ties, the number of workers, and one real search."""

import dataclasses
import itertools

import numpy as np
import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

import manyhands as mh
from manyhands._internal.reports.terminal import render_text
from manyhands.cli.documents.search import build_document
from manyhands.errors import BadInput, InvalidPlan, Problem
from manyhands.parallel.interfaces import Measurement, Spread, StepParts
from manyhands.planning.cluster import load
from manyhands.planning.prediction.search import costs, race, ranker, ranking, space
from manyhands.planning.prediction.search.findings import SearchState
from manyhands.planning.prediction.search.ranking import Ranked, RejectedPlan, WorkerCountPoint
from manyhands.planning.prediction.step_time import Prediction
from manyhands.planning.simulation.scaling import MIN_DOUBLING_GAIN, Sweep, compute_gain
from manyhands.training.plan import Plan, PlanEnvironment, resolve

EPOCH = 1000
FACTS = PlanEnvironment(cores=64, batch_size=100)


def prediction(plan, epoch_s, error):
    summary = Measurement(
        strategy=str(plan.strategy),
        model="m",
        data="d",
        workers=plan.workers or 1,
        transport="shared",
        device="cpu",
        parameters=1,
        global_batch=100,
        steps=10,
        epochs=1.0,
        seed=0,
        train_loss=None,
        test_accuracy=None,
        samples_per_s=EPOCH / epoch_s,
        step_s=Spread(epoch_s / 10, epoch_s / 10, epoch_s / 10),
        step_parts_s=StepParts(0.7, 0.1, 0.1, 0.1),
        sent_B_per_step=0.0,
        moved_B_per_step=None,
        peak_memory_B=0,
        wall_s=epoch_s,
    )
    return Prediction(plan, "made", summary, error, {"measured": 1.0}, {})


class Fake:
    """A fake cost model that applies a function to each plan, and expects each plan only once."""

    def __init__(self, epoch_s, *, error=0.05, needs=None, there=100, effort=None, least=None):
        self.epoch_s, self.error, self.needs, self.there = epoch_s, error, needs or (lambda _: 1), there
        self.effort = effort or (lambda _: ("", 0.0))
        self.least_s = least or (lambda plan: 0.0)
        self.asked = []

    def begin(self, plans):
        self.begun = list(plans)

    def price(self, plan):
        self.asked.append(plan)
        result = self.epoch_s(plan)
        if result is None:
            raise BadInput("no price is known")
        return prediction(plan, result, self.error)

    def short(self, plan, margin):
        needed = self.needs(plan)
        over = needed - self.there * (1 - margin)
        return Problem(f"{needed} B", f"there are {self.there}: {over:g} too much.", "Take less.") if over > 0 else None

    def needed_B(self, plan):
        return self.needs(plan)


def decide(plan):
    return resolve(plan, FACTS)


def priced(plans, pricer, samples=None):
    findings = SearchState(samples)
    findings.decide(plans, decide)
    list(ranker.estimate_plans(findings, pricer))
    return findings


def search(plans, pricer, samples=None, **more):
    return dataclasses.replace(
        ranker.add_memory_estimates(priced(plans, pricer, samples).ranking("made"), pricer), **more
    )


def some(*strategies, workers=(1, 2, 4)):
    return [Plan(strategy=s, workers=w, threads=1) for s in strategies for w in workers]


# -- the space ---------------------------------------------------------------------------------------------------------


def test_default_space_is_a_product_without_duplicates():
    plans = list(space.SearchSpace(workers=(1, 2), cores=2).plans())
    assert len(plans) == len(set(plans))
    alone = [p for p in plans if p.workers == 1]
    assert {(p.threads, p.micro_batches) for p in alone} == {(t, m) for t in (1, 2) for m in (1, 2, 4)}
    assert {str(p.strategy) for p in alone} == {"synchronous"}
    assert {p.compress for p in alone} == {None}
    both = [p for p in plans if p.workers == 2]
    assert {p.threads for p in both} == {1}
    assert {p.mesh["tensor"] * 10 + p.mesh["pipeline"] for p in both if p.mesh is not None} == {21, 12}
    assert {p.compress for p in both} - {None} == {"bfloat16", "top_k", "powersgd"}
    assert all(str(p.strategy) == "synchronous" for p in both if p.compress or p.mesh or (p.micro_batches or 1) > 1)


@settings(max_examples=20)
@given(
    workers=st.lists(st.integers(1, 64), min_size=1, max_size=4, unique=True),
    threads=st.lists(st.integers(1, 8), min_size=1, max_size=3, unique=True) | st.none(),
    cores=st.integers(1, 64) | st.none(),
)
def test_threads_fit_the_cores_unless_no_choice_does(workers, threads, cores):
    actual = space.SearchSpace(workers=tuple(workers), cores=cores, threads=None if threads is None else tuple(threads))
    plans = list(actual.plans())
    assert {p.workers for p in plans} == set(workers)
    for plan in plans:
        least = 1 if threads is None else min(threads)
        assert cores is None or plan.workers * plan.threads <= cores or plan.threads == least


def test_explicit_lists_are_combined_with_all_options():
    actual = space.parse_search_lists(
        workers=2, strategies=["local(every=8)"], compressors=["none", "top_k"], micro_batches=[2]
    )
    plans = list(space.SearchSpace(**actual, cores=2).plans())
    whole = [p for p in plans if p.mesh is None]
    assert {(str(p.strategy), p.compress, p.micro_batches) for p in whole} == {
        ("local(every=8)", None, 2),
        ("local(every=8)", "top_k", 2),
    }
    meshes = space.SearchSpace(**space.parse_search_lists(workers=[2, 4, 6], meshes=["pipeline=2", "data=1,tensor=4"]))
    result = [(p.workers, dict(p.mesh.axes)) for p in meshes.plans() if p.strategy.name == "local"]
    assert [w for w, _ in result] == [2, 4, 4, 6]
    assert (6, {"data": 3, "pipeline": 2}) in result


def test_all_list_problems_are_reported_at_once():
    with pytest.raises(InvalidPlan) as e:
        space.parse_search_lists(
            workers=[0], threads=[], strategies=["sincronous"], compressors=["zip"], meshes=["tensor"]
        )
    assert len(e.value.problems) == 5
    assert "Did you mean 'synchronous'?" in str(e.value)


def test_invalid_search_options_are_rejected():
    with pytest.raises(InvalidPlan) as e:
        ranker.check_search_options(measure=3, limit=0, price=-1.0, here=False, cluster="dgx_h100", study={})
    assert len(e.value.problems) == 4
    assert "measure=3 on cluster dgx_h100" in str(e.value)


def test_oversized_or_empty_space_is_rejected_with_a_hint():
    asked = {"here": False, "cores": 2, "most": 100, "base": Plan()}
    with pytest.raises(
        BadInput, match=r"this search has \d+ plans for workers .*, and limit=10.*limit=\d+ \(--limit \d+\)"
    ):
        space.list_plans({}, load("ethernet_10g"), **asked, limit=10)
    with pytest.raises(BadInput, match="no mesh fits any of them"):
        space.list_plans({"meshes": ("tensor=3",), "workers": (2, 4)}, load("ethernet_10g"), **asked, limit=10)


@pytest.mark.parametrize("cluster", ["laptop", "dgx_h100", "ethernet_10g", "wan"])
def test_default_spaces_are_within_the_default_limit(cluster):
    plans = space.list_plans({}, load(cluster), here=False, cores=2, most=4096, base=Plan(), limit=1000)
    assert 10 < len(plans) <= 1000


# -- the order ---------------------------------------------------------------------------------------------------------


@settings(max_examples=20)
@given(st.dictionaries(st.integers(1, 64), st.floats(0.01, 100), min_size=1, max_size=8), st.floats(0, 0.4))
def test_ranked_by_predicted_epoch_with_ties_by_error_bars(times, error):
    result = search(some("synchronous", workers=times), Fake(lambda p: times[p.workers], error=error))
    epochs = [each.epoch_s for each in result.ranked]
    assert epochs == sorted(times.values())
    assert result.looked_at == len(times)
    first = result.choice
    assert list(result.ties) == [
        each for each in result.ranked[1:] if each.epoch_s * (1 - each.prediction.error) <= first.high_s
    ]


def test_equally_fast_plans_are_ordered_by_cores():
    result = search(some("synchronous"), Fake(lambda _: 1.0))
    assert [each.plan.workers for each in result.ranked] == [1, 2, 4]
    assert len(result.ties) == 2


def test_plans_with_unknown_convergence_are_listed_apart():
    result = search(some("synchronous", "ssp", workers=(2,)), Fake(lambda p: 0.1 if p.strategy.name == "ssp" else 1.0))
    assert [each.plan.strategy.name for each in result.ranked] == ["synchronous"]
    assert [(each.plan.strategy.name, each.learning) for each in result.apart] == [("ssp", "unknown")]


def test_study_orders_plans_by_time_to_target():
    plans = some("synchronous", "local", "ssp", workers=(2, 4))
    time = {"synchronous": 1.0, "local": 0.5, "ssp": 0.4}
    samples = {"synchronous": {1: 3000.0}, "local": {2: 9000.0, 4: 4000.0}}
    result = search(plans, Fake(lambda p: time[p.strategy.name]), samples=samples)
    actual = [(each.plan.strategy.name, each.plan.workers, round(each.target_s, 6)) for each in result.ranked]
    # ssp was not measured; synchronous learns alike on any number of workers.
    assert actual == [("local", 4, 2.0), ("synchronous", 2, 3.0), ("synchronous", 4, 3.0), ("local", 2, 4.5)]
    assert {each.plan.strategy.name for each in result.apart} == {"ssp"}
    assert result.by == "target"


def test_plans_that_resolve_identically_are_estimated_once():
    pricer = Fake(lambda _: 1.0)
    result = search(some("synchronous", "synchronous(update='sharded')", workers=(2,)), pricer)
    assert (result.looked_at, len(pricer.asked)) == (2, 1)


# -- refusals ----------------------------------------------------------------------------------------------------------


def test_failing_plans_do_not_end_a_search_and_reasons_are_grouped():
    plans = [
        *some("synchronous", workers=(1, 2, 4)),
        Plan(strategy="synchronous", workers=2, mesh="data=3"),
        Plan(strategy="synchronous", workers=4, mesh="data=7"),
        Plan(strategy="ssp", workers=2, mesh="tensor=2"),
    ]
    result = search(plans, Fake(lambda p: None if p.workers == 4 else 1.0))
    groups = ranking.group_by_reason(result.refused)
    assert sorted((same[0].why, len(same)) for same in groups) == [
        ("cannot work", 1),
        ("cannot work", 2),
        ("no price", 1),
    ]
    assert any("needs the whole model on every worker" in each.reason for each in result.refused)
    assert [each.plan.workers for each in result.ranked] == [1, 2]


def test_memory_rejection_names_the_shortfall_and_a_fitting_plan():
    pricer = Fake(lambda _: 1.0, needs=lambda p: 10**9 * (p.workers or 1), there=4 * 10**9)
    result = search(some("synchronous", workers=(1, 2, 4)), pricer)
    (refused,) = result.refused
    assert refused.why == "memory"
    assert refused.reason.startswith(
        "4000000000 B: there are 4000000000: 4e+08 too much. Take less. This plan fits, for example"
    )
    assert [each.plan.workers for each in result.ranked] == [1, 2]
    assert result.ranked[1].needed_B == 2 * 10**9
    nothing = search(some("synchronous"), Fake(lambda _: 1.0, needs=lambda _: 101))
    assert nothing.choice is None
    assert "No plan of this search fits" in nothing.refused[0].reason


def test_expensive_estimates_go_to_contenders_within_the_budget():
    def effort(plan):
        return ("4 steps", 0.4) if plan.strategy.name == "local" else ("", 0.0)

    least = {2: 0.5, 4: 0.6, 8: 0.7, 16: 3.0}
    pricer = Fake(lambda p: 1.0, effort=effort, least=lambda p: least[p.workers])
    result = search([*some("synchronous", workers=(1,)), *some("local", workers=(16, 8, 4, 2))], pricer)
    assert [p.workers for p in pricer.asked] == [1, 2, 4]
    assert {(each.plan.workers, each.why) for each in result.refused} == {(8, "not looked at"), (16, "slower")}


# -- how many workers --------------------------------------------------------------------------------------------------


def curve(times):
    plans = some("synchronous", workers=times)
    return search(plans, Fake(lambda p: times[p.workers]), price_per_worker_hour=0.9).worth


@settings(max_examples=20)
@given(st.integers(1, 7), st.floats(0.01, 100))
def test_perfect_scaling_has_its_knee_at_the_end_and_costs_the_same_everywhere(most, epoch_s):
    times = {2**n: epoch_s / 2**n for n in range(most + 1)}
    worth = curve(times)
    assert worth.knee.workers == worth.fastest.workers == 2**most
    assert all(p.gain == pytest.approx(2.0) for p in worth.points[1:])
    assert all(p.price == pytest.approx(epoch_s / 3600 * 0.9) for p in worth.points)


def test_knee_is_the_last_doubling_that_gains_fifty_percent():
    worth = curve({1: 1.0, 2: 0.6, 4: 0.45, 8: 0.2})
    assert worth.knee.workers == 2  # 1.67 a doubling, then 1.33; what comes after a bad step does not count
    assert worth.fastest.workers == 8
    assert worth.cheapest.workers == 1


@given(
    st.lists(st.tuples(st.integers(1, 10_000), st.floats(1e-6, 1e3)), min_size=1, max_size=9, unique_by=lambda x: x[0])
)
@example([(9_999, 1e3), (10_000, 1e-6)])
def test_every_point_up_to_the_knee_gains_enough(points):
    sweep = Sweep(tuple(WorkerCountPoint(workers, epoch_s, None, Plan()) for workers, epoch_s in sorted(points)))
    gains = [compute_gain(fewer, more) for fewer, more in itertools.pairwise(sweep.points)]
    knee = sweep.points.index(sweep.knee)
    assert all(gain >= MIN_DOUBLING_GAIN for gain in gains[:knee])
    assert knee == len(gains) or gains[knee] < MIN_DOUBLING_GAIN


# -- measured ----------------------------------------------------------------------------------------------------------


def after_runs(modelled, measured, error=0.02):
    """Return the ranking after plans have run; both arguments give epoch seconds by number of workers."""
    findings = priced(some("synchronous", workers=modelled), Fake(lambda p: modelled[p.workers]))
    for entry in findings.entries:
        if entry.plan.workers in measured:
            findings.add(dataclasses.replace(prediction(entry.plan, measured[entry.plan.workers], error), runs=3))
    return findings.ranking("made")


def test_measured_cost_replaces_modeled_cost_everywhere():
    result = after_runs({1: 1.0, 2: 1.1, 4: 1.2, 8: 5.0}, {1: 1.2, 2: 0.6})
    assert [each.plan.workers for each in result.ranked] == [2, 1, 4, 8]
    assert (result.choice.epoch_s, result.choice.timed.epoch_s, result.choice.modelled_s) == (0.6, 0.6, 1.1)
    assert (result.speed_up, result.regret) == (2.0, 1.0)
    assert [(point.workers, point.epoch_s) for point in result.worth.points[:2]] == [(1, 1.2), (2, 0.6)]
    assert result.worth.knee.workers == result.worth.fastest.workers == 2
    first = result.as_dict()["ranked"][0]
    assert first["epoch_s"] == first["measured_epoch_s"] == first["prediction"]["wall_s"] == 0.6
    assert "3 runs (the model said +83%)" in "\n".join(render_text(build_document(mh.Task(), result)).splitlines())


def test_modeled_plan_does_not_outrank_a_measured_one():
    result = after_runs({1: 0.1, 2: 1.0}, {2: 1.0})
    assert (result.choice.plan.workers, result.speed_up) == (2, None)
    assert (
        render_text(build_document(mh.Task(), result)).splitlines()[2]
        == "Take 2 workers; no plan with one worker was run."
    )


@pytest.mark.parametrize(
    ("with_two_s", "error", "advice"),
    [
        (1.5, 0.02, "Stay with one worker: the best plan with more takes 1.50 times as long."),
        (0.99, 0.02, "Stay with one worker: the best plan with more is not clearly faster."),
        (0.9, 0.4, "Stay with one worker: the best plan with more is not clearly faster."),
        (0.9, 0.02, "Take 2 workers: 1.11 times as fast as one. A run of this length saves only 100 ms"),
    ],
)
def test_more_workers_are_advised_only_if_they_are_clearly_faster(with_two_s, error, advice):
    result = after_runs({1: 1.0, 2: 0.5}, {1: 1.0, 2: with_two_s}, error)
    assert render_text(build_document(mh.Task(), result)).splitlines()[2].startswith(advice)
    assert (result.choice.plan.workers == 1) == advice.startswith("Stay")


def test_race_corrects_for_machine_speed_between_rounds():
    laps = [race.PlanRun("slow", 0, 1.2)]  # alone, while the machine was twice as fast
    for number in range(1, 5):
        laps += [race.PlanRun("slow", number, 2.4), race.PlanRun("fast", number, 2.2)]
    laps += [race.PlanRun("slow", 5, 1.2), race.PlanRun("third", 5, 1.5)]
    standings = race.fit_step_times(laps)
    assert standings["fast"].step_s < standings["slow"].step_s < standings["third"].step_s


def run_race(true_s, noise, seed):
    """Race plans with these step times by workers, on a machine whose speed changes, and return the ranking."""
    draw, findings, laps = np.random.default_rng(seed), SearchState(), []
    findings.decide(some("synchronous", workers=true_s), decide)
    plans = list(findings.waiting)
    for number in itertools.count():
        if not plans:
            return findings.ranking("made")
        speed = draw.choice([1.0, 1.5])
        laps += [race.PlanRun(plan, number, true_s[plan.workers] * speed * draw.lognormal(0, noise)) for plan in plans]
        for plan, (step_s, bar) in race.fit_step_times(laps).items():
            runs = sum(lap.plan == plan for lap in laps)
            findings.add(dataclasses.replace(prediction(plan, step_s, bar), runs=runs))
        plans = race.choose_next_round(findings.ranked)


@pytest.mark.parametrize("seed", range(5))
def test_a_race_finds_the_fastest_and_spends_its_runs_on_the_close_ones(seed):
    result = run_race({1: 3.0, 2: 1.12, 3: 1.0, 4: 1.3, 5: 1.35, 6: 9.0}, 0.05, seed)
    runs = {entry.plan.workers: entry.timed.runs for entry in result.ranked}
    assert result.choice.plan.workers == 3
    assert runs[1] == runs[6] == 1 < race.MIN_RUNS <= runs[3]


def test_a_race_of_equals_ends():
    result = run_race({2: 1.0, 3: 1.0}, 0.0, 0)
    assert [entry.timed.runs for entry in result.ranked] == [race.MAX_RUNS] * 2


def test_plan_with_one_unlucky_run_runs_again():
    findings = SearchState()
    findings.decide(some("synchronous", workers=(1, 2)), decide)
    steady, unlucky = findings.waiting
    findings.add(dataclasses.replace(prediction(steady, 1.0, 0.02), runs=10))
    findings.add(dataclasses.replace(prediction(unlucky, 1.55, race.MIN_ERROR_BY_RUNS[1]), runs=1))
    assert unlucky in race.choose_next_round(findings.ranked)


# -- parts -------------------------------------------------------------------------------------------------------------


@given(st.lists(st.integers(1, 10**6), min_size=1, max_size=40, unique=True), st.integers(2, 6))
def test_measured_shares_are_a_subset_with_both_ends(shares, most):
    ordered = sorted(shares)
    result = costs.select_log_spaced(ordered, most)
    assert len(result) <= max(most, 2)
    assert set(result) <= set(ordered)
    assert {ordered[0], ordered[-1]} <= set(result)


def test_simulation_mode_is_found_by_a_trial_run():
    how = {
        name: costs._find_simulation_mode(Plan(strategy=name).strategy, 2)
        for name in ("local", "gossip", "sandblaster")
    }
    assert how == {"local": "folded", "gossip": "ranks", "sandblaster": "numbers"}


@given(st.floats(0, 10), st.floats(0, 10), st.floats(0, 10), st.floats(0, 10))
def test_bottleneck_is_the_largest_part_of_a_step(compute, communicate, wait, update):
    name, share = ranking.find_bottleneck(StepParts(compute, communicate, wait, update))
    assert name in ("computing", "communicating", "waiting")
    assert 1 / 3 - 1e-9 <= share <= 1


def test_ranking_converts_to_json():
    result = search(some("synchronous", "ssp"), Fake(lambda p: 1.0 / p.workers))
    table = result.as_dict()
    assert table["choice"]["workers"] == 4
    assert table["worth"]["knee"] == 4
    assert [each["learning"] for each in table["apart"]] == ["unknown", "unknown"]
    assert RejectedPlan(Plan(), "memory", "").why == "memory"
    assert isinstance(result.ranked[0], Ranked)


def test_report_shows_best_plan_ties_rejections_and_worker_count():
    plans = [*some("synchronous", "ssp"), Plan(workers=2, mesh="data=3", threads=1)]
    result = search(plans, Fake(lambda p: 1.0 / p.workers, error=0.4), price_per_worker_hour=3.6)
    text = "\n".join(render_text(build_document(mh.Task(), result)).splitlines())
    for actual in (
        "7 plans, 4 ranked, 2 listed separately, 1 refused",
        "1.  synchronous(update='sharded'), 4 workers × 1 thread  250 ms ± 40%",
        "computing 80%",
        "one other is within the error bars of the first, so that predictions cannot tell which is faster",
        "the one with the fewest cores: synchronous(update='sharded'), 2 workers × 1 thread",
        "1 plan (cannot work): mesh(data=3) needs 3 ranks",
        "a --target that is reached, such as accuracy=0.97 or loss=0.3, finds that out",
        " 1 worker × 1: an epoch 1 s",
        "4 workers × 1: an epoch 250 ms, × 2.00 per doubling, 0.001 per epoch",
        "knee: 4 workers",
    ):
        assert actual in text
    alone = search([], Fake(lambda _: 1.0))
    assert "Take 4 workers: 4.00 times as fast as one." in text
    assert "no plan can be ranked" in "\n".join(render_text(build_document(mh.Task(), alone)).splitlines())


# -- for real ----------------------------------------------------------------------------------------------------------


def test_modeled_search_agrees_with_predict():
    task = mh.Task(model="perceptron(hidden=8)", data="digits(limit=300)", batch_size=60)
    result = mh.search(
        task, workers=[1, 2], threads=[1], strategies=["synchronous", "gossip"], meshes=["data"],
        compressors=["none", "top_k"], micro_batches=[1], price_per_worker_hour=1.0, compute="measured",
    )  # fmt: skip
    assert {(each.plan.workers, each.plan.strategy.name) for each in result.ranked} == {
        (1, "synchronous"),
        (2, "synchronous"),
    }
    assert {str(each.plan.strategy) for each in result.apart} == {
        "gossip",
        "gossip(compress='top_k')",
        "synchronous(update='replicated', compress='top_k')",
    }
    assert not result.refused
    alone = next(each for each in result.ranked if each.plan.workers == 1)
    parts = alone.prediction.summary.step_parts_s
    assert alone.prediction.summary.step_s.median > 0
    assert (parts.communicate, parts.wait) == (0, 0)
    assert all(each.needed_B > 0 for each in result.ranked)
    assert all(each.prediction.summary.sent_B_per_step > 0 for each in result.apart)
    assert result.worth.points[0].price == pytest.approx(alone.epoch_s / 3600)
    again = dataclasses.replace(result, took_s=0.0)
    assert again.choice is result.choice
