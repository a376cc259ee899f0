"""A fault that is planted in any way of handing results over is found within three checks, and changes nothing."""

import contextlib
from unittest import mock

import pytest
import torch
from torch import nn
from torch.nn import functional as F
from torch.utils.checkpoint import checkpoint

import manyhands as mh
from manyhands.engine.kernels.bindings import walker as w
from manyhands.engine.patches import checks, clipping
from manyhands.engine.patches.optimizer_step import NativeUpdate
from manyhands.engine.tape.ir import functions
from manyhands.engine.tape.replay import gradients, history, outputs, steps
from manyhands.engine.tape.replay.regions import nodes, segments
from manyhands.engine.tape.replay.regions.replay import RegionReplay
from tests.engine.tape.databases import without_budget
from tests.engine.tape.loops import Reverse
from tests.engine.tape.programs import needs_library
from tests.engine.tape.test_accelerate import assert_as_torch
from tests.engine.tape.test_functions import ALIASING, build_layers, define

pytestmark = needs_library

REVERSE = define(lambda ctx, x: x.view_as(x), lambda ctx, gradient: -gradient)


@pytest.fixture(autouse=True)
def recording():
    functions._known.clear()
    with without_budget(), mock.patch.object(clipping._PATCH, "_is_distrusted", False):
        yield


def change_result(owner, name, change):
    original = getattr(owner, name)
    return mock.patch.object(owner, name, lambda *args, **kwargs: change(original(*args, **kwargs), *args))


def whole(model, x, y, step, kept):
    h = model[0](x).tanh()
    kept += h[:2], h[1:], model[1](h)
    return kept[-1].square().mean()


def accumulated(model, x, y, step, kept):
    for part in x.split(8):
        model[1](model[0](part).tanh()).square().mean().backward()


def with_input_gradient(model, x, y, step, kept):
    model[0](x.requires_grad_()).sin().mean().backward()
    kept.append(x.grad)


def with_branch(model, x, y, step, kept):
    h = model[1](model[0](x).tanh()).sin().cos().sin()
    kept.append(model[1].bias.exp())
    return h.square().mean()


def keeping(view):
    def compute(model, x, y, step, kept):
        h, weights = model[0](x), view(model[1].weight)
        (h @ weights).sin().mean().backward()
        weights.sin().sum().backward()

    return compute


def in_region(middle=lambda h, other: h * other):
    def compute(model, x, y, step, kept):
        h = middle(model[0](x), model[1](x).tanh())
        part = h[:, :4]
        (model[1](h).sin().mean() + part.cos().mean()).backward(retain_graph=True)
        kept.append(part.detach())

    return compute


def checkpointed(model, x, y, step, kept):
    h = checkpoint(lambda h: F.dropout(model[1](h)).tanh(), model[0](x), use_reentrant=False)
    return h.square().mean()


def evaluated(model, x, y, step, kept):
    with torch.no_grad():
        kept.append(model[0](x))


def map_values(change):
    return lambda values, *_: {number: change(x) for number, x in values.items()}


def change_in_place(change):
    return lambda _, __, real: real.update({number: change(x) for number, x in real.items()})


def change_views(change):
    return change_result(
        RegionReplay, "_make_views", lambda _, __, c, real: real.update({c.result: change(real[c.result])})
    )


def scale_input_gradients(_, replay, *__):
    take = replay._take_input_gradients
    replay._take_input_gradients = lambda: {number: 2 * x for number, x in take().items()}


def forget_aliases(module):
    return mock.patch.object(module, "find_aliases", return_value={})


Delivery, Outputs = gradients.GradientDelivery, outputs.KeptOutputs
FAULTS = {
    "step: no gradients": (whole, mock.patch.object(Delivery, "_plan_hand_over", return_value=[])),
    "step: scaled gradients": (whole, mock.patch.object(gradients, "_get_data", lambda x: 1.01 * x)),
    "step: lost earlier gradients": (accumulated, mock.patch.object(gradients, "foreach_add_")),
    "step: input's gradient": (with_input_gradient, change_result(steps.TapeReplay, "__init__", scale_input_gradients)),
    "step: unfilled result": (
        accumulated,
        mock.patch.object(outputs, "plan_fill", lambda _, x, __: w.call(torch.Tensor.zero_, w.get(x, "data"))),
    ),
    "step: shared results": (whole, change_result(outputs, "copy_values_", lambda x, *_: x.flip(0))),
    "step: branch": (with_branch, change_result(Outputs, "_add_branches", change_in_place(torch.neg))),
    "view: values": (keeping(torch.t), change_result(Outputs, "make_views", map_values(torch.t))),
    "view: no history": (keeping(torch.t), change_result(Outputs, "make_views", map_values(torch.detach))),
    "view: values in a region": (in_region(), change_views(torch.flipud)),
    "view: no history in a region": (in_region(), change_views(torch.detach)),
    "region: scaled gradients": (
        in_region(),
        change_result(nodes.SegmentNodes, "_compute", map_values(lambda x: 1.01 * x)),
    ),
    "region: dropped gradient": (
        in_region(),
        change_result(nodes.SegmentNodes, "run", lambda x, *_: [*list(x)[:-1], None]),
    ),
    "region: saved memory": (in_region(), change_result(nodes.SegmentNodes, "_restore", map_values(torch.zeros_like))),
    "region: recomputation": (checkpointed, change_result(nodes, "recompute", map_values(torch.zeros_like))),
    "region: evaluation": (
        evaluated,
        change_result(RegionReplay, "_plan_outputs", lambda row, _: w.call(map_values(torch.neg), row)),
    ),
    "function: reversed parameter": (keeping(lambda x: REVERSE.apply(x)), forget_aliases(history)),
    **{
        f"function: {name}": (in_region(lambda *args, kind=ALIASING[name]: kind.apply(*args)), forget_aliases(segments))
        for name in ("straight_through", "attached_loss", "weighted_reversal")
    },
}


