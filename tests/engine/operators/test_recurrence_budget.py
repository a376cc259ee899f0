"""A memory budget changes no gradient, holds on every backend, and costs what its plan predicts."""

import copy
import gc
import re
from dataclasses import replace
from itertools import accumulate

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from torch import nn
from torch.utils.checkpoint import checkpoint

from manyhands.engine.kernels.bindings import kernels
from manyhands.engine.operators.recurrence.modules import GRU, LSTM, recurrent
from manyhands.errors import BadInput
from tests.engine.operators.recurrences import (
    Case,
    assert_close,
    cases,
    exact,
    flat,
    leaves,
    native,
    results,
    use_torch_threads,
)

ALGORITHMS = [pytest.param("fused", marks=native), "torch"]


@pytest.fixture(autouse=True)
def one_thread():
    with use_torch_threads(1):
        yield


def find_min_budget_B(module, arguments):
    with pytest.raises(BadInput, match="too little") as error:
        recurrent(module, memory=1)(*arguments)
    return int(re.search(r"least that works is memory=(\d+)", str(error.value))[1])


def apply_budget(module, arguments, share=0.2):
    """With a budget between the least and all that it can use."""
    least = find_min_budget_B(module, arguments)
    most = recurrent(module, memory="1TB").plan(*arguments).peak_B
    return recurrent(module, memory=least + int(share * (most - least))), arguments


@pytest.mark.parametrize("examples", [8, pytest.param(200, marks=[pytest.mark.slow, pytest.mark.timeout(300)])])
def test_gradients_are_torchs_and_the_run_takes_what_was_planned(examples):
    @settings(max_examples=examples, deadline=None, derandomize=True, database=None)
    @given(cases, st.sampled_from(["fused", "torch", "float64"]), st.sampled_from([0.3, 0, 0.1, 0.6, 1]))
    def check(case, way, share):
        if share < 1 and not case.bidirectional:  # the masks are then not torch's
            case = replace(case, dropout=0.0)
        if way == "fused" and share:  # long enough for recomputation to save more than the second form of the weights
            case = replace(case, steps=4 * case.steps)
        module, arguments = apply_budget(
            *(case.make("auto", torch.float64) if way == "float64" else case.make(way)), share
        )
        plan = module.plan(*arguments)
        assert_close(results(module, arguments), exact(case), 1e-12 if way == "float64" else 3e-5)
        assert module.usage.recomputed_cells == plan.recomputed_cells
        assert module.usage.peak_B == plan.peak_B <= module.memory_B

    check()


@pytest.mark.parametrize("algorithm", [ALGORITHMS[0], pytest.param("torch", marks=pytest.mark.slow)])
@pytest.mark.parametrize(
    "case",
    [
        Case(form="batch_first"),
        Case("gru", form="packed", dropout=0.2),
        Case("tanh", form="strided", layers=3),
        Case("gru", bidirectional=True, layers=1),
        Case(bidirectional=True, layers=3, dropout=0.2),
    ],
)
def test_allocations_stay_within_the_plan_and_end_after_backward(case, algorithm, request):
    gc.disable()  # the garbage of other tests would count
    request.addfinalizer(gc.enable)
    module, arguments = apply_budget(*replace(case, steps=80, batch=8, hidden=16).make(algorithm))
    plan, doutputs = module.plan(*arguments), [torch.ones_like(y) for y in flat(module(*arguments))]
    with torch.autograd.profiler.profile(profile_memory=True) as profile:
        outputs = flat(module(*arguments))
        gradients = torch.autograd.grad(outputs, leaves(module, arguments), doutputs)
    events = sorted((e for e in profile.kineto_results.events() if e.name() == "[memory]"), key=lambda e: e.start_ns())
    visible_B = sum(x.nbytes for x in (*outputs, *gradients))
    held_B = list(accumulate((event.nbytes() for event in events), initial=-visible_B))
    assert plan.recomputation > 0.5
    assert 0.7 * plan.peak_B < max(held_B) <= plan.peak_B
    assert held_B[-1] == 0


@native
@pytest.mark.parametrize("algorithm", ["fused", "wavefront"])
@pytest.mark.parametrize(("share", "used"), [(0, 1), (0.6, 2)])
def test_threads_are_used_as_far_as_their_memory_fits(algorithm, share, used):
    case = Case(hidden=24, steps=40, batch=16)
    with use_torch_threads(2):
        module, arguments = apply_budget(*case.make(algorithm), share)
        plan, ours = module.plan(*arguments), results(module, arguments)
    assert_close(ours, exact(case))
    assert plan.method.threads == used
    assert module.usage.peak_B == plan.peak_B <= module.memory_B


@pytest.mark.parametrize("algorithm", ALGORITHMS)
def test_recomputation_and_a_second_backward_draw_the_same_masks(algorithm):
    # Without biases a network of ReLUs is homogeneous: x · ∂y/∂x = y, if backward has the masks of forward.
    case = Case("relu", layers=3, steps=40, bias=False, states=False, dropout=0.5)
    module, (x, _) = apply_budget(*case.make(algorithm))
    loss = module(x)[0].sum()
    for _ in range(2):
        assert_close([(torch.autograd.grad(loss, x, retain_graph=True)[0] * x).sum()], [loss])
    assert module.usage.recomputed_cells > 0
    assert module(x)[0].sum() != loss


