"""Plain BatchNorm sees the global batch in loops that were not written for layers that communicate."""

import pytest
import torch
from torch import nn
from torch.nn import functional as F
from torch.utils.checkpoint import checkpoint
from torch.utils.data import DataLoader

from tests.scripts.user_loop.running import (
    assert_all_equal,
    epochs,
    on_workers,
    plain,
    samples,
    unexpected,
    warnings_logged,
)

GLOBAL = {"batch_norm": "global"}


def loop(worker, kind="", count=2):
    layers = [(nn.Linear(8, 8), nn.BatchNorm1d(8, eps=0.1), nn.Tanh()) for _ in range(2)]
    model = nn.Sequential(*layers[0], *layers[1], nn.Linear(8, 4))
    fixed, loader = torch.randn(5, 8), DataLoader(samples(54), 13)  # the last batch leaves workers a filler
    model, optimizer, loader = worker.prepare(model, torch.optim.SGD(model.parameters(), 0.1), loader)
    if kind == "part of two models":
        worker.prepare(model[:2])
    with warnings_logged() as messages:
        for step, (x, y) in enumerate(epochs(loader, count)):
            is_odd_one = worker.rank == 1 and step == 6
            if kind == "leaves early" and is_odd_one:
                break
            if kind == "main calls before" and worker.is_main:
                model(fixed)
            optimizer.zero_grad()
            x.requires_grad_(kind in ("penalty", "checkpoint"))
            outputs = checkpoint(model, x, use_reentrant=True) if kind == "checkpoint" else model(x)
            loss = F.cross_entropy(outputs, y)
            if kind == "main calls between" and worker.is_main:
                model(fixed)
            if kind == "penalty":
                loss = loss + torch.autograd.grad(outputs.sin().sum(), x, create_graph=True)[0].square().mean()
            if kind == "teacher":
                with torch.no_grad():
                    target = model(x + x.square())
                loss = loss + F.mse_loss(outputs, target)
            if kind == "skips backward" and is_odd_one:
                continue
            loss.backward()
            optimizer.step()
            if kind == "saliency" and worker.is_main:
                model.eval()(fixed.requires_grad_()).sum().backward()
                model.train()
        worker.synchronize()
    compared = model.parameters() if kind.startswith("main") else model.state_dict().values()
    return torch.cat([x.detach().flatten() for x in compared]), unexpected(messages)


@pytest.mark.parametrize(
    "kind",
    [
        "",
        "main calls before",
        "main calls between",
        "penalty",
        "checkpoint",
        "teacher",
        "saliency",
        "part of two models",
    ],
)
def test_loop_equals_one_process(kind):
    results, messages = zip(*on_workers(loop, 3, GLOBAL, kind=kind), strict=True)
    assert_all_equal(results, plain(loop, kind=kind)[0])
    assert not any(messages)


@pytest.mark.parametrize("kind", ["", "main calls before", "teacher"])
def test_native_engine_does_not_bypass_the_exchanges(kind):
    results, _ = zip(*on_workers(loop, 2, GLOBAL, on="gloo", dtype="float32", kind=kind, count=6), strict=True)
    assert_all_equal(results, plain(loop, "float32", kind=kind, count=6)[0], tolerance=1e-4)


@pytest.mark.parametrize("kind", ["skips backward", "leaves early"])
def test_workers_that_make_different_passes_stay_equal_and_say_so(kind):
    results, messages = zip(*on_workers(loop, 3, GLOBAL, kind=kind), strict=True)
    assert_all_equal(results, results[0], tolerance=0)
    assert any("BatchNorm did not see the whole batch at step 6" in message for message in messages[0])


class OwnStatistics(nn.BatchNorm1d):
    def forward(self, x):
        return x - x.mean(0)


def call_own_statistics(worker):
    model = worker.prepare(OwnStatistics(8))
    with warnings_logged() as messages:
        for _ in range(2):
            model(torch.randn(4, 8))
    return messages


def test_a_layer_that_computes_its_own_statistics_is_named_once():
    (message,), others = on_workers(call_own_statistics, 2, GLOBAL)
    assert "OwnStatistics does not call F.batch_norm" in message
    assert not others
