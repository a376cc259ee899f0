"""Runs a measurement on a group of workers, and shares values between its ranks.

A job is a module-level function, ``job(member, *arguments)``. The launcher calls `run_measurement`. Inside a job,
decisions that all ranks must share (how many rounds, when to stop) are based on `gather_values` or `max_over_ranks`.
"""

from collections.abc import Callable, Sequence
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray

from manyhands.communication.communicator import Communicator
from manyhands.launch.worker_group import WorkerGroup
from manyhands.parallel.strategies.common.step_sync import all_gather_rows

#: Time that every job is allowed, for loading code, allocating tensors and warming up.
BASE_TIMEOUT_S = 60.0


def run_measurement[Result](
    workers: WorkerGroup, job: Callable[..., Result], *arguments: Any, extra_s: float = 0.0
) -> list[Result]:
    """Run ``job`` on every worker and return the results by rank; time out after `BASE_TIMEOUT_S` + ``extra_s``."""
    return workers.run(f"{job.__module__}:{job.__name__}", *arguments, deadline_s=BASE_TIMEOUT_S + extra_s)


def gather_values(comm: Communicator, own_values: Sequence[float]) -> NDArray[np.float64]:
    """All-gather ``own_values`` into an array with one row per rank. Collective."""
    return all_gather_rows(torch.tensor(own_values, dtype=torch.float64), comm).numpy()


def max_over_ranks(comm: Communicator, seconds: float) -> float:
    """Return the maximum of ``seconds`` over all ranks. Collective."""
    return float(gather_values(comm, [seconds]).max())
