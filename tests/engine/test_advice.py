"""Each piece of advice in a report removes its reason when it is followed."""

import contextlib
from unittest import mock

import pytest
import torch
from torch import nn
from torch.nn import functional as F

import manyhands as mh
from manyhands.engine.tape.ir.reasons import ADVICE, Cause
from tests.engine.tape.loops import Reverse, Scaled
from tests.engine.tape.programs import needs_library

pytestmark = needs_library


def autocast(model, x, follows):
    with torch.autocast("cpu", enabled=not follows):
        return model(x).float()


def transform(model, x, follows):
    return model(x).sin() if follows else torch.vmap(torch.sin)(model(x))


def detect_anomalies(model, x, follows):
    with contextlib.nullcontext() if follows else torch.autograd.set_detect_anomaly(True):
        return model(x)


def look_up(model, x, follows):
    if not hasattr(model, "table"):
        model.table = nn.Parameter(torch.from_numpy(torch.ones(2**17, 8).numpy()), requires_grad=False)
        model.table.data = model.table.data.clone() if follows else model.table.data
    return model[2](model[0](x)) + F.embedding(torch.arange(len(x)), model.table)


def act(model, x, follows):
    with torch.set_grad_enabled(not follows):
        for _ in range(70):
            model(x).argmax().item()
    return model(x)


def reverse(model, x, follows):
    y = model(x)
    return (Scaled if follows else Reverse).apply(y)


def hook_module(model, x, follows):
    with contextlib.nullcontext() if follows else model[2].register_full_backward_hook(lambda *_: None):
        return model(x)


def patch(model, x, follows):
    with contextlib.nullcontext() if follows else mock.patch.object(F, "silu", lambda x: x * x.sigmoid()):
        return F.silu(model(x))


def differentiate_twice(model, x, follows):
    y = model(x)
    return y + y.sin() if follows else y.sin().mean().backward(retain_graph=True) or y


def edit_input(model, x, follows):
    offset = torch.ones(8)
    y = model(x) + offset
    return y + (offset.clone() if follows else offset).mul_(2)


def select(model, x, follows):
    y = model(x)
    return torch.where(y > 0, y, 0) if follows else y.masked_select(y > 0)


CASES = {
    Cause.DTYPE: autocast,
    Cause.LATE_AUTOCAST: lambda model, x, _: autocast(model, x, False),
    Cause.OPTIMIZER: lambda model, x, _: model(x),
    Cause.COMPILED: transform,
    Cause.WATCHED: detect_anomalies,
    Cause.SHARED_MEMORY: look_up,
    Cause.NO_BACKWARD: act,
    Cause.CUSTOM_FUNCTION: reverse,
    Cause.HOOK: hook_module,
    Cause.PATCHED: patch,
    Cause.BACKWARD_ARGUMENTS: differentiate_twice,
    Cause.EARLY_EDIT: edit_input,
    Cause.VARYING_SHAPE: select,
}


class SharedAdam(torch.optim.Adam):
    def step(self):
        super().step()
        if torch.distributed.is_initialized():
            torch.distributed.broadcast(self.param_groups[0]["params"][0], 0)


def train(cause, *, follows):
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(8, 8), nn.Tanh(), nn.Linear(8, 8))
    optimizer = (SharedAdam if cause is Cause.OPTIMIZER and not follows else torch.optim.Adam)(model.parameters())
    with mh.accelerate(model, optimizer) as acceleration:
        for _ in range(4):
            optimizer.zero_grad()
            with torch.autocast("cpu", enabled=cause is Cause.LATE_AUTOCAST and not follows):
                CASES[cause](model, torch.randn(16, 8), follows).square().mean().backward()
            optimizer.step()
    return acceleration.report()


@pytest.mark.parametrize("cause", ADVICE, ids=lambda cause: cause.name)
def test_following_the_advice_removes_the_reason(cause, request):
    request.getfixturevalue("with_half_unit" if cause is Cause.DTYPE else "without_half_unit")
    assert ADVICE[cause] in [cost.advice for cost in train(cause, follows=False).reasons]
    report = train(cause, follows=True)
    assert (report.native_steps, report.native_updates, report.divided_steps) == (4, 4, {})
    assert not any(cost.advice for cost in report.reasons)
