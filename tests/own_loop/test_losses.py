"""However a loss is written, the workers' gradient is that of the whole batch; where that is a guess, it says so."""

import pytest
import torch
from torch.nn.functional import cross_entropy, kl_div, one_hot

from tests.own_loop.running import assert_all_equal, on_workers, plain, usual, warnings_logged, weights


def each(out, y):
    return cross_entropy(out, y, reduction="none")


def padded(out, y):
    return cross_entropy(out, y, ignore_index=0)


def squares(model):
    return sum(p.square().sum() for p in model.parameters()) / 100


EXACT = {
    "mean of one number": lambda out, y, model: padded(out, y).mean(),
    "with a norm": lambda out, y, model: padded(out, y) + model[0].weight.norm(),
    "with a penalty, divided": lambda out, y, model: (padded(out, y) + squares(model)) / 2,
    "orthogonality": lambda out, y, model: padded(out, y) + (model[2].weight @ model[2].weight.T).abs().sum(),
    "two means": lambda out, y, model: padded(out, y) + out.square().mean(),
    "stacked means": lambda out, y, model: torch.stack([padded(out, y), out.square().mean()]).sum(),
    "mean and sum": lambda out, y, model: (padded(out, y) + 0.05 * out.square().sum()) / 4,
    "sum and penalty": lambda out, y, model: 0.1 * cross_entropy(out, y, reduction="sum") + squares(model),
    "sum over a dim": lambda out, y, model: 0.1 * each(out, y).sum(0),
    "mean over a dim": lambda out, y, model: each(out, y).mean(0),
    "sum of means": lambda out, y, model: (0.5 * out.square().mean(0)).sum(),
    "sums by their length": lambda out, y, model: (each(out, y).sum() + out.square().sum()) / len(y),
    "smoothed and weighted": lambda out, y, model: cross_entropy(out, y, torch.arange(1.0, 5), label_smoothing=0.1),
    "batchmean": lambda out, y, model: kl_div(out.log_softmax(1), one_hot(y, 4).double(), reduction="batchmean"),
}
GUESSED = {
    "is no plain mean or sum": lambda out, y, model: out.square().mean().sqrt(),
    "is a sum divided by 13": lambda out, y, model: each(out, y).sum() / 13,
    "has a sum over samples": lambda out, y, model: each(out, y).sum() * (1 / len(y)),
}


def one_epoch(worker, loss):
    model, optimizer, loader = usual(worker)
    with warnings_logged() as messages:
        for x, y in loader:
            optimizer.zero_grad()
            (EXACT | GUESSED)[loss](model(x), y, model).backward()
            optimizer.step()
    return weights(model), messages


@pytest.mark.parametrize(("loss", "plan"), [*((loss, {}) for loss in EXACT), ("mean and sum", {"shard": 3})])
def test_workers_equal_one_process(loss, plan):
    assert_all_equal([r[0] for r in on_workers(one_epoch, 3, plan, loss=loss)], plain(one_epoch, loss=loss)[0])


@pytest.mark.parametrize(("loss", "reduction"), list(zip(GUESSED, (None, "sum", "mean"), strict=True)))
def test_a_guess_is_logged_and_can_be_corrected(loss, reduction):
    assert loss in on_workers(one_epoch, 3, loss=loss)[0][1][0]
    if reduction:
        results = on_workers(one_epoch, 3, {"reduction": reduction}, loss=loss)
        assert_all_equal([r[0] for r in results], plain(one_epoch, loss=loss)[0])
