"""A custom `autograd.Function` is a part of the program if it only computes, and runs in every step otherwise."""

import argparse
import math
import random

import numpy as np
import pytest
import torch
from torch import nn
from torch.autograd import Function
from torch.autograd.function import once_differentiable
from torch.nn import functional as F

from manyhands.engine.tape.ir import functions
from manyhands.engine.tape.ir.functions import CUSTOM_FUNCTION, find_pure_function
from tests.engine.tape.databases import without_budget, without_periodic_checks
from tests.engine.tape.loops import Reverse
from tests.engine.tape.programs import needs_library
from tests.engine.tape.test_accelerate import assert_as_torch

pytestmark = needs_library

STEPS = 14
SLOPE, SEEN, TABLE = 2.0, [], torch.ones(9)
OPTIONS = argparse.Namespace(width=0.5)


@pytest.fixture(autouse=True)
def unchecked():
    with without_periodic_checks(), without_budget():
        yield


def define(forward, backward=lambda ctx, gradient: gradient / 2, **methods):
    methods |= {"forward": forward, "backward": backward}
    return type("Custom", (Function,), {name: staticmethod(method) for name, method in methods.items()})


def build_layers():
    return nn.ModuleList(nn.Linear(9, 9) for _ in range(2))


def train_with(kind, rows=lambda step: 16):
    def compute(model, x, y, step, kept):
        return model[1](kind.apply(model[0](x[: rows(step)]))).square().mean()

    return assert_as_torch(compute, build=build_layers, steps=STEPS)


def save_input(ctx, x):
    ctx.save_for_backward(x)
    return (x > 0).float()


def clip_gradient(ctx, gradient):
    (x,) = ctx.saved_tensors
    gradient = gradient.clone()
    gradient[x.abs() > 0.5] = 0
    return gradient


def keep_mask(ctx, x):
    ctx.mask, ctx.rows = x > 0, x.shape[0]
    return F.relu(x)


def bell(x, width=1.0):
    return torch.exp(-((x / width) ** 2)) / math.sqrt(2 * np.pi)


def shift_in_place(ctx, x):
    x -= x.max(1, keepdim=True).values
    return x.sort(1)[0].cumsum(1).exp()


PURE = {
    "straight through": lambda: define(lambda ctx, x: x.round(), lambda ctx, gradient: gradient),
    "its input": lambda: define(lambda ctx, x: x, lambda ctx, gradient: gradient.neg()),
    "a mask in backward": lambda: define(save_input, clip_gradient),
    "attributes": lambda: define(keep_mask, lambda ctx, gradient: gradient * ctx.mask / ctx.rows),
    "a helper and variables": lambda: define(
        save_input, lambda ctx, gradient: SLOPE * gradient * bell(*ctx.saved_tensors, OPTIONS.width)
    ),
    "a comprehension": lambda: define(lambda ctx, x: torch.cat([x[:, i : i + 3] * i for i in range(3)], 1)),
    "a decorator": lambda: define(save_input, once_differentiable(clip_gradient)),
    "an input in place": lambda: define(shift_in_place),
}


@pytest.mark.parametrize("rows", [lambda step: 16, lambda step: 3 + step], ids=["constant", "changing"])
@pytest.mark.parametrize("name", PURE)
def test_a_function_that_only_computes_divides_no_step(name, rows):
    report = train_with(PURE[name](), rows)
    assert (report.native_steps, report.divided_steps) == (STEPS, {})
    assert report.programs <= 3


def test_a_separate_setup_gets_the_defaults_of_forward():
    kind = define(
        lambda x, scale=2.0: x.sin() * scale,
        lambda ctx, gradient: (gradient * ctx.saved_tensors[0], None),
        setup_context=lambda ctx, inputs, _: ctx.save_for_backward(inputs[0] * inputs[1]),
    )
    report = train_with(kind)
    assert (report.native_steps, report.divided_steps) == (STEPS, {})


def test_a_function_is_a_part_of_regions_and_evaluations():
    kind = PURE["a mask in backward"]()

    def compute(model, x, y, step, kept):
        with torch.no_grad():
            kept.append(model(x))
        return Reverse.apply(model(x)).square().mean()

    class Spiking(nn.Linear):
        def forward(self, x):
            return kind.apply(super().forward(x))

    report = assert_as_torch(compute, build=lambda: nn.Sequential(Spiking(9, 9), nn.Linear(9, 9)), steps=STEPS)
    assert (report.native_steps, report.native_evaluations) == (STEPS, STEPS)
    assert report.programs <= 3  # the evaluation, and the calls before and after `Reverse`


