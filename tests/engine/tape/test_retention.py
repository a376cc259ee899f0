"""The engine neither keeps nor copies large tensors that torch would not."""

import gc
import weakref

import pytest
import torch
from torch import nn

import manyhands as mh
from manyhands.engine.kernels.bindings import walker as w
from manyhands.engine.tape.defer import weights
from manyhands.engine.tape.policy import store
from tests.engine.tape.databases import without_budget
from tests.engine.tape.programs import needs_library
from tests.engine.tape.test_accelerate import assert_as_torch

pytestmark = needs_library


def count_alive(references):
    gc.collect()
    return sum(reference() is not None for reference in references)


@pytest.mark.parametrize("index", [0, 1])
def test_replaced_parameters_are_freed(index, monkeypatch):
    monkeypatch.setattr(store, "MAX_ORPHANS_B", 0)
    model, seen = nn.Sequential(nn.Linear(4, 4), nn.Linear(4, 4)), []
    optimizer = torch.optim.SGD([layer.weight for layer in model], 0.1)
    with without_budget(), mh.accelerate(model, optimizer) as acceleration:
        for _ in range(8):
            model[index].weight = optimizer.param_groups[0]["params"][index] = nn.Parameter(torch.eye(4))
            seen.append(weakref.ref(model[index].weight))
            for _ in range(6):
                optimizer.zero_grad()
                model(torch.ones(2, 4)).square().mean().backward()
                optimizer.step()
        assert acceleration.report().native_steps == 48
        assert count_alive(seen[:-2]) == 0


def test_a_metric_with_a_history_keeps_neither_batch_nor_output():
    model, total, seen = nn.Sequential(nn.Linear(8, 8), nn.Tanh(), nn.Linear(8, 8)), 0, []
    model[0].weight.register_hook(torch.neg)
    with without_budget(), mh.accelerate(model) as acceleration:
        for _ in range(6):
            y = model(x := torch.randn(4, 8))
            loss, metric = y.square().mean(), y.mean(1).abs().mean()
            loss.backward()
            total += metric
            seen += [weakref.ref(tensor.untyped_storage()) for tensor in (x, y)]
        assert acceleration.report().native_steps == 6
        assert count_alive(seen[:-2]) == 0


def test_such_a_metric_still_has_second_derivatives():
    def compute(model, x, y, step, kept):
        with model[0].weight.register_hook(torch.neg):
            output = model(x)
            loss, metric = output.square().mean(), (output * y[:, None]).sin().mean()
            loss.backward()
        if step == 9:
            (slope,) = torch.autograd.grad(metric, output, create_graph=True)
            kept += torch.autograd.grad(slope.square().sum(), output)

    with without_budget():
        assert assert_as_torch(compute).native_steps == 10


@pytest.mark.parametrize("first_exposed_step", [0, 4])
def test_a_large_table_that_numpy_shares_is_not_copied_in_each_step(first_exposed_step, monkeypatch):
    model = nn.ModuleList([nn.Linear(8, 8), nn.Embedding(100_000, 8, _freeze=True), nn.Linear(8, 8)])
    plan, watched, arrays = weights.StepWeights.plan_begin, set(), []
    monkeypatch.setattr(weights.StepWeights, "plan_begin", lambda x: [w.call(watched.update, x.parameters), *plan(x)])
    with without_budget(), mh.accelerate(model):
        for step in range(10):
            watched.clear()
            if step == first_exposed_step:
                arrays.append(model[1].weight.numpy())
            model[2](model[0](torch.ones(2, 8)).tanh() * model[1](torch.arange(2))).square().sum().backward()
    assert watched == {*model[0].parameters(), *model[2].parameters()}
