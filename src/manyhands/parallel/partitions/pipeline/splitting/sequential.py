"""Splits an `nn.Sequential` into stages that pass on plain tensors, by measured cost or at modules that the user names.

A stage is a run of consecutive parts, and each parameter belongs to one stage, so no boundary lies between two parts
that share one. `replay` splits all other models, and those that cannot be split evenly here.

The stages hold the model's own modules and parameters, so training them trains the model.
"""

import itertools
import time
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor, nn

from manyhands._internal.number_checks import check_integer
from manyhands._internal.probe import probe
from manyhands._internal.tensor_trees import list_tensors
from manyhands._internal.torch_compat.modules import backward_hooks, forward_hooks, forward_pre_hooks, own_children
from manyhands._internal.torch_compat.trees import tree_map_only
from manyhands.errors import BadInput, UnknownName
from manyhands.parallel.partitions.common.inspection import find_cuda_devices, get_parameter_names
from manyhands.parallel.partitions.pipeline.splitting.stages import PipelineStages, balance_stages, check_split_order

_TIMING_REPEATS = 3  # timings of each part, of which the fastest is used
_MAX_SHARE = 1.5  # of an even split


def is_plain_sequential(module: nn.Module) -> bool:
    """Return whether ``module`` does nothing but call its children in order."""
    hooked = forward_hooks(module) or forward_pre_hooks(module) or backward_hooks(module)
    return isinstance(module, nn.Sequential) and type(module).forward is nn.Sequential.forward and not hooked


def has_plain_stages(model: nn.Module, names: Sequence[str]) -> bool:
    """Return whether ``model`` is an `nn.Sequential` with a part for each of ``names`` to begin with."""
    return is_plain_sequential(model) and SequentialParts(model).starts.keys() >= set(names)


@dataclass(frozen=True)
class TiedParameter:
    """A parameter shared by several parts of a model: its names, and the indices of the first and last such part."""

    names: tuple[str, ...]
    first: int
    last: int


class SequentialParts:
    """The children of an `nn.Sequential`, with nested ones and the layers of an `nn.TransformerEncoder` flattened."""

    def __init__(self, model: nn.Module) -> None:
        self.model = model
        self.modules: list[nn.Module] = []
        self.names: list[str] = []
        #: The part with which a module begins, by the module's name.
        self.starts: dict[str, int] = {}
        self._walk(model, "")
        self.parameters = [list(module.parameters()) for module in self.modules]
        self.is_trainable = [any(p.requires_grad for p in of_part) for of_part in self.parameters]
        users: dict[int, list[int]] = {}
        for k, of_part in enumerate(self.parameters):
            for p in of_part:
                users.setdefault(id(p), []).append(k)
        names = get_parameter_names(model)
        self.tied = [TiedParameter(tuple(names[p]), at[0], at[-1]) for p, at in users.items() if len(at) > 1]
        #: The parts that cannot begin a stage, since two stages would share parameters.
        self.forbidden = {k for tied in self.tied for k in range(tied.first + 1, tied.last + 1)}

    def __len__(self) -> int:
        return len(self.names)

    def _walk(self, module: nn.Module, prefix: str) -> None:
        for name, child in own_children(module).items():
            if child is None:
                continue
            self.starts[prefix + name] = len(self.names)
            is_layer_list = isinstance(child, nn.ModuleList) and type(module) is nn.TransformerEncoder
            is_flattened = is_plain_sequential(child) or is_layer_list or type(child) is nn.TransformerEncoder
            if is_flattened and own_children(child):
                self._walk(child, f"{prefix}{name}.")
            else:
                self.names.append(prefix + name)
                self.modules.append(child)

    def list_groups(self) -> list[range]:
        """Return the shortest runs of parts that no boundary can divide."""
        bounds = [k for k in range(len(self) + 1) if k not in self.forbidden]
        return [range(lo, hi) for lo, hi in itertools.pairwise(bounds)]

    def build_stage(self, lo: int, hi: int) -> nn.Sequential:
        """Return one module that runs the parts ``[lo, hi)``, in the model's mode."""
        stage = nn.Sequential(*self.modules[lo:hi])
        stage.training = self.model.training
        return stage


