"""Runs a measurement on a group of workers, and shares values between its ranks.

A job is a module-level function, ``job(member, *arguments)``. The launcher calls `measure`. Inside a job, decisions
that all ranks must share (how many rounds, when to stop) are based on `of_all_ranks` or `slowest`.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, TypeVar

import numpy as np
import torch
from numpy.typing import NDArray

from manyhands.communication.communicator import Communicator
from manyhands.launch.worker_group import Team
from manyhands.strategies.common.step_sync import rows_of_all

#: Time that every job is allowed, for loading code, allocating tensors and warming up.
GRACE_S = 60.0

Result = TypeVar("Result")


def measure(workers: Team, job: Callable[..., Result], *arguments: Any, extra_s: float = 0.0) -> list[Result]:
    """Run ``job`` on every worker and return the results by rank; time out after `GRACE_S` + ``extra_s``."""
    return workers.run(f"{job.__module__}:{job.__name__}", *arguments, deadline_s=GRACE_S + extra_s)


def of_all_ranks(comm: Communicator, own_values: Sequence[float]) -> NDArray[np.float64]:
    """All-gather ``own_values`` into an array with one row per rank. Collective."""
    return rows_of_all(torch.tensor(own_values, dtype=torch.float64), comm).numpy()


def slowest(comm: Communicator, seconds: float) -> float:
    """Return the maximum of ``seconds`` over all ranks. Collective."""
    return float(of_all_ranks(comm, [seconds]).max())
