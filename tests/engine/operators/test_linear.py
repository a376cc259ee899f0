"""The blocked linear layer equals torch's and is a drop-in replacement for it."""

import copy
import pickle
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch
from hypothesis import example, given, settings
from hypothesis import strategies as st
from torch import nn
from torch.nn import functional as F
from torch.nn.utils import parametrizations, prune
from torch.testing import assert_close
from torch.utils.checkpoint import checkpoint

from manyhands.engine.kernels.bindings import kernels, library
from manyhands.engine.operators.linear import Linear, reference
from tests.engine.operators.builds import BUILDS, PRODUCT_SOURCES, use_build
from tests.engine.operators.linears import layer, needs_library, on_threads

pytestmark = needs_library


def results(y, operands, dy):
    return [y, *torch.autograd.grad(y, [x for x in operands if x.requires_grad], dy)]


def check(module, x, call=None):
    """Outputs and gradients against float64."""
    assert module.choose_algorithm(x) == "blocked"
    operands = [x, *module.parameters()]
    exact = [t.detach().double().requires_grad_(t.requires_grad) for t in operands]
    y = (call or module)(x)
    dy = torch.randn_like(y)
    for ours, expected in zip(results(y, operands, dy), results(reference(*exact), exact, dy.double()), strict=True):
        assert (ours - expected).abs().max() <= 1e-5 * (1 + expected.abs().max())  # sums of thousands in float32


@pytest.mark.parametrize("build", BUILDS)
def test_outputs_and_gradients_are_those_of_float64(build, pytestconfig):
    @settings(max_examples=40)
    @given(st.integers(1, 30), st.integers(1, 300), st.integers(1, 70), st.booleans(), st.sampled_from([1, 1, 2]))
    @example(263, 521, 301, True, 1)  # several blocks in every direction
    @example(19, 7001, 5, True, 2)
    @example(300, 257, 1, False, 2)
    @example(40, 1, 33, True, 1)
    def holds(samples, inputs, outputs, bias, threads):
        with on_threads(threads):
            check(layer(inputs, outputs, "blocked", bias=bias), torch.randn(samples, inputs, requires_grad=True))

    with use_build(build, pytestconfig, *PRODUCT_SOURCES):
        holds()


def test_inputs_may_have_any_leading_dims_and_strides():
    module, x = layer(9, 5, "blocked"), torch.randn(9, 9, 9, requires_grad=True)
    for view in (x[0, 0], x[:, 0, 0], x[0].T, x, x.mT, x.transpose(0, 1), x[::2, None], x[0, 0].expand(4, 9)):
        check(module, view)
        assert module(view).stride() == F.linear(view, module.weight, module.bias).stride()
    assert module.workspace_B("blocked", x.mT) == module.workspace_B("blocked", x) + x.nbytes


@pytest.mark.parametrize("learning", range(3))
def test_one_operand_alone_may_need_a_gradient(learning):
    module, x = layer(20, 7, "blocked").requires_grad_(False), torch.randn(3, 20)
    [x, *module.parameters()][learning].requires_grad_()
    check(module, x)


def test_outputs_may_be_changed_in_place_and_differentiated_again():
    module, x = layer(20, 7, "blocked"), torch.randn(2, 3, 20, requires_grad=True)

    def derivatives(y):
        total = y.tanh_().sum()
        (first,) = torch.autograd.grad(total, module.weight, retain_graph=True)
        batched = torch.autograd.grad(total, x, torch.arange(2.0), retain_graph=True, is_grads_batched=True)
        (dx,) = torch.autograd.grad(total, x, create_graph=True)
        return first, batched, torch.autograd.grad(dx.square().sum(), [x, *module.parameters()])

    assert_close(derivatives(module(x)), derivatives(reference(x, *module.parameters())))


