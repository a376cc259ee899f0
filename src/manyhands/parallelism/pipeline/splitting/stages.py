"""Splits a model into contiguous stages, by measured cost or at modules that the user names.

Two kinds of models can be split unchanged: a `Chain`, and anything whose forward `torch.fx` can trace (`Traced`).
Tracing keeps only operations (see `tracing`). So a sequential model is traced only if the boundaries between its
children do not suffice, and in other models only the forwards around a boundary are traced. `dry_run` detects what
tracing loses.

The stages hold the model's own modules and parameters, so training them trains the model.
"""

from __future__ import annotations

import contextlib
import itertools
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor, nn

from manyhands._internal.number_checks import whole
from manyhands._internal.torch_compat import tree_map_only
from manyhands.errors import BadInput, UnknownName
from manyhands.parallelism.common.inspection import PARTITIONED_LAYERS, tensors_in
from manyhands.parallelism.pipeline.splitting.balance import balance
from manyhands.parallelism.pipeline.splitting.model_parts import Chain, Parts, is_chain, refuse_tied
from manyhands.parallelism.pipeline.splitting.tracing import Traced
from manyhands.parallelism.pipeline.state_guard import cuda_devices, undo_changes

_REPEATS = 3  # timings of each part, of which the fastest is used
_INSIDE = "A cut lies between modules of a chain or of a forward that torch.fx can trace."


@dataclass(frozen=True)
class Stages:
    """A model split into stages; prints the first module and the parameter count of each."""

    stages: tuple[nn.Module, ...]
    #: The names of the modules with which stages begin.
    at: tuple[str, ...]

    def __str__(self) -> str:
        lines = [
            f"stage {k} from {name}: {sum(p.numel() for p in stage.parameters()):,} parameters"
            for k, (name, stage) in enumerate(zip(self.at, self.stages, strict=True))
        ]
        return "\n".join(lines)


def cut_into_stages(model: nn.Module, at: str | Sequence[str]) -> Stages:
    """Split ``model`` before the modules named in ``at``: ``"block2, head"`` makes three stages.

    Raises `BadInput` where the model cannot be split, has no such module, or stages would share parameters.
    """
    names = [x for x in (n.strip() for n in at.split(",")) if x] if isinstance(at, str) else list(at)
    parts = _parts_from(model, names)
    starts = [0]
    for name in names:
        start = parts.starts.get(name)
        if start is None:
            parts.refuse_inside(name)
            raise UnknownName("module to cut before", name, parts.starts, also=_INSIDE)
        if start <= starts[-1]:
            raise BadInput(
                f'cut="{", ".join(names)}": {name} '
                f"{'is the first module' if start == 0 else 'does not come after the module named before it'}. Name "
                "modules in the order of the forward pass, without the first."
            )
        starts.append(start)
    bounds = list(itertools.pairwise([*starts, len(parts)]))
    tied = parts.tied()
    for start in starts[1:]:
        crossing = [t for t in tied if t.first < start <= t.last]
        if crossing:
            refuse_tied(model, crossing)
    return Stages(tuple(parts.module(lo, hi) for lo, hi in bounds), tuple(parts.names[s] for s in starts))


def cut_points(model: nn.Module, stages: int, sample: Any, *, fused: bool = False) -> list[str]:
    """Return the modules before which to split ``model`` into ``stages`` so that the slowest stage is fastest.

    Each part's forward and backward are timed on ``sample``, the inputs of one micro-batch; parameters, gradients,
    buffers and random numbers stay as they were. Parameter counts break ties. Every stage has something to
    train. Timings differ from run to run and from worker to worker, so one worker should find the points for all.

    ``fused``: the engine fuses activations and pooling into the layer before them, so stages begin only with parts that
    have parameters.
    """
    whole("pipeline: stages", stages)
    parts = _parts(model, lambda parts: parts.most_stages() >= stages)
    if parts.most_stages() < stages:
        trainable = sum(parts.trains())
        if trainable >= stages:
            refuse_tied(model, parts.tied())
        raise BadInput(
            f"{type(model).__name__} cut into {stages} stages: it can be divided into {len(parts)} parts "
            f"({', '.join(parts.names)}), {trainable} of them with trainable parameters, and each stage needs at least "
            f"one of those. Use {trainable} stages or fewer."
            + "".join(f" {parts.why_one_part(name)}" for name in parts.closed)
        )
    costs = _time_parts(parts, sample)
    parameters = [sum(p.numel() for p in of_part) for of_part in parts.parameters]
    forbidden = parts.forbidden() | {k for k, count in enumerate(parameters) if fused and not count}
    starts = balance(costs, parameters, stages, forbidden, parts.trains())
    return [parts.names[start] for start in starts[1:]]


def _parts(model: nn.Module, enough: Callable[[Parts], bool]) -> Parts:
    """Return the children of a sequential model if they are ``enough``, otherwise the parts that tracing finds."""
    if not (is_chain(model) or type(model) is nn.TransformerEncoder):
        return Traced(model)
    chain = Chain(model)
    if not enough(chain) and any(map(_may_be_opened, chain.modules)):
        with contextlib.suppress(BadInput):
            return Traced(model)
    return chain


def _parts_from(model: nn.Module, names: Sequence[str]) -> Parts:
    """Return parts that begin at the modules ``names``, if possible, tracing as little as possible."""

    def has_all_starts(parts: Parts) -> bool:
        return all(name in parts.starts for name in names)

    if not is_chain(model):
        with contextlib.suppress(BadInput):
            parts = Traced(model, names)
            if has_all_starts(parts):
                return parts
    return _parts(model, has_all_starts)


def _may_be_opened(module: nn.Module) -> bool:
    """Return whether ``module`` is a container defined by the user, which tracing may split further."""
    from_library = type(module).__module__.startswith(("torch.", "manyhands.operators.", *PARTITIONED_LAYERS))
    return not from_library and next(module.children(), None) is not None


def _time_parts(parts: Parts, sample: Any) -> list[float]:
    """Time forward and backward of each part, in seconds, on the outputs of the previous part."""
    result = []
    inputs = sample
    with undo_changes(parts.model):
        for k in range(len(parts)):
            module = parts.module(k, k + 1)
            timings = [_time_once(module, inputs, parts.names[k]) for _ in range(_REPEATS)]
            result.append(min(seconds for seconds, _ in timings))
            inputs = timings[-1][1]
    return result


def _time_once(module: nn.Module, inputs: Any, name: str) -> tuple[float, Any]:
    leaves = tree_map_only(Tensor, _leaf, inputs)
    t0 = time.perf_counter()
    try:
        outputs = module(leaves)
    except Exception as e:
        raise BadInput(f"timing {name} on the sample failed: {type(e).__name__}: {e}") from e
    roots = [x for x in tensors_in(outputs) if x.requires_grad]
    targets = [x for x in tensors_in(leaves) if x.requires_grad]
    targets += [p for p in module.parameters() if p.requires_grad]
    if roots and targets:
        torch.autograd.grad(roots, targets, [torch.ones_like(x) for x in roots], allow_unused=True)
    for device in cuda_devices(outputs):
        torch.cuda.synchronize(device)
    seconds = time.perf_counter() - t0
    return seconds, tree_map_only(Tensor, Tensor.detach, outputs)


def _leaf(x: Tensor) -> Tensor:
    # Not the leaf itself, because a module may overwrite its input.
    return x.detach().clone().requires_grad_().clone() if x.is_floating_point() else x
