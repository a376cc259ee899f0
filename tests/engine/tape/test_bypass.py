"""The engine leaves a script that does not gain, looks again ever more rarely, and keeps what does gain."""

import collections
import copy
import itertools
import math
import pickle
import random
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
import torch
from torch import nn

import manyhands as mh
from manyhands._internal.torch_compat.modules import CALL_OVERRIDE
from manyhands._internal.torch_patches import list_patched
from manyhands.engine import adoption
from manyhands.engine.tape.follow import attachment, bypass, stock_calls
from manyhands.engine.tape.follow.single_calls import dispatch
from manyhands.engine.tape.policy import decisions as policy
from manyhands.engine.tape.policy import ledger, look_times
from tests.engine.tape.programs import needs_library
from tests.engine.tape.test_policy import TwoSmallRegions
from tests.waiting import HANG_GUARD_S

pytestmark = needs_library
PACKAGE = str(Path(mh.__file__).parent)


def count_own_calls(run):
    """Return how often ``run`` calls each Python function of the package."""
    counts = collections.Counter()

    def note(frame, event, _):
        if event == "call" and frame.f_code.co_filename.startswith(PACKAGE):
            counts[frame.f_code.co_qualname] += 1

    earlier = sys.getprofile()
    sys.setprofile(note)
    try:
        run()
    finally:
        sys.setprofile(earlier)
    return counts


def list_bypassed(acceleration, run, rounds):
    """Call ``run`` for some rounds; return for each whether it has begun in a bypass."""
    return [(acceleration._follower.bypass.is_active, run())[0] for _ in range(rounds)]


class Recurrence(nn.Module):
    """Assigns ``data`` in each round of its loop, so that no step is replayed."""

    def __init__(self, rounds):
        super().__init__()
        self.rounds = rounds
        self.decay, self.cell = nn.Parameter(torch.ones(8)), nn.Linear(8, 8)

    def forward(self, x):
        for _ in range(self.rounds):
            self.decay.data = self.decay.clamp(0, 15)
            x = self.cell(x).tanh()
        return x


class Actor(nn.Module):
    def __init__(self, dtype=torch.float32):
        super().__init__()
        self.first, self.last = nn.Linear(4, 64, dtype=dtype), nn.Linear(64, 2, dtype=dtype)

    def forward(self, x):
        return self.last(self.first(x).tanh())


def test_a_long_step_of_small_calls_is_soon_left_with_nothing_in_its_calls():
    model = Recurrence(200)

    def take_step():
        model(torch.ones(2, 8)).sum().backward()

    with mh.accelerate() as acceleration:
        assert list_bypassed(acceleration, take_step, 12).count(False) <= 8
        assert count_own_calls(lambda: model(torch.ones(2, 8))) == {"_WrappedCall.__get__": 1, "Bypass._notice_call": 1}
    report = acceleration.report()
    assert (report.steps, report.native_steps) == (12, 0)
    costliest = report.reasons[0]
    assert costliest.reason == "the step sets an attribute of a tensor"
    assert costliest.place == f"{__file__}:{Recurrence.forward.__code__.co_firstlineno + 2}"


@pytest.fixture
def lengths(monkeypatch):
    """The number of calls in each log."""
    lengths, count_log = [], policy.RecordingPolicy.count_log

    def note_log(self, start, transcript, **options):
        lengths.append(len(transcript.calls))
        count_log(self, start, transcript, **options)

    monkeypatch.setattr(policy.RecordingPolicy, "count_log", note_log)
    return lengths


def test_the_log_of_a_step_that_has_grown_ends_with_the_budget(lengths, monkeypatch):
    monkeypatch.setattr(policy, "BUDGET_S", 0.1)
    model, twin = nn.Linear(4, 4), nn.Linear(4, 4)
    twin.load_state_dict(model.state_dict())

    def train(model):
        for rounds in 100, 3000:
            y = model(torch.ones(2, 4))
            for _ in range(rounds):
                y = y.sin()
            y.sum().backward()

    with mh.accelerate(model) as acceleration:
        train(model)
    train(twin)
    assert len(lengths) == 2
    assert 200 <= lengths[1] < 1000
    assert acceleration.report().torch_steps[str(policy.TOO_COSTLY)] == 1
    assert torch.equal(model.weight.grad, twin.weight.grad)


