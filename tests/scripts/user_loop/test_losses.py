"""However a loss is written, the workers' gradient is that of the whole batch, or a warning says why it may not be."""

import inspect
from types import SimpleNamespace

import pytest
import torch
from hypothesis import HealthCheck, Phase, given, settings
from hypothesis import strategies as st
from torch import nn
from torch.nn import functional as F
from torch.optim import SGD
from torch.utils.data import DataLoader

import manyhands as mh
from manyhands._internal.torch_compat.autograd import saved_value
from manyhands.errors import BadInput
from manyhands.scripts.user_loop.call_sites import find_call_site
from manyhands.scripts.user_loop.losses.reader import LossSite
from manyhands.scripts.user_loop.step.torch_hooks import BackwardCall
from manyhands.tasks.data.loaders.random_state import seed_all
from tests.scripts.user_loop.running import (
    assert_all_equal,
    network,
    on_workers,
    plain,
    samples,
    unexpected,
    warnings_logged,
    weights,
)


def each(out, y):
    return F.cross_entropy(out, y, reduction="none")


def padded(out, y):
    return F.cross_entropy(out, y, ignore_index=0)


def squares(model):
    return sum(p.square().sum() for p in model.parameters()) / 100


def dice(p, y):
    return 1 - ((2 * (p * y).sum(0) + 1) / (p.sum(0) + y.sum(0) + 1)).mean()


def hot(y):
    return F.one_hot(y, 4).double()


class Opaque(torch.autograd.Function):
    @staticmethod
    def forward(ctx, x):
        ctx.shape = x.shape
        return x.sum()

    @staticmethod
    def backward(ctx, grad):
        return grad.expand(ctx.shape)


