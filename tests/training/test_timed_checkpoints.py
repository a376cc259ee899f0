"""Checkpoints by time: rank 0's clock decides for all ranks, which rarely look at it together."""

import itertools
import json
import threading
import tomllib

import pytest
import torch

import manyhands as mh
from manyhands import cli
from manyhands.errors import BadInput, InvalidPlan
from manyhands.parallel.strategies import strategies
from manyhands.training.checkpoints import checkpoint
from manyhands.training.checkpoints.interval import CheckpointTimer, parse_interval_s
from manyhands.training.loop import TrainingLoop
from tests.training.factories import HERE
from tests.training.fake_hosts import run_on_hosts

TASK = mh.Task(model=f"{HERE}:model", data=f"{HERE}:data", optimizer="sgd(lr=0.05)", batch_size=10, steps=12)


@pytest.fixture
def clock(monkeypatch):
    """Each thread's own time, which a test sets."""
    clock = threading.local()
    monkeypatch.setattr(CheckpointTimer, "clock", staticmethod(lambda: getattr(clock, "now_s", 0.0)))
    return clock


@pytest.fixture
def minute_steps(clock, monkeypatch):
    """Make a step take a minute on rank 0's clock, and an hour on the others'."""
    count_step = TrainingLoop._count_step

    def count_and_advance(self, share, *args, **kwargs):
        clock.now_s = share.after.step * (3600.0 if self._run.comm.rank else 60.0)
        count_step(self, share, *args, **kwargs)

    monkeypatch.setattr(TrainingLoop, "_count_step", count_and_advance)


def list_saved_steps(folder):
    events = map(json.loads, (folder / "events.jsonl").read_text().splitlines())
    return [event["step"] for event in events if event["event"] == "checkpoint"]


@pytest.mark.parametrize(("text", "seconds"), [("30s", 30), ("5m", 300), ("5 min", 300), ("1.5h", 5400)])
def test_times_have_a_unit(text, seconds):
    assert parse_interval_s(text) == seconds


@pytest.mark.parametrize("text", ["0s", "-5m", "5", "5ms", "m", "infh", "5m ", "1" * 400 + "s"])
def test_other_text_is_rejected(text):
    with pytest.raises(BadInput, match="or a time such as 30s, 5m or 1h"):
        mh.train(TASK, checkpoint=text)


@pytest.mark.parametrize("later_step_s", [0.1, 0.05, 0.15])
def test_ranks_look_rarely_and_save_on_time_also_if_the_speed_changes(clock, later_step_s):
    def job(comm, _):
        clock.now_s = 1000.0 * comm.rank
        timer, saves, looks = CheckpointTimer("5m", 0), [(0, clock.now_s)], 0
        for step in range(1, 20_000):
            clock.now_s += (0.1 if step < 4000 else later_step_s) * (1 + 9 * comm.rank)
            looks += step == timer.next_look
            if step == timer.next_look and timer.is_due(comm, step):
                saves.append((step, clock.now_s))
                timer.restart(step)
        return saves, looks

    (saves, looks), (other_saves, _) = run_on_hosts("ab", job)
    assert [step for step, _ in saves] == [step for step, _ in other_saves]
    assert len(saves) >= 4
    # The last look is planned for an eighth of the interval ahead, and steps become at most half as long again.
    assert all(
        299.999 <= end_s - start_s <= 300 * (1 + 1 / 16) for (_, start_s), (_, end_s) in itertools.pairwise(saves)
    )
    assert looks <= 8 * len(saves) + 6


@pytest.mark.usefixtures("minute_steps")
@pytest.mark.parametrize(
    "strategy",
    [name if name in ("synchronous", "local") else pytest.param(name, marks=pytest.mark.slow) for name in strategies],
)
def test_every_strategy_saves_by_time_and_learns_as_with_checkpoints_by_steps(tmp_path, strategy):
    def train(when):
        plan = mh.Plan(strategy=strategy, workers=4, transport="threads", threads=1, engine="eager")
        return mh.train(TASK, plan, out=tmp_path / str(when), checkpoint=when, progress=False, log="none")

    try:
        timed = train("5m")
    except InvalidPlan as e:
        pytest.skip(f"it needs a special plan: {e}")
    assert list_saved_steps(tmp_path / "5m") == [5, 10, 12]
    if timed.plan.strategy.deterministic:
        torch.testing.assert_close(dict(timed.state), dict(train(5).state), rtol=0, atol=0)


@pytest.mark.usefixtures("minute_steps")
def test_the_time_is_stored_in_the_plan_and_holds_after_a_resume(tmp_path, clock):
    command = ["train", "--out", str(tmp_path), "-q", "--log", "none"]
    assert cli.main([*command, "--data", "digits", "--workers", "1", "--steps", "4", "--checkpoint", "3m"]) == 0
    assert tomllib.loads((tmp_path / "plan.toml").read_text())["run"]["checkpoint"] == "3m"
    assert cli.main([*command, "--resume", "--steps", "9"]) == 0
    assert list_saved_steps(tmp_path) == [3, 4, 7, 9]
    assert checkpoint.load_newest(tmp_path / "checkpoints").step == 9
