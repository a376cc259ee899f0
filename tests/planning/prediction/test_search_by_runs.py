"""Tests of a search that runs its plans: it can answer at any moment, and can rank by time to a target."""

import copy
import dataclasses
import importlib
import json
import math
import shlex
import sys
from types import SimpleNamespace

import pytest
import torch

import manyhands as mh
from manyhands import cli
from manyhands._internal.host import cpus
from manyhands.api import resolve_for_machine
from manyhands.api.trials import search_stages, trial_run
from manyhands.cli import options
from manyhands.cli.arguments.request import build_task_and_plan
from manyhands.cli.documents.search import format_train_options
from manyhands.engine.kernels.bindings import library
from manyhands.errors import BadInput, NonFiniteLoss, WorkerFailed
from manyhands.launch.interruption import Terminated
from manyhands.planning.prediction.search import costs
from manyhands.planning.prediction.search.target import LearningRun
from manyhands.planning.prediction.step_time.step import ShortRun
from manyhands.planning.simulation.scaling import MetricTarget
from tests.planning.prediction.test_search import prediction

TASK = mh.Task(model="perceptron(hidden=16)", data="digits", optimizer="sgd(lr=0.5)")
FEW = {"meshes": ["data"], "compressors": ["none"], "micro_batches": [1], "strategies": ["synchronous", "local"]}
EAGER = mh.Plan(engine="eager")


@pytest.fixture
def steps(monkeypatch):
    """Fake two cores on which a plan's step takes ``steps.take(plan)``; ``steps.ran`` lists the runs.

    The search's clock advances only by ``steps.run_s`` with each run.
    """
    steps = SimpleNamespace(take=lambda plan: 1e-3 / plan.workers, ran=[], run_s=1e-3)
    clock = SimpleNamespace(monotonic=lambda: steps.run_s * len(steps.ran))
    for module in (
        "api.search",
        "api.trials.search_stages",
        *(f"planning.prediction.search.{x}" for x in ("ranker", "target")),
    ):
        monkeypatch.setattr(importlib.import_module(f"manyhands.{module}"), "time", clock)

    def short_run(given, plan, seconds):
        step_s = steps.take(plan)
        steps.ran.append(plan)
        return ShortRun(prediction(plan, 10 * step_s, 0.0).summary, step_s)

    monkeypatch.setattr(cpus, "count_usable_cores", lambda: 2)
    monkeypatch.setattr(trial_run, "run_trial", short_run)
    return steps


def shape(entry):
    return entry.plan.workers, entry.plan.threads, entry.plan.engine


@pytest.mark.skipif(library.search().library is None, reason="the native library is not compiled")
@pytest.mark.parametrize("best", [(1, 1, "eager"), (1, 2, "native"), (2, 1, "eager")])
def test_threads_engines_and_one_worker_are_all_tried(steps, best):
    steps.take = lambda plan: 1e-3 if (plan.workers, plan.threads, plan.engine) == best else 3e-3
    result = mh.search(TASK, **FEW)
    assert {shape(entry) for entry in result.ranked} == {
        (*crowd, engine) for crowd in ((1, 1), (1, 2), (2, 1)) for engine in ("eager", "native")
    }
    assert shape(result.choice) == best
    assert result.choice.epoch_s == pytest.approx(15e-3)
    assert (result.notes, result.refused, result.looked_at) == ((), (), 7)
    if best[0] == 2:
        assert result.apart[0].plan.engine == "eager"


def test_better_plans_are_reported_as_they_are_found(steps, monkeypatch):
    monkeypatch.setattr(sys.modules[mh.search.__module__], "ANSWER_EVERY_S", 0.0)
    steps.take, reported = lambda plan: 1e-3 * plan.workers * plan.threads**0.5, []
    result = mh.search(TASK, **FEW, plan=EAGER, on_answer=lambda answer: reported.append((len(steps.ran), answer)))
    assert [(runs, shape(answer.choice)[:2]) for runs, answer in reported] == [(1, (2, 1)), (2, (1, 2)), (3, (1, 1))]
    assert reported[-1][1].choice.plan == result.choice.plan


