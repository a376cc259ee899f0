"""Tests of predictions from short real runs: they use the plan's own steps, have no side effects, and bound errors."""

import dataclasses
import math

import numpy as np
import pytest
import torch
from torch.utils.data import DataLoader, TensorDataset

import manyhands as mh
from manyhands import api
from manyhands._internal.host import cpus
from manyhands._internal.reports.terminal import render_text
from manyhands.api.plans import resolve_plan
from manyhands.api.trials import trial_run
from manyhands.cli.documents.run_summary import build_predict_document
from manyhands.engine.kernels.bindings import library
from manyhands.launch import environment
from manyhands.parallel.interfaces import Spread
from manyhands.planning.prediction import calibration
from manyhands.planning.prediction.step_time.step import ShortRun, estimate_error
from manyhands.training import short_run
from manyhands.training.logging.step_timer import StepTimer
from validation import trials, unseen

TASK = mh.Task(model="perceptron(hidden=8)", data="digits", steps=1000)
ALONE = mh.Plan(workers=1, threads=1, engine="eager")


@pytest.fixture(autouse=True)
def brief(monkeypatch):
    monkeypatch.setattr(trial_run, "MAX_STEPS", 8)
    monkeypatch.setattr(trial_run, "TRIAL_RUNS", 2)
    monkeypatch.setattr(trial_run, "MAX_TRIALS_S", math.inf)


def taking(monkeypatch, *steps_s):
    run = mh.train(dataclasses.replace(TASK, steps=1), ALONE, progress=False).summary
    runs = [ShortRun(dataclasses.replace(run, step_s=Spread(s, s, s)), 2 * s) for s in steps_s]
    monkeypatch.setattr(trial_run, "run_trials", lambda *_: runs)


def test_the_step_is_the_median_and_the_whole_run_follows_the_mean(monkeypatch):
    taking(monkeypatch, 1.01, 0.99, 1.0)
    guess = mh.predict(TASK, ALONE, memory=False)
    assert (guess.step_s, guess.summary.wall_s, guess.runs, guess.busy, guess.notes) == (1, 2000, 3, False, ())
    assert guess.summary.train_loss is guess.summary.test_accuracy is None


@pytest.mark.skipif(library.load() is None, reason=library.explain_missing())
def test_short_run_excludes_steps_verified_against_torch(monkeypatch):
    took, costs = StepTimer.add_step, []

    def take_fixed_time(cost, run, _):
        costs.append(cost)
        took(cost, run, 0.004 if len(cost.times) + 1 in (1, 2, 4, 8) else 0.001)

    monkeypatch.setattr(StepTimer, "add_step", take_fixed_time)
    model = torch.nn.Sequential(torch.nn.Flatten(), torch.nn.LayerNorm(64), torch.nn.Linear(64, 10))
    guess = mh.predict(dataclasses.replace(TASK, model=model), mh.Plan(workers=1, threads=1), memory=False)
    assert (guess.plan.engine, costs[-1].checked) == ("native", {7})
    assert guess.summary.wall_s == pytest.approx(1000 * 0.001)


