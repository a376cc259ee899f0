"""A whole training step (forward, mean cross-entropy, backward, SGD's update) as PyTorch does it, at its best.

Each function settles its process, makes the step in every variant that may be the fastest here, lets them take turns
for a moment and keeps the fastest. It returns the step together with `CandidateInfo`: which variant it is and the first
losses, by which the benchmark sees that all candidates compute the same.
"""

from __future__ import annotations

import itertools
import os
import statistics
import time
from collections.abc import Callable, Mapping, Sequence
from datetime import timedelta
from typing import Any, NamedTuple

import torch
from _networks import Work
from torch import Tensor, nn
from torch.nn import functional as F

from manyhands._internal.host.process_memory import tune_allocator

LR = 0.01
#: Losses that are compared. tinygrad records a step in its first two calls and replays it from the third on.
FIRST = 5
#: By how much a loss may differ: two orders of summation are 1e-7 apart after five steps, other weights 1e-3 and more.
ROUNDING = 1e-5
#: Turns of each variant before the fastest is kept, and how long one lasts.
TURNS, TURN_S = 3, 0.03

Step = Callable[[], Any]


class CandidateInfo(NamedTuple):
    """What a candidate reports before it is timed: its variant and its first losses."""

    variant: str
    losses: list[float]


def pin_process(cores: Sequence[int], *, tuned: bool = True) -> None:
    """Pin this process to the cores, with a thread for each; ``tuned`` applies our settings of glibc's allocator."""
    if tuned:
        tune_allocator()
    os.sched_setaffinity(0, cores)
    torch.set_num_threads(len(cores))


def fastest(variants: Mapping[str, Step], slowest: Callable[[float], float] = float) -> tuple[Step, CandidateInfo]:
    """Return the variant with the smallest median over a few rounds; ``slowest`` reduces the ranks' times."""
    losses = {name: [float(step().item()) for _ in range(FIRST)] for name, step in variants.items()}
    if len(variants) == 1:
        ((name, step),) = variants.items()
        return step, CandidateInfo(name, losses[name])
    check_same_losses(losses)
    taken: dict[str, list[float]] = {name: [] for name in variants}
    steps = {name: max(1, round(TURN_S / slowest(_seconds(step, 1)))) for name, step in variants.items()}
    for _ in range(TURNS):
        for name, step in variants.items():
            taken[name].append(slowest(_seconds(step, steps[name])))
    best = min(taken, key=lambda name: statistics.median(taken[name]))
    return variants[best], CandidateInfo(best, losses[best])


def _seconds(step: Step, steps: int) -> float:
    start = time.perf_counter()
    for _ in range(steps):
        step()
    return (time.perf_counter() - start) / steps


def check_same_losses(losses: Mapping[str, Sequence[float]]) -> None:
    """Check that all candidates have the same first losses, up to rounding."""
    (first, expected), *others = losses.items()
    for name, values in others:
        if any(abs(a - b) > ROUNDING * abs(a) for a, b in zip(expected, values, strict=True)):
            raise ValueError(f"{name} computes something else than {first}: losses {values} instead of {expected}")


# -- torch as it comes -------------------------------------------------------------------------------------------------


def eager(rank: int, work: Work, cores: Sequence[int], tuned: bool) -> tuple[Step, CandidateInfo]:
    """One process: both layouts, and the three forms of torch's SGD."""
    pin_process(cores, tuned=tuned)
    layouts = {"channels last": True, "channels first": False} if work.convolves else {"": False}
    forms: dict[str, dict[str, bool]] = {
        "for-loop SGD": {"foreach": False},
        "foreach SGD": {"foreach": True},
        "fused SGD": {"fused": True},
    }
    return fastest(
        {
            ", ".join(filter(None, (layout, form))): _loop(work.model(channels_last=last), work.batches(), **options)
            for layout, last in layouts.items()
            for form, options in forms.items()
        }
    )


