"""Loops with the structure of other libraries' examples, written anew and small, learn what one process would.

- huggingface/accelerate, in ``examples``: ``nlp_example.py``, ``cv_example.py`` and ``by_feature/local_sgd.py``
- pytorch/torchft: ``train_ddp.py`` and ``train_diloco.py``

They have no dropout, random crops or BatchNorm in training mode, for which equality is not promised. Local SGD and
DiLoCo are compared with one process that trains a copy of the model for each worker.
"""

import copy
import functools
import itertools

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn import functional as F
from torch.nn.utils.rnn import pad_sequence
from torch.optim import SGD, Adam, AdamW, lr_scheduler
from torch.utils.data import DataLoader, DistributedSampler, Subset

from tests.scripts.user_loop.running import (
    assert_all_equal,
    epochs,
    network,
    on_workers,
    one_step,
    plain,
    samples,
    weights,
)

slow = functools.partial(pytest.param, marks=pytest.mark.slow)
SHUFFLES = [(2, True), slow(3, True), (2, False)]


def shuffled(own_generator):
    return {"shuffle": True, "generator": torch.Generator().manual_seed(1) if own_generator else None}


class SentenceClassifier(nn.Module):
    """Takes keyword arguments and computes its own loss, as the models of transformers do."""

    def __init__(self):
        super().__init__()
        self.words, self.head = nn.Embedding(20, 8, padding_idx=0), network()

    def forward(self, tokens, labels):
        x = self.words(tokens)
        scores = self.head(F.scaled_dot_product_attention(x, x, x, tokens[:, None] > 0)[:, 0])
        return {"scores": scores, "loss": F.cross_entropy(scores, labels)}


def padded(rows):
    tokens = pad_sequence(rows, batch_first=True)
    return {"tokens": tokens, "labels": tokens[:, 0] % 4}


def sentences(count, batch_size, **options):
    rows = [torch.randint(1, 20, (2 + i % 7,)) for i in range(count)]
    return DataLoader(rows, batch_size, collate_fn=padded, **options)


def warm_up_and_decay(optimizer, steps):
    return lr_scheduler.LambdaLR(optimizer, lambda step: min((step + 1) / 3, 1 - step / steps))


def predictions_and_labels(worker, model, loader):
    model.eval()
    pairs = []
    for batch in loader:
        with torch.no_grad():
            pairs.append(worker.gather((model(**batch)["scores"].argmax(1), batch["labels"])))
    model.train()
    return pairs


