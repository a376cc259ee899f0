"""Helpers that build size-only runs directly."""

import torch

from manyhands.communication.transports.simulated import SimulatedWorld
from manyhands.planning.simulation.costs.compute import ComputeCost
from manyhands.planning.simulation.costs.exchange import ExchangeCosts
from manyhands.planning.simulation.faults.stragglers import Delays, parse_stragglers
from manyhands.planning.simulation.replica import FlatBufferSpec
from manyhands.planning.simulation.sized.run import SizedRun
from manyhands.training.plan import parse_strategy

COMPUTE_S, UPDATE_S = 0.01, 0.001


def sized(
    strategy, workers=4, *, late=(), steps=12, numel=64 * 16, update_s=UPDATE_S, seed=0, batch=None, samples=10**6
):
    """Build a size-only run; ``batch`` is the global batch, by default 8 per worker."""
    batch = batch or 8 * workers
    optimizer = torch.optim.SGD([torch.nn.Parameter(torch.zeros(1))], lr=0.1)
    return SizedRun(
        parse_strategy(strategy),
        workers,
        [FlatBufferSpec("group0.float32", 0, numel, torch.float32, ((0, numel),))],
        optimizer,
        samples,
        batch,
        {"epochs": None, "steps": steps},
        ComputeCost(COMPUTE_S, update_s, batch / workers, numel),
        Delays(tuple(parse_stragglers(text) for text in late), workers, seed),
        True,
    )


class ConstantExchangeCosts(ExchangeCosts):
    """Exchange costs that are the same for every operation; a server handles requests in order."""

    def __init__(self, cost_s=0.0):
        super().__init__(None, 1)
        self._cost_s = cost_s

    def __call__(self, operation):
        return self._cost_s if self._begun and operation.purpose not in ("consensus", "control") else 0.0


def threads(what, price):
    """Run on `SimulatedWorld`'s threads; return the final clocks, and rank 0's after each step."""
    from manyhands.communication.topology import split_evenly
    from manyhands.parallel.interfaces import Batch
    from manyhands.planning.simulation.costs.compute import ComputeClock
    from manyhands.planning.simulation.sized import tensors as without

    world = SimulatedWorld(what.workers, price, queue=price.queue)
    world.zeros = without.zeros
    ends = []

    def rank(comm):
        comm.shares_memory = what.shares_memory
        replica = what.replica(comm, ComputeClock(what.cost, what.delays.of(comm.rank), comm.elapse))
        with comm.count_as("control"):
            worker = what.strategy.start(replica, comm)
            comm.barrier()
        price.begin()
        for turn in what.iter_steps():
            lo, hi = split_evenly(turn.total, what.workers)[comm.rank]
            worker.step(Batch(None, None, hi - lo, turn.total))
            if comm.rank == 0:
                ends.append(comm.now)
        return comm.now

    return world.run(rank), ends
