"""The smallest job that shows whether a worker group can communicate."""

import torch

from manyhands.communication import transport_named
from manyhands.launch.worker_process import Member

SUM_RANKS = f"{__name__}:sum_ranks"


def sum_ranks(member: Member) -> float:
    """Sum rank + 1 over all ranks."""
    comm = member.comm
    device = "cpu" if "cpu" in transport_named(comm.transport).devices else f"cuda:{comm.rank}"
    x = torch.full((1000,), comm.rank + 1.0, device=device)
    comm.all_reduce(x).wait()
    return float(x[-1])
