"""A prepared loader yields each worker's part of the batches that it would yield to one process."""

import multiprocessing
import random

import numpy as np
import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from torch import nn
from torch.utils.data import (
    BatchSampler,
    DataLoader,
    Dataset,
    DistributedSampler,
    IterableDataset,
    RandomSampler,
    SubsetRandomSampler,
    TensorDataset,
    random_split,
)

from manyhands.errors import BadInput, OutOfStep
from manyhands.scripts.user_loop.loading.batch_tracker import Divider
from tests.scripts.user_loop.running import on_workers, one_step, plain, usual

NUMBERS = torch.arange(23)


@given(st.integers(1, 60), st.integers(1, 9), st.integers(1, 2))
def test_each_sample_counts_once_and_no_worker_has_too_few(total, workers, fewest):
    shares = [Divider(rank, workers, fewest).share(total) for rank in range(workers)]
    assert [i for s in shares for i in range(s.lo, s.lo + s.own)] == list(range(total))
    assert all(min(fewest, total) <= s.hi - s.lo and s.hi <= total for s in shares)


class Buckets:
    """A batch sampler that draws from Python's and NumPy's generators."""

    def __iter__(self):
        batches = [part.tolist() for part in np.split(np.random.permutation(23), [1, 8, 12])]
        random.shuffle(batches)
        return iter(batches)


class Shuffled(IterableDataset):
    def __iter__(self):
        return iter(random.sample(range(23), 23))


class Subclass(DataLoader):
    def __iter__(self):
        return (batch + 100 for batch in super().__iter__())


LOADERS = {
    "shuffled": lambda: DataLoader(NUMBERS, 7, shuffle=True),
    "tensors": lambda: DataLoader(TensorDataset(NUMBERS, NUMBERS), 7, shuffle=True, drop_last=True),
    "from the end": lambda: DataLoader(TensorDataset(NUMBERS), 7, sampler=range(-9, 5)),
    "generator": lambda: DataLoader(NUMBERS, 7, shuffle=True, generator=torch.Generator().manual_seed(3)),
    "subset": lambda: DataLoader(NUMBERS, 4, sampler=SubsetRandomSampler(range(0, 23, 2))),
    "batch sampler": lambda: DataLoader(NUMBERS, batch_sampler=Buckets(), collate_fn=torch.stack),
    "whole batches": lambda: DataLoader(NUMBERS, None, sampler=BatchSampler(RandomSampler(NUMBERS), 7, False)),
    "processes": lambda: DataLoader(NUMBERS, 7, shuffle=True, num_workers=1, persistent_workers=True),
    "stream": lambda: DataLoader(Shuffled(), 7),
    "stream in a process": lambda: DataLoader(Shuffled(), 7, num_workers=1),
    "list": lambda: list(NUMBERS.split(7)),
    "subclass": lambda: Subclass(NUMBERS, 7, shuffle=True),
}


def train_on(worker, loader, passes=3):
    """Each pass as a list of batches, with a step on every batch."""
    multiprocessing.current_process().daemon = False  # as under `manyhands run`
    multiprocessing.set_start_method("fork", force=True)
    model = nn.Linear(1, 1)
    _, optimizer, loader = worker.prepare(model, torch.optim.SGD(model.parameters()), loader)
    result = []
    for _ in range(passes):
        result.append([])
        for batch in loader:
            model(torch.ones(1)).mean().backward()
            optimizer.step()
            result[-1].append(worker.gather(batch[0] if isinstance(batch, list) else batch).tolist())
    return result


def batches_of(worker, name):
    return train_on(worker, LOADERS[name]())


@pytest.mark.covering(at_most=4)
@pytest.mark.parametrize("name", LOADERS)
def test_worker_shares_add_up_to_the_single_process_batches(name):
    assert on_workers(batches_of, 3, name=name) == [plain(batches_of, name=name)] * 3


def distributed_sampler(worker):
    return train_on(worker, DataLoader(range(24), 4, sampler=DistributedSampler(range(24), worker.size, worker.rank)))


def test_a_distributed_sampler_is_not_divided_again_and_reshuffles_by_itself():
    first, second, _ = on_workers(distributed_sampler)[0]
    assert first != second
    assert [len(batch) for batch in first] == [8, 8, 8]
    assert sorted(n for batch in second for n in batch) == list(range(24))


class Noise(Dataset):
    def __len__(self):
        return 4

    def __getitem__(self, _):
        return torch.tensor([torch.rand(()), random.random(), np.random.rand()])


def augmented(worker, processes):
    return train_on(worker, DataLoader(Noise(), 4, num_workers=processes), passes=2)


@pytest.mark.parametrize("processes", [0, 1])
def test_workers_and_epochs_augment_differently(processes):
    assert len(torch.tensor(on_workers(augmented, processes=processes)[0]).unique()) == 2 * 4 * 3


def own_generator(worker):
    return train_on(worker, DataLoader(NUMBERS, 7, sampler=random.Random(worker.rank).sample(range(23), 23)))


def test_a_sampler_that_differs_between_workers_is_found():
    with pytest.raises(OutOfStep, match=r"different orders.*fixed seed"):
        on_workers(own_generator)


def peek_into_loader(worker):
    original = LOADERS["generator"]()
    loader = worker.prepare(original)
    assert isinstance(loader, DataLoader)
    assert (len(loader), loader.batch_size, loader.sampler) == (4, 7, original.sampler)
    if worker.is_main:
        next(iter(loader))
    return train_on(worker, loader)


def test_prepared_loader_mimics_the_original_and_allows_peeking():
    assert on_workers(peek_into_loader) == [plain(peek_into_loader)] * 2


def zipped_and_sampled(worker):
    model, optimizer, _ = usual(worker)
    first, second, test = worker.prepare(*(DataLoader(NUMBERS, 23, shuffle=True) for _ in range(3)))
    orders = []
    for _ in range(3):
        for a, b in zip(first, second, strict=True):
            one_step(model, optimizer, torch.ones(len(a), 8), a % 4)
            orders += worker.gather((a, b))
        with torch.no_grad():
            orders.append(worker.gather(next(iter(test))))
    return torch.stack(orders)


def test_zipped_loaders_and_test_set_samples_get_distinct_orders():
    orders, _ = on_workers(zipped_and_sampled)
    assert len(orders.unique(dim=0)) == 9
    assert (orders.sort().values == NUMBERS).all()


def count_epochs(worker):
    counted = []
    for _ in ("first fold", "second fold"):
        torch.manual_seed(0)  # or each worker would draw other data for the second fold
        model, optimizer, loader = usual(worker)
        for _ in range(worker.epoch, 2):
            for _, batch in zip(range(len(loader)), loader, strict=False):
                one_step(model, optimizer, *batch)
                with torch.no_grad():
                    list(loader)
            counted.append(worker.epoch)
    return counted


def test_epochs_are_the_passes_that_the_current_model_has_trained_on():
    assert on_workers(count_epochs) == [[1, 2, 1, 2]] * 2


def split_after_prepare(worker):
    usual(worker)
    worker.prepare(DataLoader(random_split(NUMBERS, [20, 3])[0]))


def test_a_split_that_differs_between_workers_is_rejected():
    with pytest.raises(BadInput, match=r"(?s)loader, subset: .*Random numbers.*with a seeded generator"):
        on_workers(split_after_prepare)


def test_a_batch_whose_first_dim_is_not_the_samples_is_rejected():
    with pytest.raises(BadInput, match=r"\[4, 10\] rows"):
        Divider(0, 2).rows((torch.zeros(10, 4), torch.zeros(4)))
