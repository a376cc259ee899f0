"""A script is warned if a resume would not continue what it has saved."""

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, Subset, SubsetRandomSampler

import manyhands as mh
from manyhands.user_loop.loading.epochs import LoaderPasses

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
