"""Records a function on one of PyTorch's own test samples, and replays it on other values."""

import contextlib
import copy
import inspect
import math
import os
import traceback
import warnings
from unittest import mock

import torch
from torch import Tensor, nn

import manyhands as mh
from manyhands._internal.tensor_trees import list_tensors
from manyhands._internal.torch_compat.trees import tree_leaves, tree_map_only
from manyhands.engine.tape.ir import deferrable
from manyhands.engine.tape.ir.instructions import TorchCall
from manyhands.engine.tape.replay import playback
from manyhands.engine.tape.replay import steps as replay


def shuffle(x):
    return x.flatten()[torch.randperm(x.numel())].view(x.shape)


def make_invalid(x):
    """Return values outside most domains: negative numbers, and indices out of range."""
    return -3 * x if x.is_floating_point() else ~x if x.dtype is torch.bool else x + 99


def add_nan(x):
    return x.masked_fill(torch.rand(x.shape) < 0.3, math.nan) if x.is_floating_point() else x


#: What becomes of each tensor of a sample in the steps of a run. The first step is recorded.
CHANGES = {
    "recorded": lambda x: x,
    "scaled": lambda x: x * 0.75 if x.is_floating_point() else x,
    "shuffled": shuffle,
    "ties and zeros": lambda x: x.round() if x.is_floating_point() else torch.zeros_like(x),
    "invalid": make_invalid,
    "nan": add_nan,
}


def is_dense(x):
    return isinstance(x, Tensor) and x.layout is torch.strided and not x.is_nested


class Gain(nn.Module):
    """Makes the tensors of a sample results of the step, without changing their values."""

    def __init__(self):
        super().__init__()
        self.one = nn.Parameter(torch.ones(()))

    def forward(self, arguments):
        yes = self.one > 0
        return tree_map_only(
            Tensor,
            lambda x: x * self.one.to(x.dtype if x.itemsize == 2 else None) if x.requires_grad else x.where(yes, x),
            arguments,
        )


def weigh(x):
    x = torch.view_as_real(x.resolve_conj()) if x.is_complex() else x
    return (x * torch.arange(x.numel()).cos().view(x.shape)).sum().float()


def run_step(gain, function, arguments, *, order):
    """Return all that a step shows. With ``order=2`` its loss includes a gradient."""
    leaves = [x for x in tree_leaves(arguments) if is_dense(x) and x.requires_grad]
    args, kwargs = gain(arguments)
    try:
        result = function(*args, **kwargs)
    except Exception as error:
        result = type(error).__name__
    seen = {"generator": torch.default_generator.get_state(), "results": tree_leaves(result)}
    seen["shapes"] = [tuple(x.shape) for x in seen["results"] if is_dense(x)]
    loss = gain.one.tanh() + sum(weigh(x) for x in seen["results"] if is_dense(x) and x.requires_grad)
    try:
        if order == 2:
            slopes = torch.autograd.grad(loss, leaves, create_graph=True, allow_unused=True)
            loss = loss + sum(weigh(x) for x in slopes if is_dense(x))
        loss.backward()
    except RuntimeError:
        return seen | {"gradients": "an error"}
    if isinstance(function, nn.Module):
        leaves += function.parameters()
        seen["buffers"] = [x.clone() for x in function.buffers()]
    return seen | {"gradients": [None if x.grad is None else x.grad.clone() for x in leaves]}


def run_steps(function, arguments, changes, *, order, accelerates):
    """Return what each step shows, and the report."""
    gain, steps = Gain(), {}
    models = [gain]
    if isinstance(function, nn.Module):
        models.append(function := copy.deepcopy(function))
    optimizer = torch.optim.SGD(gain.parameters(), lr=0)
    with mh.accelerate(*models, optimizer) if accelerates else contextlib.nullcontext() as acceleration:
        for number, name in enumerate(changes):

            def change(x, name=name):
                return torch.empty_like(x).copy_(CHANGES[name](x.detach())).requires_grad_(x.requires_grad)

            torch.default_generator.manual_seed(number)
            steps[name] = run_step(gain, function, tree_map_only(Tensor, change, arguments), order=order)
            for model in models:
                model.zero_grad()
            optimizer.step()
    return steps, acceleration and acceleration.report()


def assert_same(actual, expected, where):
    if not isinstance(expected, Tensor):
        assert repr(actual) == repr(expected), where
        return
    actual, expected = actual.detach().to_dense(), expected.detach().to_dense()
    if expected.dtype is torch.complex32:
        actual, expected = actual.cfloat(), expected.cfloat()
    tolerance = 0
    if (expected.is_floating_point() or expected.is_complex()) and expected.numel():
        # Where torch's result is not finite, ours may be. Otherwise they agree as the periodic check demands.
        actual = actual.where(expected.isfinite(), expected)
        share = 4 * torch.finfo(expected.dtype).eps if expected.dtype is torch.bfloat16 else 1e-3
        tolerance = share * max(float(expected.abs().nan_to_num(0, 0, 0).max()), 1)
    torch.testing.assert_close(actual, expected, rtol=0, atol=tolerance, equal_nan=True, msg=f"{where}: {{}}".format)


def check_sample(function, args, kwargs, *, order=1, changes=tuple(CHANGES)):
    """Assert that an accelerated run shows what a plain one does; return the operators that it has replayed."""
    if not all(is_dense(x) for x in list_tensors((args, kwargs))):
        return set()
    names = set()

    def note_operators(self, finish=playback.Playback.finish):
        code = self.recorder.code
        finish(self)
        names.update(deferrable.get_name(x.operator) for x in code if isinstance(x, TorchCall))

    expected, _ = run_steps(function, (args, kwargs), changes, order=order, accelerates=False)
    with mock.patch.object(playback.Playback, "finish", note_operators), without_budget(), without_periodic_checks():
        actual, report = run_steps(function, (args, kwargs), changes, order=order, accelerates=True)
    for change, seen in expected.items():
        # Which values NaN reaches depends on the algorithm, also within torch.
        for key in ("generator", "shapes") if change == "nan" else seen:
            for ours, theirs in zip(tree_leaves(actual[change].get(key)), tree_leaves(seen[key]), strict=True):
                assert_same(ours, theirs, f"{key} on {change} values")
    return names if report.native_steps > report.programs else set()


def without_budget():
    """Return a context in which new followers record whatever they can."""
    return mock.patch.dict(os.environ, MANYHANDS_RECORD="always")


def without_periodic_checks():
    """Return a context in which the engine does not compare steps with torch, which would hide its faults."""
    return mock.patch.object(replay, "FIRST_CHECK", math.inf)


@contextlib.contextmanager
def isolate_torch_tests():
    """Keep the settings that torch's test modules change, and their warnings, from reaching other tests."""
    with (
        mock.patch.dict(os.environ),
        mock.patch.object(torch.backends, "disable_global_flags"),
        warnings.catch_warnings(action="ignore"),
        # Torch reads the whole stack for each sample and seed, which takes a quarter of the time.
        mock.patch.object(traceback, "format_stack", list),
        mock.patch.object(inspect, "stack", list),
    ):
        yield


def spread(samples, count):
    """Return up to ``count`` of the samples, evenly spaced."""
    samples = list(samples)
    return samples[:: -(-len(samples) // count) or 1]
