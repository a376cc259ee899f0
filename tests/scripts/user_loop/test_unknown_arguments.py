"""Wrappers of torch's functions leave arguments that they do not know to torch.

Fakes add such arguments to any version of torch. They change the result, so that dropping one fails a test.
"""

import contextlib
import functools
import inspect
from types import SimpleNamespace
from unittest import mock

import pytest
import torch
from torch import nn
from torch.nn import functional as F
from torch.nn.utils import clip_grad
from torch.optim import SGD
from torch.utils.data import DataLoader

import manyhands as mh
from manyhands._internal.torch_compat.autograd import CLIP_WITH_NORM, TOTAL_NORM
from manyhands.engine.patches.clipping import use_native_clipping
from manyhands.engine.patches.layers import use_native_layers
from manyhands.engine.patches.optimizer_step import use_native_update
from manyhands.engine.tape.follow.single_calls.products import LargeProducts
from manyhands.errors import BadInput
from manyhands.parallel.replica.sparse_tables import supports_row_updates
from manyhands.scripts.user_loop.join import script_context
from manyhands.scripts.user_loop.step.torch_hooks import intercept_backward
from manyhands.tasks.optim.update_rules import find_local_rule, find_server_rule
from manyhands.testing import run_ranks
from tests.engine.tape.programs import needs_library
from tests.scripts.user_loop.running import NoWorker, assert_all_equal, epochs, fresh, on_workers, plain, usual, weights

#: Float32 rounds at 1e-7, and a loop takes ten steps.
TOLERANCE = 2e-6


@contextlib.contextmanager
def newer_torch():
    """Add ``halve`` to `torch.autograd.backward`, and ``dtype`` to `get_total_norm`."""
    old_backward = torch.autograd.backward
    old_norm = getattr(clip_grad, TOTAL_NORM)

    def backward(tensors, *args, halve=False, **kwargs):
        roots = [tensors] if isinstance(tensors, torch.Tensor) else tensors
        old_backward([x / 2 for x in roots] if halve else tensors, *args, **kwargs)

    def total_norm(tensors, norm_type=2.0, error_if_nonfinite=False, foreach=None, dtype=None):
        return old_norm([x.to(dtype) for x in tensors], norm_type, error_if_nonfinite, foreach)

    with contextlib.ExitStack() as stack:
        stack.enter_context(mock.patch.object(torch.autograd, "backward", backward))
        if "dtype" not in inspect.signature(old_norm).parameters:
            stack.enter_context(mock.patch.object(clip_grad, TOTAL_NORM, total_norm))
            stack.enter_context(mock.patch.object(nn.utils, "get_total_norm", total_norm))
        yield


def train_with_new_arguments(worker):
    model, optimizer, loader = usual(worker)
    for step, (x, y) in enumerate(epochs(loader, 2)):
        optimizer.zero_grad()
        torch.autograd.backward(F.cross_entropy(model(x), y), halve=step in (3, 7))
        norm = nn.utils.get_total_norm([p.grad for p in model.parameters()], dtype=torch.float64)
        assert norm.dtype == torch.float64
        nn.utils.clip_grads_with_norm_(model.parameters(), 0.7, norm)
        optimizer.step()
    return weights(model)


def compute_huge_norm(worker):
    """The squares of these gradients overflow in float32."""
    model, optimizer, loader = usual(worker)
    for x, y in loader:
        (F.cross_entropy(model(x), y) * 1e25).backward()
        norm = nn.utils.get_total_norm([p.grad for p in model.parameters()], 2.0, True, None, torch.float64)
        optimizer.zero_grad()
    return norm / 1e25


def run_on_newer_torch(comm, name, plan):
    with fresh("float32"), newer_torch(), script_context(comm):
        return globals()[name](mh.join(**plan))


@pytest.mark.parametrize("plan", [{"engine": "eager"}, {}, {"shard": 1}, {"shard": 3}], ids=str)
@pytest.mark.parametrize("loop", [train_with_new_arguments, compute_huge_norm])
def test_workers_equal_one_process_with_new_arguments(loop, plan):
    with fresh("float32"), newer_torch():
        expected = loop(NoWorker())
    results = run_ranks(run_on_newer_torch, 2, on="shared", args=(loop.__name__, plan), timeout_s=50)
    assert_all_equal(results, expected, TOLERANCE)


@pytest.mark.parametrize("halve", [False, True])
def test_only_a_default_keeps_a_backward_pass_in_the_engine(halve):
    handle = mock.Mock()
    engine = mock.patch("manyhands.scripts.user_loop.step.torch_hooks.interception")
    with newer_torch(), engine, intercept_backward(handle):
        torch.autograd.backward(torch.ones(()), halve=halve)
    assert handle.called == halve


