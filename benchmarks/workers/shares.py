"""Unequal workers: equal shares against ``shares=auto`` while a busy process takes half of one of two cores.

Each worker is bound to a core. The ideal is the step of equal shares on quiet cores times 2 / 1.5, the cores that were
and are there; auto shall take at most 1.15 times that. On quiet cores auto shall cost next to nothing. Candidates take
turns, run by run. A result is the mean step after auto has had time to settle, and ratios are taken within a round.

A step has to be longer than the scheduler's time slices: no share helps while a worker does not run at all.

    python -m benchmarks.workers.shares [--quick] [--json FILE] [--rounds N] [--batch-size N]
"""

from __future__ import annotations

import argparse
import contextlib
import json
import multiprocessing
import os
import statistics
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from functools import partial
from itertools import accumulate, pairwise
from pathlib import Path

import torch
from torch import nn
from torch.utils.data import TensorDataset

import manyhands as mh
from benchmarks.harness.measure import Spread
from benchmarks.harness.reporting import Report

WIDTH, SETTLE_S, RUN_S = 256, 1.5, 3.5


def bound_model(cores: list[int]) -> nn.Module:
    """A perceptron; a worker that builds it is bound to its core."""
    name = multiprocessing.current_process().name
    if name.startswith("manyhands-worker-"):
        os.sched_setaffinity(0, {cores[int(name.rpartition("-")[2])]})
    hidden = [layer for _ in range(6) for layer in (nn.Linear(WIDTH, WIDTH), nn.ReLU())]
    return nn.Sequential(*hidden, nn.Linear(WIDTH, 10))


def samples(n: int) -> TensorDataset:
    """Random samples, the same on all workers."""
    return TensorDataset(torch.randn(n, WIDTH, generator=torch.Generator().manual_seed(0)), torch.arange(n) % 10)


@contextlib.contextmanager
def occupy_core(core: int) -> Iterator[None]:
    """Keep ``core`` busy with another process inside the block; it also ends if this one is killed."""
    with subprocess.Popen([sys.executable, "-c", f"import os\nwhile os.getppid() == {os.getpid()}: pass"]) as busy:
        try:
            os.sched_setaffinity(busy.pid, {core})
            yield
        finally:
            busy.kill()


def step_s(task: mh.Task, shares: str) -> float:
    """Train, print the changes of shares, and return the mean step after `SETTLE_S`."""
    plan = mh.Plan(workers=2, threads=1, device="cpu", engine="eager", fetchers=0, shares=shares)
    with tempfile.TemporaryDirectory() as out:
        mh.train(task, plan, out=out, evaluate="never", checkpoint="end", log="none", progress=False)
        lines, events = (
            [json.loads(line) for line in Path(out, name).read_text(encoding="utf-8").splitlines()]
            for name in ("metrics.jsonl", "events.jsonl")
        )
    # A line has the speed of all steps since the line before.
    times = [task.batch_size / b["samples_per_s"] for a, b in pairwise(lines) for _ in range(a["step"], b["step"])]
    mean_s = statistics.fmean(s for s, until_s in zip(times, accumulate(times), strict=True) if until_s > SETTLE_S)
    changes = [f"{event['samples']} at {event['step']}" for event in events if event["event"] == "shares"]
    print(f"  {shares:<6}{1e3 * mean_s:6.1f} ms  {', '.join(changes)}")
    return mean_s


def main() -> None:
    """Measure, print, and save the results if requested."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--quick", action="store_true")
    parser.add_argument("--json", type=Path)
    parser.add_argument("--rounds", type=int)
    parser.add_argument("--batch-size", type=int, default=2048)
    said = parser.parse_args()
    cores = sorted(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else []
    if len(cores) < 2:
        print("not measured: it needs two cores to which processes can be bound")
        return
    model, data = partial(bound_model, cores), samples(8 * said.batch_size)
    task = mh.Task(model=model, data=data, batch_size=said.batch_size, steps=10**9, seconds=RUN_S)
    report, rounds = Report("shares"), []
    for turn in range(said.rounds or (1 if said.quick else 4)):
        order = ("auto", "equal") if turn % 2 else ("equal", "auto")
        print("quiet")
        times = {f"quiet {shares}": step_s(task, shares) for shares in order}
        print("one core half taken")
        with occupy_core(cores[1]):
            times |= {shares: step_s(task, shares) for shares in order}
        rounds.append(times | {"ideal": times["quiet equal"] * 2 / 1.5})
    pairs = ("quiet auto", "quiet equal"), ("equal", "ideal"), ("auto", "ideal")
    ratios = {f"{a} / {b}": Spread.of([times[a] / times[b] for times in rounds]) for a, b in pairs}
    report.record("step", ratios)
    for name, ratio in ratios.items():
        print("{}: {:.2f} ({:.2f} – {:.2f})".format(name, *ratio))
    report.finish(said.json)


if __name__ == "__main__":
    main()