@pytest.mark.slow  # checkpointing imports torch's compiler
@pytest.mark.parametrize("algorithm", ALGORITHMS)
@pytest.mark.parametrize("share", [0.2, None])
def test_checkpointing_and_compiling_change_nothing(algorithm, share, monkeypatch):
    module, (x, _) = Case("gru", steps=40, dropout=0.5).make(algorithm)
    if share:
        apply_budget(module, (x,), share)

    def gradient(call, *before, **options):
        torch.manual_seed(0)
        x.grad = None
        call(*before, x, **options)[0].square().sum().backward()
        return x.grad

    assert torch.equal(gradient(checkpoint, module, use_reentrant=True), gradient(module))
    assert torch.equal(gradient(torch.compile(module, backend="eager")), gradient(module))
    recomputed = gradient(checkpoint, module, use_reentrant=False)
    monkeypatch.setattr(kernels, "_load_library", lambda: None)  # no native kernel runs under that checkpoint's hooks
    assert torch.equal(recomputed, gradient(module))


def test_budget_holds_without_the_library_and_under_autocast(monkeypatch):
    monkeypatch.setattr(kernels, "_load_library", lambda: None)
    module, arguments = apply_budget(*Case().make("auto"))
    with torch.autocast("cpu"):
        ours = results(module, arguments)
        module(arguments[0].bfloat16())[1][0].sum().backward()
    assert_close(ours, exact(Case()))
    assert module.usage.recomputed_cells > 0


@pytest.mark.parametrize(
    "device", [pytest.param("meta", marks=pytest.mark.slow), pytest.param("cuda", marks=pytest.mark.gpu)]
)
def test_budget_holds_on_other_devices(device):
    module, (x,) = apply_budget(LSTM(4, 8, 2, dropout=0.1, device=device), (torch.ones(9, 2, 4, device=device),))
    module(x)[0].sum().backward()
    assert module.usage.recomputed_cells == module.plan(x).recomputed_cells > 0


class TwoModules(nn.Module):
    def __init__(self):
        super().__init__()
        self.lower, self.upper = nn.LSTM(4, 16), nn.GRU(16, 8, 2)

    def forward(self, x):
        return self.upper(self.lower(x)[0])[0]


def test_the_modules_of_a_model_share_the_budget():
    torch.manual_seed(0)
    model, x = TwoModules(), torch.randn(150, 4, 4)
    expected = results(model, (x,))
    model = copy.deepcopy(recurrent(model, memory="0.3 MB"))
    assert_close(results(model, (x,)), expected)
    assert 280_000 < model.lower.usage.peak_B + model.upper.usage.peak_B <= 300_000
    recurrent(model, memory=find_min_budget_B(model, (x,))).lower.plan(x)
    assert recurrent(model, memory=None).lower.plan(x).recomputed_cells == 0


@pytest.mark.parametrize("algorithm", ALGORITHMS)
@pytest.mark.parametrize("steps", [1, 50])
def test_suggested_minimum_budget_is_minimal(algorithm, steps):
    module, arguments = Case(steps=steps).make(algorithm)
    least = find_min_budget_B(module, arguments)
    assert recurrent(module, memory=least).plan(*arguments).peak_B == least
    with pytest.raises(BadInput, match=f"memory={least};"):
        recurrent(module, memory=least - 1)(*arguments)
    with torch.no_grad():
        module(*arguments)


@pytest.mark.parametrize("memory", ["64", "64 ms", "much", "-1MB", "0MB", 0, 0.5, True, float("inf"), float("nan"), []])
def test_invalid_size_is_rejected(memory):
    with pytest.raises(BadInput, match="it must be"):
        GRU(2, 2, memory=memory)


def test_a_budget_that_cannot_hold_is_rejected():
    class Own(nn.GRU):
        pass

    model = nn.Sequential(nn.GRU(2, 2), Own(2, 2))
    module, x = GRU(2, 2, memory="1MiB"), torch.ones(3, 1, 2, requires_grad=True)
    for words, call in {
        "1 is a Own": lambda: recurrent(model, memory="1MB"),
        "has no nn.LSTM": lambda: recurrent(nn.LSTMCell(2, 2), memory="1MB"),
        "proj_size": lambda: LSTM(2, 4, proj_size=2, memory="1MB"),
        "create_graph": lambda: torch.autograd.grad(module(x)[0].sum(), x, create_graph=True),
        "torch.func": lambda: torch.vmap(module)(x),
        "cannot be planned": lambda: GRU(2, 2, dtype=torch.cfloat, memory="1MB")(x.cfloat()),
    }.items():
        with pytest.raises(BadInput, match=words):
            call()
    assert type(model[0]) is nn.GRU


@native
def test_a_budget_below_the_size_of_the_weights_is_left_to_torch():
    module, x = GRU(128, 128, memory="100kB"), torch.ones(30, 2, 128)
    module(x)[0].sum().backward()
    assert module.plan(x).method.algorithm == "torch"
    assert module.usage.peak_B <= 100_000 < module.workspace_B("fused", x)
