"""Convolution chosen per layer against torch's own, forward and backward, in five networks of image classification.

python -m benchmarks.operators.convolution [--quick] [--json FILE] [--rounds N] [--only NAME,...] [--threads N]
        [--batch N]

A network's figure is the sum over its convolutions. Ours are in NCHW, as most users have them; torch gets the layout
that is better for the network. Each layer's algorithm is chosen in rounds of its own, before those that count. Then
come every algorithm on two layers, and a whole step (of --whole NETWORK) on one and two threads.
"""

from __future__ import annotations

import copy
import functools
import os
import statistics
import time
from collections.abc import Callable, Mapping

import torch
from torch import Tensor, nn

from benchmarks.harness import measure
from benchmarks.harness.measure import Round, Rounds, Spread
from benchmarks.harness.reporting import Report, Target, arguments
from benchmarks.models.image_networks import IMAGE, NETWORKS, Layer, layers_of
from manyhands._internal.host import process_memory
from manyhands.engine.kernels.bindings import library
from manyhands.engine.operators.convolution.module import Conv2d
from manyhands.engine.operators.operator import TORCH

MEAN, LEAST = 1.3, 1.0
NCHW, LAST, CHOSEN, RULE = "torch, NCHW", "torch, channels_last", "chosen per layer, NCHW", "by the rule, NCHW"
#: The images of a step. The two large networks get fewer, so that the benchmark ends within three minutes.
BATCHES = {"ResNet-18": 8, "ResNet-50": 4, "VGG-16": 2, "MobileNetV2": 8, "AlexNet": 8}
#: Among these a layer's algorithm is chosen; trying the others takes too long.
LIKELY = ("implicit_gemm", "depthwise", "winograd2", "winograd4")
SHOWN = (Layer(28, 128, 128, 3, padding=1), Layer(32, 32, 32, 15, padding=7))
#: Short layers are repeated for this long: the first call after a pause is slow for every candidate.
BURST_S = 0.015

Timer = Callable[[], float]


def timer(module: nn.Module, images: Tensor) -> Timer:
    """Seconds of forward and backward, after one untimed call; on one thread they are the processor's."""

    def seconds() -> float:
        clock = time.thread_time if torch.get_num_threads() == 1 else time.perf_counter
        began = clock()
        output = module(images)
        torch.autograd.grad(output, leaves, output.detach())
        return clock() - began

    def burst() -> float:
        calls = [seconds()]
        while sum(calls) < BURST_S:
            calls.append(seconds())
        return statistics.median_low(calls)

    leaves = [tensor for tensor in (images, *module.parameters()) if tensor.requires_grad]
    seconds()
    return burst


def build_torch_candidates(module: nn.Module, images: Tensor) -> dict[str, Timer]:
    """Prepare torch's unchanged module in both memory layouts."""
    last = images.detach().contiguous(memory_format=torch.channels_last).requires_grad_(images.requires_grad)
    return {NCHW: timer(module, images), LAST: timer(copy.deepcopy(module).to(memory_format=torch.channels_last), last)}


def ours(module: nn.Module, algorithm: str = "auto") -> nn.Module:
    """Copy the module with our convolutions."""
    module = copy.deepcopy(module)
    for part in module.modules():
        if type(part) is nn.Conv2d:
            part.__class__ = Conv2d
            part.set_algorithm(algorithm)
    return module


def build(layer: Layer, batch: int) -> tuple[nn.Module, Tensor]:
    """Torch's module and its inputs. A first layer's inputs need no gradient."""
    window = layer.kernel, layer.stride, layer.padding
    module = nn.Conv2d(layer.inputs, layer.outputs, *window, groups=layer.groups, bias=layer.bias)
    return module, torch.randn(batch, layer.inputs, layer.side, layer.side, requires_grad=layer.inputs > IMAGE[0])


def run_rounds(timers: Mapping[str, Timer], rounds: int) -> Rounds:
    """Run every timer once per round."""
    return measure.time_in_rounds(timers, lambda: None, rounds=rounds)


def measure_layer(layer: Layer, batch: int, rounds: int) -> tuple[str, list[Round]]:
    """The chosen algorithm, and the rounds after the choice."""
    module, images = build(layer, batch)
    operator, timers = ours(module), build_torch_candidates(module, images)
    names = ["depthwise"] if layer.groups > 1 else [name for name in LIKELY if operator.supports(name, images)]
    if "winograd4" in names and layer.inputs > IMAGE[0]:
        names.remove("implicit_gemm")  # it takes three times as long
    timers |= {name: timer(ours(module, name), images) for name in names}
    chosen = run_rounds({name: timers[name] for name in (NCHW, *names)}, min(rounds, 2)).fastest([NCHW, *names])
    rule = operator.suggest_algorithm(images)
    roles = {NCHW: NCHW, LAST: LAST, CHOSEN: chosen, RULE: NCHW if rule == TORCH else rule}
    measured = run_rounds({name: timers[name] for name in roles.values()}, rounds).every
    by_role = [
        Round({role: r.seconds[name] for role, name in roles.items()}, r.ping_pong_s, r.others) for r in measured
    ]
    return TORCH if chosen == NCHW else chosen, by_role


