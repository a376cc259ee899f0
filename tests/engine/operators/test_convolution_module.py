"""`Conv2d` is a drop-in replacement for torch's."""

import copy
import io
import re
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch
from torch import nn
from torch.utils.checkpoint import checkpoint

from manyhands.engine.kernels.bindings import kernels
from manyhands.engine.operators.convolution import algorithms
from manyhands.engine.operators.convolution.module import Conv2d
from manyhands.errors import BadInput
from tests.engine.operators.convolutions import (
    assert_close,
    assert_matches_torch,
    make_layer,
    needs_library,
    plain,
    results,
)

pytestmark = [needs_library, pytest.mark.usefixtures("one_thread")]
VIEWS = {
    "dense": lambda x: x,
    "cropped": lambda x: x[:, :, 1:, ::2],
    "transposed": lambda x: x.mT,
    "expanded": lambda x: x[:1].expand(3, -1, -1, -1),
    "one channel expanded": lambda x: x[:, :1].expand(x.shape),
    "unbatched": lambda x: x[0],
}


@pytest.fixture
def one_thread():
    before = torch.get_num_threads()
    torch.set_num_threads(1)
    yield
    torch.set_num_threads(before)


@pytest.fixture
def layer():
    return make_layer("winograd4", 4, 6)


@pytest.fixture
def x():
    return torch.randn(2, 4, 7, 9, generator=torch.Generator().manual_seed(0))


@pytest.mark.covering
@pytest.mark.parametrize("mode", ["zeros", "reflect", "replicate", "circular"])
@pytest.mark.parametrize("view", VIEWS)
def test_any_strides_and_padding_give_torchs_results_in_torchs_layout(view, mode, x):
    for padding in ("same", "valid", (1, 2)):
        layer = Conv2d(4, 6, (2, 3), padding=padding, dilation=(1, 2), padding_mode=mode, algorithm="implicit_gemm")
        assert_matches_torch(layer, VIEWS[view](x))
        assert_matches_torch(layer, VIEWS[view](x.to(memory_format=torch.channels_last)))


def test_class_swapped_module_works_and_survives_copying(x):
    layer = nn.Conv2d(4, 6, 3)
    layer.__class__ = Conv2d
    assert layer.algorithm == "auto"
    layer.set_algorithm("winograd2")
    layer(x)
    torch.save(layer, file := io.BytesIO())
    for twin in (copy.deepcopy(layer), torch.load(io.BytesIO(file.getvalue()), weights_only=False)):
        twin.load_state_dict(nn.Conv2d(4, 6, 3).state_dict())
        assert_matches_torch(twin.double().float(), x)


def test_parameters_are_read_anew_and_may_be_any_view(layer, x):
    layer(x)
    layer.weight.detach().numpy()[:] += 1
    assert_matches_torch(layer, x)
    layer.weight.data, layer.bias.data = torch.randn(217)[1:].view(6, 4, 3, 3).mT, torch.randn(12)[::2]
    assert_matches_torch(layer, x)


@pytest.mark.parametrize("learning", range(3))
def test_only_what_requires_a_gradient_gets_one(layer, x, learning):
    gradients = []
    for module in (layer, plain(layer)):
        leaves = [x.clone(), *module.requires_grad_(False).parameters()]
        leaves[learning].requires_grad_()
        loss = module(input=leaves[0]).mul_(2).sum()
        loss.backward(retain_graph=True)
        loss.backward()
        gradients.append([leaf.grad for leaf in leaves if leaf.grad is not None])
    assert_close(*gradients)


@pytest.mark.parametrize("name", algorithms)
def test_evaluation_gives_the_bits_of_training(name, x):
    layer = make_layer(name, 4)
    expected = layer(x)
    for mode in (torch.no_grad, torch.inference_mode):
        with mode():
            assert torch.equal(layer(x.clone()), expected)


def test_gradients_of_gradients_and_batched_gradients_are_torchs(layer, x):
    def second(module):
        y = module(x.requires_grad_())
        (first,) = torch.autograd.grad(y.square().sum(), x, create_graph=True)
        batched = torch.autograd.grad(y, x, torch.ones(2, *y.shape), is_grads_batched=True, retain_graph=True)
        return *batched, *torch.autograd.grad(first.square().sum(), [x, *module.parameters()])

    assert_close(second(layer), second(plain(layer)))


