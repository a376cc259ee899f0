"""Synchronous workers learn in an ordinary loop what one process learns without manyhands."""

import copy
import functools
import io

import pytest
import torch
from torch import nn
from torch.nn import functional as F
from torch.utils.data import DataLoader, TensorDataset

from manyhands.tasks import models
from tests.matrices import halved
from tests.scripts.user_loop import loops
from tests.scripts.user_loop.running import (
    assert_all_equal,
    epochs,
    network,
    on_workers,
    one_step,
    plain,
    samples,
    usual,
    weights,
)

slow = functools.partial(pytest.param, marks=pytest.mark.slow)
SPLIT = ({"shard": 1}, {"shard": 2}, {"shard": 3}, {"mesh": "tensor=2"})


@pytest.mark.covering(at_most=6)
@pytest.mark.parametrize(("size", "on"), [(3, "shared"), slow(2, "gloo"), slow(3, "mpi")])
@pytest.mark.parametrize("loop", loops.ORDINARY)
def test_workers_equal_one_process(loop, size, on):
    assert_all_equal(on_workers(loop, size, on=on), plain(loop))


@pytest.mark.slow
@pytest.mark.parametrize("engine", ["eager", "auto"])
@pytest.mark.parametrize("loop", loops.ORDINARY)
def test_float32_workers_equal_one_process_up_to_rounding(loop, engine):
    """Float32 rounds at 2.4e-7 between 2 and 4, where the largest weights lie."""
    assert_all_equal(on_workers(loop, 2, {"engine": engine}, dtype="float32"), plain(loop, "float32"), 1e-6)


@pytest.mark.parametrize("loop", loops.ORDINARY)
def test_one_worker_is_plain_torch_bit_for_bit(loop):
    assert_all_equal(on_workers(loop, 1), plain(loop), 0)


ONE_MODEL = (loops.tutorial, loops.clipped, loops.accumulated, loops.accumulated_across_epochs, loops.scaled)


@pytest.mark.covering
@pytest.mark.parametrize("on", ["shared", slow("gloo")])
@pytest.mark.parametrize(("loop", "plan"), halved(ONE_MODEL, (*SPLIT, {"strategy": "replica_average"})))
def test_workers_that_divide_model_or_update_equal_one_process(loop, plan, on):
    assert_all_equal(on_workers(loop, 2, plan, on=on), plain(loop))


@pytest.mark.wide
@pytest.mark.parametrize("loop", [loops.clipped, slow(loops.accumulated)])
def test_replicas_of_a_partitioned_model_equal_one_process(loop):
    assert_all_equal(on_workers(loop, 4, {"mesh": "data=2,tensor=2"}), plain(loop))


@pytest.mark.wide
@pytest.mark.covering(at_most=1)
@pytest.mark.parametrize("loop", [loops.adversarial, loops.heads_in_turn, loops.summed_autoencoder])
def test_exchanges_that_wait_for_the_step_equal_one_process(loop):
    assert_all_equal(on_workers(loop, 3, {"shard": 1}), plain(loop))


@pytest.mark.slow
@pytest.mark.parametrize("strategy", ["local(every=3)", "gossip"])
@pytest.mark.parametrize("loop", loops.ORDINARY)
def test_every_loop_runs_under_asynchronous_strategies(loop, strategy):
    first, second = on_workers(loop, 2, strategy)
    assert first.isfinite().all()
    if loop is not loops.streamed_images:  # which never ends an epoch
        assert torch.equal(first[:100], second[:100])


def wide(worker):
    """Three layers of 4 MB: several buckets, and several units."""
    hidden = [layer for _ in range(3) for layer in (nn.Linear(730, 730), nn.Tanh())]
    model = nn.Sequential(nn.Linear(8, 730), *hidden, nn.Linear(730, 4))
    loader = DataLoader(samples(27), 13)
    model, optimizer, loader = worker.prepare(model, torch.optim.SGD(model.parameters(), 0.1), loader)
    for x, y in loader:
        one_step(model, optimizer, x, y, clip=0.5)
    buckets = worker.size > 1 and worker.coordinator.comm.counters.messages("buckets")
    return weights(model)[::97], buckets


