"""Workers whose steps are recorded and replayed learn what one plain process learns, however the loss is weighted."""

import functools
import itertools
import sys
from unittest import mock

import pytest
import torch
from torch import nn
from torch.nn import functional as F
from torch.optim import SGD
from torch.optim.optimizer import register_optimizer_step_pre_hook
from torch.utils.checkpoint import checkpoint
from torch.utils.data import DataLoader

from manyhands.engine.patches.optimizer_step import NativeUpdate
from manyhands.engine.tape.follow import stock_calls
from manyhands.engine.tape.replay.steps import TapeReplay
from manyhands.tasks.data.loaders.random_state import seed_all
from tests.engine.tape.programs import needs_library
from tests.scripts.user_loop.running import (
    assert_all_equal,
    on_workers,
    plain,
    samples,
    unexpected,
    warnings_logged,
    weights,
)

pytestmark = needs_library

#: Float32 rounds at 1e-7, and a loop takes ten steps.
TOLERANCE = 2e-6
BATCH, SAMPLES, EPOCHS, STEPS = 13, 60, 2, 10


class Residual(nn.Module):
    def __init__(self):
        super().__init__()
        self.first, self.norm, self.inner, self.last = (
            nn.Linear(8, 12),
            nn.LayerNorm(12),
            nn.Linear(12, 12),
            nn.Linear(12, 4),
        )

    def forward(self, x, skips=False):
        x = self.first(x)
        return self.last(x if skips else x + self.inner(self.norm(x)).tanh())


def masked(model, x, y, **_):
    mask = (x[:, 0] > -0.5).float()
    return (F.cross_entropy(model(x), y, reduction="none") * mask).sum() / mask.sum()


def declared(model, x, y, worker, **_):
    worker.backward(masked(model, x, y), count=(x[:, 0] > -0.5).sum())


def residual_of_equation(model, x, y, **_):
    x = x.clone().requires_grad_()
    u = model(x)[:, 0]
    return (torch.autograd.grad(u, x, torch.ones_like(u), create_graph=True)[0][:, 1] - u).square().mean()


def by_function(model, x, y, **_):
    torch.autograd.backward(F.cross_entropy(model(x), y))


def per_token(model, x, y, step, *, reduce, **_):
    """Sequences have another length in each step, and a share of padding that differs among the workers."""
    places = torch.arange(2 + step * 3 % STEPS)
    labels = y[:, None].where(places <= 2 * y[:, None], -100)
    return reduce(model(x[:, None] * places.cos()[:, None]).transpose(1, 2), labels)


PER_TOKEN = {
    "tokens": F.cross_entropy,
    "all tokens": lambda logits, labels: F.cross_entropy(logits, labels, reduction="none").mean(),
    "masked tokens": lambda logits, labels: (logits.square().sum(1) * (labels > 0)).sum() / (labels > 0).sum(),
    "counted tokens": lambda logits, labels: torch.div(logits.square().sum(), other=labels.numel()),
}
NATIVE = {
    **{name: functools.partial(per_token, reduce=reduce) for name, reduce in PER_TOKEN.items()},
    "mean": lambda model, x, y, **_: F.cross_entropy(model(x), y),
    "sum": lambda model, x, y, **_: F.cross_entropy(model(x), y, reduction="sum") * 0.1,
    "ignored labels": lambda model, x, y, **_: F.cross_entropy(model(x), y, ignore_index=0),
    "by the length": lambda model, x, y, **_: F.cross_entropy(model(x), y, reduction="sum") / len(x),
    "annealed": lambda model, x, y, step, **_: F.cross_entropy(model(x), y) * (1 / (step + 1.5)),
    "unused layers": lambda model, x, y, step, **_: F.cross_entropy(model(x, skips=step % 2), y),
    **{f.__name__: f for f in (masked, declared, residual_of_equation, by_function)},
}
#: Its terms have different weights, which torch applies.
MIXED = {"mixed": lambda model, x, y, **_: F.cross_entropy(out := model(x), y, ignore_index=0) + out.square().mean()}
LOSSES = NATIVE | MIXED


