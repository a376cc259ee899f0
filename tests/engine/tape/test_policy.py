"""The engine records what repeats, and soon leaves other code alone."""

import functools
from unittest import mock

import pytest
import torch
from torch import nn
from torch.nn import functional as F
from torch.utils.checkpoint import checkpoint

import manyhands as mh
from manyhands import cli
from manyhands.engine.tape.defer import costs
from manyhands.engine.tape.follow import step
from manyhands.engine.tape.match.tape import Tape
from manyhands.engine.tape.policy import backoff
from manyhands.engine.tape.policy import decisions as policy
from tests.engine.tape.loops import Reverse
from tests.engine.tape.programs import needs_library
from tests.engine.tape.test_accelerate import assert_as_torch, plain, train

pytestmark = needs_library


@pytest.fixture
def costly(monkeypatch):
    """No recording is so cheap that it happens at first sight."""
    monkeypatch.setattr(policy, "MAX_CHEAP_S", 0)


@pytest.mark.parametrize("rows", [lambda _: 16, lambda step: 4 + step])
def test_a_costly_step_is_recorded_once_when_it_repeats(costly, rows):
    _, report = train(lambda model, x, y, n, _: F.cross_entropy(model(x[: rows(n)]), y[: rows(n)]), accelerates=True)
    assert (report.programs, report.torch_steps) == (1, {backoff.RARE.text: 1})


def test_a_short_last_batch_is_left_to_torch(costly):
    def compute(model, x, y, step, kept):
        rows = 5 if step % 8 == 7 else 16
        return plain(model, x[:rows], y[:rows], step, kept)

    _, report = train(compute, accelerates=True, steps=24)
    assert (report.programs, report.native_steps) == (1, 20)


@pytest.fixture
def long_steps(costly, monkeypatch):
    """Each operator counts as one of a large model."""
    monkeypatch.setattr(costs, "OPERATOR_S", 0.005)


@pytest.mark.parametrize("width", [16, 21], ids=["as wide as the batch", "another width"])
def test_a_long_step_is_recorded_for_any_batch_size(long_steps, width):
    def compute(model, x, y, step, kept):
        rows = 5 if step % 4 == 3 else 16
        return F.cross_entropy(model(x[:rows]).view(rows, width), y[:rows])

    report = assert_as_torch(compute, build=lambda: nn.Sequential(nn.Linear(9, width), nn.BatchNorm1d(width)))
    assert (report.programs, report.torch_steps) == (1, {backoff.RARE.text: 1})


@pytest.mark.wide
def test_many_checkpointed_layers_that_begin_alike_are_recorded_in_the_same_step(long_steps, monkeypatch):
    monkeypatch.setattr(policy, "BUDGET_S", 1e-6)
    monkeypatch.setattr(policy, "BUDGET_SHARE", 0)
    model = nn.ModuleList(nn.Sequential(nn.Tanh(), nn.Linear(9, 9), nn.Tanh()) for _ in range(40))
    model.forward = lambda x: functools.reduce(lambda y, layer: checkpoint(layer, y, use_reentrant=False), model, x)
    with mh.accelerate() as acceleration:
        for rows in 4, 5, 6, 7:
            model(torch.ones(rows, 9)).sum().backward()
    report = acceleration.report()
    assert (report.native_steps, report.recorded_steps) == (3, 1)


def test_a_wrong_guess_of_the_batch_size_changes_no_result(long_steps):
    def compute(model, x, y, step, kept):
        return model(x[: 8 if step % 4 == 3 else 16]).view(16, -1).logsumexp(1).mean()

    assert assert_as_torch(compute, build=lambda: nn.Linear(9, 6)).native_steps >= 7


def test_a_program_is_checked_at_its_first_other_size(long_steps):
    model, checks = nn.Linear(9, 6), []
    with mh.accelerate(model) as acceleration:
        for rows in (16, 16, 16, 5, 7):
            model.zero_grad()
            model(torch.randn(rows, 9)).square().mean().backward()
            checks.append(acceleration._follower.statistics.checks)
    assert checks == [0, 1, 1, 2, 2]