def test_search_out_of_time_answers_and_reports_skipped_plans(steps):
    result = mh.search(TASK, **FEW, plan=EAGER, seconds=1e-9)
    assert len(steps.ran) == len(result.ranked) == 1
    assert [each.why for each in result.refused] == ["not looked at"] * 3
    assert "--time-limit" in result.notes[0]


def test_runs_that_take_long_still_compare_many_workers_with_one(steps):
    steps.run_s = 17
    steps.take = lambda plan: 1e-3 * plan.workers
    assert mh.search(TASK, **FEW, plan=EAGER).choice.plan.workers == 1
    assert [plan.workers for plan in steps.ran] == [2, 1]


def test_modeling_failure_keeps_the_measured_plans(steps, monkeypatch):
    def profiles(*_, **__):
        raise WorkerFailed(0, 0, "too many", "")

    monkeypatch.setattr(costs, "measure_profiles", profiles)
    result = mh.search(TASK, **FEW, workers=[1, 16], plan=EAGER)
    assert result.choice.plan.workers == 1
    assert {(each.plan.workers, each.why) for each in result.refused} == {(16, "no price")}


@pytest.mark.wide
def test_plan_that_fails_to_train_stays_rejected(steps, monkeypatch):
    simulate = LearningRun.simulate

    def diverging(curve, given, entry):
        if entry.plan.strategy.name == "local":
            raise NonFiniteLoss(3)
        return simulate(curve, given, entry)

    monkeypatch.setattr(LearningRun, "simulate", diverging)
    steps.take = lambda plan: 1e-3
    result = mh.search(TASK, **FEW, plan=EAGER, target="loss=2")
    assert ([each.plan.strategy.name for each in result.refused], result.apart) == (["local"], ())


def failing(steps, error, after):
    def take(plan):
        if len(steps.ran) == after:
            raise error
        return 1e-3

    steps.take = take


def test_ctrl_c_keeps_the_best_so_far(steps, capsys):
    failing(steps, KeyboardInterrupt, after=2)
    assert cli.main(["search", "--data", "digits", "--engine", "eager", "--json"]) == 130
    answer = json.loads(capsys.readouterr().out)
    assert (answer["interrupted"], len(answer["ranked"]), answer["choice"]["workers"]) == (True, 2, 1)


@pytest.mark.parametrize(("error", "after"), [(KeyboardInterrupt, 0), (Terminated, 2)])
def test_sigterm_ends_the_program_and_so_does_ctrl_c_before_any_answer(steps, error, after):
    failing(steps, error, after)
    with pytest.raises(error):
        mh.search(TASK, **FEW, plan=EAGER)


def test_leader_that_fails_later_is_rejected_with_its_reason(steps):
    def take(plan):
        if plan.workers == 2 and plan in steps.ran:
            raise WorkerFailed(1, 3, "out of luck", "")
        return 1e-3 / plan.workers

    steps.take = take
    result = mh.search(TASK, **FEW, plan=EAGER)
    assert result.choice.plan.workers == 1
    assert [(each.why, "out of luck" in each.reason) for each in result.refused] == [("failed", True)]


@pytest.mark.wide
def test_modeled_search_runs_its_best_plans_on_request(steps):
    result = mh.search(TASK, **FEW, plan=EAGER, compute="roofline", measure=2)
    assert [entry.prediction.runs for entry in result.ranked].count(3) == len(set(steps.ran)) == 2
    assert result.regret is not None


@pytest.mark.wide
def test_advised_options_reproduce_the_plan(steps):
    result = mh.search(TASK, workers=[2], compressors=["none", "top_k"], strategies=["synchronous"], plan=EAGER)
    assert len(result.ranked + result.apart) >= 6
    for entry in result.ranked + result.apart:
        _, asked, _ = build_task_and_plan(options.parse(["train", *shlex.split(format_train_options(entry.plan))]))
        decided = resolve_for_machine(TASK, asked).plan
        assert decided.strategy == entry.plan.strategy
        assert (decided.mesh, decided.micro_batches) == (entry.plan.mesh, entry.plan.micro_batches)


