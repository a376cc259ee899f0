"""User-defined strategies, compressors, models and data sets outside the package work like the built-in ones."""

import sys

import pytest

import manyhands as mh
from manyhands import cli
from manyhands.testing import check_strategy

STRATEGY = '''
"""Every worker's gradient is averaged, and everybody updates everything."""
from dataclasses import dataclass

from manyhands._internal.registry import Reference
from manyhands.parallel.interfaces import Strategy, Traffic, Worker


@dataclass(frozen=True)
class Mean(Strategy):
    name = "mean"
    paper = Reference("Me", "Mine", 2026)
    identical = True
    compress: str = "none"

    def traffic(self, numel, size, itemsize=4):
        return Traffic(2 * (size - 1) * numel * itemsize // size, 2 * (size - 1))

    def exact(self, setting):
        return True

    def start(self, replica, comm):
        return MeanWorker(replica, comm)


class MeanWorker(Worker):
    def step(self, batch):
        loss, count = self.replica.gradients(batch)
        for piece in self.replica.pieces:
            self.comm.all_reduce(piece.grad, weight=count).wait()
            self.replica.apply(piece, 0, piece.flat.numel())
        return loss
'''

COMPRESSOR = '''
"""Two bytes a value, added up by the transport."""
from dataclasses import dataclass

import torch

from manyhands._internal.registry import Reference
from manyhands.communication.compression.compressor import ZERO_COST, Compressor, compute_all_reduce_cost


@dataclass(frozen=True)
class Rounded(Compressor):
    name = "rounded"
    paper = Reference("Me", "Mine", 2026)
    summable = True

    def payload_B(self, layout):
        return 2 * layout.numel

    def cost(self, layout, size):
        return compute_all_reduce_cost("sum", size, self.payload_B(layout)) if size > 1 else ZERO_COST

    def exchange(self, x, out, comm, state):
        payload = x.to(torch.float16)
        sent = payload.clone()
        comm.all_reduce(payload, weight=1.0).wait()
        out.copy_(payload)
        return lambda residual: residual.sub_(sent)
'''

MODEL = '''
"""Two layers."""
from torch import nn


class Net(nn.Sequential):
    def __init__(self, width=8):
        super().__init__(nn.Linear(4, width), nn.Tanh(), nn.Linear(width, 3))
'''

DATA = '''
"""Points in four dimensions, of three classes that a plane can tell apart."""
import torch
from torch.utils.data import Dataset


class Points(Dataset):
    classes = 3

    def __init__(self, samples=48):
        self.x = torch.randn(samples, 4, generator=torch.Generator().manual_seed(0))

    def __len__(self):
        return len(self.x)

    def __getitem__(self, i):
        return self.x[i], int(self.x[i, :3].argmax())
'''

KINDS = {
    "strategy": {"strategy": "my_pkg.strategy:Mean"},
    "compressor": {"strategy": "synchronous(compress='my_pkg.compressor:Rounded')"},
}


@pytest.fixture(autouse=True)
def my_pkg(tmp_path, monkeypatch):
    """Create a user's package with a file for each component."""
    folder = tmp_path / "my_pkg"
    folder.mkdir()
    parts = {"__init__": "", "strategy": STRATEGY, "compressor": COMPRESSOR, "model": MODEL, "data": DATA}
    for name, text in parts.items():
        (folder / f"{name}.py").write_text(text)
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    yield
    for name in [name for name in sys.modules if name.partition(".")[0] == "my_pkg"]:
        del sys.modules[name]


@pytest.fixture
def task():
    """Return a task with the user's model and data set."""
    names = {"model": "my_pkg.model:Net(width=6)", "data": "my_pkg.data:Points(samples=40)"}
    return mh.Task(**names, optimizer="sgd(lr=0.5)", batch_size=8, steps=30)


@pytest.mark.parametrize("plan", KINDS.values(), ids=KINDS)
def test_custom_component_trains(task, plan):
    result = mh.train(task, mh.Plan(**plan, workers=2, transport="shared"), progress=False)
    assert type(result.model).__name__ == "Net"
    assert result.summary.train_loss < 0.6, "chance is 1.1"
    spec = result.summary.strategy
    assert str(mh.Plan(strategy=spec).strategy) == spec, "what is written down reads back"


@pytest.mark.parametrize("plan", KINDS.values(), ids=KINDS)
def test_custom_component_learns_the_same_in_simulation(task, plan):
    simulated = mh.simulate(task, mh.Plan(**plan, workers=2), compute_s=1e-3)
    trained = mh.train(task, mh.Plan(**plan, workers=2, transport="threads", engine="eager"), progress=False)
    assert simulated.summary.sent_B_per_step == trained.summary.sent_B_per_step > 0
    assert simulated.summary.train_loss == pytest.approx(trained.summary.train_loss, rel=1e-5)


@pytest.mark.parametrize("plan", KINDS.values(), ids=KINDS)
def test_custom_component_cost_is_predicted(task, plan):
    prediction = mh.predict(task, mh.Plan(**plan, workers=2), "ethernet_1g", compute="roofline")
    assert prediction.summary.step_s.median > prediction.summary.step_parts_s.communicate > 0


@pytest.mark.parametrize("plan", KINDS.values(), ids=KINDS)
def test_custom_component_guarantees_are_checked(plan):
    row = check_strategy(plan["strategy"], workers=3, on="threads")
    assert row.counted_B == row.declared_B > 0


def test_custom_component_run_resumes_from_the_command_line(task):
    """By the stored plan alone, which names the strategy."""
    mh.train(task, mh.Plan(**KINDS["strategy"], workers=2, transport="threads"), out="run", progress=False)
    assert cli.main(["train", "--resume", "--out", "run", "--steps", "40", "-q"]) == 0
