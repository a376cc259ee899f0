"""Custom schedules from text, a file or a function: valid ones run, and invalid ones are reported."""

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

import manyhands as mh
from manyhands.errors import BadInput
from manyhands.parallel.partitions.pipeline import options, schedules
from manyhands.parallel.partitions.pipeline.scheduling.schedule import PipelineSchedule
from manyhands.testing import run_ranks
from tests.parallel.partitions import pipelines

GRID = "rank 0  F0 F1 ·  B0 F2 B1 ·  B2\nrank 1  ·  F0 B0 F1 B1 F2 B2 ·\n"
ROWS = "F0 F1 B0 F2 B1 B2 / F0 B0 F1 B1 F2 B2"


def train(pipeline, **plan_options):
    task = mh.Task(model="perceptron(hidden=(12, 10))", data="digits", steps=3, batch_size=24)
    plan = mh.Plan(mesh="pipeline=2", pipeline=pipeline, transport="threads", **plan_options)
    return mh.train(task, plan, progress=False, evaluate="never")


@settings(max_examples=25)
@given(
    ranks=st.integers(1, 5),
    micro_batches=st.integers(1, 9),
    name=st.sampled_from(["gpipe", "zero_bubble", "interleaved"]),
)
def test_printed_schedule_parses_back(ranks, micro_batches, name):
    schedule = schedules.load(name)(ranks, micro_batches)
    spec = options.PipelineOptions("written", (("rows", str(schedule)),))
    reparsed = options.parse_pipeline_options(str(spec))
    assert reparsed.micro_batches == micro_batches
    assert reparsed.build_schedule(ranks, micro_batches) == schedule
    assert options.parse_pipeline_options(str(reparsed)) == reparsed


def test_rows_file_and_function_give_the_same_schedule(tmp_path):
    (tmp_path / "mine.txt").write_text(GRID)
    spec = options.parse_pipeline_options(f"written(file={str(tmp_path / 'mine.txt')!r}, cut='hidden2')")
    assert str(spec) == "written(rows='rank 0 F0 F1 · B0 F2 B1 · B2 / rank 1 · F0 B0 F1 B1 F2 B2 ·', cut='hidden2')"
    assert spec.build_schedule(2, 3) == options.parse_pipeline_options(f"written(rows={ROWS!r})").build_schedule(2, 3)
    assert spec.build_schedule(2, 3) == options.parse_pipeline_options(f"{__name__}:user_schedule").build_schedule(2, 3)


def user_schedule(ranks: int, micro_batches: int) -> PipelineSchedule:
    """Return a valid schedule, as a user's function would."""
    return schedules.load("one_f_one_b")(ranks, micro_batches)


def not_a_schedule(ranks: int, micro_batches: int) -> list[int]:
    """Return a value of the wrong type."""
    return []


def oversized_schedule(ranks: int, micro_batches: int) -> PipelineSchedule:
    """Return a schedule with one micro-batch too many."""
    return schedules.load("gpipe")(ranks, micro_batches + 1)


def test_custom_schedule_trains_like_the_equivalent_built_in(tmp_path):
    (tmp_path / "mine.txt").write_text(GRID)
    ours = train(f"written(file={str(tmp_path / 'mine.txt')!r}, cut='hidden2')")
    theirs = train("one_f_one_b(cut='hidden2')", micro_batches=3)
    assert ours.plan.micro_batches == 3, "the schedule sets their number"
    for name, value in theirs.model.state_dict().items():
        assert torch.equal(value, ours.model.state_dict()[name])


@pytest.mark.parametrize("on", ["threads", "shared", pytest.param("gloo", marks=pytest.mark.slow)])
def test_stages_may_process_micro_batches_in_different_orders(on):
    run_ranks(
        pipelines.check_custom_schedule, 2, on=on, args=("0F0 0F1 0F2 0B0 0B2 0B1\n1F2 1F0 1B0 1B2 1F1 1B1", [7, 8, 3])
    )


@pytest.mark.parametrize(
    ("spec", "plan_options", "message"),
    [
        ("written(rows='F0 F1 B0 B1 / B0 F0 F1 B1')", {}, "rank 1  ⇒B0 F0  F1  B1"),
        ("written(rows='F0 B0')", {}, "has 1 row, and the mesh has 2 ranks of stages, which need a row each. W"),
        (f"written(rows={ROWS!r})", {"micro_batches": 4}, "has 3 micro-batches, and the plan has micro_batches=4"),
        ("written(rows='F0 X0 / F0 B0')", {}, "rank 0: 'X0' is not an action"),
        ("written", {}, "needs either rows= or file="),
        ("written(rows=3)", {}, "needs either rows= or file="),
        ("written(rows='F0', file='x')", {}, "needs either rows= or file="),
        ("written(file='no/such.txt')", {}, "cannot be read: No such file"),
        (f"written(rows={ROWS!r}, chunks=2)", {}, "chunks"),
        (f"{__name__}:not_a_schedule", {}, "returned a list: it must be"),
        (
            f"{__name__}:oversized_schedule",
            {"micro_batches": 2},
            "for 2 ranks and 2 micro-batches, but returned a schedule for 2 and 3",
        ),
    ],
)
def test_invalid_custom_schedule_is_rejected_before_start(spec, plan_options, message):
    with pytest.raises(BadInput, match=message.replace("(", r"\(")) as caught:
        train(spec, **plan_options)
    assert "Traceback" not in str(caught.value)
