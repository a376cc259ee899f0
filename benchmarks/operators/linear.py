"""The linear operator against torch on one core, through the modules as users call them.

    8 bits     forward against torch's float32 and its own dynamic quantisation, each with its error
    blocked    forward, and forward with backward, against torch's BLAS
    answers    how often a trained perceptron in 8 bits gives the answer of float32 (MNIST if it is found, else digits)

Every candidate is a process with one thread on the last core and the allocator settings of our workers. It calls one
layer again and again, so weights stay in the caches that they fit. MKL takes slower kernels on AMD's processors than on
Intel's, where ``blocked`` will gain less.

The target at batch 1 is met only while torch's 16 MB of floats do not stay in the third cache. When they do, torch
takes 420 µs on a Zen 3, and we take 96: 60 to read 4 MB from that cache, 10 for the rest of the kernel, 26 in Python.

    python -m benchmarks.operators.linear [--quick] [--json FILE] [--rounds N]
"""

from __future__ import annotations

import argparse
import contextlib
import os
import warnings
from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import nn

import manyhands as mh
from benchmarks.harness.measure import Group, Rounds, Spread, alternate
from benchmarks.harness.reporting import Report, Target, arguments
from manyhands._internal.host import process_memory
from manyhands.engine.kernels.bindings import library
from manyhands.engine.operators.linear import BLOCKED, INT8, Linear
from manyhands.tasks import data, models

TORCH, TORCH_INT8 = "torch", "torch's int8"
#: Torch's time in float32 over ours in 8 bits, by width and batch.
TARGETS = {(2048, 1): 5.0, (2048, 8): 5.0, (2048, 64): 1.7}


def converted(model: nn.Module, how: str) -> Any:
    """``model`` with its linear layers computed as ``how`` says."""
    if how == TORCH_INT8:
        with warnings.catch_warnings(action="ignore"):  # it is deprecated
            return torch.ao.quantization.quantize_dynamic(model)  # type: ignore[no-untyped-call]
    layers: list[Any] = [module for module in model.modules() if isinstance(module, nn.Linear) and how != TORCH]
    for layer in layers:
        layer.__class__ = Linear
        layer.set_algorithm(how)
    return model


def candidate(rank: int, how: str, width: int, batch: int, backward: bool) -> tuple[Callable[[], object], float]:
    """A call of one layer, and the root mean square of its error over that of the outputs."""
    process_memory.tune_allocator()
    os.sched_setaffinity(0, {max(os.sched_getaffinity(0))})
    torch.set_num_threads(1)
    torch.set_grad_enabled(backward)
    torch.manual_seed(0)
    model, x = nn.Sequential(nn.Linear(width, width)).eval(), torch.randn(batch, width, requires_grad=backward)
    exact = model(x).detach()
    layer = converted(model, how)[0]
    error = float((layer(x).detach() - exact).norm() / exact.norm())
    operands = [x, *layer.parameters()]
    return (lambda: torch.autograd.grad(layer(x), operands, exact)) if backward else (lambda: layer(x)), error


def race(args: argparse.Namespace, names: Sequence[str], *case: Any) -> tuple[Rounds, dict[str, float]]:
    """The rounds of some candidates, and their errors."""
    with contextlib.ExitStack() as stack:
        groups = {name: stack.enter_context(contextlib.closing(Group(1, candidate, name, *case))) for name in names}
        rounds = alternate(groups, lambda: None, rounds=args.rounds or (2 if args.quick else 15), burst_s=0.03)
        return rounds, {name: group.facts[0] for name, group in groups.items()}


def answers(report: Report, source: str) -> None:
    """Train a perceptron, and compare its answers on the test set."""
    task, splits = mh.Task(model="perceptron(hidden=(256, 256))", data=source, steps=1800), data.load(source)
    model = models.build(task.model, inputs=splits.inputs, classes=splits.classes).eval().requires_grad_(False)
    model.load_state_dict(mh.train(task, mh.Plan(workers=1, threads=1), evaluate="never", progress=False).state)
    assert splits.test is not None
    x, labels = splits.test.rows(torch.arange(len(splits.test)))
    exact, rounded = model(x).argmax(1), converted(model, INT8)(x).argmax(1)
    same, before, after = (
        float((a == b).float().mean()) for a, b in ((exact, rounded), (exact, labels), (rounded, labels))
    )
    report.heading(title := f"{task.model} on {splits.name}")
    report.ask(title, [Target("answers that 8 bits change", Spread.of([100 * (1 - same)]), "≤", 0.5, "%")])
    report.note(f"accuracy {before:.2%} in float32, {after:.2%} in 8 bits")


def main() -> None:
    """Measure and report."""
    args, report = arguments(__doc__), Report("linear")
    if library.load() is None:
        raise SystemExit(f"There is no native library: {library.explain_missing()}.")
    for width in (2048,) if args.quick else (2048, 512):
        for batch in (1, 8, 64):
            rounds, errors = race(args, (TORCH, TORCH_INT8, INT8), width, batch, False)
            figures = {f"{name} / ours": rounds.ratio(name, INT8) for name in (TORCH, TORCH_INT8)}
            figures |= {f"error of {name}, %": Spread.of([100 * errors[name]]) for name in (TORCH_INT8, INT8)}
            target = TARGETS.get((width, batch))
            targets = [Target("torch / ours", figures.pop("torch / ours"), "≥", target)] if target else []
            report.row(f"8 bits, {width}→{width}, batch {batch}", rounds, targets, figures)
        for backward, passes in ((False, "forward"), (True, "forward and backward")):
            for batch in (1, 4, 16, 256):
                rounds, _ = race(args, (TORCH, BLOCKED), width, batch, backward)
                figures = {"torch / ours": rounds.ratio(TORCH, BLOCKED)}
                report.row(f"blocked, {passes}, {width}→{width}, batch {batch}", rounds, figures=figures)
    answers(report, "digits" if args.quick else "auto")
    report.finish(args.json)


if __name__ == "__main__":
    main()
