"""Helpers that the tests of gossip share."""

import torch
from torch import nn

from manyhands.communication.topology import Mesh
from manyhands.parallel.interfaces import Batch
from manyhands.parallel.replica.data_replica import DataReplica
from manyhands.training.plan import parse_strategy


def started(comm, text, *, lr=0.0, seed=0):
    """A worker of a small linear model, with parameters of its own; and a batch."""
    comm.mesh = Mesh(data=comm.size)
    model = nn.Linear(8, 3).double()
    replica = DataReplica(model, torch.optim.SGD(model.parameters(), lr=lr), nn.MSELoss(), comm, common=False)
    worker = parse_strategy(text).start(replica, comm)
    generator = torch.Generator().manual_seed(100 * seed + comm.rank)
    flat = replica.pieces[0].flat
    flat.copy_(torch.randn(flat.numel(), generator=generator, dtype=torch.float64))
    x, y = (torch.randn(5, n, generator=generator, dtype=torch.float64) for n in (8, 3))
    return worker, flat, Batch(x, y, 5)