def nlp_example(worker, own_generator):
    """It steps after an epoch's first batch, so the gradients of the last one outlast the evaluation."""
    train, test, model = sentences(41, 8, **shuffled(own_generator)), sentences(15, 7), SentenceClassifier()
    optimizer = AdamW(model.parameters(), 0.01)
    scheduler = warm_up_and_decay(optimizer, 3 * len(train) // 2)
    model, optimizer, train, test, scheduler = worker.prepare(model, optimizer, train, test, scheduler)
    history = []
    for _ in range(3):
        for i, batch in enumerate(train):
            (model(**batch)["loss"] / 2).backward()
            if i % 2 == 0:
                optimizer.step()
                scheduler.step()
                optimizer.zero_grad()
        history += predictions_and_labels(worker, model, test)
    return weights(model), history


@pytest.mark.covering(at_most=1)
@pytest.mark.parametrize(("size", "own_generator"), SHUFFLES)
def test_accelerate_nlp_example_equals_one_process(size, own_generator):
    results = on_workers(nlp_example, size, own_generator=own_generator)
    assert_all_equal(results, plain(nlp_example, own_generator=own_generator))


def cv_example(worker, own_generator):
    """It trains the head of a frozen network, and makes its scheduler after `prepare`."""
    pictures = [{"pixels": torch.rand(3, 4, 4), "kind": i % 4} for i in range(52)]
    order = np.random.default_rng(0).permutation(len(pictures))
    train = DataLoader(Subset(pictures, order[:41]), 10, **shuffled(own_generator))
    test = DataLoader(Subset(pictures, order[41:]), 10)
    body = nn.Sequential(nn.Conv2d(3, 2, 3), nn.BatchNorm2d(2), nn.ReLU(), nn.Flatten())
    model = nn.Sequential(body.requires_grad_(False).eval(), nn.Linear(8, 4))
    model, optimizer, train, test = worker.prepare(model, Adam(model.parameters()), train, test)
    scheduler = lr_scheduler.OneCycleLR(optimizer, 0.03, total_steps=3 * len(train))
    hits = []
    for _ in range(3):
        for batch in train:
            one_step(model, optimizer, 2 * batch["pixels"] - 1, batch["kind"])
            scheduler.step()
        for batch in test:
            with torch.no_grad():
                predicted = model(2 * batch["pixels"] - 1).argmax(1)
            hits.append(worker.gather(predicted) == worker.gather(batch["kind"]))
    return weights(model), hits


@pytest.mark.slow
@pytest.mark.parametrize(("size", "own_generator"), SHUFFLES)
def test_accelerate_cv_example_equals_one_process(size, own_generator):
    results = on_workers(cv_example, size, own_generator=own_generator)
    assert_all_equal(results, plain(cv_example, own_generator=own_generator))


def local_sgd_example(worker):
    """It calls the step after every batch, and leaves accumulating to the library."""
    train, test, model = sentences(48, 4), sentences(15, 7), SentenceClassifier()
    model, optimizer, train, test = worker.prepare(model, AdamW(model.parameters(), 0.01), train, test)
    scheduler = warm_up_and_decay(optimizer, 2 * len(train))
    for _ in range(2):
        for batch in train:
            model(**batch)["loss"].backward()
            optimizer.step()
            scheduler.step()
            optimizer.zero_grad()
        pairs = predictions_and_labels(worker, model, test)
    return weights(model), pairs


def outer_step(centre, copies, optimizer):
    """Update ``centre`` by its distance from the mean of ``copies``, which then start from it."""
    for parameter, *own in zip(*(model.parameters() for model in (centre, *copies)), strict=True):
        parameter.grad = (parameter - torch.stack(own).mean(0)).detach()
    optimizer.step()
    for model in copies:
        model.load_state_dict(centre.state_dict())


def local_sgd_on_two_copies(worker, micro_batches):
    train, test, centre = sentences(48, 4), sentences(15, 7), SentenceClassifier()
    copies = [copy.deepcopy(centre) for _ in range(2)]
    optimizer = AdamW(nn.ModuleList(copies).parameters(), 0.01)  # its state is separate for each parameter
    scheduler = warm_up_and_decay(optimizer, 2 * len(train))
    for i, batch in enumerate(epochs(train, 2), 1):
        for model, tokens, labels in zip(copies, batch["tokens"].chunk(2), batch["labels"].chunk(2), strict=True):
            (model(tokens, labels)["loss"] / micro_batches).backward()
        if i % micro_batches == 0:
            optimizer.step()
            optimizer.zero_grad()
        scheduler.step()
        if i % (4 * micro_batches) == 0:
            outer_step(centre, copies, SGD(centre.parameters(), 1.0))
    return weights(centre), predictions_and_labels(worker, centre, test)


@pytest.mark.covering(at_most=1)
@pytest.mark.filterwarnings("ignore:Detected call of `lr_scheduler.step")  # the reference's scheduler counts batches
@pytest.mark.parametrize("micro_batches", [1, 2])
def test_accelerates_local_sgd_example_equals_copies_that_are_averaged(micro_batches):
    results = on_workers(local_sgd_example, 2, {"strategy": "local(every=4)", "micro_batches": micro_batches})
    assert_all_equal(results, plain(local_sgd_on_two_copies, micro_batches=micro_batches))


class WithTable(nn.Module):
    """Uses one row of a table in place, without calling its module, as torchft's models do."""

    def __init__(self):
        super().__init__()
        self.layers, self.table = network(), nn.Embedding(30, 4)

    def forward(self, x):
        return self.layers(x).add_(self.table.weight[0])


def ddp_example(worker):
    """Its sampler has divided the data already, and it stops in the middle of an epoch."""
    data, model = samples(54), WithTable()
    sampler = DistributedSampler(data, worker.size, worker.rank)
    loader = DataLoader(data, 12 // worker.size, sampler=sampler)
    model, optimizer, loader = worker.prepare(model, AdamW(model.parameters()), loader)
    epoch, steps = 0, itertools.count(1)
    while True:
        sampler.set_epoch(epoch)
        for x, y in loader:
            one_step(model, optimizer, x, y)
            if next(steps) == 17:
                return weights(model)
        epoch += 1


@pytest.mark.parametrize("size", [2, slow(3)])
def test_torchfts_ddp_example_equals_one_process_with_the_joined_batch(size):
    assert_all_equal(on_workers(ddp_example, size), plain(ddp_example))


def diloco_example(worker):
    """It looks at a batch first and counts steps; its epochs end between two outer steps."""
    loader, model = DataLoader(samples(48), 12, shuffle=True), WithTable()
    next(iter(loader))
    model, optimizer, loader = worker.prepare(model, AdamW(model.parameters(), 0.01), loader)
    while True:
        for x, y in loader:
            one_step(model, optimizer, x, y)
            if worker.step == 15:
                return weights(model)


def diloco_on_two_copies(_):
    loader, centre = DataLoader(samples(48), 12, shuffle=True), WithTable()
    next(iter(loader))
    copies = [copy.deepcopy(centre) for _ in range(2)]
    inner = [AdamW(model.parameters(), 0.01) for model in copies]
    outer = SGD(centre.parameters(), 0.7, momentum=0.9, nesterov=True)
    for step, (x, y) in enumerate(itertools.islice(epochs(loader, 4), 15), 1):
        for arguments in zip(copies, inner, x.chunk(2), y.chunk(2), strict=True):
            one_step(*arguments)
        if step % 5 == 0:
            outer_step(centre, copies, outer)
    return weights(centre)


def test_torchfts_diloco_example_equals_copies_with_an_outer_optimizer():
    assert_all_equal(on_workers(diloco_example, 2, "diloco(inner=5)"), plain(diloco_on_two_copies))
