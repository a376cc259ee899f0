"""Whatever looks into a model leaves it, its loss and the random generators as they were."""

import pytest
import torch
from torch import nn

import manyhands as mh
from manyhands.api.tasks.metric_checks import probe_metrics
from manyhands.engine.operators.common.layer_calls import record_layer_calls
from manyhands.parallel.partitions.pipeline.splitting.replay_layout import ReplayPlanner
from manyhands.parallel.partitions.pipeline.splitting.sequential import find_split_points
from manyhands.parallel.partitions.sharded.units import find_shard_units
from manyhands.parallel.partitions.tensor.planner import plan_tensor_partition
from manyhands.planning.prediction.analytic.operations import trace_step
from manyhands.planning.prediction.auto.engine_choice import find_engine_problem
from manyhands.planning.prediction.memory.liveness import trace_passes
from manyhands.tasks import data
from tests.scripts.user_loop.running import on_workers
from tests.stateful import Stateful, StatefulLoss, build_stateful_model, take_snapshot

X = torch.arange(32) % 8
ALONE = mh.Plan(workers=1, engine="eager")
ENTRY_POINTS = {
    "predict": lambda task: mh.predict(task, ALONE),
    "search": lambda task: mh.search(task, "dgx_a100", workers=[1], seconds=1),
    "simulate": lambda task: mh.simulate(task, mh.Plan(workers=2), compute_s=0.001, update_s=0.001),
    "scale": lambda task: mh.scale(task, workers=[1, 2], compute_s=0.001, update_s=0.001),
    "outline": lambda task: mh.api.outline_plan(task, mh.Plan(mesh="pipeline=2", micro_batches=2, transport="threads")),
    "operations": lambda task: trace_step(task.model, X, X, task.loss),
    "memory": lambda task: trace_passes([task.model], X, X, task.loss),
    "metrics": lambda task: probe_metrics(task, task.model, data.load(task.data)),
    "graph engine": lambda task: find_engine_problem("graph", task, task.model, data.load(task.data)),
    "layer calls": lambda task: record_layer_calls(task.model, [X]),
    "tensor": lambda task: plan_tensor_partition(task.model, None, 2, X, check_outputs=True),
    "shards": lambda task: find_shard_units(task.model, [X]),
    "stage timing": lambda task: find_split_points(task.model, 2, X),
    "stage replay": lambda task: ReplayPlanner(task.model, (X,), returns_loss=False).find_split_points(2),
}


@pytest.mark.parametrize("name", ENTRY_POINTS)
def test_an_entry_point_changes_nothing(name):
    task = mh.Task(model=build_stateful_model(), loss=StatefulLoss(), data=((X, X), (X, X)), batch_size=16, epochs=1)
    before = take_snapshot(task.model, task.loss)
    ENTRY_POINTS[name](task)
    assert take_snapshot(task.model, task.loss) == before


class LazyMasked(nn.Module):
    """Only a run shows its shapes, and how it takes its inputs."""

    def __init__(self):
        super().__init__()
        self.first = Stateful()
        self.head = nn.LazyLinear(8)

    def forward(self, x, mask=1):
        return self.head(self.first(x * mask))


def make_masked_task(model):
    samples = (torch.randn(32, 8), torch.ones(32, 8)), X
    return mh.Task(model=model, data=(samples, samples), batch_size=16, epochs=1)


@pytest.mark.parametrize("by_factory", [False, True])
def test_a_simulation_leaves_a_model_lazy_and_without_hooks(by_factory):
    model = LazyMasked()
    task = make_masked_task((lambda: model) if by_factory else model)
    before = take_snapshot(model)
    ENTRY_POINTS["simulate"](task)
    assert take_snapshot(model) == before


def test_training_shows_the_model_only_its_batches(tmp_path):
    model = LazyMasked()
    mh.train(make_masked_task(model), ALONE, out=tmp_path / "run", evaluate="never", progress=False)
    assert model.first.log["sizes"] == [16, 16]


def prepare_changes_nothing(worker):
    model = nn.Sequential(Stateful(), nn.Linear(8, 8), nn.ReLU(), nn.Linear(8, 8))
    worker.prepare(model, torch.optim.SGD(model.parameters()), example=torch.ones(4, 8))
    return model[0].log == Stateful().log and model[0].table is None and not model[0].shift.any()


@pytest.mark.parametrize("plan", [{"mesh": "tensor=2"}, {"shard": 2}])
def test_prepare_does_not_run_the_model(plan):
    assert all(on_workers(prepare_changes_nothing, plan=plan))
