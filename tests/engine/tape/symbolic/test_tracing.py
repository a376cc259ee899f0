"""A symbolic recording equals the static one at all sizes that pass its guards, and has no needless guards."""

import itertools
import random

import pytest
import torch
from torch import nn
from torch.multiprocessing.reductions import StorageWeakRef
from torch.nn import functional as F

from manyhands.engine.tape.ir.reasons import UnrecordableStep
from manyhands.engine.tape.ir.sizes import SizeSpace
from manyhands.engine.tape.trace.symbolic import SymbolicRecorder
from tests.engine.tape.symbolic.steps import CALLS, MODELS, published
from tests.engine.tape.symbolic.traces import Trace


def check_free_sizes(step, **options):
    """Record at sizes that are equal by chance, to each other and to constants, and at sizes that are not."""
    for recorded, other in [((4, 4, 4), (3, 5, 7)), ((3, 5, 7), (2, 8, 8))]:
        trace = Trace(step, recorded, **options)
        assert all(map(trace.accepts, itertools.product([2, 8, 61], repeat=3))), trace.space.guards
        trace.compare(recorded)
        trace.compare(other)


@pytest.mark.parametrize("name", MODELS)
def test_model_is_recorded_for_all_sizes(name):
    net, step = MODELS[name]()
    check_free_sizes(step, parameters=list(net.parameters()))


@pytest.mark.slow
@pytest.mark.parametrize("attention", ["sdpa", "eager"])
@pytest.mark.parametrize("name", ["bert", "gpt2", "llama"])
def test_published_model_is_recorded_for_all_sizes(name, attention):
    pytest.importorskip("peft")
    net, step = published(name, attention)
    check_free_sizes(step, parameters=list(net.parameters()))


@pytest.mark.slow
@pytest.mark.parametrize("name", CALLS)
def test_function_is_recorded_for_all_sizes(name):
    check_free_sizes(CALLS[name])


def test_lstm_without_biases_is_recorded_for_all_sizes():
    net = nn.LSTM(4, 8, bias=False)
    trace = Trace(lambda new, a, b: net(new(a, b, 4)), (3, 5), parameters=net.parameters())
    assert not trace.space.guards
    torch.testing.assert_close(trace.values, trace.record_static((3, 5)).values, rtol=0, atol=0)


def test_view_that_is_changed_in_place_has_the_gradient_of_torch():
    """Autograd differentiates such a view of a subclass with other operators, so only the values are comparable."""
    trace = Trace(lambda new, a, b: (new(a, b + 1) - 0.5).t()[1:].relu_(), (3, 5))
    assert trace.accepts((8, 2))
    torch.testing.assert_close(trace.values, trace.record_static((3, 5)).values, rtol=0, atol=0)


@pytest.mark.parametrize(
    "step",
    [
        lambda new, a, b, c: new(a, b, 4) @ new(4, c).detach(),
        lambda new, a, b, c: new(b, a, 4).transpose(0, 1) @ new(4, c),
        lambda new, a, b, c: new(c, 4) @ new(a, 4, b),
        lambda new, a, b, c: new(c, 4).detach() @ new(a, 4, b),
        lambda new, a, b, c: new(a, b, 4) @ new(1, 4, c),
        lambda new, a, b, c: new(a, 1, b, 4) @ new(3, 4, c),
    ],
)
def test_batched_products_are_recorded_for_all_sizes(step):
    check_free_sizes(step)


def test_second_derivatives_are_recorded_for_all_sizes():
    def step(new, a, b, c):
        x = new(a, b, 4)
        y = F.linear(x, new(c, 4)).tanh().softmax(1).square().mean()
        return torch.autograd.grad(y, x, create_graph=True)[0].norm(dim=1)

    check_free_sizes(step, has_hooks=False)


def test_single_backward_node_is_recorded_for_all_sizes():
    def step(new, a, b, c):
        y = new(a, b, c).mean(1)
        with torch.no_grad():
            return y.grad_fn(new(a, c))

    check_free_sizes(step)