def assign_global(ctx, x):
    global SLOPE
    SLOPE = 2.0
    return x


def assign_attribute(ctx, x):
    x.seen = True
    return x


def assign_option(ctx, x):
    (OPTIONS if x.dim() else ctx).width = 0.5
    return x


def rebind_context(ctx, x):
    ctx = x
    ctx.seen = True
    return x


def import_late(ctx, x):
    import time

    return x * time.time()


def count_in_closure():
    count = 0

    def forward(ctx, x):
        nonlocal count
        count += 1
        return x

    return forward


def store_in_backward(ctx, gradient):
    ctx.passes = 1
    return gradient


IMPURE = [
    *(assign_global, assign_attribute, assign_option, rebind_context, import_late, count_in_closure()),
    lambda ctx, x: SEEN.append(x) or x,
    lambda ctx, x, seen=SEEN: seen.append(x) or x,
    lambda ctx, x: print(x) or x,  # noqa: T201
    lambda ctx, x: x * TABLE,
    lambda ctx, x: x * random.random(),
    lambda ctx, x: x + torch.rand_like(x),
    lambda ctx, x: x * x.tolist()[0][0],
    lambda ctx, x: torch.from_numpy(np.sin(x.numpy())),
    lambda ctx, x: x * x.factor,
    lambda ctx, x: x * ctx.unknown,
    lambda ctx, x: x.detach_(),
    lambda ctx, x: torch.manual_seed(0) and x,
    lambda ctx, x: [torch][0].manual_seed(0) and x,
    lambda ctx, x: (lambda: SEEN.append(1))() or x,
    lambda ctx, x: Reverse.forward(ctx, x),
    lambda ctx, x: getattr(x, "item")(),  # noqa: B009
]


@pytest.mark.parametrize("method", IMPURE)
def test_a_method_that_may_do_anything_else_is_not_pure(method):
    assert find_pure_function(define(lambda ctx, x: x), ()) is not None
    assert find_pure_function(define(method), ()) is None
    assert find_pure_function(define(lambda ctx, x: x, method), ()) is None


def test_a_backward_pass_keeps_no_state_and_arguments_are_immutable():
    assert find_pure_function(define(store_in_backward), ()) is not None
    assert find_pure_function(define(lambda ctx, x: x, store_in_backward), ()) is None
    assert find_pure_function(define(lambda ctx, x, seen: seen.append(1) or x), (TABLE, [])) is None


def keep_input(ctx, x):
    ctx.x = x
    return x.sin()


def index_by_list(ctx, x):
    first = x.sum(0).argmax()
    return x + x[:, [first, first]].sum(1, keepdim=True)


DECLINED = {
    "a branch in forward": lambda: define(lambda ctx, x: x.sin() if x.sum() > 0 else x.cos()),
    "a branch in backward": lambda: define(
        save_input, lambda ctx, gradient: gradient if gradient.sum() > 0 else -gradient
    ),
    "a count in backward": lambda: define(
        save_input, lambda ctx, gradient: gradient / (1 + len(gradient[gradient > 0]))
    ),
    "a gradient in place": lambda: define(save_input, lambda ctx, gradient: gradient.mul_(2)),
    "a saved tensor in place": lambda: define(save_input, lambda ctx, gradient: gradient * ctx.saved_tensors[0].sin_()),
    "an input as an attribute": lambda: define(keep_input, lambda ctx, gradient: gradient * ctx.x),
    "a list of tensors as an index": lambda: define(index_by_list),
}


@pytest.mark.parametrize("name", DECLINED)
def test_a_function_whose_operators_cannot_be_replayed_runs_between_regions(name):
    report = train_with(DECLINED[name]())
    assert report.divided_steps[CUSTOM_FUNCTION.text] >= STEPS - 4


