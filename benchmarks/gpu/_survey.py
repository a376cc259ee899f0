"""The part of ``make gpu`` that puts published gains of GPUs beside those measured here.

The papers had other hardware and sizes, so their figures only give a scale. On a GPU our convolutions are cuDNN's; with
cuDNN switched off, torch uses im2col and a matrix product, as Caffe did. Loops over samples include Python's time.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

import torch
from torch import nn

from benchmarks.gpu._page import Page, ratio
from benchmarks.literature import boltzmann
from manyhands._internal.timing import use_torch_threads
from manyhands.engine.operators.gpu import recurrent


def passes(module: nn.Module, forward: Callable[[], torch.Tensor], *, cudnn: bool = True) -> None:
    """Build a forward and backward pass in float32."""
    with torch.backends.cudnn.flags(enabled=cudnn, benchmark=True, allow_tf32=False):
        torch.autograd.grad(forward().sum(), list(module.parameters()))


def convolution(page: Page) -> None:
    """Measure AlexNet's second layer."""
    inputs, outputs, side = (2, 2, 5) if page.quick else (96, 256, 27)
    layer, x = nn.Conv2d(inputs, outputs, 5, padding=2).cuda(), torch.randn(128, inputs, side, side, device="cuda")
    batches, title = (16, 32, 64, 128), f"convolution 5×5, {inputs} → {outputs} on {side}×{side}"
    calls = {str(n): partial(passes, layer, partial(layer, x[:n])) for n in batches}
    rounds = page.compare(calls | {"im2col": partial(calls["128"], cudnn=False)})
    page.row(f"{title}, batch 128: im2col / cuDNN", ratio(rounds.ratio("im2col", "128")), "1.36, a whole network")
    of_peak = rounds.of(lambda s: 16 / s["16"] / max(n / s[str(n)] for n in batches))
    page.row("the same: throughput at batch 16 / peak of batches up to 128", ratio(of_peak), "0.86")


def recurrence(page: Page) -> None:
    """Compare an LSTM layer with a loop of torch operations."""
    steps, batch, hidden = (2, 2, 8) if page.quick else (100, 64, 512)
    lstm, x = nn.LSTM(hidden, hidden).cuda(), torch.randn(steps, batch, hidden, device="cuda")
    given = "LSTM", x, x.new_zeros(batch, hidden), x.new_zeros(batch, hidden), *lstm.parameters()
    ways = {"loop": lambda: recurrent.reference(*given)[0], "cuDNN": lambda: lstm(x)[0]}
    if not page.quick and recurrent.supports_tensors(x):
        ways["our kernels"] = lambda: recurrent.run_layer(*given)[0]
    rounds = page.compare({name: partial(passes, lstm, forward) for name, forward in ways.items()})
    for name in list(ways)[1:]:
        title = f"LSTM, {steps} steps, batch {batch}, hidden {hidden}: loop / {name}"
        page.row(title, ratio(rounds.ratio("loop", name)), "11")


def against_a_core(page: Page, make: Callable[[str, int], boltzmann.Step], published: str) -> None:
    """Compare the gradient of a batch on the GPU with that on one core."""
    hidden, ways = 4 if page.quick else 4096, (boltzmann.SAMPLES, boltzmann.BATCHED)
    with torch.device("cuda"):
        on_gpu = make(boltzmann.BATCHED, hidden)
    with use_torch_threads(1):
        rounds = page.compare({"GPU": on_gpu} | {way: make(way, hidden) for way in ways})
    for way in ways:
        title = f"`{make.__name__}`, {hidden} hidden, batch {boltzmann.BATCH}: one core, {way} / GPU"
        page.row(title, ratio(rounds.ratio(way, "GPU")), published)


def measure(page: Page) -> None:
    """Write all rows."""
    page.table("forward and backward", "here", "published")
    convolution(page)
    against_a_core(page, boltzmann.rbm, "72.6, over two cores")
    against_a_core(page, boltzmann.backpropagation, "63")
    recurrence(page)
