"""Steps that wait for their samples: two workers against a plain PyTorch loop with as many loader processes.

A sample takes 3 ms of sleep, as of a slow disk; the global batch is 48 and the model next to nothing, so a step is what
fetching takes. Both take turns, run by run. A result is the mean step after the first five, the ratio is taken within
a round, and its median over rounds shall be at most 1.1.

    python benchmarks/fetching.py [--quick] [--json FILE] [--rounds N]
"""

from __future__ import annotations

import argparse
import dataclasses
import json
import statistics
import time
from itertools import islice
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional as F
from torch.utils.data import DataLoader, Dataset

import manyhands as mh

ITEM_S, BATCH, WORKERS, STEPS, WARM = 0.003, 48, 2, 45, 5
#: The largest ratio that is good enough.
TARGET = 1.1


class Slow(Dataset[Any]):
    """A data set whose samples are slow to load."""

    def __len__(self) -> int:
        return 100 * BATCH

    def __getitem__(self, i: int) -> tuple[Tensor, int]:
        time.sleep(ITEM_S)
        return torch.full((10,), float(i)), i % 2


def plain_s(processes: int) -> float:
    """Measure the step time of a plain PyTorch loop."""
    model = nn.Linear(10, 2)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    stamps = []
    for x, y in islice(DataLoader(Slow(), BATCH, shuffle=True, num_workers=processes), STEPS):
        optimizer.zero_grad()
        F.cross_entropy(model(x), y).backward()
        optimizer.step()
        stamps.append(time.perf_counter())
    return (stamps[-1] - stamps[WARM - 1]) / (STEPS - WARM)


def workers_s(processes: int) -> float:
    """Measure the step time of two workers that share the loader processes."""
    task = mh.Task(model=nn.Linear(10, 2), data=Slow(), batch_size=BATCH, steps=STEPS)
    plan = mh.Plan(workers=WORKERS, threads=1, engine="eager", fetchers=processes // WORKERS)
    summary = mh.train(task, plan, evaluate="never", progress=False).summary
    assert summary is not None
    return sum(dataclasses.asdict(summary.step_parts_s).values())


def main() -> None:
    """Measure, print, and save the results if requested."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--quick", action="store_true")
    parser.add_argument("--json", type=Path)
    parser.add_argument("--rounds", type=int)
    said = parser.parse_args()
    torch.set_num_threads(1)
    found = []
    for processes in (2, 4):
        rounds = [(plain_s(processes), workers_s(processes)) for _ in range(said.rounds or (2 if said.quick else 5))]
        plain, ours = (statistics.median(times) for times in zip(*rounds, strict=True))
        ratio = statistics.median(b / a for a, b in rounds)
        verdict = "reached" if ratio <= TARGET else "missed"
        print(
            f"{processes} processes: plain {1e3 * plain:.1f} ms a step, {WORKERS} workers {1e3 * ours:.1f} ms; ratio "
            f"{ratio:.2f}, target {TARGET} {verdict}"
        )
        found.append({"processes": processes, "plain_s": plain, "workers_s": ours, "ratio": ratio, "rounds": rounds})
    if said.json is not None:
        said.json.write_text(json.dumps(found, indent=1), encoding="utf-8")


if __name__ == "__main__":
    main()