# Each takes the model's output, the labels, and the rest: model, x, worker.
EXACT = {
    "mean of one number": lambda out, y, **_: padded(out, y).mean(),
    "with a norm": lambda out, y, model, **_: padded(out, y) + model[0].weight.norm(),
    "with a penalty, divided": lambda out, y, model, **_: (padded(out, y) + squares(model)) / 2,
    "orthogonality": lambda out, y, model, **_: padded(out, y) + (model[2].weight @ model[2].weight.T).abs().sum(),
    "penalty with a sigmoid": lambda out, y, model, **_: padded(out, y) + 0.1 * model[0].weight.sigmoid().sum(),
    "weighted penalty": lambda out, y, model, **_: padded(out, y) + (torch.arange(8) * model[0].weight ** 2).sum() / 99,
    "two means": lambda out, y, **_: padded(out, y) + out.square().mean(),
    "stacked means": lambda out, y, **_: torch.stack([padded(out, y), out.square().mean()]).sum(),
    "mean of stacked means": lambda out, y, **_: torch.stack([padded(out, y), padded(2 * out, y)]).mean(),
    "unsqueezed": lambda out, y, **_: padded(out, y).unsqueeze(0).mean(),
    "weighted tasks": lambda out, y, **_: (torch.tensor([1, 0.1]) * torch.stack([padded(out, y), out.mean()])).sum(),
    "tasks by a product": lambda out, y, **_: torch.tensor([1, 0.1]) @ torch.stack([padded(out, y), out.mean()]),
    "learned weights": lambda out, y, model, **_: model[0].bias[0].exp() * padded(out, y) + 0.1 * out.square().sum(),
    "mean and sum": lambda out, y, **_: (padded(out, y) + 0.05 * out.square().sum()) / 7,
    "sum and penalty": lambda out, y, model, **_: 0.1 * F.cross_entropy(out, y, reduction="sum") + squares(model),
    "sum over a dim": lambda out, y, **_: 0.1 * each(out, y).sum(0),
    "mean over a dim": lambda out, y, **_: each(out, y).mean(0),
    "sum of means": lambda out, y, **_: (0.5 * out.square().mean(0)).sum(),
    "mean of sums": lambda out, y, **_: 0.1 * out.square().sum(0).mean(),
    "transposed": lambda out, y, **_: 0.1 * out.T.square().sum(1).mean(),
    "sums by their length": lambda out, y, **_: (each(out, y).sum() + out.square().sum()) / len(y),
    "divided before the sum": lambda out, y, **_: (each(out, y) / len(y)).sum(),
    "sum by its elements": lambda out, y, **_: out.square().sum() / out.numel(),
    "sum by a constant": lambda out, y, **_: each(out, y).sum() / 7,
    "sum by the global count": lambda out, y, worker, **_: each(out, y).sum() / worker.sum(len(y)),
    "masked": lambda out, y, **_: (each(out, y) * (y > 1)).sum() / (y > 1).sum().clamp(min=1),
    "masked with an epsilon": lambda out, y, **_: (each(out, y) * (y > 1)).sum() / ((y > 1).sum() + 1e-4),
    "selected": lambda out, y, **_: each(out, y)[y != 1].sum() / (y != 1).sum().clamp(min=1),
    "weighted mean": lambda out, y, x, **_: (each(out, y) * x[:, 0].exp()).sum() / x[:, 0].exp().sum(),
    "guard for no labels": lambda out, y, **_: padded(out, y * (y == 3)) if (y == 3).any() else out.sum() * 0,
    "optional term": lambda out, y, **_: out.square().mean() + (padded(out, y * (y == 3)) if (y == 3).any() else 0),
    "smoothed and weighted": lambda out, y, **_: F.cross_entropy(out, y, torch.arange(1.0, 5), label_smoothing=0.1),
    "soft labels": lambda out, y, **_: F.cross_entropy(out, hot(y)),
    "batchmean": lambda out, y, **_: F.kl_div(out.log_softmax(1), hot(y), reduction="batchmean"),
    "binary": lambda out, y, **_: F.binary_cross_entropy_with_logits(out, hot(y)),
    "focal": lambda out, y, **_: ((1 - (-each(out, y)).exp()) ** 2 * each(out, y)).mean(),
    "picked": lambda out, y, **_: -out.log_softmax(1)[torch.arange(len(y)), y].mean(),
    "cosine": lambda out, y, **_: 1 - F.cosine_similarity(out, hot(y)).mean(),
    "triplets": lambda out, y, **_: F.triplet_margin_loss(out, out.tanh(), -out),
    "squared norm": lambda out, y, **_: (out.norm() ** 2 + out.norm(1)) / len(y),
    "written by rows": lambda out, y, **_: (
        torch.zeros(len(y), 4).index_add(0, torch.arange(len(y)), out).square().mean()
    ),
    "rows of a table": lambda out, y, model, **_: 0.1 * model[2].weight[torch.cat([y, 3 - y])].sigmoid().sum(),
    "sum by the data set": lambda out, y, **_: each(out, y).sum() / 54,
    "dice of each sample": lambda out, y, **_: dice(out.sigmoid().T, hot(y).T),
    "gathered dice": lambda out, y, **_: dice(mh.gather(out).sigmoid(), mh.gather(hot(y))),
    "gathered sum": lambda out, y, **_: 0.1 * mh.gather(out).square().sum(),
    "gathered pairs": lambda out, y, **_: (out @ mh.gather(out).T).logsumexp(1).mean(),
    "loop over samples": lambda out, y, **_: 0.1 * sum(F.cross_entropy(*pair) for pair in zip(out, y, strict=True)),
    "loop by the length": lambda out, y, **_: sum(out[i].square().mean() for i in range(len(y))) / len(y),
    "stacked loop": lambda out, y, **_: torch.stack([row.square().sum() for row in out]).mean(),
    "loop over inputs": lambda out, y, model, x, **_: sum(model(row[None]).square().mean() for row in x) / len(x),
}
#: Exact as well, but with equal shares the factor might be a constant.
AMBIGUOUS = {
    "mean times the length": lambda out, y, **_: 0.1 * (padded(out, y + 1 - (y == 3).long()) * len(y)),
    "sum times the reciprocal": lambda out, y, **_: each(out, y).sum() * (1 / len(y)),
    "sum by the batch size": lambda out, y, **_: each(out, y).sum() / 18,
}
INEXACT = {
    "nonlinear function": lambda out, y, **_: out.square().mean().sqrt(),
    "nonlinear function of sums": lambda out, y, **_: dice(out.sigmoid(), hot(y)),
    "function of sums over": lambda out, y, **_: (out - out.mean(0)).square().mean(),
    "compares the samples": lambda out, y, **_: F.cross_entropy(out @ out.T, torch.arange(len(y))),
    "samples of a batch with each other": lambda out, y, **_: (out[:, None] - out[None]).square().mean(),
    "applies Var": lambda out, y, **_: out.var(0, correction=0).mean(),
    "applies Topk": lambda out, y, **_: each(out, y).topk(1).values.mean(),
    "by their position": lambda out, y, **_: F.cross_entropy(out[:2], y[:2]),
    "custom function": lambda out, y, **_: Opaque.apply(out),
    "counts nothing": lambda out, y, x, **_: padded(out, y) * x.abs().mean(),
    "are normalized over": lambda out, y, x, **_: (each(out, y) * (x[:, 0] - x[:, 0].mean())).mean(),
    "broadcasts the shapes": lambda out, y, x, **_: (out[:, :1] - x[:, 0]).square().mean(),
    "add up to 1": lambda out, y, x, **_: (each(out, y) * x[:, 0].softmax(0)).sum(),
    "not the batch's": lambda out, y, model, **_: padded(out, y) + model(torch.ones(7, 8)).square().sum(),
}
LOSSES = EXACT | AMBIGUOUS | INEXACT


