"""The smallest job that shows whether a worker group can communicate."""

import torch

from manyhands.communication import get_transport
from manyhands.launch.worker_process import WorkerContext

SUM_RANKS = f"{__name__}:sum_ranks"


def sum_ranks(member: WorkerContext) -> float:
    """All-reduce ``rank + 1`` over the worker group and return the sum, as a test that communication works."""
    comm = member.comm
    device = "cpu" if "cpu" in get_transport(comm.transport).devices else f"cuda:{comm.rank}"
    x = torch.full((1000,), comm.rank + 1.0, device=device)
    comm.all_reduce(x).wait()
    return float(x[-1])