def test_a_step_that_indexes_by_what_it_reads_is_neither_recorded_nor_logged_to_its_end(lengths):
    torch.manual_seed(0)
    model = nn.Linear(4, 5)

    def take_step():
        sum(row[row.argmax().item()] for row in model(torch.randn(100, 4))).backward()

    with mh.accelerate() as acceleration:
        assert list_bypassed(acceleration, take_step, 12).count(False) <= 8
    assert acceleration.report().programs == 0
    assert 0 < max(lengths) < 50
    assert "positions that it has read" in acceleration.report().reasons[0].reason


def test_a_solver_that_wraps_its_model_anew_in_each_step_is_left_for_most_steps():
    cell = nn.Linear(4, 4)

    def take_step():
        model, y, t = nn.Sequential(nn.Sequential(cell)), torch.ones(2, 4), torch.zeros(())
        while t < 1:
            y = model(y).tanh()
            t = t + 0.01 + y.detach().abs().mean() / 1000
        y.sum().backward()

    with mh.accelerate() as acceleration:
        assert list_bypassed(acceleration, take_step, 100)[50:].count(False) <= 10


def test_a_cell_that_the_loop_calls_itself_is_left_too(monkeypatch):
    monkeypatch.setattr(bypass, "MAX_LOSING_STEPS", 4)
    cell = nn.Linear(4, 4).double()

    def take_step():
        sum(cell(x).sum() for x in torch.ones(20, 4).double()).backward()

    with mh.accelerate() as acceleration:
        assert list_bypassed(acceleration, take_step, 6) == [False] * 4 + [True] * 2
        assert not count_own_calls(lambda: cell(torch.ones(4).double()))


def test_a_step_that_is_partly_replayed_is_left_once_its_other_calls_cost_more():
    model = nn.Sequential(nn.Linear(16, 64), nn.Tanh(), nn.Linear(64, 64), nn.Tanh(), nn.Linear(64, 16))

    def take_step():
        y, state = model(torch.ones(32, 16)), torch.ones(16)
        y.register_hook(lambda gradient: gradient / 2)
        for _ in range(500):
            state = state.sin()
        (y - state).square().mean().backward()

    with mh.accelerate() as acceleration:
        assert list_bypassed(acceleration, take_step, 50).count(False) <= 30
    assert acceleration.report().programs


@pytest.mark.parametrize("has_grad", [False, True])
def test_a_loop_that_never_calls_backward_is_left_and_looked_at_ever_more_rarely(monkeypatch, has_grad):
    monkeypatch.setattr(bypass, "MAX_LOSS_S", 0.002)
    monkeypatch.setattr(attachment, "MAX_UNJUDGED_CALLS", 30)
    model, x = Actor(), torch.ones(4)
    with mh.accelerate() as acceleration, torch.set_grad_enabled(has_grad):
        states = list_bypassed(acceleration, lambda: model(x), 6000)
    bypasses = [len(list(run)) for is_bypassed, run in itertools.groupby(states) if is_bypassed]
    assert len(bypasses) >= 2
    assert bypasses[1] > bypasses[0]
    assert states.count(False) < 400


def test_a_long_bypass_notices_few_calls_but_counts_all_and_ends_for_a_training(monkeypatch):
    monkeypatch.setattr(bypass, "MAX_LOSS_S", 0.002)
    monkeypatch.setattr(bypass, "MAX_SINGLE_CALLS", 10)
    monkeypatch.setattr(bypass, "MAX_FIRST_BYPASS", 10_000)
    model = Actor()
    with mh.accelerate() as acceleration:
        with torch.no_grad():
            counts = count_own_calls(lambda: [model(torch.ones(4)) for _ in range(700)])
        assert counts["Bypass._notice_call"] < 20
        assert sum(acceleration.report().torch_evaluations.values()) == 700
        with torch.no_grad():
            model(torch.ones(4))
        for _ in range(10):
            model(torch.ones(8, 4)).sum().backward()
    assert acceleration.report().native_steps == 9


def test_steps_without_a_backward_pass_are_counted_by_their_updates(monkeypatch):
    monkeypatch.setattr(bypass, "MAX_LOSING_STEPS", 4)
    monkeypatch.setattr(bypass, "MAX_FIRST_BYPASS", 0)
    model = Actor(torch.float64)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)

    def take_step():
        (model.last.bias.grad,) = torch.autograd.grad(model(torch.ones(4).double()).sum(), model.last.bias)
        optimizer.step()

    with mh.accelerate(model, optimizer) as acceleration:
        assert not all(list_bypassed(acceleration, take_step, 50)[10:])
    assert acceleration.report().torch_steps == {"the step trains a tensor of torch.float64": 50}


