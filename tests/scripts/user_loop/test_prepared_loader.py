"""A prepared loader behaves as the object that it wraps: its batches, random draws, attributes and methods."""

import copy
import functools
import random
from collections.abc import Iterator, Sized
from itertools import islice

import numpy as np
import pytest
import torch
from hypothesis import Phase, given, settings
from hypothesis import strategies as st
from torch import nn
from torch.utils.data import DataLoader, RandomSampler, TensorDataset, WeightedRandomSampler, default_collate

from manyhands.scripts.user_loop.loading.epochs import LoaderPasses
from tests.scripts.user_loop.running import (
    assert_all_equal,
    on_workers,
    one_step,
    plain,
    usual,
    warnings_logged,
    weights,
)


class Numbers:
    """A data set with a setting."""

    offset = 0

    def __len__(self):
        return 11

    def __getitem__(self, index):
        return torch.tensor(index + self.offset)


class EagerBatches:
    """A batch sampler that draws in ``iter``, from torch's and NumPy's generators."""

    batch_size = 4

    def __iter__(self):
        batches = [batch.tolist() for batch in torch.randperm(11).split(self.batch_size)]
        return (batches[k] for k in np.random.permutation(len(batches)))


def make_generator():
    return torch.Generator().manual_seed(5)


LOADERS = {
    "sequential": lambda: DataLoader(Numbers(), 4),
    "shuffled": lambda: DataLoader(Numbers(), 4, shuffle=True),
    "generator": lambda: DataLoader(Numbers(), 4, shuffle=True, generator=make_generator()),
    "sampler's generator": lambda: DataLoader(
        Numbers(), 4, sampler=RandomSampler(range(11), generator=make_generator())
    ),
    "weighted": lambda: DataLoader(Numbers(), 4, sampler=WeightedRandomSampler(torch.ones(11), 9)),
    "batch sampler": lambda: DataLoader(Numbers(), batch_sampler=EagerBatches()),
}


def negate(samples):
    return -default_collate(samples)


@torch.no_grad()
def iter_without_grad(loader):
    yield from loader


class Script:
    """The operations of a loop; those that read a loader yield its batches."""

    def __init__(self, worker, names):
        self.worker = worker
        self.model = nn.Linear(1, 1)
        self.optimizer = torch.optim.SGD(self.model.parameters())
        self.originals = [LOADERS[name]() for name in names]
        *_, first, second = worker.prepare(self.model, self.optimizer, *self.originals)
        self.loaders = first, second

    def step_on(self, batches):
        for batch in batches:
            self.model(torch.ones(1)).mean().backward()
            self.optimizer.step()
            yield batch

    def train(self, k, _):
        return self.step_on(self.loaders[k])

    def train_without_grad(self, k, _):
        return self.step_on(iter_without_grad(self.loaders[k]))

    def train_zipped(self, *_):
        for pair in self.step_on(zip(*self.loaders, strict=False)):
            yield from pair

    def train_briefly(self, k, _):
        return self.step_on(islice(self.loaders[k], 1))

    def evaluate(self, k, _):
        return iter_without_grad(self.loaders[k])

    def peek(self, k, _):
        return islice(self.loaders[k], 1)

    def seed_torch(self, _, number):
        torch.manual_seed(number)

    def draw(self, _, number):
        torch.rand(number + 1)

    def seed_generator(self, k, number):
        if (generator := getattr(self.loaders[k].sampler, "generator", None)) is not None:
            generator.manual_seed(number)

    def assign_generator(self, k, number):
        self.loaders[k].sampler.generator = torch.Generator().manual_seed(number)

    def assign_collate_fn(self, k, number):
        (self.loaders, self.originals)[number % 2][k].collate_fn = negate if number < 2 else default_collate

    def assign_batch_size(self, k, number):
        self.loaders[k].batch_sampler.batch_size = number + 3

    def assign_offset(self, k, number):
        self.loaders[k].dataset.offset = 100 * number


OPERATIONS = [name for name in vars(Script) if not name.startswith(("_", "step_on"))]


def run_script(worker, names, operations):
    script, result = Script(worker, names), []
    for name, k, number in operations:
        result.append([worker.gather(batch).tolist() for batch in getattr(script, name)(k, number) or ()])
    return result, torch.rand(()).item()


