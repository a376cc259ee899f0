"""A job in which the workers of a parameter server step in a fixed order."""

import torch

from manyhands.communication.communicator import Communicator
from tests.parallel.strategies import jobs
from tests.parallel.strategies.server_jobs import shares, started


def in_turn(comm: Communicator, spec: dict, rounds: int) -> dict:
    """Both take a gradient, then push one after the other: the second is always one update late."""
    worker = started(comm, "asynchronous(staleness_aware=True)", spec)
    pieces = worker.replica.pieces
    start = jobs.vector(p.flat for p in pieces)
    moved = torch.zeros_like(start)
    for batch in shares(comm, spec, steps=rounds):
        worker.store.pull()
        comm.barrier()
        worker.gradients(batch)
        for turn in range(comm.size):
            if turn == comm.rank:
                worker.store.push([p.grad for p in pieces])
            comm.barrier()
        moved -= 0.1 * jobs.vector(p.grad for p in pieces) / (1 + comm.rank)
    return {
        "staleness": sorted(worker.staleness.items()),
        "moved": moved,
        "all": jobs.vector(worker.consensus()) - start,
    }