def train_irregularly_at_first():
    torch.manual_seed(0)
    draws = random.Random(0)
    model = nn.Linear(4, 4)
    with mh.accelerate() as acceleration:
        states = []
        for number in range(500):
            y = model(torch.ones(3, 4))
            for name in draws.choices(["sin", "cos", "tanh"], k=12) if number < 40 else ["sin"] * 12:
                y = getattr(y, name)()
            y.sum().backward()
            states.append(acceleration._follower.bypass.is_active)
    return states, acceleration.report().native_steps, model.weight.grad.tolist()


def test_an_irregular_start_locks_out_no_regular_training_and_no_clock_decides_when(monkeypatch):
    monkeypatch.setattr(bypass, "MAX_LOSING_STEPS", 8)
    states, native_steps, _ = expected = train_irregularly_at_first()
    assert any(states[:40])
    assert not any(states[300:])
    assert native_steps >= 200
    for module in ledger, look_times:
        monkeypatch.setattr(module, "perf_counter", itertools.count(1.0, 7.0).__next__)
    assert train_irregularly_at_first() == expected


def test_a_validation_that_is_left_costs_the_training_no_step(monkeypatch):
    monkeypatch.setattr(bypass, "MAX_LOSS_S", 0.002)
    model = Actor()
    with mh.accelerate() as acceleration:
        for _ in range(6):
            for _ in range(30):
                model.zero_grad()
                model(torch.ones(8, 4)).sum().backward()
            with torch.no_grad():
                assert any(list_bypassed(acceleration, lambda: model(torch.ones(4)), 100))
    assert acceleration.report().native_steps == 180
    assert sum(acceleration.report().torch_evaluations.values()) == 600


def test_a_training_that_is_left_keeps_its_native_validation(monkeypatch):
    monkeypatch.setattr(bypass, "MAX_LOSING_STEPS", 8)
    model = Actor()

    def take_step():
        with torch.autograd.set_detect_anomaly(True):
            model(torch.ones(8, 4)).sum().backward()

    with mh.accelerate() as acceleration:
        for _ in range(3):
            assert list_bypassed(acceleration, take_step, 12)[-1]
            with torch.no_grad():
                for _ in range(5):
                    model(torch.ones(20_000, 4))
    assert acceleration.report().native_evaluations >= 13


def test_a_step_that_gains_stays_native_beside_one_that_loses_more():
    whole, divided = nn.Linear(4, 4), Recurrence(50)
    with mh.accelerate() as acceleration:
        for _ in range(40):
            whole.zero_grad()
            whole(torch.ones(3, 4)).sum().backward()
            divided(torch.ones(2, 8)).sum().backward()
    assert acceleration.report().native_steps == 40


def test_a_layer_with_a_native_kernel_keeps_it_in_a_bypass(monkeypatch):
    monkeypatch.setattr(bypass, "MAX_LOSING_STEPS", 4)
    monkeypatch.setenv("MANYHANDS_RECORD", "never")
    model, choices, choose = nn.ModuleList([nn.Linear(8, 8), nn.GRU(8, 16)]), [], dispatch.choose
    monkeypatch.setattr(dispatch, "choose", lambda *args: choices.append(call := choose(*args)) or call)

    def take_step():
        choices.clear()
        model[1](model[0](torch.ones(30, 4, 8)))[0].sum().backward()
        assert any(choices)

    with mh.accelerate(model) as acceleration:
        assert list_bypassed(acceleration, take_step, 8)[-1]


def test_a_bypass_leaves_no_trace_in_copies_or_after_its_end(monkeypatch):
    monkeypatch.setattr(bypass, "MAX_LOSING_STEPS", 4)
    model = Actor(torch.float64)
    names = [set(vars(x)) for x in model.modules()]
    with mh.accelerate(model) as acceleration:
        assert list_bypassed(acceleration, lambda: model(torch.ones(4).double()).sum().backward(), 6)[-1]
        copies = copy.deepcopy(model), pickle.loads(pickle.dumps(model))
    for other in model, *copies:
        assert [set(vars(x)) for x in other.modules()] == names


def test_a_parameter_of_a_program_may_be_resized_in_a_bypass(monkeypatch):
    monkeypatch.setattr(bypass, "MAX_LOSS_S", 0.001)
    model = nn.Linear(4, 2, bias=False)
    with mh.accelerate() as acceleration:
        for _ in range(3):
            model(torch.ones(3, 4)).sum().backward()
        with torch.no_grad():
            assert list_bypassed(acceleration, lambda: model(torch.ones(4)), 60)[-1]
        model.weight.data, model.weight.grad = torch.ones(5, 4), None
        model(torch.ones(3, 4)).sum().backward()
    assert torch.equal(model.weight.grad, torch.full((5, 4), 3.0))


