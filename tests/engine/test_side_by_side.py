"""Threads that train at the same time take turns at one engine, and each learns what it would learn alone."""

import contextlib
import copy
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from unittest import mock

import pytest
import torch
from torch import nn
from torch.nn import functional as F
from torch.utils.checkpoint import checkpoint

import manyhands as mh
from manyhands._internal.timing import use_torch_threads
from manyhands.engine.tape.follow import interception
from manyhands.engine.tape.follow.follower import Follower
from manyhands.engine.tape.follow.step import FollowedStep
from manyhands.engine.tape.follow.stock_jumps import call_in_step
from tests.engine.tape.databases import without_budget
from tests.engine.tape.programs import needs_library

pytestmark = needs_library

WAIT_S = 60
#: For the further seeds of a search.
EXTRA = pytest.mark.slow, pytest.mark.extra


class Residual(nn.Module):
    def __init__(self, *, is_checkpointed=False, width=64):
        super().__init__()
        self.first, self.last = nn.Linear(32, width), nn.Linear(width, 4)
        self.block = nn.Sequential(nn.Linear(width, width), nn.Tanh())
        self.is_checkpointed = is_checkpointed

    def forward(self, x):
        x = self.first(x).tanh()
        return self.last(
            x + (checkpoint(self.block, x, use_reentrant=False) if self.is_checkpointed else self.block(x))
        )


def build_convolution():
    layers = nn.Conv2d(2, 8, 3, padding=1), nn.BatchNorm2d(8), nn.Tanh(), nn.Flatten(), nn.Linear(128, 4)
    return nn.Sequential(nn.Unflatten(1, (2, 4, 4)), *layers)


MODELS = (
    lambda: nn.Sequential(nn.Linear(32, 64), nn.Tanh(), nn.Linear(64, 4)),
    build_convolution,
    Residual,
    lambda: Residual(is_checkpointed=True),
    lambda: Residual(width=384),
)
HABITS = "none", "clips", "reads", "teacher"


def train(model, xs, ys, habit):
    model = copy.deepcopy(model)
    optimizer, seen = torch.optim.SGD(model.parameters(), 0.02, momentum=0.5), []
    for step in range(60):
        x, y = xs[step % 4], ys[step % 4]
        loss = F.cross_entropy(model(x), y)
        if habit == "reads":
            seen.append(loss.item())
        if habit == "teacher":
            with torch.no_grad():
                target = model(xs[0])
            loss = loss + 0.01 * F.mse_loss(model(x), target)
        optimizer.zero_grad()
        loss.backward()
        if habit == "clips":
            nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        with torch.no_grad():
            seen += [model(xs[1]).mean().item() for _ in range(step % 3)]
    return model.state_dict(), torch.tensor(seen)


@contextlib.contextmanager
def switch_threads_every(interval_s):
    before_s = sys.getswitchinterval()
    sys.setswitchinterval(interval_s)
    try:
        yield
    finally:
        sys.setswitchinterval(before_s)


