"""The outline of an AMPNet plan matches the nodes and traffic of training."""

import math
from xml.etree import ElementTree

import pytest

import manyhands as mh
from manyhands import api
from manyhands.cli.plan_picture import render_plan_svg

#: A step of the lists is all of them, so that each step sends what the outline has counted.
TASKS = {
    "perceptron(hidden=(12, 10))": ("digits", 24, "ampnet(samples=5)"),
    "list_rnn(hidden=8)": ("list_reduction(samples=30, test=5)", 30, "ampnet"),
    "tree_rnn(hidden=8)": ("boolean_trees(samples=30, test=5)", 30, "ampnet"),
}


@pytest.mark.parametrize("model", TASKS)
def test_outline_matches_nodes_and_traffic_of_training(model):
    data, batch_size, strategy = TASKS[model]
    task = mh.Task(model=model, data=data, steps=2, batch_size=batch_size)
    plan = mh.Plan(strategy, mesh="pipeline=2", transport="threads", threads=1)
    outline = api.outline_plan(task, plan)
    nodes = [set(part.nodes) for part in outline.parts]
    assert nodes[0]
    assert nodes[1]
    assert not nodes[0] & nodes[1]
    for part in outline.parts:
        assert part.parameters == sum(math.prod(outline.whole[name]) for name in part.holds)
        assert {name.split(".")[0] for name in part.holds if "rnn" in model} <= set(part.nodes)
    assert sum(part.parameters for part in outline.parts) == sum(map(math.prod, outline.whole.values()))
    run = mh.train(task, plan, progress=False, evaluate=1)  # what that sends is no part of a step
    assert run.notes[-1].startswith(f"nodes of worker 0: {', '.join(outline.parts[0].nodes)}")
    assert run.summary.sent_B_per_step == outline.parts[0].cut_B  # worker 0's


def test_placed_graph_can_be_drawn():
    task = mh.Task(model="list_rnn", data="list_reduction(samples=5, test=5)", steps=1)
    picture = render_plan_svg(api.outline_plan(task, mh.Plan("ampnet", mesh="pipeline=2", transport="threads")))
    text = " ".join(ElementTree.fromstring(picture).itertext())
    assert "worker 0 (pipeline 0)" in text
    assert "cell.0.weight" in text