@pytest.mark.slow  # imports torch's compiler
@pytest.mark.parametrize("reentrant", [False, True])
def test_checkpointing_changes_no_bit(layer, x, reentrant):
    (expected,) = torch.autograd.grad(layer(x.requires_grad_()).square().sum(), x)
    checkpoint(layer, x, use_reentrant=reentrant).square().sum().backward()
    assert torch.equal(x.grad, expected)


def test_saved_tensors_may_come_back_in_another_layout(layer, x):
    with torch.autograd.graph.saved_tensors_hooks(lambda t: t.to(memory_format=torch.channels_last), lambda t: t):
        ours = results(layer, x)
    assert all(map(torch.equal, ours, results(layer, x)))


def test_python_threads_share_a_layer(layer):
    batches = torch.randn(8, 2, 4, 40, 40)
    with ThreadPoolExecutor(4) as pool:
        together = list(pool.map(lambda x: results(layer, x), batches))
    assert all(all(map(torch.equal, ours, results(layer, x))) for ours, x in zip(together, batches, strict=True))


def test_unsupported_calls_fall_back_to_torch(layer, x, monkeypatch):
    def check(layer, x):
        assert layer.choose_algorithm(x) == "torch"
        assert torch.equal(layer(x), plain(layer)(x))

    check(layer, x[:0])
    check(copy.deepcopy(layer).double(), x.double())
    check(Conv2d(4, 6, 3, stride=2, algorithm="winograd4"), x)
    for stride in (1, [1, 1], (1,)):
        twin = copy.deepcopy(layer)
        twin.stride = stride
        check(twin, x)
    with torch.autocast("cpu"):
        check(layer, x)
    monkeypatch.setattr(kernels, "_load_library", lambda: None)
    check(layer, x)


@pytest.mark.parametrize(
    ("shape", "settings"),
    [
        ((2, 5, 7, 7), {}),
        ((2, 4, 2, 7), {}),
        ((4, 7), {}),
        ((2, 4, 7, 7), {"stride": 0}),
        ((2, 4, 7, 7), {"padding": -1}),
        ((2, 4, 7, 7), {"padding": 7, "padding_mode": "reflect"}),
    ],
)
def test_wrong_calls_get_torchs_message(shape, settings):
    layer = Conv2d(4, 6, 3, algorithm="direct", **settings)
    with pytest.raises(RuntimeError) as theirs:
        plain(layer)(torch.zeros(shape))
    with pytest.raises(RuntimeError, match=re.escape(str(theirs.value))):
        layer(torch.zeros(shape))


def test_invalid_queries_suggest_a_fix(layer, x):
    with pytest.raises(BadInput, match="Those that take it: direct"):
        layer.workspace_B("depthwise", x)
    with pytest.raises(BadInput, match="size in bytes"):
        layer.traffic_B("direct", 0, x)


@pytest.mark.parametrize(
    ("sizes", "side", "expected"),
    [
        ((64, 64, 3, 1, 1), 28, "winograd4"),
        ((64, 96, 5, 1, 2), 20, "winograd2"),
        ((64, 64, 3, 2, 1, 1, 64), 28, "depthwise"),
        ((64, 3, 3, 1, 1), 56, "torch"),
        ((4, 4, 3), 8, "torch"),
    ],
)
def test_auto_follows_the_heuristic(sizes, side, expected):
    layer, x = Conv2d(*sizes), torch.randn(2, sizes[0], side, side)
    assert layer.suggest_algorithm(x) == expected
    by_rule = layer(x)
    layer.set_algorithm(expected)
    assert torch.equal(by_rule, layer(x))


def test_listing_the_algorithms_imports_no_torch():
    code = (
        "import sys, manyhands.engine.operators.convolution as c; list(c.algorithms); sys.exit('torch' in sys.modules)"
    )
    subprocess.run([sys.executable, "-c", code], check=True)