@pytest.mark.parametrize("name", FAULTS)
def test_a_fault_in_a_step_is_found(name):
    compute, fault = FAULTS[name]
    for context in (contextlib.nullcontext(), fault):
        functions._known.clear()
        with context, mock.patch.object(steps.check, "distrust") as distrust:
            assert_as_torch(compute, build=build_layers, steps=6)
        assert distrust.called == (context is fault)


def change_weight(optimizer):
    optimizer.param_groups[0]["params"][-1].data.add_(1e-3)


def change_state(optimizer):
    next(iter(optimizer.state.values()))["momentum_buffer"].mul_(1.01)


@pytest.mark.parametrize("change", [change_weight, change_state])
def test_a_fault_in_an_update_is_corrected(change, caplog):
    end_check = NativeUpdate._end_check
    with mock.patch.object(NativeUpdate, "_end_check", lambda x, check: change(x._optimizer) or end_check(x, check)):
        report = assert_as_torch(whole, build=build_layers)
    assert report.torch_updates == {"the native update differs from torch's": 9}
    assert "PyTorch has corrected that call" in caplog.text


@pytest.mark.parametrize("sampled", [2**20, 16])
def test_a_fault_in_the_table_of_an_update_is_found_at_the_second_check(sampled, caplog, monkeypatch):
    monkeypatch.setattr(checks, "MAX_SAMPLED_ELEMENTS", sampled)
    model = nn.Linear(9, 9)
    optimizer = torch.optim.Adam(model.parameters())
    decay = w.call(model.weight.data.mul_, 0.999)
    with (
        change_result(NativeUpdate, "_iter_rows", lambda rows, *_: [*rows, w.do(decay, True)]),
        mh.accelerate(optimizer) as acceleration,
    ):
        for _ in range(8):
            model(torch.randn(9)).sum().backward()
            optimizer.step()
    assert acceleration.report().native_updates == 4
    assert ("cannot correct" in caplog.text) == (sampled == 16)


@pytest.mark.parametrize("half", ["norm", "clip"])
def test_a_fault_in_clipping_is_corrected(half, caplog):
    def compute(model, x, y, step, kept):
        whole(model, x, y, step, kept).backward()
        kept.append(nn.utils.clip_grad_norm_(model.parameters(), 0.01))

    def change(result, _, name, tensors, *__):
        if name == half == "clip":
            tensors[-1].mul_(1.01)
        return 1.01 * result if name == half == "norm" else result

    with change_result(clipping._ClippingPatch, "_walk", change):
        assert_as_torch(compute, build=build_layers)
    assert caplog.text.count("PyTorch has corrected that call") == 1


ALLOCATIONS = {
    "empty_like": torch.empty_like,
    "integers": lambda x: torch.empty_like(x, dtype=torch.int32),
    "new_empty": lambda x: x.new_empty(x.shape),
    "new_empty_strided": lambda x: x.new_empty_strided((5, 9), (1, 7)),
    "new": lambda x: x.new(5, 9),
    "half_filled": lambda x: torch.empty_like(x).index_fill_(1, torch.arange(4), 1.0),
}


@pytest.mark.parametrize("is_divided", [True, False])
@pytest.mark.parametrize("name", ALLOCATIONS)
def test_uninitialized_memory_is_no_fault(name, is_divided):
    def compute(model, x, y, step, kept):
        out = model(x)
        buffer = ALLOCATIONS[name](out)
        F.cross_entropy(Reverse.apply(out) if is_divided else out, y).backward()
        kept.append(buffer.fill_(step))

    torch.set_deterministic_debug_mode("error")  # torch then marks such memory, which might be equal by chance
    try:
        assert assert_as_torch(compute, steps=4).native_steps == 4
    finally:
        torch.set_deterministic_debug_mode("default")


def test_a_new_tensor_keeps_the_values_that_it_is_given():
    def compute(model, x, y, step, kept):
        out = model(x)
        kept.append(torch.empty_like(out, requires_grad=True).detach().fill_(step))
        return F.cross_entropy(out * out.new([2]) + out.new(out.detach()), y)

    assert_as_torch(compute, steps=3)