def train_each(worker, losses, batch, n, backward=None):
    """Train a new model with each loss for an epoch; return its weights and the warnings."""
    results = []
    for loss in losses:
        seed_all(0)
        loader, model = DataLoader(samples(n), batch), network()
        model, optimizer, loader = worker.prepare(model, SGD(model.parameters(), 0.1), loader)
        with warnings_logged() as messages:
            for x, y in loader:
                optimizer.zero_grad()
                value = loss(model(x), y, model=model, x=x, worker=worker)
                value.backward() if backward is None else backward(worker, value, y)
                optimizer.step()
        results.append([weights(model), unexpected(messages)])
        worker.reset()
    return results


def named_losses(worker, names, batch, n):
    return train_each(worker, [LOSSES[name] for name in names], batch, n)


#: Workers, batch size and samples: equal shares, and unequal ones with a last batch that leaves a worker a filler.
SHARES = {"even": (2, 18, 54), "uneven": (3, 13, 54)}


def train_both_ways(name, shares):
    """Return the weights of each worker, those of one process, and the warnings."""
    size, batch, n = SHARES[shares]
    options = {"names": (name,), "batch": batch, "n": n}
    of_workers, messages = zip(*(result for (result,) in on_workers(named_losses, size, **options)), strict=True)
    ((expected, _),) = plain(named_losses, **options)
    return of_workers, expected, messages[0]


@pytest.mark.parametrize("shares", SHARES)
@pytest.mark.parametrize("name", EXACT)
def test_common_losses_equal_one_process_without_a_warning(name, shares):
    results, expected, messages = train_both_ways(name, shares)
    assert_all_equal(results, expected)
    assert messages == []


@pytest.mark.wide
@pytest.mark.parametrize("name", AMBIGUOUS)
def test_unequal_shares_show_whether_a_factor_is_a_count(name):
    results, expected, messages = train_both_ways(name, "uneven")
    assert_all_equal(results, expected)
    assert messages == []
    results, expected, (message,) = train_both_ways(name, "even")
    assert_all_equal(results, expected)
    assert "is taken for" in message


@pytest.mark.parametrize("shares", SHARES)
@pytest.mark.parametrize("cause", INEXACT)
def test_other_losses_get_one_warning_with_line_cause_and_fix(cause, shares):
    results, expected, (message,) = train_both_ways(cause, shares)
    source, first = inspect.getsourcelines(train_each)
    line = first + next(k for k, text in enumerate(source) if "value.backward()" in text)
    assert f"test_losses.py:{line} " in message
    assert cause in message
    assert "worker.backward(loss, count=n)" in message
    assert not torch.allclose(results[0], expected, rtol=0, atol=1e-6)


@pytest.mark.parametrize("plan", [{"shard": 3}, {"shard": 1}])
def test_terms_are_weighted_under_sharding(plan):
    options = {"names": ("mean and sum", "masked"), "batch": 13, "n": 54}
    for k, (expected, _) in enumerate(plain(named_losses, **options)):
        assert_all_equal([r[k][0] for r in on_workers(named_losses, 3, plan, **options)], expected)


def constant_like_the_share(worker):
    return train_each(worker, [lambda out, y, **_: each(out, y).sum() / 9], 18, 50)


def test_constant_mistaken_for_a_count_warns_when_batch_size_changes():
    (message,) = on_workers(constant_like_the_share)[0][0][1]
    assert "has a factor 9 that was taken for a count until now, but is a constant" in message