@pytest.mark.parametrize(
    "given",
    [
        {"transport": "threads"},
        {"precision": "bfloat16"},
        {"allocator": "plain"},
        {"mesh": "pipeline=2", "micro_batches": 1},
    ],
)
def test_the_advised_options_keep_what_train_would_decide_otherwise(given):
    plan = resolve_for_machine(TASK, mh.Plan(workers=2, engine="eager", **given)).plan
    _, asked, _ = build_task_and_plan(options.parse(["train", *shlex.split(format_train_options(plan))]))
    assert resolve_for_machine(TASK, asked).plan == plan


@pytest.mark.parametrize(("gpus", "device"), [(0, ""), (1, " --device cpu")])
def test_the_advised_options_name_the_cpu_only_beside_a_gpu(monkeypatch, gpus, device):
    plan = resolve_for_machine(TASK, mh.Plan(workers=1, threads=1, engine="eager", device="cpu")).plan
    monkeypatch.setattr(torch.cuda, "device_count", lambda: gpus)
    assert format_train_options(plan) == f"--workers 1 --threads 1 --engine eager{device}"


def test_the_samples_to_a_target_lie_between_two_evaluations():
    history = [{"samples": n, "test_loss": loss} for n, loss in ((100, None), (200, 1.0), (300, 0.6), (400, 0.2))]
    curves = [
        LearningRun(MetricTarget("test_loss", value, higher=False), deadline=math.inf) for value in (2.0, 0.5, 0.1)
    ]
    for curve in curves:
        curve.history = history
    assert [curve.samples_to_target for curve in curves] == [200, 325, None]


@pytest.mark.wide
def test_fast_plan_loses_if_it_needs_more_samples_to_the_target(steps):
    steps.take = lambda plan: 1e-3 if plan.strategy.name == "synchronous" else 0.9e-3
    lazy = "elastic(alpha=0.01)"  # its centre hardly moves
    lists = FEW | {"workers": [2], "strategies": ["synchronous", "local", lazy]}
    result = mh.search(TASK, **lists, plan=EAGER, target="loss=0.8")
    assert (result.by, result.target) == ("target", "test loss 0.8")
    assert [(str(entry.plan.strategy), entry.learning) for entry in result.apart] == [(lazy, "missed")]
    for entry in result.ranked:
        plan = mh.Plan(strategy=entry.plan.strategy, workers=2, transport="threads", engine="eager")
        history = mh.train(dataclasses.replace(TASK, steps=60), plan, evaluate=1, progress=False).history
        needed = next(record["samples"] for record in history if record["test_loss"] <= 0.8)
        assert entry.samples_to_target == pytest.approx(needed, rel=0.15)
        assert entry.target_s == pytest.approx(needed / entry.prediction.summary.samples_per_s, rel=0.15)
    assert len(result.ranked) == 2


@pytest.mark.wide
def test_live_model_and_factory_need_the_same_samples(steps):
    def samples(model):
        lists = FEW | {"workers": [2]}
        result = mh.search(dataclasses.replace(TASK, model=model), **lists, plan=EAGER, target="loss=1")
        return {str(entry.plan.strategy): entry.samples_to_target for entry in result.ranked}

    live = torch.nn.Sequential(torch.nn.Flatten(), torch.nn.Linear(64, 10))
    untrained = copy.deepcopy(live)
    assert samples(live) == samples(lambda: copy.deepcopy(untrained))
    assert torch.equal(live[1].weight, untrained[1].weight)


@pytest.mark.parametrize("target", ["f1=0.5", None])
def test_a_metric_or_the_tasks_own_accuracy_is_a_target(steps, target):
    result = mh.search(dataclasses.replace(TASK, target_accuracy=0.6), workers=[1], plan=EAGER, target=target)
    assert result.target == ("f1 0.5" if target else "test accuracy 0.6")
    assert 100 < result.choice.samples_to_target < 5000


