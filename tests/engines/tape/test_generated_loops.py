"""Generated loops with views, in-place operations, branches, hooks and changing shapes learn what torch learns."""

import contextlib

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from torch import nn
from torch.nn import functional as F

import manyhands as mh
from tests.engines.tape.programs import needs_library

pytestmark = needs_library

WIDTH, STEPS = 6, 9


class Model(nn.Module):
    def __init__(self):
        super().__init__()
        self.first = nn.Linear(WIDTH, WIDTH)
        self.second = nn.Linear(WIDTH, WIDTH, bias=False)
        self.conv = nn.Conv1d(2, 2, 3, padding=1)
        self.norm = nn.BatchNorm1d(WIDTH, eps=0.1)
        self.scale = nn.Parameter(torch.rand(WIDTH))
        self.register_buffer("average", torch.zeros(WIDTH))


class Reverse(torch.autograd.Function):
    @staticmethod
    def forward(ctx, x):
        return x.clone()

    @staticmethod
    def backward(ctx, gradient):
        return -gradient


def write_through_view(loop, a, b):
    y = a + 1
    y.t()[1:3].mul_(0.5)
    y[:, 0] = b[:, 1]
    return y


def change_behind_view(loop, a, b):
    y = a * 2
    view = y.view(-1, 2, 3)
    y.sub_(b)
    return view.transpose(1, 2).reshape(y.shape)


def convolve_and_change(loop, a, b):
    y = loop.model.conv(a.reshape(-1, 2, 3))
    flat = y.view(len(y), -1)
    y[:, 1].add_(1)
    return F.dropout(y, 0.3).flatten(1) + flat


def fill_buffer(loop, a, b):
    y = torch.zeros(a.shape)
    y[1:] = a[:-1]
    y += b
    return y


def update_average(loop, a, b):
    with torch.no_grad():
        loop.model.average.lerp_(a.mean(0), 0.25)
    return b - loop.model.average


def hook_tensor(loop, a, b):
    y = a * b
    if y.requires_grad:
        y.register_hook(lambda gradient: gradient / 2)
    return y


def hook_module(loop, a, b):
    with loop.model.second.register_forward_hook(lambda module, args, y: loop.keep(y.detach()) + y):
        return loop.model.second(a)


def hook_parameter(loop, a, b):
    if not loop.step % 3:
        loop.hooks.enter_context(loop.model.first.weight.register_hook(lambda gradient: gradient * 0.5))
    return a


def change_input(loop, a, b):
    x = torch.ones(WIDTH)
    y = a + x
    x.mul_(3)
    return y + x


def differentiate(loop, a, b):
    y = loop.model.second(a).tanh()
    return torch.autograd.grad(y.sum(), a, create_graph=True)[0] if a.requires_grad else y


def reseed(loop, a, b):
    y = F.dropout(a, 0.5)
    torch.manual_seed(loop.step)
    return y + F.dropout(b, 0.5)


#: Each takes two earlier results of shape (rows, WIDTH), and returns another.
OPERATIONS = {
    "layer": lambda loop, a, b: loop.model.second(a).tanh(),
    "shared layer": lambda loop, a, b: loop.model.first(a),
    "batch norm": lambda loop, a, b: loop.model.norm(a),
    "product": lambda loop, a, b: a * b.sigmoid(),
    "parameter": lambda loop, a, b: a * loop.model.scale.exp(),
    "annealed": lambda loop, a, b: a * (1 / (1 + loop.step)) + loop.step % 2,
    "changing constant": lambda loop, a, b: F.softplus(a, beta=1 + loop.step % 2),
    "relu in place": lambda loop, a, b: (a - b + 0.1).relu_(),
    "split": lambda loop, a, b: torch.cat([*a.chunk(3, 1)[1:], b[:, :2]], 1),
    "expand": lambda loop, a, b: a.mean(0, keepdim=True).expand_as(b),
    "softmax": lambda loop, a, b: a.t().softmax(0).t(),
    "no kernel": lambda loop, a, b: a.cumsum(1).flip(0) / 3,
    "detach": lambda loop, a, b: a.detach(),
    "dropout": lambda loop, a, b: F.dropout(a, 0.25),
    "noise": lambda loop, a, b: a + torch.randn(a.shape),
    "noise like": lambda loop, a, b: a * torch.rand_like(b),
    "branch on values": lambda loop, a, b: a.sin() if a.sum() > 0.01 else b.cos(),
    "read": lambda loop, a, b: a * round(b.abs().mean().item() + 0.501),
    "keep": lambda loop, a, b: loop.keep(a),
    "keep a view": lambda loop, a, b: loop.keep(a[:, 1:2]) + b,
    "keep a parameter's view": lambda loop, a, b: a + loop.keep(loop.model.scale.detach()[None]),
    "mask": lambda loop, a, b: a + b[b > 0.01].sum() / 10,
    "fixed mask": lambda loop, a, b: a + b[:, torch.arange(WIDTH) % 3 == loop.step % 3].sum(1, keepdim=True),
    "count": lambda loop, a, b: a / (1 + len(b.detach().gt(0.01).nonzero())),
    "function": lambda loop, a, b: Reverse.apply(a),
    **{f.__name__: f for f in (write_through_view, change_behind_view, convolve_and_change, fill_buffer)},
    **{f.__name__: f for f in (update_average, hook_tensor, hook_module, hook_parameter, change_input)},
    **{f.__name__: f for f in (differentiate, reseed)},
}
#: The steps in which an operation is part of the loop.
SCHEDULES = {
    "always": range(STEPS),
    "odd": range(1, STEPS, 2),
    "late": range(4, STEPS),
    "once": [5],
}
statements = st.tuples(
    st.sampled_from(list(OPERATIONS)),
    st.sampled_from(["always", "always", *SCHEDULES]),
    st.integers(1, 3),
    st.integers(1, 3),
)


