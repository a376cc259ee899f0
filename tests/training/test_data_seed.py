"""A data factory draws the same random numbers wherever it is called."""

import random
import re

import numpy as np
import pytest
import torch
from torch.utils.data import TensorDataset, random_split

import manyhands as mh
from manyhands import api
from tests.training.test_loaders import X, Y, model, same, train


def split():
    return tuple(random_split(TensorDataset(X + random.random() + np.random.rand(), Y), [24, 6]))


def split_by_torch():
    return tuple(random_split(TensorDataset(X, Y), [24, 6]))


def split_from(seed):
    torch.manual_seed(seed)
    random.seed(seed)
    np.random.seed(seed)
    return split()


@pytest.mark.parametrize(("transport", "workers"), [("single", 1), ("threads", 3), ("shared", 2)])
def test_all_workers_split_by_the_tasks_seed(transport, workers):
    found = train(split, workers=workers, transport=transport, batch_size=6, epochs=1, seed=3)
    same(found.model, train(split_from(3), batch_size=6, epochs=1, seed=3).model)


def test_launcher_splits_by_the_tasks_seed_and_keeps_the_callers_generators():
    task = mh.Task(model=model(), data=split, seed=3)
    expected = split_from(3)[1].indices
    split_from(4)
    following = torch.rand(()), random.random(), np.random.rand()
    split_from(4)
    assert api.build_model_and_data(task, None)[1].test.items.indices == expected
    assert (torch.rand(()), random.random(), np.random.rand()) == following


@pytest.mark.parametrize("seed", [3, 4])  # between epochs, the seed may change
def test_resumed_run_keeps_its_split(tmp_path, seed):
    for name, data in (("factory", split), ("live", split_from(3))):
        train(data, batch_size=6, epochs=1, seed=3, out=tmp_path / name)
    expected = train(split_from(3), batch_size=6, epochs=2, seed=seed, out=tmp_path / "live", resume=True)
    same(train(split, batch_size=6, epochs=2, seed=seed, out=tmp_path / "factory", resume=True).model, expected.model)


def test_run_without_a_stored_data_seed_keeps_splitting_by_the_callers_generator(tmp_path):
    model()  # `train` seeds the caller's generator in this way
    data = split_by_torch()
    train(data, batch_size=6, epochs=1, seed=3, out=tmp_path)
    plan = tmp_path / "plan.toml"
    plan.write_text(re.sub("data_seed = 3\n", "", plan.read_text()))
    for epochs in (2, 3):
        found = train(split_by_torch, batch_size=6, epochs=epochs, seed=3, out=tmp_path, resume=True)
    same(found.model, train(data, batch_size=6, epochs=3, seed=3).model)
