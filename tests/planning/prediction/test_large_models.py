"""Predictions for models on the meta device, against what is counted on the same models with values."""

import dataclasses
import json

import pytest
import torch
from torch import nn

import manyhands as mh
from manyhands import api
from manyhands.api.plans import model_size
from manyhands.api.plans.resolve_plan import resolve_for_cluster
from manyhands.api.tasks import user_objects
from manyhands.errors import BadInput
from manyhands.launch import environment
from manyhands.planning.cluster import load
from manyhands.planning.prediction.analytic.operations import trace_step
from manyhands.planning.prediction.large.layers import LayerTracer, shorten_model
from manyhands.planning.prediction.memory import footprint
from manyhands.planning.prediction.memory.process import DatasetMemory, ProcessMemory
from manyhands.tasks.models import build, losses
from manyhands.tasks.models.factory import copy_to_meta

TASK = mh.Task(model="gpt(layers=6, width=16, heads=2)", data="markov(characters=2000, length=8)", batch_size=16)
SEVENTY_BILLION = mh.Task(
    model="gpt(layers=80, width=8192, heads=64, classes=51200)",
    data="markov(characters=160000, length=2048)",
    optimizer="adamw",
    batch_size=64,
)
LLAMA_70B = {
    **{"model_type": "llama", "hidden_size": 8192, "intermediate_size": 28672, "num_hidden_layers": 80},
    **{"num_attention_heads": 64, "num_key_value_heads": 8, "vocab_size": 128256, "tie_word_embeddings": False},
}


@pytest.fixture(autouse=True)
def _no_measured_processes(monkeypatch):
    monkeypatch.setattr(footprint, "get_process_memory", lambda *_: ProcessMemory(0, {}, 0))
    monkeypatch.setattr(footprint, "get_dataset_memory", lambda *_: DatasetMemory(0, 0))


@pytest.fixture
def all_large(monkeypatch):
    monkeypatch.setattr(user_objects, "DRY_RUN_FROM_B", 1)


class Indexed(nn.Module):
    """Counts its layers itself, so it does not run without all of them."""

    def __init__(self):
        super().__init__()
        self.layers = nn.ModuleList(nn.Linear(64, 64) for _ in range(5))

    def forward(self, x):
        x = x.flatten(1)
        for i in range(5):
            x = self.layers[i](x)
        return x


class Branching(Indexed):
    def forward(self, x):
        y = super().forward(x)
        return y if y.sum() > 0 else -y


def count_products(operators):
    return sum(op.flops for op in operators if "mm" in op.name or "attention" in op.name)


def test_only_equal_layers_without_shared_weights_are_left_out():
    shared = nn.Linear(2, 2)
    model = nn.Sequential(*(nn.Linear(2, 2) for _ in range(6)), nn.Linear(2, 3), nn.Linear(2, 2))
    short = shorten_model(model)
    assert short.layers == ("0", "1", "2", "6", "7")
    assert short.expand_name("1.bias") == ["1.bias", "2.bias", "3.bias", "4.bias"]
    assert short.expand_name("2") == ["5"]
    assert len(model) == 8
    for layer in model[:6]:
        layer.weight = shared.weight
    assert len(shorten_model(model).model) == 8


@pytest.mark.parametrize("task", [TASK, mh.Task(model=Indexed, data="digits")], ids=["shortened", "whole"])
def test_the_layers_add_up_to_a_trace_of_the_whole_model(task):
    model, splits = api.build_model_and_data(task, None)
    whole = trace_step(model, *splits.train.rows(torch.arange(2)), losses.build(task.loss))
    layers = LayerTracer(task, copy_to_meta(model), splits.train).trace(2, "float32")
    assert sorted(name for layer in layers for name in layer.parameters) == sorted(whole.parameter_B)
    for layer in layers:
        inside = [op for op in whole if f"{op.module}.".startswith(f"{layer.name}.")]
        for phase in ("forward", "backward"):
            expected = count_products(op for op in inside if op.phase == phase)
            assert count_products(getattr(layer, phase).operators) == expected


@pytest.mark.parametrize(
    "options",
    [
        {"mesh": "pipeline=3", "pipeline": "gpipe(cut='block2, block6')", "micro_batches": 4},
        {"mesh": "data=2,pipeline=2,tensor=2", "pipeline": "gpipe(cut='block4')", "micro_batches": 2},
        {"mesh": "data=2", "shard": 3},
        {"mesh": "data=2", "shard": 2},
    ],
    ids=["pipeline", "hybrid", "shard3", "shard2"],
)
def test_an_outline_without_values_equals_the_one_with_them(monkeypatch, options):
    task, plan = dataclasses.replace(TASK, optimizer="adam"), mh.Plan(**options)
    expected = api.outline_plan(task, plan).as_dict()
    monkeypatch.setattr(user_objects, "DRY_RUN_FROM_B", 1)
    assert api.outline_plan(task, plan).as_dict()["workers"] == expected["workers"]


