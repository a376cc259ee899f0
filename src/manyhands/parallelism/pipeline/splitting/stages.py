"""Splits a model into contiguous stages, by measured cost or at modules that the user names.

These stages take and return plain tensors, as the native engine needs; `replay` splits all other models. Two kinds of
models can be split here: a `SequentialParts`, and anything whose forward `torch.fx` can trace (`TracedParts`).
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

from manyhands._internal.number_checks import check_integer
from manyhands._internal.probe import probe
from manyhands._internal.torch_compat import tree_map_only
from manyhands.errors import BadInput, UnknownName
from manyhands.parallelism.common.inspection import PARTITIONED_LAYER_PACKAGES, collect_tensors
from manyhands.parallelism.pipeline.splitting.balance import balance_stages
from manyhands.parallelism.pipeline.splitting.model_parts import (
    ModelParts,
    SequentialParts,
    is_plain_sequential,
    raise_tied_parameters,
)
from manyhands.parallelism.pipeline.splitting.tracing import TracedParts
from manyhands.parallelism.pipeline.state_guard import find_cuda_devices

_TIMING_REPEATS = 3  # timings of each part, of which the fastest is used
_MAX_SHARE = 1.5  # of an even split
_SPLIT_POINT_HINT = "A boundary lies between modules of a chain or of a forward that torch.fx can trace."


@dataclass(frozen=True)
class PipelineStages:
    """A model split into stages; prints the first module and the parameter count of each."""

    stages: tuple[nn.Module, ...]
    #: The names of the modules with which stages begin.
    first_modules: tuple[str, ...]

    def __str__(self) -> str:
        lines = [
            f"stage {k} from {name}: {sum(p.numel() for p in stage.parameters()):,} parameters"
            for k, (name, stage) in enumerate(zip(self.first_modules, self.stages, strict=True))
        ]
        return "\n".join(lines)


def split_into_stages(model: nn.Module, at: str | Sequence[str]) -> PipelineStages:
    """Split ``model`` before the modules named in ``at``: ``"block2, head"`` makes three stages.

    Raises `BadInput` where the model cannot be split, has no such module, or stages would share parameters.
    """
    names = [x for x in (n.strip() for n in at.split(",")) if x] if isinstance(at, str) else list(at)
    parts = _find_parts_starting_at(model, names)
    starts = [0]
    for name in names:
        start = parts.starts.get(name)
        if start is None:
            parts.reject_split_inside(name)
            raise UnknownName("module to split before", name, parts.starts, also=_SPLIT_POINT_HINT)
        check_split_order(names, name, start, starts[-1])
        starts.append(start)
    bounds = list(itertools.pairwise([*starts, len(parts)]))
    tied = parts.find_tied_parameters()
    for start in starts[1:]:
        crossing = [t for t in tied if t.first < start <= t.last]
        if crossing:
            raise_tied_parameters(model, crossing)
    return PipelineStages(tuple(parts.build_module(lo, hi) for lo, hi in bounds), tuple(parts.names[s] for s in starts))


def check_split_order(names: Sequence[str], name: str, start: int, previous_start: int) -> None:
    """Raise `BadInput` unless the stage from ``name``, one of ``names``, begins at a later part than the one before."""
    if start <= previous_start:
        raise BadInput(
            f'cut="{", ".join(names)}": {name} '
            f"{'is the first module' if start == 0 else 'does not come after the module named before it'}. Name "
            "modules in the order of the forward pass, without the first."
        )


def find_split_points(
    model: nn.Module, stages: int, sample: Any, *, fused: bool = False, evenly: bool = False
) -> list[str]:
    """Return the names of the modules at which pipeline stages should begin to minimize the slowest stage's time.

    Each part's forward and backward are timed on ``sample``, the inputs of one micro-batch; parameters, gradients,
    buffers and random numbers stay as they were. Parameter counts break ties. Every stage has something to
    train. Timings differ from run to run and from worker to worker, so one worker should find the points for all.

    ``fused``: the engine fuses activations and pooling into the layer before them, so stages begin only with parts that
    have parameters. ``evenly``: raise `BadInput` if most parameters lie in modules that this cannot separate.
    """
    check_integer("pipeline: stages", stages)
    parts = _find_parts(model, lambda parts: parts.count_max_stages() >= stages)
    if parts.count_max_stages() < stages:
        trainable = sum(parts.get_trainable_flags())
        if trainable >= stages:
            raise_tied_parameters(model, parts.find_tied_parameters())
        raise BadInput(
            f"{type(model).__name__} split into {stages} stages: it can be divided into {len(parts)} parts "
            f"({', '.join(parts.names)}), {trainable} of them with trainable parameters, and each stage needs at least "
            f"one of those. Use {trainable} stages or fewer."
            + "".join(f" {parts.explain_indivisible(name)}" for name in parts.untraceable)
        )
    if evenly and _has_dominant_group(parts, stages):
        raise BadInput(f"{type(model).__name__} cannot be split evenly: it has tied or untraceable modules.")
    costs = _time_parts(parts, sample)
    parameters = [sum(p.numel() for p in of_part) for of_part in parts.parameters]
    forbidden = parts.find_forbidden_starts() | {k for k, count in enumerate(parameters) if fused and not count}
    starts = balance_stages(costs, parameters, stages, forbidden, parts.get_trainable_flags())
    return [parts.names[start] for start in starts[1:]]


def _has_dominant_group(parts: ModelParts, stages: int) -> bool:
    """Return whether tied parts, or one with a list of blocks, hold far more than a stage's share of the parameters."""
    limit = _MAX_SHARE * sum(p.numel() for p in parts.model.parameters()) / stages
    forbidden = parts.find_forbidden_starts()
    for lo, hi in itertools.pairwise([*(at for at in range(len(parts)) if at not in forbidden), len(parts)]):
        if sum(p.numel() for p in {p for of_part in parts.parameters[lo:hi] for p in of_part}) > limit:
            modules = parts.build_module(lo, hi).modules()
            if hi - lo > 1 or any(isinstance(m, nn.ModuleList) and len(m) > 1 for m in modules):
                return True
    return False


