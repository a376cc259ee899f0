"""Batches that cannot simply be divided by rows train as in one process, or manyhands names the cause."""

import pytest
import torch
from torch import nn
from torch.nn import functional as F
from torch.utils.data import BatchSampler, DataLoader, RandomSampler

from manyhands.errors import BadInput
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


class Attention(nn.MultiheadAttention):
    def forward(self, query):
        return super().forward(query, query, query)


def train_on_sequences(worker, shape, transposes=False, batch_first=False, attends=False):
    model = Attention(2, 1, batch_first=batch_first) if attends else nn.GRU(2, 2, batch_first=batch_first)
    batches = list(torch.randn(2, *shape, 2))
    model, optimizer, batches = worker.prepare(model, torch.optim.SGD(model.parameters(), 0.5), batches)
    with warnings_logged() as messages:
        for x in batches:
            optimizer.zero_grad()
            model(x.transpose(0, 1) if transposes else x)[0].square().mean().backward()
            optimizer.step()
    return weights(model), unexpected(messages)


@pytest.mark.parametrize("options", [{}, {"attends": True}, {"batch_first": True, "transposes": True}])
def test_time_first_batches_are_rejected(options):
    with pytest.raises(BadInput, match=r"time-first batches.*batch_first=.*samples first"):
        on_workers(train_on_sequences, shape=(10, 4), **options)


def test_batches_whose_shape_fits_both_layouts_get_a_warning():
    (_, (message,)), _ = on_workers(train_on_sequences, shape=(8, 4))
    assert "If that dim is time" in message


@pytest.mark.parametrize("options", [{"shape": (10, 4), "transposes": True}, {"shape": (8, 4), "batch_first": True}])
def test_batches_with_the_samples_first_are_exact_and_get_no_warning(options):
    results, messages = zip(*on_workers(train_on_sequences, **options), strict=True)
    assert_all_equal(results, plain(train_on_sequences, **options)[0])
    assert messages == ([], [])


class TwoStreams:
    def __iter__(self):
        return ([k, k + 1, 12 + k, 13 + k] for k in range(0, 12, 2))


SAMPLERS = {
    "batch sampler with roles": lambda: {"batch_sampler": TwoStreams()},
    "sampler with roles": lambda: {"batch_size": 4, "sampler": [n for batch in TwoStreams() for n in batch]},
    "torch's batch sampler": lambda: {"batch_sampler": BatchSampler(RandomSampler(range(24)), 4, False)},
    "own sampler": lambda: {"batch_size": 4, "sampler": torch.randperm(24).tolist()},
}


def train_with_samplers(worker):
    model, result = network(), {}
    model, optimizer = worker.prepare(model, torch.optim.SGD(model.parameters()))
    for name, make_options in SAMPLERS.items():
        torch.manual_seed(0)
        loader = worker.prepare(DataLoader(samples(24), **make_options()))
        worker.coordinator._warned.clear()
        with warnings_logged() as messages:
            for x, y in loader:
                F.cross_entropy(model(x), y).backward()
                optimizer.step()
        result[name] = ["one loader for each role" in message for message in unexpected(messages)]
    return result


def test_only_samplers_whose_rows_may_have_roles_get_one_warning():
    first, second = on_workers(train_with_samplers)
    assert first == {name: [True] * ("roles" in name) for name in SAMPLERS}
    assert not any(second.values())


def train_zipped(worker, sizes):
    model, loaders = network(), [DataLoader(samples(3 * size), size, shuffle=True) for size in sizes]
    model, optimizer, *loaders = worker.prepare(model, torch.optim.SGD(model.parameters(), 0.1), *loaders)
    with warnings_logged() as messages:
        for batches in zip(*loaders, strict=True):
            optimizer.zero_grad()
            outputs = [(model(x) - 1).square().mean() for x, _ in batches]
            (outputs[0] + outputs[1]).backward()
            optimizer.step()
            if worker.size > 1:
                assert tuple(share.total for share in worker.coordinator.loaders.get_training_shares()) == tuple(sizes)
    return weights(model), unexpected(messages)


@pytest.mark.parametrize("sizes", [(7, 1), (1, 7)])
def test_a_zipped_loader_with_batches_of_one_is_exact(sizes):
    results, messages = zip(*on_workers(train_zipped, 3, sizes=sizes), strict=True)
    assert_all_equal(results, plain(train_zipped, sizes=sizes)[0])
    assert messages == ([], [], [])


def test_a_zipped_loader_whose_fillers_count_gets_a_warning():
    messages = on_workers(train_zipped, 3, sizes=(6, 2))[0][1]
    assert any("batches of 2 and 6 samples from two loaders" in message for message in messages)


def count_samples(worker, count, batch_size):
    loader = worker.prepare(DataLoader(torch.ones(count), batch_size))
    with warnings_logged() as messages, torch.no_grad():
        by_batch = sum(worker.sum(len(batch)) for batch in loader)
        assert (by_batch, worker.gather(torch.cat(list(loader))).sum()) == (count, count)
    assert messages == []
    with warnings_logged() as messages, torch.no_grad():
        return worker.sum(sum(map(len, loader))), messages


def test_a_sum_over_a_pass_without_fillers_is_exact():
    assert on_workers(count_samples, count=10, batch_size=4) == [(10, [])] * 2


def test_sum_excludes_a_worker_with_only_fillers_and_warns():
    (total, (message,)), other = on_workers(count_samples, count=5, batch_size=1)
    assert (total, other) == (5, (5, []))
    assert "leaves out the workers that had only copies" in message


def test_a_sum_over_fillers_and_own_samples_gets_a_warning_that_names_gather():
    (_, (message,)), (_, others) = on_workers(count_samples, count=9, batch_size=4)
    assert "worker.gather(values)" in message
    assert others == []
