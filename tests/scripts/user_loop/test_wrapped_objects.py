"""Loaders and optimizers that another library wraps or rebuilds train as in one process, or are rejected."""

import pytest
import torch
from torch.optim.optimizer import register_optimizer_step_post_hook
from torch.utils.data import DataLoader

from manyhands.errors import BadInput
from tests.scripts.user_loop.running import (
    assert_all_equal,
    epochs,
    network,
    on_workers,
    one_step,
    plain,
    samples,
    usual,
    warnings_logged,
    weights,
)


class Proxy:
    """Passes for the loader inside it."""

    def __init__(self, inner):
        self.inner = inner

    @property
    def __class__(self):
        return DataLoader

    def __getattr__(self, name):
        return getattr(self.inner, name)

    def __iter__(self):
        yield from self.inner


class Delegate(DataLoader):
    def __init__(self, inner):
        super().__init__(inner.dataset, inner.batch_size)
        self.inner = inner

    def __iter__(self):
        yield from self.inner


def rebuild(loader):
    return DataLoader(loader.dataset, batch_sampler=loader.batch_sampler, worker_init_fn=loader.worker_init_fn)


def wrapped_first(worker, wrapper):
    loader, model = globals()[wrapper](DataLoader(samples(), 13, shuffle=True)), network()
    model, optimizer, loader = worker.prepare(model, torch.optim.SGD(model.parameters(), 0.1), loader)
    for x, y in epochs(loader, 2):
        one_step(model, optimizer, x, y)
    return weights(model)


def rebuilt(worker, trains_on_copy):
    model, optimizer, loader = usual(worker)
    for epoch in range(2):
        copied = rebuild(loader)
        for x, y in copied if trains_on_copy and epoch else loader:
            one_step(model, optimizer, x, y)
    return weights(model)


def test_a_proxy_for_a_loader_is_divided_by_rows():
    assert_all_equal(on_workers(wrapped_first, wrapper="Proxy"), plain(wrapped_first, wrapper="Proxy"))


def test_a_subclass_that_reads_another_loader_is_rejected():
    with pytest.raises(BadInput, match="Delegate yields a batch that its batch_sampler was not asked for"):
        on_workers(wrapped_first, wrapper="Delegate")


def test_training_on_a_rebuilt_loader_is_rejected():
    with pytest.raises(BadInput, match="built from the attributes of a prepared one"):
        on_workers(rebuilt, trains_on_copy=True)


@pytest.mark.slow
def test_a_rebuilt_loader_that_is_not_trained_on_is_allowed():
    assert_all_equal(on_workers(rebuilt, trains_on_copy=False), plain(rebuilt, trains_on_copy=False))


def clamp_weights(*_):
    pass


def with_global_hook(worker):
    with warnings_logged() as messages, register_optimizer_step_post_hook(clamp_weights):
        usual(worker)
    return sum("never call the global optimizer hook" in x and "clamp_weights." in x for x in messages)


@pytest.mark.parametrize(("plan", "warnings"), [("asynchronous", [1, 0]), ("local", [0, 0])])
def test_servers_warn_that_they_skip_global_step_hooks(plan, warnings):
    assert on_workers(with_global_hook, 2, plan) == warnings