class Wide(nn.Module):
    """Large enough for regions. ``cut`` is one of `CUTS`."""

    def __init__(self, cut):
        super().__init__()
        self.cut = cut
        self.blocks = nn.ModuleList(
            nn.Sequential(*(x for n in sizes for x in (nn.Linear(n, 32), nn.LayerNorm(32), nn.ReLU(inplace=True))))
            for sizes in ([8, 32, 32, 32], [32] * 4)
        )
        self.last = nn.Linear(32, 4)

    def forward(self, x, skips=False):
        x = self.blocks[0](x)
        x = HalvedGradient.apply(x) if self.cut == "function" else x
        x = checkpoint(self.blocks[1], x, use_reentrant=False) if self.cut == "checkpoint" else self.blocks[1](x)
        x = self.last(x)
        if self.cut == "hook":
            (x := x.tanh()).register_hook(lambda gradient: gradient * 0.5)
        return x


class HalvedGradient(torch.autograd.Function):
    @staticmethod
    def forward(ctx, x):
        return torch.from_numpy(x.detach().numpy().copy())

    @staticmethod
    def backward(ctx, gradient):
        return gradient / 2


def accumulated(model, x, y, overwrites=False, **_):
    """Changes its terms in place. If it ``overwrites`` one of their inputs, torch has to compute the last region."""
    shift, out = x[:, :4].clone(), model(x)
    loss = (out + shift).square().mean()
    if overwrites:
        shift.zero_()
    loss += F.cross_entropy(out, y, ignore_index=0)
    seen = loss.detach()
    loss /= 2
    assert str(seen.item()) == str(loss.item())  # NaN on a worker whose labels are all ignored
    return loss + 1e-3 * model.last.weight.square().sum()


def penalized(model, x, y, **_):
    """A masked sum over features that also feed later layers, which a region therefore computes itself."""
    features = model.blocks[0](x) * 2
    out, mask = model.last(model.blocks[1](features)), (x[:, 0] > -0.5).float()
    out.register_hook(lambda gradient: gradient)
    return F.cross_entropy(out, y) + 0.01 * (features.square().sum(1) * mask).sum() / mask.sum()


def dropped(model, x, y, **_):
    """Draws after the last layer, so torch has to repeat the draws of the region."""
    loss = F.cross_entropy(F.dropout(model(x), 0.3), y)
    return loss + 0.1 * (F.dropout(model(-x), 0.5) * torch.rand(4)).square().mean()


CUTS = ("function", "hook", "checkpoint")
DIVIDED = {name: loss for name, loss in LOSSES.items() if name != "residual_of_equation"}
DIVIDED |= {"in place": accumulated, "penalized": penalized}
DIVIDED["overwritten"] = functools.partial(accumulated, overwrites=True)


def train_each(worker, names, cut=""):
    results = {}
    for name in names:
        seed_all(0)
        loader, model = DataLoader(samples(SAMPLES), BATCH), Wide(cut) if cut else Residual()
        optimizer = SGD(model.parameters(), 0.1, momentum=0.5, weight_decay=0.1)
        model, optimizer, loader = worker.prepare(model, optimizer, loader)
        with warnings_logged() as messages:
            for step, (x, y) in enumerate(batch for _ in range(EPOCHS) for batch in loader):
                optimizer.zero_grad()
                if (
                    loss := (LOSSES | DIVIDED | {"dropped": dropped})[name](model, x, y, worker=worker, step=step)
                ) is not None:
                    loss.backward()
                optimizer.step()
        worker.synchronize()
        native = getattr(getattr(worker, "_prepared", None), "native", None)
        results[name] = [weights(model), native and native.follower.statistics.native_steps, unexpected(messages)]
        worker.reset()
    return results


def train_both_ways(name, cut=""):
    """Return the weights of one process, and each worker's weights, native steps and warnings."""
    expected, _, _ = plain(train_each, "float32", names=(name,), cut=cut)[name]
    results = on_workers(train_each, dtype="float32", names=(name,), cut=cut)
    return expected, *zip(*(own[name] for own in results), strict=True)


@pytest.mark.parametrize("name", LOSSES)
def test_workers_equal_one_process(name):
    expected, of_workers, native_steps, messages = train_both_ways(name)
    assert_all_equal(of_workers, expected, TOLERANCE)
    assert messages == ([], [])
    assert name in MIXED or native_steps == (STEPS, STEPS)


