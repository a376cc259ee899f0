"""A run is no faster than its slowest worker, whatever worker 0's own steps take."""

import threading
import time

import pytest
import torch
from torch import nn

import manyhands as mh

SLEEP_S = 0.02


class SlowOnOne(nn.Linear):
    def forward(self, x):
        if threading.current_thread().name.endswith("1"):
            time.sleep(SLEEP_S)
        return super().forward(x)


@pytest.mark.parametrize("strategy", ["hogwild", "asynchronous", "local(every=100)"])
def test_the_step_of_a_run_is_that_of_its_slowest_worker(strategy):
    """Sleeping takes at least its time, so this bound holds on any machine."""
    task = mh.Task(SlowOnOne(4, 2), (torch.ones(400, 4), torch.arange(400) % 2), batch_size=4, steps=12)
    plan = mh.Plan(strategy, workers=2, transport="threads", engine="eager")
    summary = mh.train(task, plan, progress=False).summary
    assert summary.step_s.median >= SLEEP_S
