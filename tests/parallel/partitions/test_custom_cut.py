"""Ways to divide a model that are defined outside the package, and that a plan names.

One is a class, which may do anything; the other a function, which cuts layers.
"""

import functools
from dataclasses import dataclass, replace

import pytest
import torch

import manyhands as mh
from manyhands import api
from manyhands.api.trials import trial_run
from manyhands.parallel.partitions.cut import Cut, LocalPartition
from manyhands.parallel.partitions.tensor.modules import partition_modules
from manyhands.parallel.partitions.tensor.rules import TensorRule
from manyhands.parallel.replica.data_replica import DataReplica
from tests.planning.prediction.clusters import make_cluster

TASK = mh.Task(model="perceptron(hidden=12)", data="digits", steps=4, batch_size=24, optimizer="sgd(lr=0.1)")


@dataclass(frozen=True)
class OneLayer(Cut):
    """Of one layer each worker has some outputs, and all workers have the rest of the model."""

    layer: str = "hidden1"

    def divide(self, model, workload, comm):
        blocks = one_layer(model, comm.get_axis_group(frozenset({"tensor"})), None, self.layer).blocks
        return LocalPartition(functools.partial(DataReplica, blocks=blocks), blocks)


def one_layer(model, group, inputs, layer="output"):
    return partition_modules(model, {layer: TensorRule("column", gathered=True)}, group)


def plan(mesh="tensor=2", transport="threads", cut="OneLayer(layer=output)"):
    return mh.Plan(mesh=mesh, tensor=f"{__name__}:{cut}", transport=transport, threads=1)


@pytest.mark.parametrize("cut", ["OneLayer(layer=output)", "one_layer"])
def test_custom_cut_trains_like_one_worker(cut):
    alone = mh.train(TASK, mh.Plan(workers=1), progress=False)
    result = mh.train(TASK, plan("data=2,tensor=2", cut=cut), progress=False)
    for name, value in alone.model.state_dict().items():
        torch.testing.assert_close(result.model.state_dict()[name], value, rtol=1e-4, atol=1e-5)  # float32


def test_outline_matches_parameters_and_traffic():
    first, second = api.outline_plan(TASK, plan()).parts
    assert first.holds["output.weight"].numel + second.holds["output.weight"].numel == 10 * 12
    assert first.holds["hidden1.weight"] is None
    run = mh.train(TASK, plan(), progress=False, evaluate="never")
    assert run.summary.sent_B_per_step == first.sent_B + first.cut_B > 0


@pytest.mark.wide
def test_custom_cut_step_can_be_predicted(monkeypatch):
    monkeypatch.setattr(trial_run, "MAX_STEPS", 8)  # the last batch of an epoch is smaller and sends less
    first, _ = api.outline_plan(TASK, plan()).parts
    prediction = mh.predict(TASK, plan(transport="shared"))
    assert prediction.sources == {"run": 1.0}
    assert (prediction.summary.steps, prediction.summary.sent_B_per_step) == (4, first.sent_B + first.cut_B)


def test_modeled_step_includes_exchanges_on_each_cluster():
    task = replace(TASK, data=(torch.randn(48, 64), torch.arange(48) % 10))  # all batches are full
    first, _ = api.outline_plan(task, plan()).parts
    slow, fast = (
        mh.predict(task, plan(transport="auto"), make_cluster(latency_s=latency_s), memory=False).summary
        for latency_s in (2.0, 1.0)
    )
    assert slow.sent_B_per_step == fast.sent_B_per_step == first.sent_B + first.cut_B
    # One profile serves both clusters, so they differ only by a second of latency in each of three exchanges:
    # the layer's outputs, the gradients of its inputs, and the gradients of the replicated parameters.
    assert slow.step_parts_s.compute == fast.step_parts_s.compute
    assert slow.step_s.median - fast.step_s.median == pytest.approx(3.0)


def test_unknown_option_error_lists_the_valid_ones():
    with pytest.raises(mh.errors.UnknownName, match="layer"):
        api.outline_plan(TASK, plan(cut="OneLayer(layr=output)"))