@pytest.mark.parametrize("plan", [{}, {"shard": 3}], ids=str)
def test_gradients_of_a_large_model_are_sent_during_backward(plan):
    results, buckets = zip(*on_workers(wide, 2, plan, on="gloo"), strict=True)
    assert_all_equal(results, plain(wide)[0])
    assert plan or buckets[0] > 3 * 2


def in_batches_of(worker, size):
    loader, model = DataLoader(samples(), size, shuffle=True), network()
    model, optimizer, loader = worker.prepare(model, torch.optim.AdamW(model.parameters()), loader)
    for x, y in epochs(loader, 3):
        one_step(model, optimizer, x, y, clip=0.3)
    return weights(model)


@pytest.mark.parametrize(("size", "plan"), [(1, {}), (3, {}), (2, {"shard": 3}), (1, {"strategy": "local"})], ids=str)
def test_micro_batches_equal_a_larger_batch_also_in_a_short_last_window(size, plan):
    results = on_workers(with_micro_batches, size, plan | {"micro_batches": 3})
    assert_all_equal(results, plain(in_batches_of, size=39))


def with_micro_batches(worker):
    return in_batches_of(worker, 13)


def line_search(worker):
    optimizer = functools.partial(torch.optim.LBFGS, max_iter=3, line_search_fn="strong_wolfe")
    model, optimizer, loader = usual(worker, optimizer, n=26)
    losses = []
    for x, y in loader:

        def closure(x=x, y=y):
            optimizer.zero_grad()
            loss = F.cross_entropy(model(x), y)
            loss.backward()
            return loss

        losses.append(optimizer.step(closure).detach())
    return weights(model), losses


def test_a_closure_may_be_called_several_times_in_a_step():
    assert_all_equal(on_workers(line_search, 3), plain(line_search), 1e-10)


def mixed_precision(worker, half):
    model, optimizer, loader = usual(worker, functools.partial(torch.optim.SGD, lr=0.1, fused=True), n=52)
    scaler = torch.amp.GradScaler("cpu", init_scale=2.0**22, enabled=half == "float16")
    for x, y in epochs(loader, 8):
        with torch.autocast("cpu", dtype=getattr(torch, half)):
            assert model(x).dtype is getattr(torch, half)
            loss = F.cross_entropy(model(x), y)
        scaler.scale(loss).backward()
        scaler.step(optimizer)
        scaler.update()
        optimizer.zero_grad()
    x, y = loader.dataset.tensors
    return weights(model), scaler.get_scale(), F.cross_entropy(model(x), y).item()


@pytest.mark.covering(at_most=1)
@pytest.mark.parametrize(("half", "plan"), halved(["bfloat16", "float16"], [{}, {"compress": "int8"}]), ids=str)
def test_under_autocast_all_workers_skip_the_same_steps_and_learn(half, plan):
    results = on_workers(mixed_precision, 2, plan, dtype="float32", half=half)
    assert_all_equal(results, results[0])
    _, scale, loss = results[0]
    assert scale < 2.0**22
    assert loss == pytest.approx(plain(mixed_precision, "float32", half=half)[2], rel=0.1)