@pytest.mark.wide
@pytest.mark.parametrize(
    "seed", [0, 1, pytest.param(2, marks=pytest.mark.slow), *(pytest.param(seed, marks=EXTRA) for seed in range(3, 30))]
)
def test_threads_learn_what_they_do_alone(seed):
    torch.manual_seed(seed)
    models = [MODELS[torch.randint(len(MODELS), ())]() for _ in range(5)]
    jobs = [(x, torch.randn(4, 32, 32), torch.randint(4, (4, 32)), HABITS[torch.randint(4, ())]) for x in models]
    with use_torch_threads(1):
        expected = [train(*job) for job in jobs]
        with (
            switch_threads_every([1e-6, 1e-4, 5e-3][seed % 3]),
            without_budget() if seed % 2 else contextlib.nullcontext(),
            mh.accelerate(),
            ThreadPoolExecutor(2 + seed % 4 // 2) as pool,
        ):
            others = [pool.submit(train, *job) for job in jobs[1:]]
            actual = [train(*jobs[0]), *(future.result(WAIT_S) for future in others)]
    torch.testing.assert_close(actual, expected)
    assert not interception.followers


@pytest.fixture
def follower():
    with contextlib.closing(Follower()) as follower:
        yield follower


@pytest.fixture
def elsewhere():
    with ThreadPoolExecutor(1) as pool:
        yield lambda function, *args: pool.submit(function, *args).result(WAIT_S)


def test_no_thread_begins_a_step_once_another_has_begun_a_call_of_its_own(follower):
    has_looked, is_suspended, prepare = threading.Event(), threading.Event(), FollowedStep.prepare

    def prepare_slowly(*args):
        has_looked.set()
        assert is_suspended.wait(WAIT_S)
        prepare(*args)

    with mock.patch.object(FollowedStep, "prepare", prepare_slowly), ThreadPoolExecutor(1) as pool:
        beginning = pool.submit(follower.begin)
        assert has_looked.wait(WAIT_S)
        with follower.suspend() as is_free:
            is_suspended.set()
            beginning.result(WAIT_S)
            assert is_free
            assert follower.step is None
    assert not interception.followers


def test_a_thread_that_comes_late_leaves_the_step_of_another_alone(follower, elsewhere):
    model, x = nn.Sequential(nn.Linear(4, 4), nn.Tanh()), torch.ones(2, 4)
    elsewhere(follower.begin)
    step = follower.step
    loss = call_in_step(follower, model, x).sum()
    assert not follower.backward(loss)
    assert follower.step is step
    assert not step.reason
    elsewhere(follower.settle)


def add_gradients(model, x, y, run_backward, rounds=40):
    for _ in range(rounds):
        run_backward(F.cross_entropy(model(x), y))


@pytest.mark.wide
@pytest.mark.parametrize(
    "seed", [0, 2, *(pytest.param(seed, marks=pytest.mark.slow if seed < 5 else EXTRA) for seed in range(3, 18))]
)
def test_threads_that_share_a_model_lose_no_gradient(seed):
    torch.manual_seed(seed)
    model = MODELS[seed % len(MODELS)]()
    passes = torch.autograd.backward, *[lambda loss: loss.backward()] * 2
    jobs = [(torch.randn(32, 32), torch.randint(4, (32,)), run_backward) for run_backward in passes]
    reference = copy.deepcopy(model).double()
    for x, y, run_backward in jobs:
        add_gradients(reference, x.double(), y, run_backward)
    with switch_threads_every([1e-6, 1e-4, 5e-3][seed % 3]), without_budget(), mh.accelerate():
        add_gradients(model, *jobs[1])  # so that there is a program
        model.zero_grad()
        with ThreadPoolExecutor(len(jobs)) as pool:
            list(pool.map(lambda job: add_gradients(model, *job), jobs, timeout=WAIT_S))
    for actual, expected in zip(model.parameters(), reference.parameters(), strict=True):
        # Each of the 120 sums rounds.
        torch.testing.assert_close(actual.grad, expected.grad.float(), rtol=1e-4, atol=1e-4)


@pytest.mark.parametrize("is_shared", [False, True])
def test_a_step_stays_native_during_the_pass_of_another_model_only(is_shared):
    model, other, x = nn.Linear(8, 8), nn.Linear(8, 8), torch.ones(4, 8)
    has_begun, may_end = threading.Event(), threading.Event()
    slow_loss = (model if is_shared else other)(x).sum()
    slow_loss.register_hook(lambda _: (has_begun.set(), may_end.wait(WAIT_S), None)[-1])
    with without_budget(), mh.accelerate(model) as acceleration, ThreadPoolExecutor(1) as pool:
        for _ in range(8):
            model(x).sum().backward()
        before = acceleration.report().native_steps
        slow_pass = pool.submit(slow_loss.backward)
        assert has_begun.wait(WAIT_S)
        model(x).sum().backward()
        may_end.set()
        slow_pass.result(WAIT_S)
        assert before > 0
        assert acceleration.report().native_steps == before + (not is_shared)
    assert torch.equal(model.bias.grad, torch.full([8], 4.0 * (9 + is_shared)))
