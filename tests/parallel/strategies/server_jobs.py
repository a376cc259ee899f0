"""Jobs and helpers that the tests of parameter servers share."""

import itertools

import torch

from manyhands.communication.communicator import Communicator
from manyhands.parallel.interfaces import Batch
from manyhands.parallel.replica.data_replica import DataReplica
from manyhands.training.plan import parse_strategy
from tests.parallel.strategies import jobs
from tests.parallel.strategies.jobs import problem


def started(comm: Communicator, text: str, spec: dict):
    strategy = parse_strategy(text)
    model, opt = jobs.build(spec)
    replica = DataReplica(model, opt, jobs.LOSSES[spec["loss"]], comm, common=strategy.parameters == "common")
    with comm.count_as("control"):
        return strategy.start(replica, comm)


def shares(comm: Communicator, spec: dict, *, steps: int):
    """Batches without end; each worker's share of them."""
    for inputs, target in itertools.islice(itertools.cycle(jobs.batches(spec)), steps):
        lo, hi = jobs.cut(len(target), comm.size, "even")[comm.rank]
        yield Batch(inputs[lo:hi], target[lo:hi], hi - lo, len(target))


def push_and_add(comm: Communicator, text: str, spec: dict, steps: int) -> dict:
    """Plain SGD with rate 1 on the servers: they end at the start minus all that was pushed."""
    worker = started(comm, text, spec)
    pushed = [torch.zeros_like(p.flat) for p in worker.replica.pieces]
    kept = worker.store
    push = kept.push

    def noted(vectors, **how):
        for sum_, vector in zip(pushed, vectors, strict=True):
            sum_ += vector
        push(vectors, **how)

    kept.push = noted
    accrued = [torch.zeros_like(p.flat) for p in worker.replica.pieces]
    for step, batch in enumerate(shares(comm, spec, steps=steps)):
        comm.step = step
        worker.step(batch)
        for sum_, piece in zip(accrued, worker.replica.pieces, strict=True):
            sum_ += piece.grad
    left = getattr(worker, "accrued", [torch.zeros_like(p.flat) for p in worker.replica.pieces])
    left = [x if getattr(worker, "_sums", False) else torch.zeros_like(x) for x in left]
    end = worker.consensus()
    start = jobs.vector(jobs.build(spec)[0].parameters())
    comm.barrier()
    return {
        "moved": jobs.vector(end) - start,
        "pushed": jobs.vector(pushed),
        "accrued": jobs.vector(accrued),
        "left": jobs.vector(left),
        "staleness": sorted(worker.staleness.items()),
    }


def trajectory(comm: Communicator, text: str, spec: dict, steps: int) -> torch.Tensor:
    worker = started(comm, text, spec)
    seen = []
    for step, batch in enumerate(shares(comm, spec, steps=steps)):
        comm.step = step
        worker.step(batch)
        seen.append(jobs.vector(p.flat for p in worker.replica.pieces))
    worker.synchronize()
    worker.finish()
    seen.append(jobs.vector(p.flat for p in worker.replica.pieces))
    comm.barrier()
    return torch.stack(seen)


def dawdled(comm: Communicator, text: str, steps: int, seed: int) -> dict:
    spec = problem()
    worker = started(comm, text, spec)
    if comm.transport == "simulated":
        generator = torch.Generator().manual_seed(seed + comm.rank)
        gradients = worker.replica.gradients

        def slow(*args):
            comm.elapse(float(torch.rand((), generator=generator)) ** 4)  # now and then one is very late
            return gradients(*args)

        worker.replica.gradients = slow
    else:
        jobs.slow_down(worker.replica, seed, comm.rank)
    for step, batch in enumerate(shares(comm, spec, steps=steps)):
        comm.step = step
        worker.step(batch)
    worker.synchronize()
    worker.finish()
    finite = all(bool(p.flat.isfinite().all()) for p in worker.replica.pieces)
    comm.barrier()
    return {
        "staleness": sorted(worker.staleness.items()),
        "finite": finite,
        "pulled_B": comm.counters.tallies["step"]["pull"].sent_B,
    }
