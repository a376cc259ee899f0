"""What the tests of convolution share."""

import contextlib
import copy
import warnings

import pytest
import torch
from torch import nn

from manyhands.engine.kernels.bindings import library
from manyhands.engine.operators.convolution import native
from manyhands.engine.operators.convolution.module import Conv2d

needs_library = pytest.mark.skipif(library.load() is None, reason=library.explain_missing())
#: Of the largest result. Winograd's transforms with six points round the most, by a few millionths.
TOLERANCE = 2e-5


def make_layer(name, inputs=20, outputs=24, **settings):
    """A usual layer that the algorithm takes."""
    torch.manual_seed(0)
    if name == "depthwise":
        return Conv2d(inputs, inputs, 3, padding=1, groups=inputs, algorithm=name, **settings)
    return Conv2d(inputs, outputs, 3, padding=1, algorithm=name, **settings)


def plain(layer):
    twin = copy.deepcopy(layer)
    twin.__class__ = nn.Conv2d
    return twin


@contextlib.contextmanager
def threads(count):
    """Even the smallest problem is divided among this many."""
    before = torch.get_num_threads()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(native, "MIN_PRODUCTS_PER_THREAD", 1)
        native._build_kernel_plan.cache_clear()
        torch.set_num_threads(count)
        try:
            yield
        finally:
            torch.set_num_threads(before)
            native._build_kernel_plan.cache_clear()


def results(layer, x):
    """The outputs and all gradients."""
    x = x.detach().requires_grad_()
    y = layer(x)
    gradient = torch.randn(y.shape, generator=torch.Generator().manual_seed(1)).to(y.dtype)
    return y.detach(), *torch.autograd.grad(y, [x, *layer.parameters()], gradient)


def assert_close(ours, exact):
    for place, (a, b) in enumerate(zip(ours, exact, strict=True)):
        assert a.shape == b.shape
        assert (a - b).abs().max() <= TOLERANCE * max(1.0, b.abs().max()), place


def assert_matches_torch(layer, x):
    assert layer.choose_algorithm(x) == layer.algorithm
    ours = results(layer, x)
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", "Using padding='same'")
        exact = plain(layer).double()
        exact.weight.data = exact.weight.data.clone(memory_format=torch.contiguous_format)
        assert_close(ours, results(exact, x.double().clone(memory_format=torch.contiguous_format)))
        if any(axis.padding >= axis.kernel for axis in (layer.get_problem(x).y, layer.get_problem(x).x)):
            return  # with so much padding, torch 2.13 can crash in float32 with channels last
        theirs = plain(layer)(x)
    assert all(a == b or size == 1 for a, b, size in zip(ours[0].stride(), theirs.stride(), theirs.shape, strict=True))
