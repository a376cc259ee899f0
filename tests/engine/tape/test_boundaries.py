"""What a step includes, and where its regions begin, beyond the calls on parameters."""

import math
from unittest import mock

import pytest
import torch
from torch import nn
from torch.nn import functional as F

import manyhands as mh
from manyhands.engine.tape.match.arguments import takes_tensors
from manyhands.engine.tape.match.tape import Tape
from manyhands.engine.tape.policy import decisions, loops
from tests.engine.tape.databases import without_budget, without_periodic_checks
from tests.engine.tape.loops import Reverse
from tests.engine.tape.programs import needs_library
from tests.engine.tape.test_accelerate import STEPS, assert_as_torch

pytestmark = needs_library


@pytest.fixture(autouse=True)
def unchecked():
    with without_periodic_checks():
        yield


def build_layers():
    return nn.ModuleList(nn.Linear(9, 9) for _ in range(4))


def test_a_limit_that_changes_becomes_an_input_with_torchs_gradient_at_ties():
    def compute(model, x, y, step, kept):
        y = model[0](x).relu()
        return (y.clamp(0.0, 1 / (1 + step)) + y.masked_fill(y > 0.1 * step, 0.5 * step)).exp().mean()

    report = assert_as_torch(compute, build=build_layers, steps=30)
    if takes_tensors(torch.Tensor.clamp):
        assert (report.programs, report.native_steps, report.divided_steps) == (4, 30, {})
    else:  # since torch 2.14, a tensor as the limit gives another gradient at ties
        assert list(report.torch_steps) == ["a number that clamp takes changes"]


def test_any_other_number_that_keeps_changing_leaves_only_its_call_to_torch():
    def compute(model, x, y, step, kept):
        return model[1](F.leaky_relu(model[0](x).tanh(), 1 / (2 + step))).square().mean()

    with without_budget():
        report = assert_as_torch(compute, build=build_layers, steps=30)
    assert report.divided_steps["a number that leaky_relu takes changes"] >= 26
    assert report.programs <= 4


def test_the_body_of_a_loop_is_one_program_for_any_length():
    def compute(model, x, y, step, kept):
        for _ in range(3 + step):
            x = model[0](x).tanh() + x / 2
        return x.square().mean()

    with without_budget(), mock.patch.object(loops, "MAX_ROUNDS", 1):
        report = assert_as_torch(compute, build=build_layers, steps=20)
    assert report.divided_steps[loops.NEXT_ROUND.text] >= 15
    assert report.programs <= 5


def run_cell(lengths, toss=lambda: False):
    def compute(model, x, y, step, kept):
        state = None
        for _ in range(lengths(step)):
            state = model(x, state)
            state = state.relu() if toss() else state
        return state.square().mean()

    report = assert_as_torch(compute, build=lambda: nn.GRUCell(9, 9), steps=60)
    return report, report.native_steps - report.recorded_steps


@pytest.mark.wide
def test_small_rounds_share_a_region_and_the_loop_may_end_in_any_of_them():
    with mock.patch.object(decisions, "BUDGET_S", math.inf):
        report, replayed = run_cell(lambda step: 5 + step * 7 % 23)
    assert replayed >= 45
    # Whole steps until the loop is found; then the first rounds, later ones, and each ending.
    assert report.programs <= decisions.MAX_UNUSED + 2 + loops.MAX_ROUNDS


@pytest.mark.wide
def test_rounds_that_differ_get_a_region_each():
    with without_budget(), mock.patch.object(loops, "MAX_ROUNDS", 4):
        report, replayed = run_cell(lambda _: 12, lambda: torch.rand(()) < 0.5)
    assert replayed >= 45
    assert report.programs <= decisions.MAX_UNUSED + 2 * 3  # each side of the coin: first, later and last


@pytest.mark.parametrize("is_result", [False, True])
def test_a_mask_that_selects_ever_other_values_divides_no_step(is_result):
    def compute(model, x, y, step, kept):
        hidden = model[0](x)
        inside = (hidden if is_result else x) > 0.1
        bent = hidden.clone()
        bent[inside] = hidden[inside].sin() * 2
        return model[1](bent)[y > 0, 1:].square().mean()

    with without_budget():
        report = assert_as_torch(compute, build=build_layers, steps=20)
    assert report.native_steps >= 18
    assert report.programs <= 4
    assert not report.divided_steps


def test_a_mask_that_often_selects_nothing_is_left_to_torch_in_all_layers():
    def compute(model, x, y, step, kept):
        for layer in model:
            x = layer(x)
            x = x.tanh() + x[torch.rand(16) < 0.1].sum() / 9
        return x.square().mean()

    with without_budget():
        report = assert_as_torch(compute, build=build_layers, steps=30)
    assert report.divided_steps["a mask selects at most one value"] >= 25
    assert report.programs <= 4 * 3 + 1  # no layer has one for each count


@pytest.mark.wide
def test_steps_that_mostly_leave_their_program_at_its_end_are_soon_not_deferred():
    def compute(model, x, y, step, kept):
        for layer in model:
            x = layer(x).tanh()
        for bit in f"{step:b}" * (step % 3 > 0):
            x = x.sin() if bit == "1" else x.cos()
        return x.square().mean()

    with mock.patch.object(Tape, "recover", autospec=True, side_effect=Tape.recover) as recover:
        assert_as_torch(compute, build=build_layers, steps=200)
    assert recover.call_count < 40  # of 133 such steps


