"""What batches gain for a Boltzmann machine and for backpropagation: the gradient of a batch on one core.

    batched             our model, by matrix products
    sample by sample    the same formulas for one sample after the other
    autograd            plain torch on the batch: free energies with torch's own noise, or an nn.Sequential

The papers' factors of 63 to 70 compare a GPU with a CPU. Here the processor is the same, and the time of the loop over
samples includes Python's.

    python -m benchmarks.literature.boltzmann [--quick] [--json FILE] [--rounds N]
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Callable

import torch
from torch.nn import functional as F

from benchmarks.harness.measure import Group, alternate
from benchmarks.harness.reporting import Report, arguments
from manyhands._internal.host import process_memory
from manyhands.engine.operators.boltzmann import RBM, reference_cd_loss
from manyhands.tasks.models import build

BATCHED, SAMPLES, AUTOGRAD = WAYS = ("batched", "sample by sample", "autograd")
PIXELS, BATCH = 784, 100
Step = Callable[[], object]


def rbm(way: str, hidden: int) -> Step:
    """The gradient of CD-1."""
    machine, x = RBM((PIXELS,), hidden=hidden), torch.rand(BATCH, PIXELS)
    w, b, c = parameters = list(machine.parameters())

    @torch.no_grad()
    def by_samples() -> None:
        dw, db, dc = map(torch.zeros_like, parameters)
        for v0, u in zip(x, torch.rand(BATCH, hidden), strict=True):
            p0 = c.addmv(w, v0).sigmoid_()
            v1 = b.addmv(w.T, u.lt_(p0)).sigmoid_()
            p1 = c.addmv(w, v1).sigmoid_()
            dw.addr_(p1, v1, alpha=1 / BATCH).addr_(p0, v0, alpha=-1 / BATCH)
            db.add_(v1 - v0, alpha=1 / BATCH)
            dc.add_(p1 - p0, alpha=1 / BATCH)

    if way == AUTOGRAD:
        return lambda: torch.autograd.grad(reference_cd_loss(machine, x, torch.rand(BATCH, 1, hidden)), parameters)
    return by_samples if way == SAMPLES else lambda: torch.autograd.grad(machine(x), parameters)


def backpropagation(way: str, hidden: int) -> Step:
    """The gradient of the cross-entropy."""
    name, form = "perceptron" if way == AUTOGRAD else "backpropagation", ", form=samples" if way == SAMPLES else ""
    model = build(f"{name}(hidden={hidden}{form})", inputs=(PIXELS,), classes=10).to(torch.get_default_device())
    x, labels, parameters = torch.rand(BATCH, PIXELS), torch.arange(BATCH) % 10, list(model.parameters())
    return lambda: torch.autograd.grad(F.cross_entropy(model(x), labels), parameters)


def candidate(rank: int, make: Callable[[str, int], Step], way: str, hidden: int) -> Step:
    """A step on the last core, with the allocator settings of our workers."""
    process_memory.tune_allocator()
    os.sched_setaffinity(0, {max(os.sched_getaffinity(0))})
    torch.set_num_threads(1)
    torch.manual_seed(0)
    return make(way, hidden)


def main() -> None:
    """Measure and report."""
    args, report = arguments(__doc__), Report("boltzmann")
    for make, hidden in ((rbm, 100), (rbm, 500), (backpropagation, 50), (backpropagation, 500)):
        with contextlib.ExitStack() as stack:
            groups = {
                way: stack.enter_context(contextlib.closing(Group(1, candidate, make, way, hidden))) for way in WAYS
            }
            rounds = alternate(groups, lambda: None, rounds=args.rounds or (2 if args.quick else 15), burst_s=0.05)
        figures = {f"{way} / batched": rounds.ratio(way, BATCHED) for way in (SAMPLES, AUTOGRAD)}
        report.row(f"{make.__name__}, {PIXELS} inputs, {hidden} hidden, batch {BATCH}", rounds, figures=figures)
    report.finish(args.json)


if __name__ == "__main__":
    main()