def network(report: Report, name: str, batch: int, rounds: int) -> Spread:
    """Reports the sum over a network's convolutions, and returns torch's time over ours."""
    layers = layers_of(name)
    choices, measured = zip(*(measure_layer(layer, batch, rounds) for layer in layers), strict=True)

    def added(*of_layers: Round) -> Round:
        counted = list(zip(layers.values(), of_layers, strict=True))
        seconds = {role: sum(count * r.seconds[role] for count, r in counted) for role in of_layers[0].seconds}
        return Round(seconds, (None, None), statistics.fmean(r.others for r in of_layers))

    total = Rounds(list(map(added, *measured)))
    best = total.fastest([NCHW, LAST])
    report.row(
        f"{name}, batch {batch}: {layers.total()} convolutions",
        total,
        [Target("torch's better layout / chosen", total.ratio(best, CHOSEN), "≥", LEAST)],
        {"torch's better layout / rule": total.ratio(best, RULE), "torch in NCHW / rule": total.ratio(NCHW, RULE)},
        choices=dict(zip(map(str, layers), choices, strict=True)),
    )
    return total.ratio(best, CHOSEN)


def whole_step(report: Report, name: str, batch: int, rounds: int) -> None:
    """With normalisation, pooling and all else, which torch computes faster with channels last."""
    model, images = NETWORKS[name](), torch.randn(batch, *IMAGE)
    by_rule, rule_last = build_torch_candidates(ours(model), images), "by the rule, channels_last"
    measured = run_rounds(
        {**build_torch_candidates(model, images), RULE: by_rule[NCHW], rule_last: by_rule[LAST]}, rounds
    )
    figures = {
        "torch / rule, both in NCHW": measured.ratio(NCHW, RULE),
        "torch / rule, both in channels_last": measured.ratio(LAST, rule_last),
        "torch's better layout / rule in NCHW": measured.ratio(measured.fastest([NCHW, LAST]), RULE),
    }
    report.row(f"{name}, batch {batch}: a whole step, threads={torch.get_num_threads()}", measured, figures=figures)


def every_algorithm(report: Report, layer: Layer, batch: int, rounds: int) -> None:
    """Report the time and workspace of every algorithm that supports the layer."""
    module, images = build(layer, batch)
    workspaces = ours(module).get_workspaces(images)
    timers = build_torch_candidates(module, images) | {name: timer(ours(module, name), images) for name in workspaces}
    measured = run_rounds(timers, rounds)
    over = functools.partial(measured.ratio, measured.fastest([NCHW, LAST]))
    figures = {f"torch / {name} (workspace {size_B / 1e6:.1f} MB)": over(name) for name, size_B in workspaces.items()}
    report.row(f"{layer}, batch {batch}", measured, figures=figures)


def main() -> None:
    """The networks, the whole step and the two layers."""
    options = arguments(
        __doc__ or "",
        only=f"some of {', '.join(NETWORKS)}, step and algorithms, with commas",
        threads="for the networks and the algorithms (1)",
        batch="images in a step",
        whole="the network of the whole step (ResNet-18)",
    )
    parts = [*NETWORKS, "step", "algorithms"]
    only, whole = options.only.split(",") if options.only else parts, options.whole or "ResNet-18"
    if unknown := (set(only) - set(parts)) | ({whole} - set(NETWORKS)):
        raise SystemExit(f"There is no {', '.join(sorted(unknown))}. The parts are {', '.join(parts)}.")
    if library.load() is None:
        raise SystemExit(f"This benchmark needs the native library: {library.explain_missing()}.")
    process_memory.tune_allocator()
    torch.manual_seed(0)
    torch.set_num_threads(int(options.threads or 1))
    rounds, batch = options.rounds or (1 if options.quick else 5), int(options.batch or options.quick)
    report = Report("convolution")
    ratios = [network(report, name, batch or BATCHES[name], rounds) for name in NETWORKS if name in only]
    if len(ratios) == len(NETWORKS):
        mean = Spread(*map(statistics.geometric_mean, zip(*ratios, strict=True)))
        report.heading("All five")
        report.ask("All five", [Target("geometric mean", mean, "≥", MEAN)])
    if "algorithms" in only:
        for layer in SHOWN:
            every_algorithm(report, layer, batch or 8, rounds)
    if "step" in only:
        for threads in (1, 2)[: len(os.sched_getaffinity(0))]:
            torch.set_num_threads(threads)
            whole_step(report, whole, batch or BATCHES[whole], options.rounds or min(rounds, 3))
    report.finish(options.json)


if __name__ == "__main__":
    main()