def test_a_loop_whose_body_would_lose_as_a_region_is_not_divided():
    def compute(model, x, y, step, kept):
        return sum(model[0](x).mean() for _ in range(3 + step))

    assert assert_as_torch(compute, build=build_layers, steps=20).divided_steps == {}


def test_layers_share_the_program_of_their_code_without_parameters():
    def compute(model, x, y, step, kept):
        for layer in model:
            x = Reverse.apply(layer(x))
            x = (x.sin() * x.cos() + 1).log1p()
        return x.square().mean()

    with without_budget():
        report = assert_as_torch(compute, build=build_layers)
    assert report.native_steps >= STEPS - 2
    assert report.programs == 4  # the first layer, the others, the shared code, and its form with the loss


def test_arithmetic_on_a_large_batch_is_in_the_program():
    class Expanding(nn.Linear):
        def forward(self, x):
            return super().forward((x[..., None] - torch.arange(2)).sin().flatten(1))

    def count_operators(rows):
        def compute(model, x, y, step, kept):
            return model(torch.randn(rows, 9)).square().mean()

        return assert_as_torch(compute, build=lambda: Expanding(18, 3)).operators

    assert count_operators(1000) == count_operators(10) + 2


def test_complex_weights_are_trained_in_one_program():
    def build():
        return nn.ParameterList([torch.randn(9, 9) / 3, torch.randn(5, 5, dtype=torch.complex64) / 2])

    def compute(model, x, y, step, kept):
        return torch.fft.irfft(torch.fft.rfft(x @ model[0]) @ model[1], 9).square().mean()

    report = assert_as_torch(compute, build=build)
    assert (report.programs, report.divided_steps) == (1, {})
    assert report.native_steps >= STEPS - 1


def test_large_tensors_of_zeros_that_the_step_fills_are_made_by_its_program():
    def compute(model, x, y, step, kept):
        for layer in model:
            narrow, wide = layer(x), torch.zeros(16, 2**16)
            wide[:, :9] = narrow
            x = wide[:, :18:2].tanh()
        return x.square().mean()

    assert assert_as_torch(compute, build=build_layers).native_steps >= STEPS - 2


def test_a_policy_that_acts_with_gradients_begins_no_step():
    def compute(model, x, y, step, kept):
        for _ in range(1 + step):
            kept.append(model[0](x[:1]).argmax())
        return model[0](x).square().mean()

    report = assert_as_torch(compute, build=build_layers, steps=30)
    assert report.native_steps >= 28
    assert report.programs <= 3


def test_a_small_policy_that_acts_with_gradients_goes_back_to_torch():
    policy, x = nn.Sequential(nn.Linear(3, 8), *(nn.Softplus() for _ in range(12))), torch.ones(3)
    with mh.accelerate(policy) as acceleration:
        for _ in range(3):
            for _ in range(300):
                policy(x).sum().item()
            policy(torch.ones(4, 3)).sum().backward()
        uses = [replay.uses for start in acceleration._follower.store._starts.values() for replay in start.replays]
    assert 3 < sum(uses) < 12


@pytest.mark.parametrize("first_step", [0, 5])
def test_a_gradient_of_zeros_without_memory_is_no_input(first_step):
    leaf = torch.ones(16, 9, requires_grad=True)
    (zeros,) = torch.autograd.grad(leaf.sgn(), leaf, torch.ones(16, 9))
    assert not zeros.data_ptr()

    def compute(model, x, y, step, kept):
        return (model[0](x) + (zeros if step >= first_step else torch.ones(16, 9))).square().mean()

    assert assert_as_torch(compute, build=build_layers).native_steps == first_step


def test_a_tensor_that_is_converted_to_a_tensor_stays_in_the_program():
    def compute(model, x, y, step, kept):
        hidden = model[0](x)
        assert torch.as_tensor(hidden) is hidden
        return model[1](torch.as_tensor(hidden)).square().mean()

    report = assert_as_torch(compute, build=build_layers)
    assert (report.programs, report.native_steps, report.divided_steps) == (1, STEPS, {})


@pytest.mark.parametrize("has_head", [False, True])
def test_a_call_that_was_idle_begins_steps_again_once_a_backward_pass_uses_it(has_head):
    def compute(model, x, y, step, kept):
        for _ in range(1 + step * (step < 4)):
            hidden = model[0](x)
        hidden = model[2](x) if step < 4 else hidden
        return (model[1](hidden) if has_head else hidden).square().mean()

    report = assert_as_torch(compute, build=build_layers, steps=30)
    assert report.native_steps - sum(report.divided_steps.values()) >= 22


@pytest.mark.wide
def test_recordings_that_never_pay_share_one_extra_budget():
    model = nn.ModuleList(nn.Sequential(*(nn.Linear(n, n) for _ in range(20))) for n in range(2, 42))
    with mh.accelerate(model) as acceleration:
        for layers in model:
            for _ in range(2):
                layers(torch.ones(2, layers[0].in_features)).sum().backward()
        cost = acceleration._follower.newest.cost
    extra_s = (decisions.BUDGETED_RECORDINGS + 1) * (cost.record_s + 2 * cost.log_s)
    assert 0 < -acceleration.report().estimated_gain_s < decisions.BUDGET_S + extra_s


def test_a_comparison_with_none_has_torchs_answer_and_divides_no_step():
    def compute(model, x, y, step, kept):
        hidden = model[0](x)
        kept.append(torch.tensor([hidden == None, hidden != None]))  # noqa: E711
        return model[1](hidden * (hidden == hidden.relu())).square().mean()

    report = assert_as_torch(compute, build=build_layers)
    assert (report.native_steps, report.divided_steps) == (STEPS, {})
