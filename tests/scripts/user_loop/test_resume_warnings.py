"""A script is warned if a resume would not continue what it has saved."""

from itertools import islice

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, RandomSampler, Subset, SubsetRandomSampler, TensorDataset

import manyhands as mh
from manyhands.scripts.user_loop.loading.epochs import LoaderPasses

DATA = torch.arange(16.0).view(8, 2)


def prepare_training(worker, loader):
    """Return the prepared loader, and a function that trains on batches and returns their number."""
    model = nn.Linear(2, 1)
    model, optimizer, loader = worker.prepare(model, torch.optim.SGD(model.parameters(), lr=0.1), loader)

    def train(batches):
        before = worker.step
        for x in batches:
            optimizer.zero_grad()
            model(x).mean().backward()
            optimizer.step()
        return worker.step - before

    return loader, train


def resume_for_an_epoch(folder, loader):
    with mh.join(engine="eager") as worker:
        loader, train = prepare_training(worker, loader)
        worker.load(folder, missing_ok=True)
        train(loader)
        worker.save(folder)


SPLITS = {
    "subset": lambda indices: DataLoader(Subset(DATA, indices), 2),
    "nested": lambda indices: DataLoader(Subset(Subset(DATA, torch.tensor(indices)), range(4)), 2),
    "rows": lambda indices: DataLoader(DATA[indices], 2),
    "images": lambda indices: DataLoader(
        TensorDataset(DATA.view(8, 1, 1, 2)[indices], torch.ones(4)), 2, collate_fn=lambda rows: rows[0][0]
    ),
    "sampler": lambda indices: DataLoader(DATA, 2, sampler=SubsetRandomSampler(indices)),
}


@pytest.mark.parametrize("split", SPLITS.values(), ids=SPLITS)
@pytest.mark.parametrize(("indices", "warnings"), [([0, 1, 2, 3], 0), ([3, 1, 2, 0], 0), ([0, 1, 2, 7], 1)])
def test_load_warns_of_another_split(tmp_path, caplog, split, indices, warnings):
    resume_for_an_epoch(tmp_path, split([0, 1, 2, 3]))
    resume_for_an_epoch(tmp_path, split(indices))
    assert ["another subset of the data" in message for message in caplog.messages] == [True] * warnings


def test_checkpoint_without_a_record_of_its_split_loads_silently(tmp_path, caplog, monkeypatch):
    state_dict = LoaderPasses.state_dict
    with monkeypatch.context() as patch:
        patch.setattr(LoaderPasses, "state_dict", lambda p: {k: v for k, v in state_dict(p).items() if k != "subset"})
        resume_for_an_epoch(tmp_path, SPLITS["subset"]([0, 1]))
    resume_for_an_epoch(tmp_path, SPLITS["subset"]([2, 3]))
    assert caplog.messages == []


@pytest.mark.parametrize(
    ("calls", "warnings"),
    [
        ("part save part save part save", 1),
        ("next save whole", 1),
        ("part save", 0),  # as after Ctrl-C
        ("part save look", 0),
        ("part save load whole whole", 0),
        ("part part whole save whole", 0),
        ("next save rest whole", 0),
        ("next next next next save whole", 0),
    ],
)
def test_epoch_that_is_saved_where_the_loop_leaves_it_warns_once(tmp_path, caplog, calls, warnings):
    with mh.join(engine="eager") as worker:
        loader, train = prepare_training(worker, DataLoader(DATA, 2))
        held = iter(loader) if "next" in calls else None
        actions = {
            "part": lambda: train(islice(loader, 2)),
            "whole": lambda: train(loader),
            "next": lambda: train([next(held)]),
            "rest": lambda: train(held),
            "look": lambda: list(loader),
            "save": lambda: worker.save(tmp_path),
            "load": lambda: worker.load(tmp_path),
        }
        for name in calls.split():
            actions[name]()
    assert ["RandomSampler(data, num_samples=" in message for message in caplog.messages] == [True] * warnings


@pytest.mark.parametrize(("samples", "epoch", "steps"), [(8, 0, 2), (4, 1, 2)], ids=["interrupted", "as advised"])
def test_epoch_is_over_after_a_resume_only_if_the_loader_has_ended(tmp_path, caplog, samples, epoch, steps):
    with mh.join(engine="eager") as worker:
        loader, train = prepare_training(worker, DataLoader(DATA, 2, sampler=RandomSampler(DATA, num_samples=samples)))
        train(islice(loader, 2))
        worker.save(tmp_path)
        worker.load(tmp_path)
        assert (worker.epoch, train(loader)) == (epoch, steps)
    assert caplog.messages == []


@pytest.mark.parametrize("loaded", [("own", "interrupted"), ("interrupted", "own")])
@pytest.mark.parametrize("saved", [("own", "interrupted"), ("interrupted", "own")])
def test_of_its_own_checkpoint_and_that_of_ctrl_c_a_script_keeps_the_later(tmp_path, saved, loaded):
    with mh.join(engine="eager") as worker:
        loader, train = prepare_training(worker, DataLoader(DATA, 2))
        for name in saved:
            train(loader)
            worker.save(tmp_path / name)
    with mh.join(engine="eager") as worker:
        prepare_training(worker, DataLoader(DATA, 2))
        for name in loaded:
            worker.load(tmp_path / name)
        assert (worker.step, worker.epoch) == (8, 2)