def train_without_implicit_accumulation(worker):
    model, optimizer, loader = usual(worker)
    for step, (x, y) in enumerate(epochs(loader, 2)):
        optimizer.zero_grad()
        F.cross_entropy(model(x), y).backward(disallow_implicit_grad_accumulation=step in (0, 7))
        optimizer.step()
    return weights(model)


@pytest.mark.skipif(torch.__version__ < "2.16", reason="this torch lacks the keyword")
@pytest.mark.parametrize("engine", ["eager", "auto"])
def test_backward_may_disallow_implicit_accumulation(engine):
    results = on_workers(train_without_implicit_accumulation, 2, {"engine": engine}, dtype="float32")
    assert_all_equal(results, plain(train_without_implicit_accumulation, "float32"), TOLERANCE)


@needs_library
@pytest.mark.parametrize(("args", "kwargs"), [((), {"unheard_of": 1}), ((None,) * 9, {})], ids=["keyword", "position"])
@pytest.mark.parametrize(
    "call",
    [
        lambda x: functools.partial(getattr(clip_grad, TOTAL_NORM), [x.layer.weight.grad], 2.0),
        lambda x: functools.partial(getattr(clip_grad, CLIP_WITH_NORM), x.layer.weight, 1.0, torch.ones(())),
        lambda x: x.optimizer.step,
        lambda x: x.optimizer.zero_grad,
        lambda x: functools.partial(x.layer, torch.ones(64, 256)),
    ],
    ids=["norm", "clip", "step", "zero_grad", "layer"],
)
def test_native_patches_let_torch_reject_an_argument(call, args, kwargs):
    layer = nn.Linear(256, 256)
    layer.weight.grad = torch.ones(256, 256)
    objects = SimpleNamespace(layer=layer, optimizer=SGD(layer.parameters()))

    def read_error():
        with pytest.raises(TypeError) as error:
            call(objects)(*args, **kwargs)
        return str(error.value)  # it names the function that rejects the call

    expected = read_error()
    with use_native_clipping(), use_native_update(objects.optimizer), use_native_layers(layer):
        assert read_error() == expected


@needs_library
def test_a_lookup_with_a_new_option_is_left_to_torch(monkeypatch):
    def embedding(input, weight, padding_idx=None, negate=False):
        if torch.overrides.has_torch_function((input, weight)):
            options = {"padding_idx": padding_idx, "negate": negate}
            return torch.overrides.handle_torch_function(embedding, (input, weight), input, weight, **options)
        return -weight[input] if negate else weight[input]

    monkeypatch.setattr(F, "embedding", embedding)
    table = nn.Embedding(256, 256)
    table.forward = lambda indices: F.embedding(indices, table.weight, negate=True)
    with use_native_layers(table, LargeProducts(lambda weight: weight.grad)):
        assert torch.equal(table(torch.arange(2)), -table.weight[:2])


@needs_library
@pytest.mark.parametrize("cautious", [False, True])
def test_an_optimizer_with_a_new_option_takes_its_own_step(monkeypatch, cautious):
    old_init = SGD.__init__

    def initialize(self, params, cautious=False):
        old_init(self, [{"params": params, "cautious": cautious, "name": "a key of the user's"}])

    monkeypatch.setattr(SGD, "__init__", initialize)
    parameter = nn.Parameter(torch.ones(3))
    parameter.grad = torch.ones(3)
    optimizer = SGD([parameter], cautious=cautious)
    for find in (find_local_rule, find_server_rule, supports_row_updates):
        assert bool(find(optimizer, 0)) != cautious
    with use_native_update(optimizer) as update:
        optimizer.step()
    assert update.torch_steps == cautious


def call_partitioned_methods(worker):
    model, optimizer, _ = usual(worker)
    load = functools.partial(optimizer.load_state_dict, {})
    for method in (optimizer.state_dict, load, optimizer.step if worker.plan.shard == 1 else model.state_dict):
        with pytest.raises(BadInput, match=r"(state_dict|step)\(\) with unheard_of: "):
            method(unheard_of=1)


@pytest.mark.parametrize("shard", [1, 3])
def test_an_argument_that_cannot_reach_torch_is_rejected(shard):
    on_workers(call_partitioned_methods, 2, {"shard": shard})


def test_loaders_have_no_option_that_train_overlooks():
    """`mh.train` builds loaders of its own from the user's, in `data.stream` and `data.loaders.prefetch`."""
    followed = "dataset batch_size shuffle sampler batch_sampler drop_last collate_fn generator"
    of_processes = "num_workers worker_init_fn timeout prefetch_factor"
    chosen_by_train = "pin_memory pin_memory_device multiprocessing_context persistent_workers in_order"
    assert set(inspect.signature(DataLoader).parameters) <= set(f"{followed} {of_processes} {chosen_by_train}".split())