LIMITED = {
    "product": lambda new, a, b: new(3, a) @ new(b, 3),
    "broadcast": lambda new, a, b: new(a) + new(b),
    "positions": lambda new, a, b: new(a) + new(6)[:a],
    "select": lambda new, a, b: new(a)[3] + new(b)[-3],
    "narrow": lambda new, a, b: new(a).narrow(0, 0, b),
    "topk": lambda new, a, b: new(a).topk(b),
    "view": lambda new, a, b: new(a, b).view(-1, 2),
    "view of a slice": lambda new, a, b: new(3, a).narrow(1, 0, b).view(-1),
    "convolution": lambda new, a, b: F.conv1d(new(1, 1, 2 * a + 1), new(1, 1, 2 * b)),
    "reflection": lambda new, a, b: F.pad(new(1, a), (3, 0), "reflect"),
    "gather": lambda new, a, b: new(a, 2).gather(1, new(b, 1, below=2)),
    "targets": lambda new, a, b: F.cross_entropy(new(a, 3), new(b, below=3)),
    "state": lambda new, a, b: torch.gru_cell(new(a, 3), new(b, 2), new(6, 3), new(6, 2)),
    "overlap": lambda new, a, b: (x := torch.zeros(20))[:a].add_(x[b + 1 : b + 1 + a]),
}


@pytest.mark.parametrize("name", LIMITED)
def test_guards_fail_where_torch_raises(name):
    trace = Trace(LIMITED[name], (4, 4))
    for sizes in itertools.product([2, 3, 5, 8], repeat=2):
        if trace.accepts(sizes):
            trace.compare(sizes)
        else:
            with pytest.raises((RuntimeError, IndexError, ValueError)):
                trace.record_static(sizes)


def test_skip_connection_makes_sizes_identical():
    def step(new, a):
        x = new(1, 1, a, a)
        y = F.max_pool2d(x, 2)
        return x + F.interpolate(y + F.interpolate(F.max_pool2d(y, 2), scale_factor=2), scale_factor=2)

    trace = Trace(step, [12])
    assert [n for n in range(2, 21) if trace.accepts([n])] == [8, 12, 16, 20]
    sums = [call.args for call in trace.recorder.code if call.operator is torch.ops.aten.add.Tensor]
    assert all(a.shape == b.shape for a, b in sums if a.shape)
    trace.compare([20])


@pytest.mark.parametrize("function", [torch.linalg.qr, torch.nonzero, lambda x: x ** x.shape[0], lambda x: x[x > 0.5]])
def test_operator_without_a_rule_pins_only_its_own_sizes(function):
    trace = Trace(lambda new, a, b: [function(new(a, 3)), new(b) * 2], (4, 4))
    assert not trace.accepts((5, 4))
    trace.compare((4, 4))
    trace.compare((4, 5))


def test_function_that_checks_only_plain_tensors_is_rejected():
    with pytest.raises(UnrecordableStep):
        Trace(lambda new, a: F.one_hot(new(a, below=3), 3), [4])


def test_wrapped_tensor_shares_its_buffer_and_results_are_freed():
    recorder = SymbolicRecorder(SizeSpace())
    n = recorder.space.add_symbol(3)
    real = torch.ones(3, 2)
    x = recorder.wrap(real, (n, 2), (2, 1)).detach()
    assert recorder.from_result(x.shape[0]) is n
    assert recorder.view_of(x).buffer is recorder.view_of(real).buffer
    assert recorder.view_of(x).buffer.size_B is 8 * n
    with recorder:
        storage = StorageWeakRef(recorder.unwrap((x * 2).t()).untyped_storage())
    assert storage.expired()


def take_random_views(seed, new, *sizes):
    choose = random.Random(seed).choice
    x = base = new(*sizes) * 2
    for _ in range(4):
        x = x if x.ndim else x[None]
        dim = choose(range(x.ndim))
        start, end = (choose([None, 0, 1, 3, -1, -3, sizes[0], -sizes[1]]) for _ in range(2))
        name, *args = choose([
            ("__getitem__", (*[slice(None)] * dim, slice(start, end, choose([1, 1, 2])))),
            ("transpose", 0, dim), ("unsqueeze", dim), ("squeeze",), ("select", dim, choose([0, -1, 2])),
            ("flatten", dim), ("reshape", choose([2, *sizes]), -1), ("view", -1, choose([1, 2, *sizes])),
            ("expand", sizes[2], *x.shape), ("unfold", dim, 2, 2), ("diagonal", 1), ("contiguous",), ("neg",),
        ])  # fmt: skip
        x = getattr(x, name)(*args)
    return x.detach(), base.detach()


@pytest.mark.slow
def test_random_views_equal_those_of_torch():
    grid = list(itertools.product([2, 3, 4, 6], repeat=3))
    for seed in range(400):
        sizes, *others = random.Random(seed).sample(grid, 16)
        try:
            static = Trace(lambda *args, seed=seed: take_random_views(seed, *args), sizes, is_symbolic=False)
        except RuntimeError, IndexError:
            continue
        trace = Trace(static.step, sizes)
        for other in [sizes, *filter(trace.accepts, others)]:
            trace.compare(other)