def _loop(model: nn.Module, batches: Sequence[tuple[Tensor, Tensor]], **options: bool) -> Step:
    optimizer = torch.optim.SGD(model.parameters(), lr=LR, **options)
    turns = itertools.cycle(batches)

    def step() -> Tensor:
        images, labels = next(turns)
        optimizer.zero_grad(set_to_none=True)
        loss = F.cross_entropy(model(images), labels)
        loss.backward()  # type: ignore[no-untyped-call]
        optimizer.step()
        return loss.detach()

    return step


def distributed(rank: int, work: Work, cores: Sequence[int], tuned: bool, meeting: str) -> tuple[Step, CandidateInfo]:
    """A rank of DistributedDataParallel over gloo, each on a core of its own: with and without ``static_graph``."""
    pin_process([cores[rank % len(cores)]], tuned=tuned)
    os.environ["GLOO_SOCKET_IFNAME"] = "lo"
    torch.distributed.init_process_group(
        "gloo", init_method=f"file://{meeting}", rank=rank, world_size=2, timeout=timedelta(seconds=120)
    )

    def slowest(seconds: float) -> float:
        figure = torch.tensor(seconds, dtype=torch.float64)
        torch.distributed.all_reduce(figure, op=torch.distributed.ReduceOp.MAX)
        return float(figure)

    def variant(static_graph: bool) -> Step:
        model = nn.parallel.DistributedDataParallel(
            work.model(channels_last=True), gradient_as_bucket_view=True, static_graph=static_graph
        )
        return _loop(model, work.batches(rank, 2), fused=True)

    return fastest({"plain": variant(False), "static graph": variant(True)}, slowest)


# -- torch.compile -----------------------------------------------------------------------------------------------------


def compiled(rank: int, work: Work, cores: Sequence[int]) -> tuple[Step, CandidateInfo]:
    """The whole step, with gradients and update, as one graph."""
    pin_process(cores)
    # A cache of this run's own: in the common one a compilation that was stopped leaves a file that cannot be loaded.
    os.environ |= {"TORCHINDUCTOR_COMPILE_THREADS": "1", "TORCHINDUCTOR_CACHE_DIR": f"{work.folder}/compiled"}
    model = work.model(channels_last=True)
    parameters = {name: p.detach() for name, p in model.named_parameters()}
    turns = itertools.cycle(work.batches())

    def loss_of(parameters: dict[str, Tensor], images: Tensor, labels: Tensor) -> Tensor:
        return F.cross_entropy(torch.func.functional_call(model, parameters, (images,)), labels)

    def whole(parameters: dict[str, Tensor], images: Tensor, labels: Tensor) -> Tensor:
        gradients, loss = torch.func.grad_and_value(loss_of)(parameters, images, labels)
        for name, parameter in parameters.items():
            parameter.sub_(gradients[name], alpha=LR)
        return loss

    program = torch.compile(whole)

    def step() -> Any:
        with torch.no_grad():
            return program(parameters, *next(turns))

    return fastest({"whole step in one graph": step})


# -- the update alone --------------------------------------------------------------------------------------------------


def adamw(
    rank: int, shapes: Sequence[tuple[int, ...]], cores: Sequence[int], chosen: bool
) -> tuple[Step, CandidateInfo]:
    """`torch.optim.AdamW` on ready gradients: the fastest of its three forms, or the one it has by itself."""
    pin_process(cores)

    def variant(**options: bool) -> Step:
        parameters = parameters_with_gradients(shapes)
        optimizer = torch.optim.AdamW(parameters, **options)

        def step() -> Tensor:
            optimizer.step()
            return parameters[0][0, 0]

        return step

    if not chosen:
        return fastest({"as it is made": variant()})
    return fastest({"for-loop": variant(foreach=False), "foreach": variant(foreach=True), "fused": variant(fused=True)})


def parameters_with_gradients(shapes: Sequence[tuple[int, ...]]) -> list[nn.Parameter]:
    """Create parameters with gradients, the same at every call."""
    torch.manual_seed(0)
    parameters = [nn.Parameter(torch.randn(shape)) for shape in shapes]
    for p in parameters:
        p.grad = torch.randn_like(p)
    return parameters