@pytest.mark.wide
def test_activations_without_values_are_those_of_the_whole_trace():
    model, splits = api.build_model_and_data(TASK, None)
    plan = resolve_for_cluster(load("dgx_a100"), TASK, mh.Plan(workers=1)).plan
    whole, layered = (
        footprint.predict_memory(TASK, plan, each, splits, evaluate="never").largest
        for each in (model, copy_to_meta(model))
    )
    assert layered.tensors_B == pytest.approx(whole.tensors_B, rel=0.01)  # they differ in the loss's own gradient


@pytest.mark.wide
@pytest.mark.usefixtures("all_large")
def test_stages_on_other_nodes_use_the_link_between_nodes():
    cluster, task = load("dgx_a100"), dataclasses.replace(TASK, batch_size=32)
    between = cluster.links["between"]
    late = dataclasses.replace(between, latency=dataclasses.replace(between.latency, value=1.0, unit="s"))
    cluster = dataclasses.replace(cluster, links={**cluster.links, "between": late})
    cluster = dataclasses.replace(
        cluster, node=dataclasses.replace(cluster.node, devices=dataclasses.replace(cluster.node.devices, value=2))
    )
    plan = mh.Plan(mesh="pipeline=2,tensor=2", micro_batches=1)
    assert mh.predict(task, plan, cluster, memory=False).step_s == pytest.approx(2.0, abs=0.05)  # there and back


@pytest.mark.wide
@pytest.mark.usefixtures("all_large")
def test_a_simulated_partition_waits_for_its_slowest_worker():
    task, plan = dataclasses.replace(TASK, steps=5), mh.Plan(mesh="data=2,pipeline=2", micro_batches=2)
    predicted = mh.predict(task, plan, "dgx_a100", memory=False).summary
    even = mh.simulate(task, plan, "dgx_a100", sizes=True).summary
    assert even.wall_s == pytest.approx(predicted.wall_s)
    assert even.sent_B_per_step == predicted.sent_B_per_step > 0
    slowed = mh.simulate(task, plan, "dgx_a100", sizes=True, stragglers="slow(workers=1, factor=3)").summary
    assert slowed.wall_s == pytest.approx(even.wall_s + 5 * 2 * predicted.step_parts_s.compute)


def test_a_model_that_needs_values_is_built_if_it_fits_and_else_rejected(monkeypatch, all_large):
    task = mh.Task(model=Branching, data="digits")
    monkeypatch.setattr(user_objects, "CHECK_EVERY_B", 1)
    model, _ = model_size.build_for_prediction(task, mh.Plan(), None, runs_here=False)
    assert not any(p.is_meta for p in model.parameters())
    monkeypatch.setattr(environment, "get_memory_B", lambda: 10_000)
    with pytest.raises(BadInput, match="cannot be traced without values"):
        mh.predict(task, mh.Plan(workers=1), "dgx_a100")


@pytest.mark.usefixtures("all_large")
def test_training_is_rejected_if_gradients_and_optimizer_state_do_not_fit(monkeypatch):
    parameters_B = user_objects.count_parameters_B(build(TASK.model, inputs=(8,), classes=16))
    monkeypatch.setattr(environment, "get_memory_B", lambda: 3 * parameters_B)
    task, plan = dataclasses.replace(TASK, steps=1), mh.Plan(workers=1, transport="threads", engine="eager")
    assert mh.train(task, plan, evaluate="never", progress=False).summary.steps == 1
    with pytest.raises(BadInput, match="parameters, gradients and optimizer state take"):
        mh.train(dataclasses.replace(task, optimizer="adam"), plan)


@pytest.mark.slow
def test_a_step_of_70_billion_parameters_takes_at_least_its_products_at_peak_rate():
    plan = mh.Plan(mesh="pipeline=8,tensor=8", micro_batches=64, precision="bfloat16")
    prediction = mh.predict(SEVENTY_BILLION, plan, "dgx_a100")
    parameters = 80 * 12 * 8192**2
    products_s = 6 * parameters * 64 * 2048 / (64 * 312e12) * (64 + 7) / 64  # with the bubble
    # With one sample in a micro-batch, casts of weights, sums of gradients and all-reduces take about as long again.
    assert products_s < prediction.step_s < 3 * products_s
    assert prediction.memory.largest.optimizer_B == pytest.approx(8 * parameters / 64, rel=0.5)
    with pytest.raises(BadInput, match="too large for this machine"):
        mh.predict(SEVENTY_BILLION, mh.Plan(workers=1), "dgx_a100", compute="measured")


@pytest.mark.slow
def test_a_search_partitions_a_llama_of_70_billion_parameters_from_its_configuration(tmp_path):
    (tmp_path / "config.json").write_text(json.dumps(LLAMA_70B))
    task = dataclasses.replace(SEVENTY_BILLION, model=f"hf:{tmp_path}")
    ranking = mh.search(task, "dgx_a100", workers=[8, 64], plan=mh.Plan(precision="bfloat16"))
    assert ranking.choice.prediction.summary.parameters == 70_553_706_496
    assert {entry.plan.workers for entry in ranking.ranked} == {64}  # 1.1 TB of state exceed 8 devices
    assert all(entry.plan.mesh["data"] < 64 or entry.plan.shard == 3 for entry in ranking.ranked)
    assert ranking.choice.needed_B < 80e9