def split_into_stages(model: nn.Module, at: str | Sequence[str]) -> PipelineStages:
    """Split the `nn.Sequential` ``model`` before the modules named in ``at``: ``"block2, head"`` makes three stages.

    Raises `BadInput` if it has no such part, or if stages would share parameters.
    """
    if not is_plain_sequential(model):
        raise BadInput(f"{type(model).__name__} has a forward of its own, so its stages have to replay that.")
    names = [x for x in (n.strip() for n in at.split(",")) if x] if isinstance(at, str) else list(at)
    parts = SequentialParts(model)
    starts = [0]
    for name in names:
        if (start := parts.starts.get(name)) is None:
            raise UnknownName("module to split before", name, parts.starts)
        check_split_order(names, name, start, starts[-1])
        if crossing := [tied for tied in parts.tied if tied.first < start <= tied.last]:
            _raise_tied_parameters(model, crossing)
        starts.append(start)
    stages = tuple(parts.build_stage(lo, hi) for lo, hi in itertools.pairwise([*starts, len(parts)]))
    return PipelineStages(stages, tuple(parts.names[start] for start in starts))


def find_split_points(
    model: nn.Module, stages: int, sample: Any, *, fused: bool = False, evenly: bool = False
) -> list[str]:
    """Return the parts of an `nn.Sequential` at which stages should begin to minimize the slowest stage's time.

    Each part's forward and backward are timed on ``sample``, the inputs of one micro-batch; parameters, gradients,
    buffers and random numbers stay as they were. Parameter counts break ties. Every stage has something to
    train. Timings differ from run to run and from worker to worker, so one worker should find the points for all.

    ``fused``: the engine fuses activations and pooling into the layer before them, so stages begin only with parts that
    have parameters. ``evenly``: raise `BadInput` if most parameters lie in modules that this cannot separate.
    """
    check_integer("pipeline: stages", stages)
    parts = SequentialParts(model)
    if sum(any(parts.is_trainable[k] for k in group) for group in parts.list_groups()) < stages:
        trainable = sum(parts.is_trainable)
        if trainable >= stages:
            _raise_tied_parameters(model, parts.tied)
        raise BadInput(
            f"{type(model).__name__} split into {stages} stages: it can be divided into {len(parts)} parts "
            f"({', '.join(parts.names)}), {trainable} of them with trainable parameters, and each stage needs at least "
            f"one of those. Use {trainable} stages or fewer."
        )
    if evenly and _has_dominant_group(parts, stages):
        raise BadInput(f"{type(model).__name__} cannot be split evenly between its children.")
    costs = _time_parts(parts, sample)
    parameters = [sum(p.numel() for p in of_part) for of_part in parts.parameters]
    forbidden = parts.forbidden | {k for k, count in enumerate(parameters) if fused and not count}
    starts = balance_stages(costs, parameters, stages, forbidden, parts.is_trainable)
    return [parts.names[start] for start in starts[1:]]


def _raise_tied_parameters(model: nn.Module, tied: Sequence[TiedParameter]) -> None:
    shared = "; ".join(" = ".join(t.names) for t in tied)
    raise BadInput(
        f"{type(model).__name__} cannot be split there: two stages would share parameters ({shared}). Each parameter "
        "must belong to one stage. Keep all modules that use it in one stage, or untie the weights."
    )


def _has_dominant_group(parts: SequentialParts, stages: int) -> bool:
    """Return whether tied parts, or one with a list of blocks, hold far more than a stage's share of the parameters."""
    limit = _MAX_SHARE * sum(p.numel() for p in parts.model.parameters()) / stages
    for group in parts.list_groups():
        stage = parts.build_stage(group.start, group.stop)
        has_list = any(isinstance(m, nn.ModuleList) and len(m) > 1 for m in stage.modules())
        if sum(p.numel() for p in stage.parameters()) > limit and (len(group) > 1 or has_list):
            return True
    return False


def _time_parts(parts: SequentialParts, sample: Any) -> list[float]:
    """Time forward and backward of each part of a model, in seconds, on the outputs of the previous part."""
    result = []
    inputs = sample
    with probe(parts.modules) as modules:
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
    roots = [x for x in list_tensors(outputs) if x.requires_grad]
    targets = [x for x in list_tensors(leaves) if x.requires_grad]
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
