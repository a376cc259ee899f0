"""A run resumes on its own data, however that is rounded or augmented, and on no other."""

import random
import re
import sys

import pytest
import torch
from torch.utils.data import DataLoader, Dataset, TensorDataset

import manyhands as mh
from manyhands.errors import BadInput
from manyhands.tasks import data
from manyhands.training.checkpoints.data_checksums import compute_checksums

in_child = pytest.mark.skipif(sys.platform != "linux", reason="other systems compare only tensors in memory")


class Items(Dataset):
    def __init__(self, x, y, augment=torch.clone):
        self.x, self.y, self.augment, self.reads = x, y, augment, 0

    def __len__(self):
        return len(self.x)

    def __getitem__(self, index):
        self.reads += 1
        return self.augment(self.x[index]), self.y[index]


def draw(seed):
    generator = torch.Generator().manual_seed(seed)
    return torch.randn(40, 3, generator=generator), torch.randint(2, (40,), generator=generator)


def train(out, samples, epochs):
    task = mh.Task(model=torch.nn.Linear(3, 2), data=samples, batch_size=20, epochs=epochs)
    plan = mh.Plan(workers=1, engine="eager")
    return mh.train(task, plan, out=out, resume=epochs > 1, progress=False, log="none").summary.steps


@pytest.mark.parametrize(
    "wrap",
    [
        pytest.param(lambda x, y: (x, y), id="tensors"),
        pytest.param(lambda x, y: DataLoader(TensorDataset(x, y), 20, shuffle=True), id="loader"),
        pytest.param(Items, id="items", marks=in_child),
    ],
)
def test_other_samples_are_rejected_and_rounded_ones_are_not(tmp_path, wrap):
    x, y = draw(0)
    train(tmp_path, wrap(x, y), 1)
    plan = (tmp_path / "plan.toml").read_text()
    for other in (draw(1)[0], y), (x, 1 - y), (x.flip(0), y.flip(0)):
        with pytest.raises(BadInput, match="another data set of the same size"):
            train(tmp_path, wrap(*other), 2)
    assert (tmp_path / "plan.toml").read_text() == plan
    assert train(tmp_path, wrap(x.nextafter(x + 1), y), 2) == 4


@in_child
@pytest.mark.parametrize("generator", [random, random.SystemRandom()], ids=["global", "own"])
def test_augmented_inputs_do_not_count_but_their_labels_do(tmp_path, generator):
    x, y = draw(0)
    train(tmp_path, Items(x, y, lambda row: row + generator.random()), 1)
    assert train(tmp_path, Items(x, y, lambda row: row * generator.random()), 2) == 4
    with pytest.raises(BadInput, match="another data set of the same size"):
        train(tmp_path, Items(x, 1 - y, lambda row: row + generator.random()), 3)


def test_a_run_without_checksums_resumes_and_gets_them(tmp_path):
    train(tmp_path, draw(0), 1)
    plan = tmp_path / "plan.toml"
    plan.write_text(re.sub(r"(?s)\[machine\.data_checksums].*?\n\n", "", plan.read_text()))
    assert train(tmp_path, draw(1), 2) == 4
    with pytest.raises(BadInput, match="another data set of the same size"):
        train(tmp_path, draw(0), 3)


@in_child
def test_the_checksums_leave_no_trace_in_the_data_set_or_the_generator():
    splits = data.load(items := Items(*draw(0), lambda row: row + torch.rand(())))
    reads, state = items.reads, torch.get_rng_state()
    assert len(compute_checksums(splits)) == 1
    assert items.reads == reads
    assert torch.equal(torch.get_rng_state(), state)