def test_a_known_model_ends_the_bypass_of_another(monkeypatch):
    monkeypatch.setattr(policy, "MAX_SLOWDOWN_S", 0.0)
    monkeypatch.setattr(bypass, "MAX_LOSING_STEPS", 4)
    whole, divided = nn.Linear(4, 4), TwoSmallRegions()
    with mh.accelerate() as acceleration:
        for model in [whole] * 5 + [divided] * 20:
            model(torch.randn(3, 4)).sum().backward()
        assert acceleration._follower.bypass.is_active
        before = acceleration.report().native_steps
        whole(torch.randn(3, 4)).sum().backward()
    assert acceleration.report().native_steps == before + 1


class Field(nn.Module):
    def __init__(self):
        super().__init__()
        self.net = nn.Sequential(nn.Linear(4, 4), nn.Tanh())

    def forward(self, x):
        return self.net(x)


@pytest.mark.parametrize("is_wrapped", [False, True])
def test_small_native_evaluations_prevent_a_bypass_unless_the_calls_around_them_are_declined(monkeypatch, is_wrapped):
    monkeypatch.setattr(policy, "MAX_SLOWDOWN_S", 0.0)
    monkeypatch.setattr(bypass, "MAX_LOSING_STEPS", 16)
    monkeypatch.setattr(stock_calls, "FIRST_RECORDING", 2)
    model, field, x = TwoSmallRegions(), Field(), torch.randn(3, 4)
    expected = field(x).detach()
    with mh.accelerate(nn.ModuleList([model, field])) as acceleration:
        for _ in range(60):
            model(x).sum().backward()
            with torch.no_grad():
                for _ in range(5):
                    torch.testing.assert_close((field if is_wrapped else field.net)(x), expected)
        assert acceleration.report().native_evaluations >= 50
        assert acceleration._follower.bypass.is_active == is_wrapped


def test_a_training_that_is_given_up_keeps_only_its_native_update_until_the_next_model(monkeypatch):
    monkeypatch.setattr(policy, "MAX_SLOWDOWN_S", 0.0)
    monkeypatch.setattr(bypass, "MAX_LOSING_STEPS", 4)
    model = TwoSmallRegions()
    optimizer = torch.optim.SGD(model.parameters(), 0.01)

    def is_followed_after(steps):
        for _ in range(steps):
            model(torch.randn(3, 4)).sum().backward()
            optimizer.step()
        assert ("Tensor.as_subclass" in list_patched()) == (not acceleration._follower.bypass.is_active)
        return not acceleration._follower.bypass.is_active

    with mh.accelerate() as acceleration:
        assert is_followed_after(2)
        assert not is_followed_after(18)
        assert (acceleration.report().steps, acceleration.report().native_updates) == (20, 19)
        assert any(is_followed_after(1) for _ in range(bypass.MAX_FIRST_BYPASS))
        assert not is_followed_after(20)
        before, other = acceleration.report().native_steps, nn.Linear(4, 4)
        for _ in range(3):
            other(torch.randn(3, 4)).sum().backward()
        assert acceleration.report().native_steps == before + 3
    assert "Tensor.as_subclass" not in list_patched()


def test_a_bypass_empties_no_slot_that_another_thread_may_be_reading(monkeypatch):
    monkeypatch.setattr(bypass, "MAX_LOSING_STEPS", 4)
    layer, x = nn.Linear(4, 4).double(), torch.ones(4).double()
    with mh.accelerate(layer) as acceleration, ThreadPoolExecutor(1) as pool:
        assert pool.submit(getattr, layer, CALL_OVERRIDE).result(HANG_GUARD_S) is not None  # torch's first read
        assert list_bypassed(acceleration, lambda: layer(x).sum().backward(), 8)[-1]
        assert pool.submit(getattr, layer, CALL_OVERRIDE).result(HANG_GUARD_S) is not None


def test_a_graph_that_a_bypass_has_hidden_is_not_taken_for_that_of_an_acting_policy(monkeypatch):
    monkeypatch.setattr(bypass, "MAX_LOSS_S", math.inf)
    actor = Actor()
    with mh.accelerate() as acceleration:
        follower = acceleration._follower
        for _ in range(3):
            for _ in range(300):
                actor(torch.ones(4))
            assert follower.store.idle_calls.sites
            follower.settle()
            follower.bypass.begin()
            loss = actor.last.weight.sum()
            follower.bypass.end()
            loss.backward()


