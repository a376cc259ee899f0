"""Weights that a loop loads are no progress for a strategy whose workers train apart."""

import copy

import pytest
import torch
from torch import nn

from manyhands.errors import BadInput
from tests.scripts.user_loop.running import on_workers, weights

ROUND = 4
STRATEGIES = [f"diloco(inner={ROUND})", f"diloco(inner={ROUND}, fragments=2, delay=1)", f"elastic(every={ROUND})"]


def prepare(worker):
    model = nn.Linear(3, 2)
    return worker.prepare(model, torch.optim.SGD(model.parameters(), 0.01))


def train(worker, model, optimizer, steps):
    for _ in range(steps):
        optimizer.zero_grad()
        (model(torch.ones(2, 3) * (1 + worker.rank)) - 1).square().mean().backward()
        optimizer.step()


def load_far_weights(worker, before, after, meets=False, has_forward=False):
    """No step changes the loaded weights, so only the strategy can."""
    model, optimizer = prepare(worker)
    train(worker, model, optimizer, before)
    if meets:
        worker.synchronize()
    if has_forward:
        model(torch.ones(2, 3))
    model.load_state_dict({name: torch.full_like(x, 5.0) for name, x in model.state_dict().items()})
    optimizer.param_groups[0]["lr"] = 0.0
    train(worker, model, optimizer, after)
    worker.synchronize()
    return weights(model)


@pytest.mark.parametrize("strategy", STRATEGIES)
@pytest.mark.parametrize(
    "options",
    [{"before": 6}, {"before": 8, "meets": True}, {"before": 6, "after": 0}, {"before": 7, "has_forward": True}],
    ids=["in a round", "after a meeting", "at the end", "in an open step"],
)
def test_the_strategy_starts_anew_from_loaded_weights(strategy, options):
    for final in on_workers(load_far_weights, 2, strategy, **{"after": 3 * ROUND} | options):
        torch.testing.assert_close(final, torch.full_like(final, 5.0))


def evaluate_other_weights(worker, evaluates):
    torch.manual_seed(0)
    model, optimizer = prepare(worker)
    train(worker, model, optimizer, 6)
    if evaluates and worker.is_main:
        own = copy.deepcopy(model.state_dict())
        model.load_state_dict({name: torch.zeros_like(x) for name, x in own.items()})
        model.load_state_dict(own)
    train(worker, model, optimizer, 6)
    worker.synchronize()
    return weights(model)


def test_one_worker_may_evaluate_other_weights_and_restore_its_own():
    results = [on_workers(evaluate_other_weights, 2, STRATEGIES[0], evaluates=x) for x in (False, True)]
    torch.testing.assert_close(*results, rtol=0, atol=0)


def test_a_load_that_servers_would_lose_is_rejected():
    with pytest.raises(BadInput, match="parameter servers hold them"):
        on_workers(load_far_weights, 2, "downpour", before=6, after=2)
