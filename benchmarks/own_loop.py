"""A step in an own loop on two workers, against `mh.train` and against DistributedDataParallel in the same loop.

All candidates shuffle and fetch MNIST from tensors in memory. A turn starts fresh workers and counts their median step.
DistributedDataParallel has gloo, a core for each rank, the tuned allocator, bucket views, whole batches fetched by one
index, and the faster of a static and a plain graph. ``no exchange`` is the same loop in plain torch on half a batch.

    python benchmarks/own_loop.py [--quick] [--json FILE] [--rounds N] [--only cnn]
"""

from __future__ import annotations

import functools
import itertools
import logging
import multiprocessing.forkserver
import os
import statistics
import tempfile
import time
from collections.abc import Iterable
from typing import Any

import _measure as measure
import _rivals as rivals
import torch
from _image_networks import resnet
from _measure import Target
from torch import nn
from torch.utils.data import BatchSampler, DataLoader, DistributedSampler, TensorDataset

import manyhands as mh
from manyhands import data, models
from manyhands.own_loop.joining import seated
from manyhands.training.workers import fork_server
from manyhands.training.workers.member import Member
from manyhands.training.workers.team import team

#: Model, global batch, steps of a turn, and the target for DistributedDataParallel / ours.
ROWS = (
    ("perceptron", 50, 400, None),
    ("perceptron", 1000, 200, None),
    ("cnn", 50, 120, 1.3),
    ("cnn", 200, 50, 1.2),
    ("resnet18", 32, 5, None),
)
SAMPLES, WARM = 20_000, 10


def model_named(name: str) -> nn.Module:
    """Build a model for MNIST: one of the catalogue, or ResNet-18 with the stem that is usual for small images."""
    torch.manual_seed(0)
    if name == "resnet18":
        _, norm, relu, _, *blocks, _ = resnet((2, 2, 2, 2), expansion=1).children()
        return nn.Sequential(nn.Conv2d(1, 64, 3, padding=1, bias=False), norm, relu, *blocks, nn.Linear(512, 10))
    return models.build(name, inputs=(1, 28, 28), classes=10)


def loop_s(model: nn.Module, optimizer: torch.optim.Optimizer, loader: Iterable[Any], steps: int) -> float:
    """The median step of the loop that anybody would write."""
    stamps = []
    for x, y in itertools.islice(itertools.chain.from_iterable(itertools.repeat(loader)), WARM + steps):
        optimizer.zero_grad()
        nn.functional.cross_entropy(model(x), y).backward()
        optimizer.step()
        stamps.append(time.perf_counter())
    return statistics.median(b - a for a, b in itertools.pairwise(stamps[WARM:]))


def joined(member: Member, name: str, batch: int, steps: int, engine: str) -> float:
    """A worker's job: the loop with its two lines."""
    logging.getLogger("manyhands").setLevel(logging.ERROR)
    model = model_named(name)
    optimizer = torch.optim.SGD(model.parameters(), lr=rivals.LR, fused=True)
    with seated(member.comm):
        worker = mh.join(engine=engine)
        return loop_s(*worker.prepare(model, optimizer, DataLoader(member.live, batch, shuffle=True)), steps)


def by_torch(member: Member, name: str, batch: int, steps: int, graph: str, folder: str) -> float:
    """A worker's job: the loop under DistributedDataParallel, or without an exchange."""
    rank, cores, model = member.comm.rank, sorted(os.sched_getaffinity(0)), model_named(name)
    rivals.settle([cores[rank % len(cores)]])
    if graph:
        os.environ["GLOO_SOCKET_IFNAME"] = "lo"
        torch.distributed.init_process_group("gloo", f"file://{folder}/meeting", rank=rank, world_size=2)
        model = nn.parallel.DistributedDataParallel(model, gradient_as_bucket_view=True, static_graph=graph == "static")
    batches = BatchSampler(DistributedSampler(member.live, 2, rank), batch // 2, drop_last=False)
    optimizer = torch.optim.SGD(model.parameters(), lr=rivals.LR, fused=True)
    member.comm.barrier()
    return loop_s(model, optimizer, DataLoader(member.live, None, sampler=batches), steps)


def on_team(samples: TensorDataset, job: str, *arguments: Any, transport: str = "shared") -> float:
    """The slower worker's result of a job."""
    with tempfile.TemporaryDirectory() as folder, team(transport, 2, threads=1, live=samples) as workers:
        return max(workers.run(f"own_loop:{job}", *arguments, *([folder] if job == "by_torch" else [])))


def trained(samples: TensorDataset, name: str, batch: int, steps: int, engine: str) -> float:
    """The median step of `mh.train` with the same loader."""
    loader, optimizer = DataLoader(samples, batch, shuffle=True), f"sgd(lr={rivals.LR})"
    task = mh.Task(model=model_named(name), data=loader, optimizer=optimizer, steps=WARM + steps)
    summary = mh.train(task, mh.Plan(workers=2, threads=1, engine=engine), evaluate="never", progress=False).summary
    assert summary is not None
    return summary.step_s.median


def main() -> None:
    """Measure and print."""
    asked = measure.arguments(__doc__, only="the rows of this model alone")
    logging.getLogger("manyhands").setLevel(logging.ERROR)
    measure.forkserver().set_forkserver_preload([fork_server.PRELOADED, "torch._dynamo"])  # optimizers import it
    multiprocessing.forkserver.ensure_running()
    samples = TensorDataset(*data.load("mnist").train.rows(torch.arange(SAMPLES)))
    report, probe = measure.Report("own_loop"), measure.PingPong()
    for name, batch, steps, against_ddp in (row for row in ROWS if asked.only in (None, row[0])):
        work = name, batch, 5 if asked.quick else steps
        ours, torchs = (functools.partial(on_team, samples, job, *work) for job in ("joined", "by_torch"))
        candidates = {
            "own loop": functools.partial(ours, "auto"),
            "own loop, eager": functools.partial(ours, "eager"),
            "own loop, eager, gloo": functools.partial(ours, "eager", transport="gloo"),
            "mh.train": functools.partial(trained, samples, *work, "auto"),
            "mh.train, eager": functools.partial(trained, samples, *work, "eager"),
            "DDP": functools.partial(torchs, "plain"),
            "DDP, static graph": functools.partial(torchs, "static"),
            "no exchange": functools.partial(torchs, ""),
        }
        rounds = measure.take_turns(candidates, probe, rounds=asked.rounds or (1 if asked.quick else 7))
        ddp = rounds.fastest(["DDP", "DDP, static graph"])
        targets = [Target("own loop / mh.train", rounds.ratio("own loop", "mh.train"), "≤", 1.15)]
        figures = {f"DDP / {ours}": rounds.ratio(ddp, ours) for ours in candidates if ours.startswith("own")}
        figures["own loop / mh.train, both eager"] = rounds.ratio("own loop, eager", "mh.train, eager")
        if against_ddp is not None:
            targets.append(Target("DDP / own loop", figures.pop("DDP / own loop"), "≥", against_ddp))
        report.row(f"{name}, global batch {batch}", rounds, targets, figures)
    probe.close()
    report.finish(asked.json)


if __name__ == "__main__":
    main()
