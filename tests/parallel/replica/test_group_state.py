"""What an optimizer keeps in its parameter group lives on, follows a schedule, and is taken up again."""

import copy

import pytest
import torch
from torch import nn

import manyhands as mh


class Counting(torch.optim.Optimizer):
    """Step k moves every weight by k times the rate."""

    def __init__(self, params, lr=1e-3):
        super().__init__(params, {"lr": lr, "k": 0, "seen": []})

    def step(self, closure=None):
        for group in self.param_groups:
            group["k"] += 1
            group["seen"].append(group["lr"])
            for p in group["params"]:
                p.data.add_(group["k"] * group["lr"])


class TwoFaced(torch.optim.Optimizer):
    """Learns with weights that are one more than those it is judged by, as schedule-free optimizers do."""

    def __init__(self, params):
        super().__init__(params, {"lr": 0.5, "learns": False})

    def _turn(self, learns):
        for group in self.param_groups:
            if group["learns"] != learns:
                for p in group["params"]:
                    p.data.add_(1.0 if learns else -1.0)
            group["learns"] = learns

    def train(self):
        self._turn(True)

    def eval(self):
        self._turn(False)

    def step(self, closure=None):
        for group in self.param_groups:
            assert group["learns"], "it has not been told to learn"
            for p in group["params"]:
                p.data.add_(group["lr"])


def halving(optimizer):
    return torch.optim.lr_scheduler.StepLR(optimizer, 2, 0.5)


X, Y = torch.randn(32, 4), torch.arange(32) % 2
PLANS = [mh.Plan(workers=1), mh.Plan(workers=2, threads=1)]


def moved(model, optimizer, plan, steps, **options):
    """By how much the weights have moved in all; those that were given are left alone."""
    schedule = options.pop("schedule", None)
    task = mh.Task(
        model=copy.deepcopy(model), data=(X, Y), optimizer=optimizer, schedule=schedule, batch_size=32, steps=steps
    )
    result = mh.train(task, plan, evaluate="never", progress=False, **options)
    return float((result.model.weight - model.weight).detach().mean())


@pytest.mark.parametrize("plan", PLANS, ids=["alone", "two"])
def test_a_count_in_the_group_goes_on_also_after_a_resume(plan, tmp_path):
    model = nn.Linear(4, 2)
    assert moved(model, Counting, plan, 10) == pytest.approx(0.055, rel=1e-4)
    moved(model, Counting, plan, 4, out=tmp_path)
    assert moved(model, Counting, plan, 10, out=tmp_path, resume=True) == pytest.approx(0.055, rel=1e-4)


def test_a_schedule_still_moves_the_rate():
    expected = 1e-3 * (1 + 2) + 5e-4 * (3 + 4)
    assert moved(nn.Linear(4, 2), Counting, PLANS[0], 4, schedule=halving) == pytest.approx(expected, rel=1e-4)


@pytest.mark.parametrize("plan", PLANS, ids=["alone", "two"])
def test_an_optimizer_that_learns_with_other_weights_shows_those_it_is_judged_by(plan, tmp_path):
    model = nn.Linear(4, 2)
    # It begins to learn with its first step, which moves the weights by one more; that is taken back at the end.
    assert moved(model, TwoFaced, plan, 4) == pytest.approx(2, rel=1e-4)
    moved(model, TwoFaced, plan, 2, out=tmp_path)
    assert moved(model, TwoFaced, plan, 4, out=tmp_path, resume=True) == pytest.approx(2, rel=1e-4)
