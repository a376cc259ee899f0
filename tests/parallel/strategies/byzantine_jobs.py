"""Helpers that train with workers whose gradients are corrupted."""

import math

import torch

from manyhands.communication.topology import Mesh
from manyhands.parallel.interfaces import Batch
from manyhands.parallel.replica.data_replica import DataReplica
from manyhands.tasks.data import load
from manyhands.tasks.models.losses import CrossEntropy
from manyhands.training.plan import parse_strategy
from tests.parallel.strategies import jobs


def spoil(replica, change, what="gradient"):
    """Every gradient is changed before the strategy sees it; or only the loss becomes NaN."""
    gradients = replica.gradients

    def spoilt(batch, ready=None):
        loss, count = gradients(batch)
        if what == "loss":
            return loss * math.nan, count
        for i, piece in enumerate(replica.pieces):
            change(piece)
            if ready is not None:
                ready(i, 0, piece.grad.numel(), loss, count)
        return loss, count

    replica.gradients = spoilt


def digits(comm, text, liar, dawdle=None):
    """Logistic regression for three epochs; rank ``liar`` sends −1000 times its gradient. ``dawdle``: a seed."""
    comm.mesh = Mesh(data=comm.size)
    splits = load("digits")
    model = torch.nn.Sequential(torch.nn.Flatten(), torch.nn.Linear(64, 10))
    torch.nn.init.zeros_(model[1].weight)
    torch.nn.init.zeros_(model[1].bias)
    replica = DataReplica(model, torch.optim.SGD(model.parameters(), lr=0.5), CrossEntropy(), comm, common=False)
    with comm.count_as("control"):
        worker = parse_strategy(text).start(replica, comm)
    if comm.rank == liar:
        spoil(replica, lambda piece: piece.grad.mul_(-1000))
    if dawdle is not None:
        jobs.slow_down(replica, dawdle, comm.rank)
    order = torch.cat([torch.randperm(1437, generator=torch.Generator().manual_seed(e)) for e in range(3)])
    for step, indices in enumerate(order.split(100)[:-1]):
        comm.step = step
        lo, hi = jobs.cut(len(indices), comm.size, "even")[comm.rank]
        worker.step(Batch(*splits.train.rows(indices[lo:hi]), hi - lo))
    worker.synchronize()
    worker.finish()
    inputs, target = splits.test.rows(torch.arange(len(splits.test)))
    with torch.no_grad():
        right = (model(inputs).argmax(1) == target).double().mean()
    return {"accuracy": float(right), "parameters": jobs.vector(model.parameters())}
