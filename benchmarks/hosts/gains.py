"""The simulator's estimate of what 2 to 64 one-core hosts gain, for the models of `ddp_steps` at three bandwidths.

Each host has half of that script's batch, whose step is timed here. A gain is the samples of all hosts in a second,
over those of one. Two hosts may send factors. Needs transformers, peft and torchvision.

    python -m benchmarks.hosts.gains [--quick] [--json FILE]
"""

from __future__ import annotations

import argparse
import functools
import importlib
import sys
from collections.abc import Callable
from pathlib import Path

import torch
from torch import Tensor, nn

import manyhands as mh
from benchmarks.harness.reporting import ROOT, Report
from tests.planning.prediction.clusters import make_hosts

RATES_MBIT = {"100 Mbit/s": 100, "1 Gbit/s": 1000, "10 Gbit/s": 10_000}
HOSTS = 2, 4, 16, 64
#: Of a link's rate, what is left after the headers of Ethernet, IP and TCP.
PAYLOAD_SHARE = 0.94


class WithLoss(nn.Module):
    """A model that returns its loss."""

    def __init__(self, model: nn.Module, compute_loss: Callable[..., Tensor]) -> None:
        super().__init__()
        self.model, self.compute_loss = model, compute_loss

    def forward(self, inputs: Tensor, target: Tensor) -> Tensor:
        """Return the mean loss."""
        return self.compute_loss(self.model, inputs, target)


def estimate_gains(make: Callable[[], tuple], counts: tuple[int, ...]) -> dict[str, float]:
    """Return one host's step, the bytes of its gradients, and the gain of each number of hosts at each rate."""
    model, (inputs, target), compute_loss = make()
    share = len(inputs) // 2
    rows = torch.arange(share * max(counts)) % len(inputs)
    data = (inputs[rows], target[rows]), None
    make_task = functools.partial(mh.Task, model=WithLoss(model, compute_loss), data=data, loss=None, optimizer="adamw")
    plan = mh.Plan(workers=1, threads=1, engine="native")
    alone = mh.train(make_task(batch_size=share, steps=24), plan, evaluate="never", progress=False).summary
    step_s, update_s = alone.step_s.median, alone.step_parts_s.update
    figures = {"step": step_s, "gradients": sum(x.nbytes for x in model.parameters() if x.requires_grad)}
    for name, mbit in RATES_MBIT.items():
        for count in counts:
            cluster = make_hosts({f"host{i}": 1 for i in range(count)}, mbit=mbit * PAYLOAD_SHARE, latency_s=5e-5)
            task = make_task(batch_size=share * count, steps=2)
            plan = mh.Plan(strategy="synchronous(factors=True)", shares="equal", engine="native")
            result = mh.simulate(task, plan, cluster, compute_s=step_s - update_s, update_s=update_s, sizes=True)
            figures[f"{count} at {name}"] = count * step_s / result.summary.step_s.median
    return figures


def main() -> None:
    """Estimate and print."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--quick", action="store_true", help="the perceptron on two hosts")
    parser.add_argument("--json", type=Path, metavar="FILE", help="write all estimates there")
    options, report = parser.parse_args(), Report("host_gains")
    sys.path.append(str(ROOT / "benchmarks/models"))
    models = importlib.import_module("benchmarks.scripts.ddp_steps").MODELS
    for name in ["perceptron"] if options.quick else models:
        report.record(name, figures := estimate_gains(models[name], HOSTS[: 1 if options.quick else None]))
        print(name, *(f"{key}: {x:.3g}" for key, x in figures.items()), sep="; ", flush=True)
    report.finish(options.json)


if __name__ == "__main__":
    main()