def train_stock(worker):
    seed_all(0)
    model = nn.Sequential(nn.Linear(8, 12), nn.Tanh(), nn.Linear(12, 4))
    optimizer = SGD(model.parameters(), 0.1)
    batches = iter(worker.prepare(model, optimizer, DataLoader(samples(SAMPLES), 4))[2])

    def step():
        x, y = next(batches)
        optimizer.zero_grad()
        F.cross_entropy(model(x), y).backward()
        optimizer.step()

    for _ in range(STEPS):
        step()
    called = set()
    sys.setprofile(lambda frame, *_: called.add(frame.f_code))
    try:
        step()
    finally:
        sys.setprofile(None)
    with register_optimizer_step_pre_hook(hook := mock.Mock(return_value=None)):
        step()
    with torch.no_grad(), mock.patch.object(stock_calls, "record_evaluation", return_value=None) as record:
        for _ in range(stock_calls.FIRST_RECORDING):
            model(torch.ones(1, 8))
    worker.reset()
    skipped = nn.Linear.forward, NativeUpdate.zero_grad, NativeUpdate.step, TapeReplay.run_backward
    return weights(model), {
        "python": [f.__qualname__ for f in skipped if f.__code__ in called],
        "calls of the hook": hook.call_count,
        "evaluations that a resume would change": record.call_count,
        "wrappers": sorted(vars(optimizer).keys() & {"step", "zero_grad"}),
    }


def test_workers_take_the_shortcuts_that_keep_hooks_and_resumes():
    of_workers, facts = zip(*on_workers(train_stock, dtype="float32"), strict=True)
    assert_all_equal(of_workers, plain(train_stock, "float32")[0], TOLERANCE)
    expected = {"python": [], "calls of the hook": 1, "evaluations that a resume would change": 0, "wrappers": []}
    assert facts == (expected, expected)


@pytest.mark.wide
@pytest.mark.parametrize(("name", "cut"), list(zip(DIVIDED, itertools.cycle(CUTS))))
def test_workers_with_regions_equal_one_process(cut, name):
    expected, of_workers, native_steps, messages = train_both_ways(name, cut)
    assert_all_equal(of_workers, expected, 5 * TOLERANCE)  # nine layers instead of three
    assert messages == ([], [])
    assert name == "overwritten" or native_steps == (STEPS, STEPS)


@pytest.mark.wide
def test_draws_after_the_last_layer_of_a_region_are_those_of_torch():
    native, eager = (
        on_workers(train_each, 2, {"engine": engine}, dtype="float32", names=("dropped",), cut="function")
        for engine in ("auto", "eager")
    )
    assert_all_equal([results["dropped"][0] for results in native], eager[0]["dropped"][0], 5 * TOLERANCE)
    assert native[0]["dropped"][1] == STEPS


def test_eager_engine_equals_torch_bit_for_bit():
    expected, _, _ = plain(train_each, "float32", names=("mean",))["mean"]
    (results,) = on_workers(train_each, 1, {"engine": "eager"}, dtype="float32", names=("mean",))
    assert torch.equal(results["mean"][0], expected)


@pytest.mark.covering(at_most=1)
@pytest.mark.parametrize(
    "plan",
    [
        {"strategy": "local(every=2)"},
        {"compress": "top_k(ratio=1.0)"},
        *(pytest.param(plan, marks=pytest.mark.slow) for plan in ({"shard": 1}, {"micro_batches": 2})),
        *(pytest.param({"strategy": name}, marks=pytest.mark.slow) for name in ("gossip", "slice_update")),
    ],
    ids=str,
)
def test_other_plans_give_the_same_weights_as_with_torch(plan):
    names = ("ignored labels", "unused layers")
    native, eager = (
        on_workers(train_each, 2, plan | {"engine": e}, dtype="float32", names=names) for e in ("auto", "eager")
    )
    for name in names:
        assert_all_equal([results[name][0] for results in native], eager[0][name][0], TOLERANCE)
        assert native[0][name][1] == STEPS
