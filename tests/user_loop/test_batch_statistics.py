"""A loss that depends on a statistic of one worker's samples gets a warning, and one that does not gets none."""

import pytest
import torch
from torch.nn import functional as F

from manyhands._internal.torch_compat import function_mode_count
from manyhands._internal.torch_patches import list_patched
from tests.user_loop.running import assert_all_equal, on_workers, plain, usual, warnings_logged, weights


def log_statistics(model, x, y, whole):
    outputs = model(x)
    (outputs.argmax(1) == y).float().mean().item(), x.std().item()
    return F.cross_entropy(outputs, y)


def weigh_positives(model, x, y, whole):
    weight = (whole(y) > 1).sum() / (1 + (whole(y) < 2).sum())
    return F.binary_cross_entropy_with_logits(model(x)[:, 0], (y < 2).to(x), pos_weight=weight)


def keep_hard_samples(model, x, y, whole):
    losses = F.cross_entropy(model(x), y, reduction="none")
    return (losses * (losses > whole(losses.detach()).quantile(0.3))).mean()


#: By the function that the warning names.
LOCAL = {
    "bincount": lambda m, x, y, whole: F.cross_entropy(m(x), y, 1 / (1 + whole(y).bincount(minlength=4).to(x))),
    "mean": lambda m, x, y, whole: F.cross_entropy(m(x - whole(x).mean(0)), y),
    "std": lambda m, x, y, whole: F.mse_loss(m(x)[:, 0], x[:, 1] / torch.std(whole(x)[:, 1])),
    "median": lambda m, x, y, whole: F.cross_entropy(m(x), (x[:, 0] > whole(x)[:, 0].median()).long()),
    "max": lambda m, x, y, whole: F.cross_entropy(m(x / whole(x).abs().max()), y),
    "sum": weigh_positives,
    "quantile": keep_hard_samples,
}
EXACT = {
    "logged": log_statistics,
    "by sample": lambda m, x, y, _: F.cross_entropy(m((x - x.mean(-1, True)) / x.norm(dim=1)[:, None]), y),
    "loop": lambda m, x, y, _: F.cross_entropy(m(torch.stack([row / row.std() for row in x])), y),
    "count": lambda m, x, y, _: (F.cross_entropy(m(x), y, reduction="none") * (y > 0)).sum() / (y > 0).sum(),
    "elementwise": lambda m, x, y, _: F.cross_entropy(m(torch.max(x, -x)), y),
}


def train(worker, name, gathers=False):
    model, optimizer, loader = usual(worker, n=26)
    with warnings_logged() as messages:
        for x, y in loader:
            optimizer.zero_grad()
            (LOCAL | EXACT)[name](model, x, y, worker.gather if gathers else lambda x: x).backward()
            assert not function_mode_count()
            assert "Module.__call__" not in list_patched()
            optimizer.step()
    return weights(model), [message for message in messages if "the loss depends on" in message]


@pytest.mark.parametrize("dtype", ["float32", "float64"])  # on the native engine, and in torch
@pytest.mark.parametrize("name", LOCAL)
def test_statistic_of_a_workers_own_samples_is_named_once(name, dtype):
    (_, (message,)), (_, others) = on_workers(train, name=name, dtype=dtype)
    assert f"{name}() in test_batch_statistics.py:" in message
    assert others == []


@pytest.mark.parametrize("name", [*LOCAL, *EXACT])
def test_gathered_statistics_and_other_reductions_are_exact_and_get_no_warning(name):
    results, messages = zip(*on_workers(train, name=name, gathers=True), strict=True)
    assert messages == ([], [])
    assert_all_equal(results, plain(train, name=name)[0])


def look_at_a_batch(worker):
    _, _, loader = usual(worker)
    next(iter(loader))
    return function_mode_count(), "Module.__call__" in list_patched()


def test_nothing_is_watched_after_a_pass_without_training():
    assert [tuple(result) for result in on_workers(look_at_a_batch)] == [(0, False)] * 2


def count_by_gathering(worker):
    _, _, loader = usual(worker)
    return int(sum(worker.gather(y >= 0).sum() for _, y in loader))


def test_gathering_each_batch_counts_a_single_last_sample_once():
    assert list(on_workers(count_by_gathering)) == [53, 53]
