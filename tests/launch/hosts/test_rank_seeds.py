"""What an unseeded script draws under ``--hosts`` repeats in every attempt of a command."""

import os
import random

import numpy as np
import pytest
import torch

from manyhands.cli.hosts import rank as entry
from manyhands.launch.hosts.events import ATTEMPT_VARIABLE, NOTICE_VARIABLE, AttemptContext
from manyhands.tasks.data.loaders import random_state


@pytest.mark.wide
def test_draws_depend_only_on_the_command_and_the_rank(monkeypatch):
    def draw(command_id, rank, *, number=0, ranks=(0, 1)):
        attempt = AttemptContext(number=number, full_size=2, ranks=ranks, command_id=command_id)
        monkeypatch.setenv(ATTEMPT_VARIABLE, attempt.as_variables()[ATTEMPT_VARIABLE])
        monkeypatch.setenv("RANK", str(rank))
        with random_state.preserve():
            random_state.seed_all(entry.choose_seed())
            return torch.rand((), dtype=torch.float64).item(), np.random.rand(), random.random()

    monkeypatch.setenv(NOTICE_VARIABLE, f"-1:{os.getpid()}")
    first = draw("0a", 0)
    assert draw("0a", 0, number=1, ranks=[1]) == first  # rank 0 has moved
    assert len({*first, *draw("0a", 1), *draw("f0", 0)}) == 9
