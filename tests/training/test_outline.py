"""The memory and traffic that an outline predicts match what training measures."""

import json
import math
from xml.etree import ElementTree

import pytest

import manyhands as mh
from manyhands import api, cli
from manyhands.cli.plan_picture import render_plan_svg

TASK = mh.Task(model="perceptron(hidden=(12, 10))", data="digits", steps=4, batch_size=24, optimizer="adam")
PLANS = {
    "data=2": {},
    "tensor=2": {},
    "tensor=3": {},
    "pipeline=2": {"pipeline": "gpipe(cut='hidden2')"},
    "data=2,tensor=2": {"strategy": "synchronous(update='replicated')"},
    "data=2,pipeline=2": {"pipeline": "one_f_one_b(cut='hidden2')", "strategy": "local(every=2)"},
    "tensor=2,pipeline=2": {"pipeline": "interleaved(cut='hidden2, activation2, output')"},
}


def plan(mesh):
    return mh.Plan(mesh=mesh, transport="threads", threads=1, **PLANS[mesh])


@pytest.mark.parametrize("mesh", PLANS)
def test_predicted_bytes_match_counted_bytes(mesh):
    predicted = api.outline_plan(TASK, plan(mesh)).parts[0]
    found = mh.train(TASK, plan(mesh), progress=False, evaluate="never").summary
    assert found.sent_B_per_step == predicted.sent_B + predicted.cut_B


@pytest.mark.parametrize("mesh", PLANS)
def test_the_parts_hold_the_whole_model(mesh):
    found = api.outline_plan(TASK, plan(mesh))
    elements = {name: math.prod(shape) for name, shape in found.whole.items()}
    replica = [part for part in found.parts if part.where.get("data", 0) == 0]
    for name, numel in elements.items():
        held = [part.holds[name] for part in replica if name in part.holds]
        assert held
        assert None in held or sum(block.numel for block in held) == numel
    for part in found.parts:
        assert part.parameters == sum(elements[n] if b is None else b.numel for n, b in part.holds.items())
        assert part.parameters_B == part.gradients_B == 4 * part.parameters


def test_optimizer_state_is_sharded_when_the_update_is():
    alone, shared = (api.outline_plan(TASK, mh.Plan(mesh=m, transport="threads")).parts for m in ("data=1", "data=2"))
    assert alone[0].optimizer_B == 2 * alone[0].parameters_B
    assert shared[0].optimizer_B == alone[0].optimizer_B / 2


def test_outline_leaves_the_model_unchanged():
    before = api.outline_plan(TASK, plan("tensor=2"))
    again = api.outline_plan(TASK, plan("tensor=2"))
    assert before.as_dict() == again.as_dict()


@pytest.mark.parametrize("mesh", PLANS)
def test_a_picture_has_a_box_for_each_part_of_each_matrix(mesh):
    found = api.outline_plan(TASK, plan(mesh))
    drawn = render_plan_svg(found)
    assert drawn == render_plan_svg(found)
    words = " ".join(text for text in ElementTree.fromstring(drawn).itertext() if text)
    assert all(name in words for name, shape in found.whole.items() if len(shape) > 1)
    assert ("forward" in words) == ("pipeline" in mesh)
    assert all(f"worker {part.rank}" in words for part in found.parts)


@pytest.mark.slow
def test_outline_works_from_the_command_line(tmp_path, capsys):
    asked = ["plan", "--model", "perceptron(hidden=16)", "--data", "digits", "--mesh", "pipeline=2"]
    assert cli.main([*asked, "--draw", str(tmp_path / "it.svg")]) == 0
    shown = capsys.readouterr().out
    assert "stage 0 from flatten" in shown
    assert "rank 0  F0 F1" in shown
    assert (tmp_path / "it.svg").read_text().startswith("<svg")
    assert cli.main([*asked, "--json"]) == 0
    predicted = json.loads(capsys.readouterr().out)
    assert predicted["bubble"] == pytest.approx(1 / 9)  # (p - 1) / (m + p - 1) with m = 8
    assert [worker["stages"] for worker in predicted["workers"]] == [[0], [1]]


@pytest.mark.slow
def test_unsupported_picture_format_is_rejected(tmp_path, capsys):
    assert cli.main(["plan", "--data", "digits", "--draw", str(tmp_path / "it.png")]) == 2
    assert "name that ends in .svg" in capsys.readouterr().err