class Words(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.embedding, self.head = torch.nn.Embedding(9, 8), torch.nn.Linear(8, 3)

    def forward(self, words):
        return self.head(self.embedding(words).mean(1))


@pytest.mark.skipif(library.load() is None, reason=library.explain_missing())
@pytest.mark.parametrize("step_s", [0.01, 0.4])
def test_short_run_outlasts_the_recordings_of_batches_with_other_lengths(step_s, monkeypatch):
    took, costs = StepTimer.add_step, []

    def take_fixed_time(cost, run, _):
        costs.append(cost)
        took(cost, run, step_s * (1 if run.replica.checked_passes == cost.checked_passes else 10))

    def pad(rows):
        return torch.ones(len(rows), 3 + rows[0], dtype=torch.int64), torch.tensor(rows) % 3

    monkeypatch.setattr(StepTimer, "add_step", take_fixed_time)
    monkeypatch.setattr(trial_run, "MAX_STEPS", 40)
    task = mh.Task(model=Words(), data=DataLoader(range(80), 2, collate_fn=pad), steps=1000)
    guess = mh.predict(task, mh.Plan(workers=1, threads=1), memory=False)
    assert costs[-1].recordings > short_run.FIRST_CHECK_STEP
    assert len(costs[-1].times) - costs[-1].warm_up >= 8
    assert guess.step_s == pytest.approx(step_s)
    assert guess.summary.wall_s == pytest.approx(1000 * step_s)


def test_inconsistent_runs_give_a_range_and_a_note(monkeypatch):
    taking(monkeypatch, 1.0, 2.0, 1.5, 1.0, 2.0)
    guess = mh.predict(TASK, ALONE, memory=False)
    assert guess.range_s[0] < 1 < 2 < guess.range_s[1]
    assert "too busy" in guess.notes[0]
    assert " to " in render_text(build_predict_document(TASK, guess)).splitlines()[1]


@pytest.mark.parametrize("runs", [2, 3, 5])
def test_nine_in_ten_further_runs_lie_within_the_bar(runs):
    draws = np.random.default_rng(0).lognormal(sigma=0.2, size=(400, runs + 1)).tolist()
    within = [abs(np.log(later / np.median(seen))) <= np.log1p(estimate_error(seen)) for later, *seen in draws]
    assert 0.9 <= np.mean(within) < 0.99


def looks(step_s, period=1, warm_up=5):
    """Return the steps at which a run of 0.2 s checks the clock; ``step_s`` maps a step's number to its time."""
    steps = [short_run.FIRST_CHECK_STEP]
    while look := short_run.choose_next_check([step_s(n) for n in range(steps[-1])], warm_up, 0.2, period):
        steps.append(look)
    return steps


def test_a_run_takes_whole_periods_if_there_is_time():
    assert [looks(lambda _: 1 / 128, period)[-1] for period in (1, 8, 100, 1000)] == [31, 32, 100, 31]


def test_run_with_fast_steps_rarely_checks_the_clock():
    assert looks(lambda _: 2**-14) == [2, 8, 64, 512, 3282]


def test_fast_first_steps_do_not_prolong_a_short_run():
    assert looks(lambda n: 1e-5 if n < 8 else 0.01) == [2, 8, 64]


def test_run_with_slow_steps_takes_few_steps(monkeypatch):
    assert looks(lambda _: 5.0, warm_up=2) == [2, 3]
    monkeypatch.setattr(short_run, "SLOW_STEP_S", 0.0)
    monkeypatch.setattr(short_run, "MIN_STEPS_BUDGET_S", 0.0)
    monkeypatch.setattr(trial_run, "RUN_S", 1e-9)
    seen = []

    def counting(outputs, target):
        seen.append(len(target))
        return torch.nn.functional.cross_entropy(outputs, target)

    guess = mh.predict(dataclasses.replace(TASK, loss=counting), ALONE, memory=False)
    assert seen.count(TASK.batch_size) == 3 * guess.runs
    assert guess.summary.step_parts_s.compute > 0


@pytest.mark.parametrize("by_factory", [False, True])
def test_short_run_preserves_the_model_and_random_state(by_factory):
    model = torch.nn.Sequential(torch.nn.Linear(4, 3), torch.nn.BatchNorm1d(3))
    data = torch.randn(20, 4), torch.arange(20) % 3
    before = {name: value.clone() for name, value in model.state_dict().items()}
    generators = np.random.get_state()[1].tolist(), torch.get_rng_state().tolist()
    task = mh.Task(model=(lambda: model) if by_factory else model, data=data, batch_size=10)
    assert mh.predict(task, ALONE, memory=False).runs == trial_run.TRIAL_RUNS
    torch.testing.assert_close(dict(model.state_dict()), before, rtol=0, atol=0)
    assert (np.random.get_state()[1].tolist(), torch.get_rng_state().tolist()) == generators


class PartlyUsed(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.used, self.unused = torch.nn.Linear(4, 3), torch.nn.Linear(4, 3)

    def forward(self, x):
        return self.used(x)


@pytest.mark.parametrize("transport", ["threads", "shared"])
def test_short_runs_leave_the_warnings_to_the_real_run(transport, capfd, caplog):
    task = mh.Task(model=PartlyUsed(), data=(torch.randn(20, 4), torch.arange(20) % 3), batch_size=10)
    plan = mh.Plan(workers=2, transport=transport, engine="eager")
    assert mh.predict(task, plan, memory=False).runs == trial_run.TRIAL_RUNS
    assert "not updated" not in caplog.text + capfd.readouterr().err
    mh.train(task, ALONE, progress=False)
    assert caplog.text.count("not updated") == 1


def test_short_run_preserves_stream_position_and_loss_buffers():
    class Rows(torch.utils.data.IterableDataset):
        place = 0

        def __iter__(self):
            while True:
                self.place += 1
                yield torch.ones(4), self.place % 3

    class Counting(torch.nn.CrossEntropyLoss):
        def forward(self, outputs, target):
            self.seen += len(target) == 10
            return super().forward(outputs, target)

    rows, loss = Rows(), Counting()
    loss.register_buffer("seen", torch.zeros(()))
    task = mh.Task(model=torch.nn.Linear(4, 3), data=rows, loss=loss, batch_size=10, steps=9)
    assert mh.predict(task, ALONE, memory=False).runs == trial_run.TRIAL_RUNS
    assert (rows.place, loss.seen) == (0, 0)


def test_a_run_after_a_prediction_gets_the_same_batches_from_its_loader():
    def loss(predicts):
        rows = TensorDataset(torch.arange(80.0).reshape(20, 4) / 80, torch.arange(20) % 3)
        loader = DataLoader(rows, 5, shuffle=True, generator=torch.Generator().manual_seed(0))
        task = mh.Task(model=lambda: torch.nn.Linear(4, 3), data=loader, steps=3)
        if predicts:
            mh.predict(task, ALONE, memory=False)
        return mh.train(task, ALONE, progress=False).summary.train_loss

    assert loss(True) == loss(False)


def test_run_as_short_as_the_warmup_has_a_time_breakdown():
    task = dataclasses.replace(TASK, steps=5, schedule="cosine")
    assert mh.predict(task, ALONE, memory=False).summary.step_parts_s.compute > 0


@pytest.mark.slow
@pytest.mark.parametrize(
    "how",
    [
        {"workers": 2},
        {"workers": 2, "strategy": "local(every=4)"},
        {"workers": 2, "strategy": "gossip"},
        {"mesh": "pipeline=2"},
    ],
    ids=str,
)
def test_predicted_sent_bytes_match_a_real_run(how):
    task, plan = dataclasses.replace(TASK, steps=8), mh.Plan(**how, engine="eager")
    guess, run = mh.predict(task, plan), mh.train(task, plan, progress=False).summary
    assert guess.sources == {"run": 1.0}
    assert guess.summary.sent_B_per_step == run.sent_B_per_step > 0


@pytest.mark.parametrize("compute", [None, "roofline"])
def test_runs_and_models_count_only_real_samples_of_a_short_last_batch(compute):
    data = torch.ones(11, 4), torch.arange(11) % 3
    task = mh.Task(model=torch.nn.Linear(4, 3), data=data, batch_size=10, epochs=2)
    prediction = mh.predict(task, ALONE, "laptop" if compute else None, compute=compute, memory=False)
    assert ("run" in prediction.sources) == (compute is None)
    assert prediction.summary.samples_per_s * prediction.summary.wall_s == pytest.approx(22)


def test_an_epoch_has_the_steps_of_the_users_loader():
    loader = DataLoader(TensorDataset(torch.ones(20, 4), torch.arange(20) % 3), 3, sampler=range(10), drop_last=True)
    run = mh.predict(mh.Task(model=torch.nn.Linear(4, 3), data=loader, epochs=2), ALONE, memory=False).summary
    assert (run.steps, run.samples_per_s * run.wall_s) == (6, pytest.approx(18))


@pytest.mark.slow
def test_a_plan_that_does_not_fit_is_not_started(monkeypatch):
    monkeypatch.setattr(environment, "get_memory_B", lambda: 10**8)
    assert calibration.look_up_calibration().cluster is None
    guess = mh.predict(TASK, ALONE)
    assert guess.runs == 0
    assert any("out of memory" in note for note in guess.notes)


def test_a_machine_that_is_not_calibrated_has_its_own_cores(monkeypatch):
    monkeypatch.setattr(cpus, "count_usable_cores", lambda: 24)
    assert resolve_plan.build_uncalibrated_cluster().devices_per_node == 24


@pytest.mark.slow
@pytest.mark.parametrize("network", unseen.NETWORKS)
def test_the_frozen_networks_are_predicted(network):
    task = trials.build_task(network, 32)
    prediction = mh.predict(task, ALONE)
    summary = prediction.summary
    model, _ = api.build_model_and_data(task, None)
    assert (prediction.runs, prediction.sources) == (trial_run.TRIAL_RUNS, {"run": 1.0})
    assert summary.parameters == sum(parameter.numel() for parameter in model.parameters())
    assert (summary.global_batch, summary.sent_B_per_step) == (32, 0)
    assert summary.peak_memory_B > 2 * 4 * summary.parameters  # weights and gradients in float32