def inspect_prepared_objects(worker):
    model, loader, calls = network(), DataLoader(samples(), 13), []
    optimizer = torch.optim.Adam(model.parameters())
    optimizer.register_step_post_hook(lambda *_: calls.append("step"))
    before = list(model.state_dict()), list(map(id, model.parameters())), set(vars(model))
    prepared = worker.prepare(model, optimizer, loader)
    assert prepared[:2] == (model, optimizer)
    assert worker.prepare(*prepared) == worker.prepare(model, optimizer, loader) == prepared
    assert (type(model), type(optimizer), model[0].weight.grad) == (nn.Sequential, torch.optim.Adam, None)
    x, y = next(iter(prepared[2]))
    one_step(model, optimizer, x, y)
    with model[1].register_forward_hook(lambda *_: calls.append("forward")):
        one_step(model, optimizer, x, y)
    assert calls == ["step", "forward", "step"]
    assert optimizer.state[model[0].weight]["step"] == 2
    torch.save([model, optimizer.state_dict()], file := io.BytesIO())
    assert file.tell() < 50_000
    twin = copy.deepcopy(model)
    nn.init.zeros_(twin[2].weight)
    assert torch.equal(twin(x)[0], twin[2].bias)
    scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 1)
    worker.close()
    assert (list(model.state_dict()), list(map(id, model.parameters())), set(vars(model))) == before
    assert not hasattr(torch.autograd.backward, "__wrapped__")
    if worker.is_main:
        assert [len(x) for x, _ in prepared[2]] == [13, 13, 13, 13, 1]
        one_step(model, optimizer, x, y)
        scheduler.step()


@pytest.mark.parametrize("strategy", ["synchronous", "local"])
def test_prepare_returns_the_same_objects_and_close_restores_them(strategy):
    on_workers(inspect_prepared_objects, 2, strategy, dtype="float32")


def through_state_dicts(worker):
    model, optimizer, loader = usual(worker, torch.optim.Adam)
    for epoch in range(3):
        for x, y in loader:
            one_step(model, optimizer, x, y)
            if worker.is_main:
                model.state_dict(), optimizer.state_dict()
        if epoch == 0:
            saved = copy.deepcopy([model.state_dict(), optimizer.state_dict()])
        if epoch == 1:
            model.load_state_dict(saved[0])
            optimizer.load_state_dict(saved[1])
    return copy.deepcopy([dict(model.state_dict()), optimizer.state_dict()["state"]])


@pytest.mark.covering(at_most=2)
@pytest.mark.parametrize("plan", SPLIT, ids=str)
def test_state_dicts_are_complete_under_sharding(plan):
    assert_all_equal(on_workers(through_state_dicts, 2, plan), plain(through_state_dicts))


def train_registered_model(worker, name):
    model = models.build(name, inputs=(1, 8, 8), classes=4)
    loader = DataLoader(TensorDataset(torch.randn(24, 1, 8, 8), torch.arange(24) % 4), 8, shuffle=True)
    model, optimizer, loader = worker.prepare(model, torch.optim.SGD(model.parameters(), 0.1, 0.9), loader)
    for x, y in epochs(loader, 2):
        one_step(model, optimizer, x, y, clip=0.1)
    return weights(model), copy.deepcopy(optimizer.state_dict()["state"])


@pytest.mark.slow
@pytest.mark.parametrize(
    ("scheme", "size", "name"),
    [
        ("auto", 2, "cnn"),
        ("spatial", 2, "cnn"),
        ("cannon", 4, "perceptron(hidden=20)"),
        ("rotate", 2, "perceptron(hidden=20)"),
        ("redundant", 2, "perceptron(hidden=20)"),
    ],
)
def test_every_tensor_scheme_equals_one_process(scheme, size, name):
    results = on_workers(train_registered_model, size, {"mesh": f"tensor={size}", "tensor": scheme}, name=name)
    assert_all_equal(results, plain(train_registered_model, name=name))


def clipping_every_batch(worker):
    model, optimizer, loader = usual(worker)
    for i, (x, y) in enumerate(epochs(loader, 2), 1):
        F.cross_entropy(model(x), y).backward()
        nn.utils.clip_grad_norm_(model.parameters(), 0.3)
        if i % 2 == 0:
            optimizer.step()
            optimizer.zero_grad()
    return weights(model)


@pytest.mark.parametrize("plan", [{}, {"shard": 1}, {"shard": 3}], ids=str)
def test_a_loop_may_accumulate_further_after_clipping(plan):
    assert_all_equal(on_workers(clipping_every_batch, 3, plan), plain(clipping_every_batch))
