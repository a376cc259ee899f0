"""The one way to have workers measure something and agree on it.

A job is a function at the top level of its module, ``job(member, *arguments)``. The launcher calls `measure`. Inside a
job, ranks that must decide alike (how many rounds, when to stop) decide from `of_all_ranks` or `slowest`.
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


def measure(crew: Team, job: Callable[..., Result], *arguments: Any, extra_s: float = 0.0) -> list[Result]:
    """Runs ``job`` on every worker and returns the results by rank; it is ended after `GRACE_S` + ``extra_s``."""
    return crew.run(f"{job.__module__}:{job.__name__}", *arguments, deadline_s=GRACE_S + extra_s)


def of_all_ranks(comm: Communicator, own_values: Sequence[float]) -> NDArray[np.float64]:
    """The values of all ranks, a row for each. Collective."""
    return rows_of_all(torch.tensor(own_values, dtype=torch.float64), comm).numpy()


def slowest(comm: Communicator, seconds: float) -> float:
    """The largest ``seconds`` of any rank. Collective."""
    return float(of_all_ranks(comm, [seconds]).max())
