"""However batches are made and split, batch normalization never gets a single sample of a larger batch."""

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, IterableDataset, TensorDataset

import manyhands as mh

#: In batches of 8, the last has three samples.
ROWS = TensorDataset(torch.randn(11, 4, generator=torch.Generator().manual_seed(0)), torch.arange(11) % 3)


class Streamed(IterableDataset):
    def __iter__(self):
        return (ROWS[i] for i in range(len(ROWS)))


def normalising():
    return nn.Sequential(nn.Linear(4, 6), nn.BatchNorm1d(6), nn.ReLU(), nn.Linear(6, 3))


@pytest.mark.parametrize(
    ("data", "plan", "passes"),
    [
        (DataLoader(ROWS, 8), {"workers": 2}, 2),
        (Streamed(), {"workers": 2}, 2),
        (ROWS, {"workers": 2, "micro_batches": 2}, 2 + 1),
        (ROWS, {"workers": 1, "micro_batches": 3}, 3 + 1),
        (DataLoader(ROWS, 8), {"workers": 2, "micro_batches": 2, "shares": "3,1"}, 2 + 1),
    ],
    ids=["loader", "stream", "micro-batches", "one worker", "shares"],
)
def test_short_last_batch_uses_fewer_workers_and_micro_batches(data, plan, passes):
    task = mh.Task(normalising, data, batch_size=8, epochs=1)
    result = mh.train(task, mh.Plan(**{"transport": "threads", "engine": "eager"} | plan), progress=False)
    assert int(result.state["1.num_batches_tracked"]) == passes


@pytest.mark.parametrize("make", [lambda rows: rows, lambda rows: DataLoader(rows, 3)], ids=["rows", "loader"])
def test_unsplit_batch_keeps_its_full_weight(make):
    """Three samples make one pass on one worker. The idle worker and the unused pass must not dilute its gradient."""

    def parameters(**plan):
        task = mh.Task(normalising, make(TensorDataset(*ROWS[:3])), batch_size=3, steps=3)
        return list(
            mh.train(task, mh.Plan(transport="threads", engine="eager", **plan), progress=False).model.parameters()
        )

    torch.testing.assert_close(parameters(workers=2, micro_batches=2), parameters(workers=1))


def test_a_simulation_divides_as_training_does():
    task, plan = (
        mh.Task(normalising, ROWS, batch_size=8, epochs=2),
        {"workers": 2, "micro_batches": 2, "engine": "eager"},
    )
    trained = mh.train(task, mh.Plan(transport="threads", **plan), progress=False)
    simulated = mh.simulate(task, mh.Plan(**plan))
    assert simulated.summary.train_loss == pytest.approx(trained.summary.train_loss)