@pytest.mark.parametrize(("size", "examples"), [(1, 12), pytest.param(2, 60, marks=pytest.mark.slow)])
def test_any_sequence_of_operations_gives_the_batches_of_the_plain_loader(size, examples):
    name = st.sampled_from(list(LOADERS))
    operation = st.tuples(st.sampled_from(OPERATIONS), st.integers(0, 1), st.integers(0, 3))

    @settings(max_examples=examples, derandomize=True, deadline=None, phases=[Phase.generate])
    @given(st.tuples(name, name), st.lists(operation, min_size=4, max_size=12).map(tuple))
    def check(names, operations):
        # A sampler that draws in iter() beside one that draws at its first batch is the one order that differs.
        if names.count("batch sampler") == 1:
            operations = tuple(operation for operation in operations if operation[0] != "train_zipped")
        expected, next_number = plain(run_script, names=names, operations=operations)
        results = on_workers(run_script, size, names=names, operations=operations)
        assert [batches for batches, _ in results] == [expected] * size
        assert results[0][1] == next_number

    check()


@pytest.mark.parametrize("strategy", ["synchronous", "local"])
def test_epochs_without_gradients_and_seeded_generators_have_the_plain_order(strategy):
    operations = tuple(op for n in range(3) for op in [("seed_generator", 0, n), ("train_without_grad", 0, 0)])
    options = {"names": ("generator", "sequential"), "operations": (*operations, ("train_without_grad", 0, 0))}
    expected, _ = plain(run_script, **options)
    assert [batches for batches, _ in on_workers(run_script, 2, strategy, **options)] == [expected] * 2


def read_alone(worker):
    """Worker 0 reads both loaders alone before, within and after the epochs."""
    script, epochs = Script(worker, ("shuffled", "generator")), []

    def look():
        for k in (1, 0) if worker.is_main else ():
            list(script.evaluate(k, 0))

    for _ in range(3):
        if worker.is_main:
            list(script.peek(0, 0))
        epochs.append([])
        for batch in script.train(0, 0):
            look()
            epochs[-1] += worker.gather(batch).tolist()
        look()
    return epochs, worker.epoch


@pytest.mark.parametrize("strategy", ["synchronous", "local"])
def test_worker_0_reads_alone_and_each_epoch_still_has_each_sample_once(strategy):
    (epochs, count), other = on_workers(read_alone, 2, strategy)
    assert (epochs, count) == tuple(other)
    assert [sorted(epoch) for epoch in epochs] == [list(range(11))] * 3
    assert (len(set(map(tuple, epochs))), count) == (3, 3)


def evaluate_in_own_order(worker):
    loader = worker.prepare(DataLoader(range(8), 4, sampler=random.Random(worker.rank).sample(range(8), 8)))
    with warnings_logged() as messages:
        worker.sum(sum(map(len, loader)))
    return messages


def test_an_evaluation_in_different_orders_gets_a_warning():
    (message,), others = on_workers(evaluate_in_own_order)
    assert "different orders" in message
    assert others == []


def train_on_features(worker):
    model, optimizer, loader = usual(worker)
    for _ in range(3):
        for x, y in iter_without_grad(loader):
            one_step(model, optimizer, x, y)
    return weights(model)


def train_on_shuffled_list(worker):
    model, optimizer, loader = usual(worker, shuffle=False)
    batches = worker.prepare(list(copy.copy(loader)))
    for _ in range(3):
        random.shuffle(batches)
        for x, y in batches:
            one_step(model, optimizer, x, y)
    return weights(model)


def train_on_generator(worker):
    model, optimizer, loader = usual(worker)
    batches = worker.prepare(batch for _ in range(4) for batch in copy.copy(loader))
    assert isinstance(batches, Iterator)
    assert not isinstance(batches, Sized)
    for _ in range(7):
        one_step(model, optimizer, *next(batches))
    assert iter(batches) is batches
    for x, y in batches:
        one_step(model, optimizer, x, y)
    assert next(batches, None) is None
    return weights(model)


@pytest.mark.parametrize("loop", [train_on_features, train_on_shuffled_list, train_on_generator])
def test_loops_over_wrapped_loaders_equal_one_process(loop):
    assert_all_equal(on_workers(loop), plain(loop))