def _find_parts(model: nn.Module, enough: Callable[[ModelParts], bool]) -> ModelParts:
    """Divide a model into parts for pipelining: a sequential model's children if they suffice, else by tracing."""
    if not (is_plain_sequential(model) or type(model) is nn.TransformerEncoder):
        return TracedParts(model)
    chain = SequentialParts(model)
    if not enough(chain) and any(map(_is_user_container, chain.modules)):
        with contextlib.suppress(BadInput):
            return TracedParts(model)
    return chain


def _find_parts_starting_at(model: nn.Module, names: Sequence[str]) -> ModelParts:
    """Divide a model into parts that begin at the named modules, if possible, tracing as little as possible."""

    def has_all_starts(parts: ModelParts) -> bool:
        return all(name in parts.starts for name in names)

    if not is_plain_sequential(model):
        with contextlib.suppress(BadInput):
            parts = TracedParts(model, names)
            if has_all_starts(parts):
                return parts
    return _find_parts(model, has_all_starts)


def _is_user_container(module: nn.Module) -> bool:
    """Return whether ``module`` is a container defined by the user, which tracing may split further."""
    from_library = type(module).__module__.startswith(("torch.", "manyhands.operators.", *PARTITIONED_LAYER_PACKAGES))
    return not from_library and next(module.children(), None) is not None


def _time_parts(parts: ModelParts, sample: Any) -> list[float]:
    """Time forward and backward of each part of a model, in seconds, on the outputs of the previous part."""
    result = []
    inputs = sample
    with probe([parts.build_module(k, k + 1) for k in range(len(parts))]) as modules:
        for k, module in enumerate(modules):
            timings = [_time_once(module, inputs, parts.names[k]) for _ in range(_TIMING_REPEATS)]
            result.append(min(seconds for seconds, _ in timings))
            inputs = timings[-1][1]
    return result


def _time_once(module: nn.Module, inputs: Any, name: str) -> tuple[float, Any]:
    leaves = tree_map_only(Tensor, _clone_with_grad, inputs)
    t0 = time.perf_counter()
    try:
        outputs = module(leaves)
    except Exception as e:
        raise BadInput(f"timing {name} on the sample failed: {type(e).__name__}: {e}") from e
    roots = [x for x in collect_tensors(outputs) if x.requires_grad]
    targets = [x for x in collect_tensors(leaves) if x.requires_grad]
    targets += [p for p in module.parameters() if p.requires_grad]
    if roots and targets:
        torch.autograd.grad(roots, targets, [torch.ones_like(x) for x in roots], allow_unused=True)
    for device in find_cuda_devices(outputs):
        torch.cuda.synchronize(device)
    seconds = time.perf_counter() - t0
    return seconds, tree_map_only(Tensor, Tensor.detach, outputs)


def _clone_with_grad(x: Tensor) -> Tensor:
    # Not the leaf itself, because a module may overwrite its input.
    return x.detach().clone().requires_grad_().clone() if x.is_floating_point() else x
