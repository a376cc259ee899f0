"""Steps that compute nothing, on the parameter server: what it costs to fetch parameters and to send an update.

    scalar               one element
    dense 1 … 100 MB     all of them are pushed and pulled; the gradient lies there already
    sparse 64, 512 MB    32 random rows of 256 bytes are looked up (pulled), summed, and their gradients pushed

The experiment is TensorFlow's (Abadi et al. 2016, Figure 6): 1.8 ms for a scalar, 147 ms for dense 100 MB, and 5 to
20 ms for sparse, independent of the table's size. Here: `asynchronous` with two shards over shared memory, plain SGD,
1 and 2 workers. A result is the median step of a burst on the slower rank.

What is timed is `Worker.step` alone: rows are drawn beforehand, tables have been read once by every worker so that no
page is touched for the first time, and nothing is evaluated, copied or saved meanwhile. A step of the sparse rows is
dominated by the interpreter; what may depend on the table are the caches and the address translation.

    python -m benchmarks.literature.null_step [--quick] [--json FILE] [--rounds N]
"""

from __future__ import annotations

import contextlib
import itertools
from collections.abc import Callable
from typing import NamedTuple

import torch
from torch import Tensor, nn

from benchmarks.harness import measure
from benchmarks.harness.measure import Rounds, Spread, WorkerBursts
from benchmarks.harness.reporting import Report, Target, arguments
from manyhands.communication.communicator import Communicator
from manyhands.launch.worker_group import WorkerGroup, start_worker_group
from manyhands.launch.worker_process import WorkerContext
from manyhands.parallel.interfaces import Batch, Worker
from manyhands.parallel.replica.data_replica import DataReplica
from manyhands.parallel.strategies.asynchronous import Asynchronous

MB = 10**6
SHARDS = 2
WIDTH = 64  # floats in a row
LOOKED_UP = 32
DRAWS = 1000  # of rows, made beforehand
LR = 1e-6


class Case(NamedTuple):
    """What a step fetches and sends: everything, or some rows."""

    name: str
    numel: int
    sparse: bool = False


SCALAR, D1, D10, D50, D100, S64, S512 = CASES = (
    Case("scalar", 1),
    Case("dense 1 MB", MB // 4),
    Case("dense 10 MB", 10 * MB // 4),
    Case("dense 50 MB", 50 * MB // 4),
    Case("dense 100 MB", 100 * MB // 4),
    Case("sparse, 64 MB", 64 * MB // 4, sparse=True),
    Case("sparse, 512 MB", 512 * MB // 4, sparse=True),
)

# -- in the workers ----------------------------------------------------------------------------------------------------


class Whole(nn.Module):
    """One parameter, of which the loss is the sum."""

    def __init__(self, numel: int) -> None:
        super().__init__()
        self.weight = nn.Parameter(torch.zeros(numel))

    def forward(self, inputs: Tensor) -> Tensor:
        """Compute the loss; the inputs are empty and ignored."""
        return self.weight.sum()


class Rows(nn.Module):
    """A table with sparse gradients; the loss is the sum of the rows that are looked up."""

    def __init__(self, numel: int) -> None:
        super().__init__()
        rows = numel // WIDTH
        self.table = nn.Embedding(rows, WIDTH, sparse=True, _weight=torch.zeros(rows, WIDTH))

    def forward(self, rows: Tensor) -> Tensor:
        """Return the sum of the rows as a scalar."""
        return self.table(rows).sum()


def identity_loss(outputs: Tensor, target: object) -> Tensor:
    """Return the model's output, which is the loss."""
    return outputs


def null_worker(comm: Communicator, case: Case, shards: int = SHARDS) -> tuple[Worker, list[Batch]]:
    """A worker of the parameter server, ready for its first timed step, and the batches it takes in turn."""
    module: nn.Module = (Rows if case.sparse else Whole)(case.numel)
    optimizer = torch.optim.SGD(module.parameters(), lr=LR)
    replica = DataReplica(module, optimizer, identity_loss, comm, common=False, sparse=True)
    worker = Asynchronous(servers=shards).start(replica, comm)
    if not case.sparse:
        batch = Batch(torch.empty(0), None, 1, comm.size)
        worker.step(batch)  # … has written the gradient, which stays
        nothing = torch.zeros(()), 1.0
        replica.gradients = lambda batch, ready=None: nothing  # type: ignore[method-assign]
        return worker, [batch]
    generator = torch.Generator().manual_seed(comm.rank)
    rows = torch.randint(case.numel // WIDTH, (DRAWS, LOOKED_UP), generator=generator)
    return worker, [Batch(each, None, 1, comm.size) for each in rows]


_steps: dict[str, Callable[[], object]] = {}


def prepare(member: WorkerContext, *case: object) -> None:
    """Build and keep the step on this worker."""
    what = Case(*case)  # type: ignore[arg-type]
    worker, batches = null_worker(member.comm, what)
    worker.consensus()  # reads the servers' memory once on every rank
    turns, numbers = itertools.cycle(batches), itertools.count()

    def step() -> object:
        member.comm.step = next(numbers)
        return worker.step(next(turns))

    _steps[what.name] = step


def group_burst(member: WorkerContext, name: str, steps: int, warm: int, start_at: float) -> list[float]:
    """Time one burst on this worker."""
    return list(measure.burst(_steps[name], steps, warm, start_at))


# -- in this process ---------------------------------------------------------------------------------------------------


def start_candidate(worker_group: WorkerGroup, case: Case) -> WorkerBursts:
    """Prepare a running worker group for one case."""
    worker_group.run("benchmarks.literature.null_step:prepare", *case)
    return WorkerBursts(worker_group, "benchmarks.literature.null_step:group_burst", case.name)


def build_targets(measured: Rounds) -> list[Target]:
    """Build the targets from the measurements."""
    ratio = measured.ratio(S512.name, S64.name)
    return [Target("sparse 512 MB / 64 MB", ratio, "≥", 0.8), Target("sparse 512 MB / 64 MB", ratio, "≤", 1.25)]


def build_notes(measured: Rounds) -> list[str]:
    """Build the notes on results that have no target."""

    def said(value: Spread) -> str:
        return f"{value.median:.3g} ({value.p10:.3g} – {value.p90:.3g})"

    return [
        f"dense 100 MB / scalar: {said(measured.ratio(D100.name, SCALAR.name))}; TensorFlow's: 82",
        f"dense 100 MB / 50 MB: {said(measured.ratio(D100.name, D50.name))}; linear: 2",
        f"dense 100 MB / 10 MB: {said(measured.ratio(D100.name, D10.name))}; linear: 10, but 10 MB may be cached",
        f"sparse 512 MB / scalar: {said(measured.ratio(S512.name, SCALAR.name))}",
    ]


def main() -> None:
    """One worker, then two."""
    options = arguments(__doc__ or "")
    report = Report("null_step")
    rounds = options.rounds or (3 if options.quick else 15)
    probe = measure.PingPong()
    with contextlib.closing(probe):
        for workers in (1, 2):
            with start_worker_group("shared", workers, threads=1) as worker_group:
                candidates = {case.name: start_candidate(worker_group, case) for case in CASES}
                burst_s = 0.05 if options.quick else 0.2
                measured = measure.alternate(candidates, probe, rounds=rounds, burst_s=burst_s)
            title = f"null step, {workers} {'worker' if workers == 1 else 'workers'}"
            report.row(title, measured, build_targets(measured), workers=workers, shards=SHARDS)
            for note in build_notes(measured):
                report.note(note)
    report.finish(options.json)


if __name__ == "__main__":
    main()