class Source:
    """A loader that is its own iterator, a context manager and a sequence."""

    def __init__(self):
        self.passes = self.position = 0
        self.is_open = False

    def __enter__(self):
        self.is_open = True
        return self

    def __exit__(self, *_):
        self.is_open = False

    def __iter__(self):
        self.passes += 1
        return self.seek(0)

    def __next__(self):
        if self.position == len(self):
            raise StopIteration
        self.position += 1
        return self[self.position - 1]

    def __len__(self):
        return 3

    def __getitem__(self, index):
        return torch.arange(4) + getattr(self, "stride", 4) * index

    def seek(self, position):
        self.position = position
        return self


class CountingLoader(DataLoader):
    passes = 0

    def __iter__(self):
        self.passes += 1
        return super().__iter__()


def use_protocols(worker):
    def read(batches):
        return [worker.gather(batch).tolist() for batch in batches]

    original = Source()
    source, empty, loader = worker.prepare(original, [], CountingLoader(range(6), 4))
    seen = [isinstance(source, Source), len(source), bool(source), bool(empty), callable(source), source[1].tolist()]
    with source as entered:
        seen += [entered is source, original.is_open, read(entered), read([next(source.seek(1))])]
    source.stride = 10
    seen += [original.is_open, original.stride, read(source)]
    del source.stride
    seen += [hasattr(original, "stride"), read(source), source.passes, vars(source) is vars(original)]
    seen += [read(loader), read(loader), loader.passes, len(iter(loader)), type(copy.copy(loader)) is CountingLoader]
    with pytest.raises(ValueError, match="should not be set"):
        loader.batch_size = 2
    return [*seen, len(type(loader)(range(9), 3))]


def test_protocols_attributes_and_methods_are_those_of_the_original():
    assert on_workers(use_protocols) == [plain(use_protocols)] * 2


def train_with_checkpoint(worker, folder, save_at=None, own_generator=False, has_grad=True):
    generator = make_generator() if own_generator else None
    loader = DataLoader(TensorDataset(torch.arange(11)), 4, shuffle=True, generator=generator)
    model = nn.Linear(1, 1)
    _, optimizer, loader = worker.prepare(model, torch.optim.SGD(model.parameters()), loader)
    worker.load(folder, missing_ok=True)
    batches = []
    for _ in range(worker.epoch, 3):
        for (batch,) in loader if has_grad else iter_without_grad(loader):
            if save_at == -worker.step:  # before the batch's step
                worker.save(folder)
            model(torch.ones(1)).mean().backward()
            optimizer.step()
            batches.append(worker.gather(batch).tolist())
            if save_at == worker.step and worker.step % 3:
                worker.save(folder)
        if save_at == worker.step:
            worker.save(folder)
    return batches


@pytest.mark.covering
@pytest.mark.parametrize(("save_at", "has_grad"), [(4, True), (3, True), (-3, True), (4, False), (3, False)])
@pytest.mark.parametrize("own_generator", [False, True])
def test_a_resume_continues_with_the_same_batches(tmp_path, save_at, own_generator, has_grad):
    train = functools.partial(on_workers, train_with_checkpoint, 1, folder=str(tmp_path), own_generator=own_generator)
    (whole,) = train(save_at=save_at, has_grad=has_grad)
    assert train(has_grad=has_grad) == [whole[abs(save_at) :]]


@pytest.mark.parametrize("own_generator", [False, True])
def test_a_checkpoint_with_the_state_from_before_iter_resumes(tmp_path, monkeypatch, own_generator):
    """Earlier versions stored four keys, and the generators' states from before the loader drew its base seed."""
    plain_open, plain_state, before_iter = LoaderPasses.open, LoaderPasses.state_dict, {}

    def open_pass(passes):
        before_iter.update(passes.order.capture_state())
        return plain_open(passes)

    def get_old_state(passes):
        place = {key: plain_state(passes)[key] for key in ("epoch", "position", "ended")}
        return place | {"order": {key: before_iter[key] for key in ("shared", "own")}}

    train = functools.partial(on_workers, train_with_checkpoint, 1, folder=str(tmp_path), own_generator=own_generator)
    with monkeypatch.context() as patch:
        patch.setattr(LoaderPasses, "open", open_pass)
        patch.setattr(LoaderPasses, "state_dict", get_old_state)
        (whole,) = train(save_at=4)
    assert train() == [whole[4:]]
