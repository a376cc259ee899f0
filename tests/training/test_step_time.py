"""A run is no faster than its slowest worker, whatever worker 0's own steps take."""

import pytest

import manyhands as mh
from manyhands.parallel.interfaces import Spread
from manyhands.training.logging.step_timer import StepTimer

#: What the steps of each rank are said to take.
STEP_S = (1.0, 3.0, 2.0)


@pytest.mark.parametrize(
    ("strategy", "rank"), [("hogwild", 1), ("asynchronous", 1), ("local(every=100)", 1), ("synchronous", 0)]
)
def test_step_time_is_the_slowest_workers_unless_in_lockstep(strategy, rank, monkeypatch):
    took = StepTimer.add_step
    monkeypatch.setattr(StepTimer, "add_step", lambda cost, run, _: took(cost, run, STEP_S[run.comm.rank]))
    task = mh.Task(model="perceptron(hidden=8)", data="digits(limit=200)", batch_size=6, steps=8)
    plan = mh.Plan(strategy, workers=3, transport="threads", engine="eager")
    assert mh.train(task, plan, progress=False).summary.step_s == Spread.from_values([STEP_S[rank]])