@pytest.mark.slow
def test_it_may_be_recomputed_traced_and_compiled():
    module, x = layer(2048, 1024, "auto"), torch.randn(3, 2048, requires_grad=True)
    for other in (torch.fx.symbolic_trace(module), torch.compile(module, backend="eager", fullgraph=True)):
        assert_close(other(x), module(x))
    module.eval().set_algorithm("int8")
    with torch.no_grad():
        assert_close(module(x), torch.compile(module, backend="eager", fullgraph=True)(x), rtol=0, atol=0.05)
    module.set_algorithm("blocked")
    assert_close(torch.vmap(module)(x), module(x))
    check(module, x, lambda x: checkpoint(module, x, use_reentrant=False))


def test_class_swapped_module_reads_its_weights_in_every_call():
    module, x = nn.Linear(20, 7), torch.randn(3, 20)
    module.__class__ = Linear
    module.set_algorithm("blocked")
    for other in (module, copy.deepcopy(module), pickle.loads(pickle.dumps(module))):
        check(other, x)
        other.weight.data.mul_(2)
        check(other, x)
    prune.l1_unstructured(module, "weight", 0.5)
    assert_close(module(input=x), reference(x, module.weight, module.bias))


@pytest.mark.parametrize("samples", [2, 40])
@pytest.mark.parametrize("number", [torch.nan, torch.inf])
def test_nonfinite_values_stay_in_their_sample(samples, number):
    module, x = layer(35, 7, "blocked"), torch.randn(samples, 35)
    x[1, 30] = number
    assert_close(module(x), reference(x, module.weight, module.bias), equal_nan=True)


@pytest.mark.parametrize("algorithm", Linear.algorithms)
def test_python_threads_may_share_it_and_results_repeat(algorithm):
    module, batches = layer(300, 200, algorithm).eval(), torch.randn(12, 40, 300)
    call = torch.inference_mode()(lambda x: module(x))
    with ThreadPoolExecutor(3) as pool:
        together = list(pool.map(call, batches))
    assert all(map(torch.equal, together, map(call, batches)))


@pytest.mark.parametrize("algorithm", Linear.algorithms)
@torch.no_grad()
def test_unsupported_and_invalid_calls_go_to_torch(algorithm, monkeypatch):
    module, x = layer(6, 6, algorithm).eval(), torch.randn(3, 6)
    assert module(x[:0]).shape == (0, 6)
    assert copy.deepcopy(module).double()(x.double()).dtype == torch.float64
    assert parametrizations.weight_norm(copy.deepcopy(module)).choose_algorithm(x) == "torch"
    with torch.autocast("cpu"):
        assert module(x).dtype == torch.bfloat16
    for wrong in (x.T, x[0, 0], x.long(), None, [1.0]):
        module(x)  # kept 8-bit weights take a shorter way
        with pytest.raises((RuntimeError, TypeError), match=r"mat1|linear"):
            module(wrong)
    transposed = copy.deepcopy(module)
    transposed.weight.t_()
    assert_close(transposed(x), x @ module.weight + module.bias)
    monkeypatch.setattr(kernels, "_load_library", lambda: None)
    assert torch.equal(module(x), F.linear(x, module.weight, module.bias))


@pytest.mark.skipif(library.get_instruction_set() == "neon", reason="the rule is for x86-64")
@pytest.mark.parametrize("has_unit", [False, True])
def test_heuristic_picks_blocked_for_few_samples_and_large_weights_or_for_a_matrix_unit(has_unit, monkeypatch):
    monkeypatch.setattr(library, "uses_matrix_unit", lambda *_: has_unit)

    def rule(samples, inputs, outputs):
        return Linear(inputs, outputs, device="meta").suggest_algorithm(torch.empty(samples, inputs))

    with on_threads(1):
        many = "blocked" if has_unit else "torch"
        assert [rule(n, 2048, 2048) for n in (1, 2, 8, 256)] == ["torch", "blocked", "blocked", many]
        assert rule(4, 784, 50) == rule(4, 1024, 1024) == "torch"
        with torch.no_grad():
            assert rule(4, 1024, 1024) == "blocked"
