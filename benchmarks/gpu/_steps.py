"""The part of ``make gpu`` that times training steps of the cnn: `mh.train`, a plain loop and DistributedDataParallel.

All train with SGD on shuffled random images of MNIST's size. Ours is a whole run with its default settings and its log,
timed between two records, where it waits for the GPU. Rivals keep the data on the GPU, never read the loss, have a
fused optimizer and cuDNN's search for algorithms, and count with the faster of two memory layouts.
"""

from __future__ import annotations

import contextlib
import json
import tempfile
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path

import torch
import torch.distributed as dist
from torch import Tensor
from torch.nn import functional as F

import manyhands as mh
from benchmarks.gpu._page import Page, ratio
from benchmarks.gpu.operators import timed
from benchmarks.harness.measure import Rounds, time_in_rounds
from benchmarks.harness.reporting import format_time
from benchmarks.harness.rivals import wrap_ddp
from manyhands.launch.worker_group import WorkerGroup, start_worker_group
from manyhands.launch.worker_process import WorkerContext
from manyhands.tasks.models.architectures.cnn import cnn

PLAIN, CAPTURED, DDP = "plain loop", "plain loop in a CUDA graph", "DDP"
ENGINES, BATCHES, LR, BACKEND = ("eager", "graph"), (50, 1000), 0.01, "nccl"
#: Each round on two GPUs starts workers and NCCL, which takes seconds.
ROUNDS_OF_TWO = 3


def images(samples: int, side: int) -> tuple[Tensor, Tensor]:
    """Generate the data set."""
    return torch.rand(samples, 1, side, side, generator=torch.Generator().manual_seed(0)), torch.arange(samples) % 10


def our_step_s(engine: str, workers: int, batch: int, steps: int, data: tuple[int, int]) -> float:
    """Measure the step time of manyhands in the second half of a run."""
    task = mh.Task(model="cnn", data=images(*data), optimizer=f"sgd(lr={LR})", batch_size=batch, steps=2 * steps)
    plan = mh.Plan(workers=workers, device="cuda", engine=engine)
    with tempfile.TemporaryDirectory() as folder:
        mh.train(task, plan, out=folder, evaluate=steps, checkpoint="end", progress=False, log="none")
        events = map(json.loads, Path(folder, "events.jsonl").read_text().splitlines())
    times_s = {event["step"]: event["time_s"] for event in events if event["event"] in ("record", "epoch")}
    return max(times_s[2 * steps] - times_s[steps], 1e-3) / steps  # events count whole milliseconds


def join(member: WorkerContext, folder: str, backend: str) -> None:
    """Select this worker's GPU and join torch's process group."""
    rank, size = member.comm.rank, member.comm.size
    torch.cuda.set_device(rank)
    torch.backends.cudnn.benchmark = True
    dist.init_process_group(backend, store=dist.FileStore(f"{folder}/store", size), rank=rank, world_size=size)


def leave(member: WorkerContext) -> None:
    """Destroy torch's process group."""
    _steps.clear()
    dist.destroy_process_group()


def rival_step(rival: str, channels_last: bool, share: int, data: tuple[int, int]) -> Callable[[], object]:
    """Build the step of a plain PyTorch loop."""
    x, y = (part.cuda() for part in images(*data))
    model = cnn(tuple(x.shape[1:]), 10, channels_last=channels_last).cuda()
    if rival == DDP:
        model = wrap_ddp(model, static_graph=True)
    optimizer = torch.optim.SGD(model.parameters(), lr=LR, fused=True)

    def shuffled() -> Iterator[Tensor]:
        while True:
            yield from torch.randperm(len(y), device="cuda").split(share)

    def learn(rows: Tensor) -> None:
        optimizer.zero_grad()
        F.cross_entropy(model(x[rows]), y[rows]).backward()
        optimizer.step()

    batches = shuffled()
    if rival != CAPTURED:
        return lambda: learn(next(batches))
    rows, graph, stream = next(batches).clone(), torch.cuda.CUDAGraph(), torch.cuda.Stream()
    torch.cuda.synchronize()
    with torch.cuda.stream(stream):
        for _ in range(3):
            learn(rows)
    optimizer.zero_grad()
    with torch.cuda.graph(graph, stream=stream, capture_error_mode="thread_local"):
        learn(rows)
    # `learn` keeps model and data alive: a graph holds only their addresses.
    return lambda learn=learn: (rows.copy_(next(batches)), graph.replay())


_steps: dict[tuple[str, bool, int], Callable[[], object]] = {}


def rival_burst(
    member: WorkerContext, rival: str, channels_last: bool, batch: int, steps: int, data: tuple[int, int]
) -> float:
    """Measure a rival's step time on this worker."""
    key = rival, channels_last, batch // member.comm.size
    if key not in _steps:
        _steps[key] = rival_step(*key, data)
    return timed(_steps[key], contextlib.nullcontext, steps, steps // 10)[0].mean_s


def one_batch(
    page: Page, worker_group: WorkerGroup, workers: int, rivals: tuple[str, ...], batch: int, rounds: int
) -> Rounds:
    """Time all candidates at one batch size, in alternating rounds."""
    steps, data = (2, (1000, 4)) if page.quick else (500 if batch < 500 else 100, (20_000, 28))

    def rival_s(rival: str, channels_last: bool) -> float:
        return max(worker_group.run(f"{__name__}:rival_burst", rival, channels_last, batch, steps, data, deadline_s=60))

    candidates = {engine: partial(our_step_s, engine, workers, batch, steps, data) for engine in ENGINES}
    for rival in rivals:
        candidates[rival] = partial(rival_s, rival, min((True, False), key=partial(rival_s, rival)))
    return time_in_rounds(candidates, lambda: None, rounds=rounds)


def table(page: Page, workers: int) -> None:
    """Write the rows for this number of GPUs."""
    rivals, rounds = (
        ((PLAIN, CAPTURED, DDP), page.rounds) if workers == 1 else ((DDP,), min(page.rounds, ROUNDS_OF_TWO))
    )
    title = "`cnn` on one GPU" if workers == 1 else f"`cnn` on two GPUs, median of {rounds}"
    page.table(title, "ours", *rivals, f"{rivals[0]} / ours")
    with tempfile.TemporaryDirectory() as folder, start_worker_group("gloo", workers, threads=1) as worker_group:
        worker_group.run(f"{__name__}:join", folder, BACKEND, deadline_s=60)
        for batch in BATCHES:
            measured = one_batch(page, worker_group, workers, rivals, batch, rounds)
            for engine in ENGINES:
                times = (format_time(measured.seconds(name).median) for name in (engine, *rivals))
                page.row(f"batch {batch}, `{engine}`", *times, ratio(measured.ratio(rivals[0], engine)))
        worker_group.run(f"{__name__}:leave", deadline_s=60)


def measure(page: Page) -> None:
    """Measure on one GPU, and on two if available."""
    table(page, 1)
    if torch.cuda.device_count() > 1:
        table(page, 2)