def test_an_evaluation_is_recorded_once_it_would_have_paid(long_steps):
    def compute(model, x, y, step, kept):
        if step == 9:
            with torch.no_grad():
                kept += [model.eval()(x[:rows]) for rows in (*[12] * 9, 3)]
        return plain(model.train(), x, y, step, kept)

    report = assert_as_torch(compute)
    assert (report.programs, report.native_evaluations) == (2, 6)


def test_programs_that_are_never_used_again_exhaust_the_budget():
    def compute(model, x, y, step, kept):
        return F.cross_entropy(model(x), y, label_smoothing=(1 + step // 2) / 1000)

    _, report = train(compute, accelerates=True, steps=200)
    assert report.programs < 10


def test_small_calls_without_gradients_are_soon_not_intercepted(monkeypatch):
    entries, enter = [], step.FollowedStep.enter
    monkeypatch.setattr(step.FollowedStep, "enter", lambda self: entries.append(None) or enter(self))
    model = nn.Sequential(nn.Linear(4, 256), nn.Softsign(), nn.Linear(256, 2))  # its Python is not skipped
    with mh.accelerate(model) as acceleration, torch.no_grad():
        for _ in range(300):
            model(torch.randn(1, 4))
        assert len(entries) < 15
        assert acceleration.report().torch_evaluations == {backoff.TOO_SMALL.text: 300}
        for _ in range(3):
            model(torch.randn(2000, 4))
        assert acceleration.report().native_evaluations == 3


def test_a_step_whose_regions_lose_is_soon_left_alone(monkeypatch):
    monkeypatch.setattr(policy, "MAX_SLOWDOWN_S", 0.004)

    def compute(model, x, y, step, kept):
        logits = model(x)
        logits.register_hook(lambda gradient: gradient / 2)
        for _ in range(200):
            x.neg()
        return F.cross_entropy(logits, y)

    report = assert_as_torch(compute, steps=20)
    assert report.torch_steps[policy.TOO_DIVIDED.text] >= 12
    assert report.native_steps >= 2


def test_a_small_policy_with_many_calls_acts_in_torch():
    model = nn.Sequential(*(layer for _ in range(12) for layer in (nn.Linear(8, 8), nn.Tanh())))
    with mh.accelerate(model) as acceleration, torch.no_grad():
        for _ in range(50):
            model(torch.randn(1, 8))
    assert acceleration.report().torch_evaluations == {backoff.TOO_SMALL.text: 50}


class TwoSmallRegions(nn.Module):
    def __init__(self):
        super().__init__()
        self.first, self.last = nn.Linear(4, 4), nn.Linear(4, 2)

    def forward(self, x):
        return self.last(Reverse.apply(self.first(x).tanh()))


def test_the_small_regions_of_an_evaluation_are_not_logged_in_every_batch():
    model = TwoSmallRegions()
    with mh.accelerate(model) as acceleration, torch.no_grad():
        for x in torch.randn(100, 3, 4):
            model(x)
        assert [start.logs for start in acceleration._follower.store._starts.values()] in ([1, 1], [2, 2])


def test_a_step_that_repeats_is_recorded_although_its_logs_take_the_whole_budget(costly, monkeypatch):
    monkeypatch.setattr(policy, "BUDGET_S", costs.LOG_S / 100)
    assert assert_as_torch(plain).torch_steps == {backoff.RARE.text: 1}


def test_a_recording_that_takes_many_steps_waits_until_a_share_of_the_training_pays_for_it(monkeypatch):
    monkeypatch.setattr(costs, "OPERATOR_S", 0.05)
    monkeypatch.setattr(costs, "RECORD_S", 1.2)
    monkeypatch.setattr(policy, "BUDGET_SHARE", 0.5)
    model = nn.Sequential(nn.Linear(4, 4), nn.Tanh(), nn.Linear(4, 4))
    with mh.accelerate(model) as acceleration:
        for count in range(200):
            model(torch.ones(2, 4)).sum().backward()
            if count == 9:
                assert acceleration.report().torch_steps == {backoff.RARE.text: 1, policy.TOO_COSTLY.text: 9}
                assert acceleration._follower.store.decisions.logs == 1
    assert acceleration.report().native_steps > 100


def test_a_step_of_large_products_is_recorded_when_it_repeats(costly, monkeypatch):
    monkeypatch.setattr(costs, "FLOP_S", 1e-3)
    assert assert_as_torch(plain).torch_steps == {backoff.RARE.text: 1}


@pytest.mark.parametrize(("mode", "native"), [("auto", 9), ("always", 10), ("never", 0)])
def test_a_variable_overrules_the_decisions(costly, monkeypatch, mode, native):
    monkeypatch.setenv("MANYHANDS_RECORD", mode)
    report = assert_as_torch(plain)
    assert (report.native_steps, report.native_updates) == (native, 10)


def test_an_unknown_mode_is_bad_input(capsys, monkeypatch):
    monkeypatch.setenv("MANYHANDS_RECORD", "often")
    assert cli.main(["accelerate", __file__]) == 2
    assert "takes auto, always or never" in capsys.readouterr().err


@pytest.mark.parametrize("period", [2, 5])
def test_programs_that_take_turns_soon_begin_their_own_steps(period):
    def compute(model, x, y, step, kept):
        if step == 4 * period:
            take_over.reset_mock()
        return model(x).sin().mean() if step % period else model(x).cos().mean()

    with mock.patch.object(Tape, "take_over", autospec=True, side_effect=Tape.take_over) as take_over:
        assert assert_as_torch(compute, steps=6 * period).native_steps == 6 * period
    assert not take_over.called


@pytest.mark.wide
def test_steps_that_grow_and_never_repeat_get_no_ever_larger_budget_for_their_logs():
    model, spent_s = nn.Linear(4, 4), []
    with mock.patch.object(policy, "BUDGET_S", 0.02), mh.accelerate(model) as acceleration:
        for number in range(600):
            y = model(torch.randn(3, 4))
            for _ in range(20 + number):
                y = y.sin()
            y.sum().backward()
            spent_s.append(-acceleration._follower.store.decisions.gain_s)
    torch_s = 3 * costs.OPERATOR_S * sum(range(20, 620))
    assert max(spent_s) < 3 * 0.02 + 2 * policy.BUDGET_SHARE * torch_s


def test_a_step_that_is_left_to_torch_is_not_intercepted_after_its_last_module():
    model = nn.Linear(4, 4)
    with mock.patch.object(policy.RecordingPolicy, "is_worth_logging", return_value=False), mh.accelerate(model):
        y = model(torch.randn(3, 4))
        assert not torch.overrides._get_current_function_mode_stack()
        y.sum().backward()


def test_a_program_is_checked_when_it_first_adds_to_gradients(long_steps):
    model, checks = nn.Linear(9, 6), []
    with mh.accelerate(model) as acceleration:
        for number in range(6):
            if number < 4:
                model.zero_grad()
            model(torch.randn(16, 9)).square().mean().backward()
            checks.append(acceleration._follower.statistics.checks)
    assert checks == [0, 1, 1, 1, 2, 2]


def test_episodes_whose_lengths_repeat_by_chance_get_no_extra_budget(costly, monkeypatch):
    monkeypatch.setattr(policy, "BUDGET_S", 0.1)
    monkeypatch.setattr(policy.RecordingPolicy, "learn_loop", lambda *_: False)
    model = nn.Linear(4, 4)
    with mh.accelerate() as acceleration:
        for length in [20, 21, 22, 23, 24] * 3:
            sum(model(torch.randn(1, 4)).sum() for _ in range(length)).backward()
    assert acceleration.report().programs == 1


def test_regions_that_were_recorded_on_large_batches_are_judged_at_their_present_size(monkeypatch):
    monkeypatch.setattr(policy, "MAX_SLOWDOWN_S", 0.002)
    layers = nn.ModuleList(nn.Sequential(nn.Linear(64, 64), nn.Tanh()) for _ in range(2))
    with mh.accelerate() as acceleration:
        for rows in [*range(8000, 8006), *[4] * 30]:
            x = layers[0](torch.randn(rows, 64))
            x.register_hook(lambda _: None)
            layers[1](x).sum().backward()
    assert acceleration.report().native_steps >= 3
    assert acceleration.report().torch_steps[policy.TOO_DIVIDED.text] >= 20