@pytest.mark.parametrize("lists", [{"workers": [1]}, FEW | {"workers": [2], "strategies": ["local"]}])
def test_missed_target_is_reported_with_the_best_value(steps, lists):
    result = mh.search(dataclasses.replace(TASK, steps=10), **lists, plan=EAGER, target="accuracy=0.999")
    assert result.by == "epoch"
    assert "test accuracy 0.999 is not reached (at best 0." in result.notes[0]
    assert "Give more steps (--steps)" in result.notes[0]


def test_diverging_plans_get_no_advice_to_train_longer(steps):
    task = dataclasses.replace(TASK, loss="squared_error", optimizer="sgd(lr=1e30)")
    result = mh.search(task, **FEW | {"workers": [2], "strategies": ["local"]}, plan=EAGER, target="loss=0.1")
    assert ([each.why for each in result.refused], result.notes) == (["failed"], ())


def test_error_metric_treated_as_higher_is_better_is_pointed_out(steps):
    def error(outputs, targets):
        return 0.75

    result = mh.search(dataclasses.replace(TASK, metrics=error), **FEW, workers=[1], plan=EAGER, target="error=0.1")
    assert result.notes == (
        "error 0.1 is reached after one step (0.75; higher counts as better). Give a harder target, or set "
        "higher_is_better = False on the metric if lower is better",
    )


def test_unknown_target_metric_is_rejected_before_any_run(steps):
    def error(outputs, targets):
        return 0.75

    data = torch.randn(20, 4), torch.linspace(-3, 3, 20)[:, None]
    task = mh.Task(model=torch.nn.Linear(4, 1), data=(data, data), loss="squared_error", metrics=error, batch_size=10)
    with pytest.raises(BadInput, match=r"target f1 0.9: .* not classes. Use e.g. target loss=0.3"):
        mh.search(task, workers=[1], target="f1=0.9")
    with pytest.raises(BadInput, match=r"Did you mean 'error'.*--metrics"):
        mh.search(task, workers=[1], target="eror=0.1")
    assert not steps.ran


@pytest.mark.slow
def test_partitioned_model_does_not_reuse_samples_of_replicas(steps):
    lists = FEW | {"workers": [2], "strategies": ["local"], "meshes": ["data", "tensor=2"]}
    result = mh.search(TASK, **lists, plan=EAGER, target="loss=0.8")
    alone = mh.search(TASK, **FEW, workers=[1], plan=EAGER, target="loss=0.8").choice
    samples = {entry.plan.mesh["data"]: entry.samples_to_target for entry in result.ranked}
    assert samples[1] == alone.samples_to_target != samples[2]


def test_a_target_needs_a_test_set():
    task = mh.Task(model=torch.nn.Linear(4, 3), data=(torch.ones(20, 4), torch.arange(20) % 3), batch_size=10)
    with pytest.raises(BadInput, match="there is no test set"):
        mh.search(task, workers=[1], target="accuracy=0.9")


@pytest.mark.slow
def test_a_real_search_runs_every_plan_and_leaves_the_model_untrained(monkeypatch):
    monkeypatch.setattr(trial_run, "MAX_STEPS", 16)
    monkeypatch.setattr(search_stages.race, "ENOUGH_RUNS", 3)
    monkeypatch.setattr(search_stages.race, "MAX_RUNS", 3)
    model = torch.nn.Sequential(torch.nn.Linear(4, 8), torch.nn.ReLU(), torch.nn.Linear(8, 4))
    data = torch.eye(4).repeat(20, 1), torch.arange(80) % 4
    before = {name: value.clone() for name, value in model.state_dict().items()}
    task = mh.Task(model=model, data=(data, data), batch_size=20, optimizer="sgd(lr=0.5)")
    result = mh.search(task, workers=[1, 2], threads=[1], micro_batches=[1], target="accuracy=1", seconds=1000)
    assert result.by == "target"
    assert all(entry.timed is not None for entry in result.ranked + result.apart)
    learning = {entry.plan.strategy.name: entry.learning for entry in result.ranked + result.apart}
    assert set(learning) == {"synchronous", "local", "ssp", "gossip"}
    assert set(learning.values()) <= {"simulated", "missed"}
    torch.testing.assert_close(dict(model.state_dict()), before, rtol=0, atol=0)