class Loop:
    def __init__(self, body, rows, accumulates):
        torch.manual_seed(0)
        self.body, self.rows, self.accumulates = body, rows, accumulates
        self.model = Model()
        self.optimizer = torch.optim.SGD(self.model.parameters(), 0.02, momentum=0.5)
        self.kept = []
        self.hooks = contextlib.ExitStack()

    def keep(self, x):
        self.kept.append(x)
        return x

    def run(self):
        for self.step in range(STEPS):
            x = torch.randn(self.rows[self.step % len(self.rows)], WIDTH)
            results = [x, x, self.model.first(x)]
            for name, schedule, a, b in self.body:
                if self.step in SCHEDULES[schedule]:
                    results.append(OPERATIONS[name](self, results[-a], results[-b]))
            loss = sum(y.tanh().square().mean() for y in results[2:])
            del results
            loss.backward()
            self.keep(loss)
            if not self.accumulates or self.step % 2:
                self.optimizer.step()
                self.optimizer.zero_grad()
        gradients = [p.grad for p in self.model.parameters()]
        return [*self.model.state_dict().values(), *gradients, *self.kept, torch.get_rng_state()]


def check_loop(body, rows, accumulates):
    expected = Loop(body, rows, accumulates).run()
    loop = Loop(body, rows, accumulates)
    with mh.accelerate(loop.model, loop.optimizer) as acceleration:
        actual = loop.run()
    # Nine steps of float32; a missed or stale operation changes results by far more.
    torch.testing.assert_close(actual, expected, rtol=2e-4, atol=2e-5, check_stride=True)
    assert [x is not None and x.requires_grad for x in actual] == [x is not None and x.requires_grad for x in expected]
    reasons = acceleration.report().torch_steps
    assert not [reason for reason in reasons if "differs from torch" in reason or "recording it fails" in reason]
    return acceleration.report()


LOOPS = {
    "body": st.lists(statements, min_size=1, max_size=6),
    "rows": st.lists(st.integers(3, 5), min_size=1, max_size=3),
    "accumulates": st.booleans(),
}


@pytest.mark.slow
@settings(max_examples=30)
@given(**LOOPS)
def test_generated_loops_equal_eager(body, rows, accumulates):
    check_loop(body, rows, accumulates)


@pytest.mark.slow
@pytest.mark.timeout(600)
@settings(max_examples=600)
@given(**LOOPS)
def test_many_generated_loops_equal_eager(body, rows, accumulates):
    check_loop(body, rows, accumulates)


def test_a_buffer_that_the_step_fills_has_a_history_afterwards():
    assert check_loop([("fill_buffer", "always", 1, 1), ("keep", "always", 1, 1)], [3], False).native_steps == STEPS


BY_TORCH = {"mask", "count", "function", "hook_tensor", "change_input", "reseed", "hook_parameter"}


@pytest.mark.parametrize("name", [name for name in OPERATIONS if name not in BY_TORCH])
def test_every_step_of_an_ordinary_loop_is_native(name):
    report = check_loop([("dropout", "always", 1, 1), (name, "always", 1, 2)], [4], accumulates=False)
    assert (report.native_steps, report.torch_steps) == (STEPS, {})