def try_new_actor(has_grad=False):
    model = Actor()
    with torch.set_grad_enabled(has_grad):
        for _ in range(10):
            model(torch.ones(4))
    return model


@pytest.mark.parametrize("has_grad", [False, True])
def test_models_that_keep_coming_without_a_gain_are_not_even_wrapped(monkeypatch, has_grad):
    monkeypatch.setattr(policy, "BUDGET_S", 0.01)
    monkeypatch.setattr(attachment, "MAX_UNJUDGED_CALLS", 30)
    with mh.accelerate() as acceleration:
        counts = [count_own_calls(lambda: try_new_actor(has_grad))["Adopter.add_model"] for _ in range(400)]
        assert sum(counts) < 150
        assert acceleration._follower.bypass.is_active
        assert len(acceleration._follower.bypass._restore) <= 6  # it keeps nothing of those that are gone
        model = try_new_actor(has_grad)
    assert [set(vars(x)) for x in model.modules()] == [set(vars(x)) for x in Actor().modules()]


def test_the_garbage_collector_does_not_decide_when_a_bypass_of_many_models_ends(monkeypatch):
    monkeypatch.setattr(policy, "BUDGET_S", 0.01)
    monkeypatch.setattr(bypass, "MAX_LOSS_S", 0.01)
    monkeypatch.setattr(bypass, "MAX_SINGLE_CALLS", 10)

    def search(keep):
        with mh.accelerate() as acceleration:
            return list_bypassed(acceleration, lambda: keep(try_new_actor()), 300)

    states = search(id)
    assert states == search([].append)
    assert (True, False) in itertools.pairwise(states)


def test_the_last_of_many_models_is_trained_natively(monkeypatch):
    monkeypatch.setattr(policy, "BUDGET_S", 0.1)
    with mh.accelerate() as acceleration:
        for count in range(400):
            model = try_new_actor()
            if count >= 300 and acceleration._follower.bypass.passes_models:
                break
        assert acceleration._follower.bypass.passes_models
        for _ in range(20):
            model(torch.ones(8, 4)).sum().backward()
    assert acceleration.report().native_steps >= 17


def test_a_fit_model_after_many_unfit_ones_waits_only_until_their_looks_are_paid(monkeypatch):
    monkeypatch.setattr(bypass, "MAX_LOSING_STEPS", 4)
    monkeypatch.setattr(bypass, "MAX_FIRST_BYPASS", 40)
    with mh.accelerate() as acceleration:
        for _ in range(30):
            Actor(torch.float64)(torch.ones(4).double()).sum().backward()
        assert acceleration._follower.bypass.passes_models
        model = Actor()
        for _ in range(100):
            model(torch.ones(8, 4)).sum().backward()
    assert acceleration.report().steps == 130
    assert acceleration.report().native_steps >= 55


def test_each_of_many_models_that_gain_is_followed_at_once():
    with mh.accelerate() as acceleration:
        for _ in range(3 * bypass.MAX_NEW_MODELS):
            model = Actor()
            for _ in range(12):
                model(torch.ones(8, 4)).sum().backward()
    assert not acceleration.report().torch_steps


def test_optimizers_that_take_one_step_each_are_left_to_torch_and_a_lasting_one_is_not():
    model = Actor()

    def take_step(optimizer):
        model(torch.ones(8, 4)).sum().backward()
        optimizer.step()

    with mh.accelerate() as acceleration:
        for _ in range(30):
            take_step(torch.optim.Adam(model.parameters()))
        found = acceleration.report().torch_updates["an optimizer is found at its first step"]
        lasting = torch.optim.Adam(model.parameters())
        for _ in range(adoption.PAYING_UPDATES + 5):
            take_step(lasting)
    assert (found, acceleration.report().native_updates) == (adoption.MAX_NEW_OPTIMIZERS, 5)


@pytest.mark.parametrize("dtype", [torch.float32, torch.float64])
def test_an_update_that_keeps_failing_or_changing_is_rarely_tried_and_has_torchs_bits(dtype):
    def train():
        draws, parameters = random.Random(0), [nn.Parameter(torch.ones(3, dtype=dtype)) for _ in range(12)]
        optimizer = torch.optim.SGD(parameters, 0.1)
        for number in range(200):
            optimizer.zero_grad()
            for parameter in draws.sample(parameters, 1 + number % 12):
                parameter.grad = parameter.detach().sin()
            optimizer.step()
        return torch.cat(parameters)

    expected = train()
    with mh.accelerate():
        assert 0 < count_own_calls(train)["NativeUpdate._update"] < 20
        assert torch.equal(train(), expected)
