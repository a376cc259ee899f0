"""A transformer block split among two workers by heads and neurons: against torch's DTensor over gloo, and one worker.

    ours, TRANSPORT      2 workers, a thread each; attention by heads, the perceptron by columns and rows
    DTensor, gloo        2 ranks, a thread each; torch's parallelize_module with the same layers column- and row-wise
    one worker           the whole block, one thread;  one process: with all threads

The block is gpt's: width 128, 4 heads, sequences of 64, a batch of 4, float32. A step is gradients to zero, forward and
backward of a mean squared error; no update. Two sums of 4·64·128 floats go forward, two back.

    python -m benchmarks.workers.tensor [--quick] [--json FILE] [--rounds N] [--only block|wide]
"""

from __future__ import annotations

import tempfile
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from typing import NamedTuple

import torch
from torch import Tensor, nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module
from torch.nn import functional as F

from benchmarks.harness import measure, rivals
from benchmarks.harness.measure import Group, WorkerBursts
from benchmarks.harness.reporting import Report, Target, arguments
from manyhands._internal.host import cpus
from manyhands._internal.host.process_memory import tune_allocator
from manyhands.launch.worker_group import start_worker_group
from manyhands.launch.worker_process import WorkerContext
from manyhands.parallel.partitions.tensor.modules import partition_modules
from manyhands.parallel.partitions.tensor.planner import plan_tensor_partition
from manyhands.tasks.models.architectures.gpt import TransformerBlock

RANKS = 2
COLUMNS = ("attention.query", "attention.key", "attention.value", "mlp.up")
ROWS_OF_WEIGHTS = ("attention.out", "mlp.down")
ONE, ALL, RIVAL = "one worker", "one process, all threads", "DTensor, gloo"


class Row(NamedTuple):
    """A block, a batch, and its targets (None if there is none)."""

    name: str
    width: int
    heads: int
    length: int
    samples: int
    rival: float | None


ROWS = (Row("block", 128, 4, 64, 4, 1.5), Row("wide", 512, 8, 128, 8, None))


def block(row: Row) -> TransformerBlock:
    """Build the block, the same in every process."""
    torch.manual_seed(0)
    return TransformerBlock(row.width, row.heads, 0.0)


def batch(row: Row) -> tuple[Tensor, Tensor]:
    """Generate the batch, the same in every process."""
    torch.manual_seed(1)
    x, y = torch.randn(2, row.samples, row.length, row.width)
    return x, y


def step_of(module: nn.Module, row: Row) -> Callable[[], object]:
    """Gradients to zero, forward and backward; the input wants a gradient, as between two blocks."""
    x, y = batch(row)
    x.requires_grad_()

    def step() -> None:
        for p in module.parameters():
            if p.grad is not None:
                p.grad.zero_()
        x.grad = None
        F.mse_loss(module(x), y).backward()  # type: ignore[no-untyped-call]

    return step


_steps: dict[str, Callable[[], object]] = {}


def prepare(member: WorkerContext, row: list[object]) -> None:
    """Build and keep the step on this worker."""
    asked = Row(*row)  # type: ignore[arg-type]
    module = block(asked)
    partition_modules(module, plan_tensor_partition(module, None, RANKS, batch(asked)[0][:1]).rules, member.comm)
    _steps["ours"] = step_of(module, asked)


def our_burst(member: WorkerContext, steps: int, warm: int, start_at: float) -> list[float]:
    """Time one burst on this worker."""
    return list(measure.burst(_steps["ours"], steps, warm, start_at))


def rival_step(rank: int, row: Row, meeting: str) -> Callable[[], object]:
    """As the documentation of torch.distributed.tensor.parallel has it."""
    rivals.join_gloo(rank, RANKS, meeting)
    module = block(row)
    styles = {name: ColwiseParallel() for name in COLUMNS} | {name: RowwiseParallel() for name in ROWS_OF_WEIGHTS}
    return step_of(parallelize_module(module, init_device_mesh("cpu", (RANKS,)), styles), row)


def one_step(rank: int, row: Row, threads: int) -> Callable[[], object]:
    """Build the step of a single process."""
    tune_allocator()
    torch.set_num_threads(threads)
    return step_of(block(row), row)


def measure_row(report: Report, row: Row, probe: measure.PingPong, *, rounds: int, burst_s: float) -> None:
    """All candidates side by side."""
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        candidates: dict[str, measure.Candidate] = {}
        for transport in ("shared", "gloo"):
            worker_group = stack.enter_context(start_worker_group(transport, RANKS, threads=1))
            worker_group.run("benchmarks.workers.tensor:prepare", list(row))
            candidates[f"ours, {transport}"] = WorkerBursts(worker_group, "benchmarks.workers.tensor:our_burst")
        groups = {
            RIVAL: Group(RANKS, rival_step, row, str(folder / "meeting")),
            ONE: Group(1, one_step, row, 1),
            ALL: Group(1, one_step, row, cpus.count_usable_cores()),
        }
        for group in groups.values():
            stack.callback(group.close)
        candidates |= groups
        found = measure.alternate(candidates, probe, rounds=rounds, burst_s=burst_s)
    targets = []
    if row.rival is not None:
        targets = [Target(f"{RIVAL} / ours, shared", found.ratio(RIVAL, "ours, shared"), "≥", row.rival)]
    title = f"{row.name}: width {row.width}, {row.heads} heads, {row.samples} sequences of {row.length}"
    report.row(title, found, targets, **row._asdict())


def main() -> None:
    """Run the benchmark."""
    options = arguments(__doc__, only="one row: block or wide")
    rounds = options.rounds or (2 if options.quick else 15)
    burst_s = 0.05 if options.quick else 0.4
    report = Report("tensor")
    probe = measure.PingPong()
    try:
        for row in ROWS:
            if options.only in (None, row.name):
                measure_row(report, row, probe, rounds=rounds, burst_s=burst_s)
    finally:
        probe.close()
    report.finish(options.json)


if __name__ == "__main__":
    main()