def count_like_the_data_set(worker):
    def loss(out, y, x, **_):
        weights = torch.where(x[:, 0] == first, 46, 1)  # worker 0 counts 54 in the first batch
        return (each(out, y) * weights).sum() / weights.sum()

    seed_all(0)
    first = samples(54)[0][0][0]
    return train_each(worker, [loss], 18, 54)[0]


def test_a_count_that_equals_the_length_of_the_data_set_stays_a_count():
    results = on_workers(count_like_the_data_set)
    assert_all_equal([r[0] for r in results], plain(count_like_the_data_set)[0])
    assert results[0][1] == []


def read_recorded_loss(worker):
    """Read one graph in many passes, while its saved values change as those of a recorded step do."""
    reader, out = worker.coordinator.losses, network()(torch.randn(5, 8))
    divisor, mask, labels = torch.tensor(3.0), torch.ones(5, 4), torch.tensor([0, 1, 1, 2, 3])
    losses = {"divided": out.square().sum() / divisor, "masked": (out * mask).sum(), "padded": padded(out, labels)}
    changed = {"divided": divisor, "masked": mask, "padded": saved_value(losses["padded"].grad_fn, "total_weight")}
    results = {}
    for name, root in losses.items():
        site = LossSite(find_call_site(), name, visits=3)
        call = BackwardCall((root,), (None,), recorded=SimpleNamespace(sizes=[]))
        first = reader.read(site, call, (5,))
        is_reused = reader.read(site, call, (5,)) is first
        changed[name].data.mul_(2)
        second = reader.read(site, call, (5,))
        fresh = reader.read(site, call._replace(recorded=None), (5,))
        results[name] = [is_reused, repr(second.message) == repr(fresh.message) != repr(first.message)]
    return results


def test_a_recorded_loss_is_read_again_when_its_saved_values_change():
    (result,) = on_workers(read_recorded_loss, 1)
    assert result == {"divided": [True, True], "masked": [False, True], "padded": [True, True]}


def declared(worker):
    def declare(**arguments):
        return lambda worker, loss, y: worker.backward(loss, **arguments)

    def by_labels(worker, loss, y):
        worker.backward(loss, count=(y > 1).sum())

    cases = [
        (lambda out, y, **_: 0.1 * Opaque.apply(out.square()), declare(reduction="sum")),
        (lambda out, y, **_: Opaque.apply(each(out, y)) / len(y), declare(reduction="mean")),
        (lambda out, y, **_: Opaque.apply(each(out, y) * (y > 1)) / max((y > 1).sum(), 1), by_labels),
        (EXACT["masked"], declare()),
        (lambda out, y, **_: 0.1 * each(out, y), lambda worker, losses, y: losses.backward(torch.ones_like(losses))),
        (lambda out, y, **_: [padded(out, y), 0.1 * out.sum()], lambda _, losses, y: torch.autograd.backward(losses)),
    ]
    return [train_each(worker, [loss], 13, 54, backward)[0] for loss, backward in cases]


def test_declared_losses_and_other_calls_of_backward_are_exact():
    results = on_workers(declared, 3)
    for k, (expected, _) in enumerate(plain(declared)):
        assert_all_equal([r[k][0] for r in results], expected)
        assert results[0][k][1] == []


def opaque_sum(worker):
    return train_each(worker, [lambda out, y, **_: 0.1 * Opaque.apply(out.square())], 13, 54)[0]


def test_reduction_argument_of_join_applies_to_all_losses():
    results = on_workers(opaque_sum, 3, {"reduction": "sum"})
    assert_all_equal([r[0] for r in results], plain(opaque_sum)[0])
    assert results[0][1] == []


@pytest.mark.parametrize(
    "arguments", [{"count": -1}, {"count": "many"}, {"reduction": "none"}, {"count": 3, "reduction": "sum"}]
)
def test_backward_rejects_bad_arguments(arguments):
    with mh.join() as worker, pytest.raises(BadInput, match=r"worker\.backward"):
        worker.backward(nn.Linear(1, 1)(torch.ones(1)).sum(), **arguments)


# -- composed losses ---------------------------------------------------------------------------------------------------