@pytest.mark.parametrize("is_divided", [False, True])
@pytest.mark.parametrize("changes", [{4}, {0}, {2, 3}, set(range(STEPS))], ids=str)
@pytest.mark.parametrize("is_after_call", [False, True])
def test_variables_are_read_when_torch_would_read_them(is_after_call, changes, is_divided):
    options = argparse.Namespace(scale=1.0)
    kind = define(lambda ctx, x: x * options.scale, lambda ctx, gradient: gradient / options.scale)

    def compute(model, x, y, step, kept):
        options.scale = 1.0 if not step else options.scale
        options.scale *= 0.75 if step in changes and not is_after_call else 1
        y = model[1](kind.apply(model[0](x)))
        y = Reverse.apply(y) if is_divided else y
        options.scale *= 0.75 if step in changes and is_after_call else 1
        return y.sin().mean()

    report = assert_as_torch(compute, build=build_layers, steps=STEPS)
    if len(changes) == 1:
        assert report.native_steps >= STEPS - 3
    assert report.programs <= functions.MAX_VERSIONS + 3


def test_a_method_that_is_replaced_is_inspected_again():
    kind = define(lambda ctx, x: x.sin())

    def compute(model, x, y, step, kept):
        if step in (0, 6):
            kind.forward = staticmethod(
                (lambda ctx, x: kept.append(x.sum()) or x.cos()) if step else lambda ctx, x: x.sin()
            )
        return model[1](kind.apply(model[0](x))).square().mean()

    assert assert_as_torch(compute, build=build_layers, steps=STEPS).divided_steps


@pytest.mark.parametrize("saves", [False, True])
def test_a_second_pass_fails_only_where_torchs_does(saves):
    kind = define(save_input, clip_gradient) if saves else define(save_input)

    def compute(model, x, y, step, kept):
        y = kind.apply(model[0].bias + 1)
        (y + 1).sum().backward()
        try:
            y.sum().backward()
        except RuntimeError:
            kept.append(torch.tensor(step))

    assert_as_torch(compute, build=build_layers, steps=STEPS)


def weigh_gradient(ctx, gradient):
    return -ctx.saved_tensors[0] * gradient, None


def save_second(ctx, x, other):
    ctx.save_for_backward(other)
    return x.view_as(x)


ALIASING = {
    "straight_through": define(lambda ctx, x, other: other, lambda ctx, gradient: (gradient, None)),
    "attached_loss": define(lambda ctx, x, other: x, lambda ctx, gradient: (gradient, torch.ones_like(gradient) / 99)),
    "weighted_reversal": define(save_second, weigh_gradient),
    "unit_gradient": define(lambda ctx, x, other: x[:], lambda ctx, gradient: (gradient / gradient.norm(), None)),
}


@pytest.mark.parametrize("is_kept", [True, False])
@pytest.mark.parametrize("retains", [True, False])
@pytest.mark.parametrize("name", ALIASING)
def test_a_function_that_returns_an_argument_is_no_view(name, retains, is_kept):
    functions._known.clear()  # an earlier case may have declined it

    def compute(model, x, y, step, kept):
        h = ALIASING[name].apply(model[0](x), model[1](x).tanh())
        first, second = model[1](h), model[0](h)
        if not is_kept:
            del h
        (first.sin().mean() + second.cos().mean()).backward(retain_graph=retains)

    report = assert_as_torch(compute, build=build_layers, steps=STEPS)
    assert report.native_steps >= STEPS - 2
    assert retains or not report.divided_steps


@pytest.mark.parametrize("view", [lambda x: x, lambda x: x[None]], ids=["itself", "view"])
def test_a_reversed_parameter_stays_reversed_in_a_second_pass(view):
    reverse = define(lambda ctx, x: x.view_as(x), lambda ctx, gradient: -gradient)

    def compute(model, x, y, step, kept):
        h, weights = model[0](x), view(reverse.apply(model[1].bias))
        (weights * h).sin().mean().backward()
        weights.sin().sum().backward()

    assert assert_as_torch(compute, build=build_layers, steps=STEPS).native_steps >= STEPS - 2


def test_a_function_in_a_region_gets_zeros_if_no_gradient_reaches_it():
    shift = define(lambda ctx, x: x * 2, lambda ctx, gradient: gradient + 0.01)
    stop = define(lambda ctx, x: SEEN.clear() or x.clone(), lambda ctx, gradient: None)

    def compute(model, x, y, step, kept):
        return model[1](stop.apply(shift.apply(model[0](x)).tanh())).square().mean()

    assert assert_as_torch(compute, build=build_layers, steps=STEPS).native_steps >= 2