VALUES = {
    "entropy": lambda out, y: each(out, y)[:, None],
    "squares": lambda out, y: (out - hot(y)).square(),
    "centered": lambda out, y: (out - out.mean(0)).square(),
}
REDUCTIONS = {
    "mean": lambda v, keep: v.mean(),
    "sum": lambda v, keep: v.sum(),
    "sum, mean": lambda v, keep: v.sum(0).mean(),
    "mean, sum": lambda v, keep: v.mean(0).sum(),
    "rows, mean": lambda v, keep: v.sum(1).mean(),
    "by length": lambda v, keep: v.sum() / len(v),
    "by elements": lambda v, keep: v.sum() / v.numel(),
    "masked mean": lambda v, keep: (v * keep[:, None]).sum() / keep.sum().clamp(min=1),
    "masked sum": lambda v, keep: v.masked_fill(~keep[:, None], 0).sum(),
    "zeros count": lambda v, keep: torch.where(keep[:, None], v, 0).mean(),
    "selected": lambda v, keep: v[keep].mean() if keep.any() else v.sum() * 0,
    "loop": lambda v, keep: sum(row.sum() for row in v),
    "stacked loop": lambda v, keep: torch.stack([row.mean() for row in v]).mean(),
    "root": lambda v, keep: (v.mean() + 1).sqrt(),
    "largest": lambda v, keep: v.max(),
}
FACTORS = {
    "times": lambda loss, n, c: loss * c,
    "divided": lambda loss, n, c: loss / c,
    "times length": lambda loss, n, c: loss * n,
    "by length": lambda loss, n, c: loss / n,
    "reciprocal": lambda loss, n, c: loss * (1 / n),
    "by a multiple": lambda loss, n, c: loss / (2 * n),
}
PENALTIES = {
    "none": lambda model: 0,
    "squares": squares,
    "gates": lambda model: 0.1 * model[0].weight.sigmoid().sum(),
    "norms": lambda model: 0.1 * torch.stack([p.norm() for p in model.parameters()]).mean(),
}
JOINS = {
    "add": sum,
    "stack": lambda terms: torch.stack(terms).mean(),
    "weigh": lambda terms: (torch.linspace(1, 2, len(terms)) * torch.stack(terms)).sum(),
}
FACTOR = st.tuples(st.sampled_from(sorted(FACTORS)), st.sampled_from([0.1, 0.5, 2, 3, 7, 10.0, 100]))
TERM = st.tuples(st.sampled_from(sorted(VALUES)), st.sampled_from(sorted(REDUCTIONS)), st.lists(FACTOR, max_size=2))
RECIPE = st.tuples(
    st.lists(TERM, min_size=1, max_size=3), st.sampled_from(sorted(JOINS)), st.sampled_from(sorted(PENALTIES))
)


def compose(recipe, out, y, model, **_):
    described, join, penalty = recipe
    terms = []
    for values, reduction, factors in described:
        term = REDUCTIONS[reduction](VALUES[values](out, y), y > 0)
        for name, constant in factors:
            term = FACTORS[name](term, len(y), constant)
        terms.append(term)
    return JOINS[join](terms) + PENALTIES[penalty](model)


def composed_gradients(worker, recipes, batch, n):
    """The gradients of each batch, at fixed weights."""
    results = []
    for recipe in recipes:
        seed_all(0)
        loader, model, gradients = DataLoader(samples(n), batch), network(), []
        model, optimizer, loader = worker.prepare(model, SGD(model.parameters(), 0.0), loader)
        with warnings_logged() as messages:
            for x, y in loader:
                optimizer.zero_grad()
                compose(recipe, model(x), y, model).backward()
                gradients += [p.grad.flatten().clone() for p in model.parameters()]
                optimizer.step()
        results.append([torch.cat(gradients), unexpected(messages)])
        worker.reset()
    return results


@pytest.mark.slow
@pytest.mark.parametrize(
    ("size", "batch", "n"),
    [
        (2, 12, 24),
        *(pytest.param(*x, marks=pytest.mark.extra) for x in [(3, 13, 28), (2, 4, 10), (2, 7, 15), (4, 20, 49)]),
    ],
)
@settings(
    max_examples=3, deadline=None, derandomize=True, phases=[Phase.generate], suppress_health_check=list(HealthCheck)
)
@given(recipes=st.lists(RECIPE, min_size=30, max_size=30))
def test_composed_losses_equal_one_process_or_are_warned_about(size, batch, n, recipes):
    results = on_workers(composed_gradients, size, recipes=recipes, batch=batch, n=n)[0]
    expected = plain.__wrapped__(composed_gradients, recipes=recipes, batch=batch, n=n)
    for recipe, (gradients, messages), (right, _) in zip(recipes, results, expected, strict=True):
        assert len(messages) == 1 or torch.allclose(gradients, right, rtol=1e-9, atol=1e-12), recipe
