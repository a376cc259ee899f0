"""Partitions layers of the user's model among the ranks of the tensor axis.

Modules are replaced in place and keep their names and their parameters' names, so the model's ``state_dict`` has the
user's keys. A `Block` describes this rank's shard of each tensor.
"""

import functools
import itertools
import math
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

import torch
from torch import Tensor, nn
from torch.overrides import TorchFunctionMode

from manyhands._internal.probe import probe
from manyhands._internal.torch_compat.modes import push_function_mode, remove_function_mode
from manyhands._internal.torch_compat.modules import (
    has_call_hooks,
    own_buffers,
    own_children,
    own_parameters,
    share_call_hooks,
)
from manyhands._internal.torch_compat.operators import UNSAFE_VIEW
from manyhands.communication.autograd_collectives import compute_shard_lengths, copy_to_ranks
from manyhands.communication.communicator import Communicator
from manyhands.communication.topology import split_evenly
from manyhands.engine.operators.common.class_swap import get_torch_class, has_torch_class
from manyhands.errors import BadInput
from manyhands.parallel.interfaces import Block
from manyhands.parallel.partitions.common.inspection import get_parameter_names
from manyhands.parallel.partitions.tensor import layers
from manyhands.parallel.partitions.tensor.layers import BATCH_NORMS, CONVOLUTIONS
from manyhands.parallel.partitions.tensor.random_streams import use_rank_local_rng
from manyhands.parallel.partitions.tensor.rules import NUM_HEADS_ATTRIBUTES, DetectedRule, TensorRule
from manyhands.parallel.partitions.tensor.trace import TraceError, record_forward


@dataclass
class PartitionedModules:
    """The result of partitioning: this rank's shard of each tensor, and a description of each module's change."""

    blocks: dict[str, Block] = field(default_factory=dict)
    done: dict[str, str] = field(default_factory=dict)


def partition_modules(model: nn.Module, rules: Mapping[str, TensorRule], group: Communicator) -> PartitionedModules:
    """Partition ``model`` in place by the ``rules`` of its modules; raise `BadInput` if one does not fit.

    Layers that share a weight must be split alike, and then share its shard.
    """
    result = PartitionedModules()
    if group.size == 1:
        return result
    names = get_parameter_names(model)
    parameters = list(model.parameters())  # keeps their ids in use
    shards: dict[int, tuple[nn.Parameter, Block | None]] = {}
    replaced: dict[nn.Module, nn.Module] = {}
    inputs: dict[str, layers.SharedInput] = {}
    for path, rule in rules.items():
        module = model.get_submodule(path)
        before = dict(module.named_parameters(recurse=isinstance(module, nn.MultiheadAttention)))
        try:
            if rule.kind == "heads" and not isinstance(rule, DetectedRule) and not _has_heads(module, path, rules):
                raise ValueError("it is not an nn.MultiheadAttention, and none of the layers in it is split by columns")
            new, blocks, change = _partition_module(module, rule, group)
            for name, p in before.items():
                if (shard := new.get_parameter(name)) is not p and id(p) in names:
                    _check_tie(model, f"{path}.{name}", names[id(p)], rules)
                    if shards.setdefault(id(p), (shard, blocks.get(name)))[1] != blocks.get(name):
                        raise ValueError(f"its {name} is shared with a layer that is split in another way")
        except ValueError as e:
            raise BadInput(
                f"tensor {path}={rule}: the module cannot be split in this way: {e}. Choose another rule for it, e.g. "
                f"{path}=whole."
            ) from e
        if isinstance(new, layers.ColumnLinear) and isinstance(rule, DetectedRule) and rule.same_input_as:
            new.shared_input = inputs.setdefault(rule.same_input_as, layers.SharedInput(group))
            new.shared_input.readers += 1
        # Such a layer takes and returns whole tensors, so its hooks see what they would in one process.
        is_whole_outside = (
            rule.kind != "channels" if type(module) is nn.Embedding else rule.kind == "column" and rule.gathered
        )
        replace_module(model, path, new, blocks, change, result, keeps_hooks=is_whole_outside)
        replaced[module] = new
    for parent in list(model.modules()):  # a module may be registered under several names
        own_children(parent).update({name: replaced[m] for name, m in own_children(parent).items() if m in replaced})
    for p in parameters:
        if id(p) in shards and len(names[id(p)]) > 1:
            shard, block = shards[id(p)]
            for name in names[id(p)]:
                path, _, attribute = name.rpartition(".")
                own_parameters(model.get_submodule(path))[attribute] = shard
                result.blocks |= {} if block is None else {name: block}
    return result


def _check_tie(model: nn.Module, name: str, names: list[str], rules: Mapping[str, TensorRule]) -> None:
    """Raise `ValueError` if the parameter ``name`` has one of its ``names`` in a module that no rule splits."""
    path, _, attribute = name.rpartition(".")
    for other in names:
        holder = other.rpartition(".")[0]
        is_alias = model.get_submodule(holder) is model.get_submodule(path)
        if not (is_alias or holder in rules or isinstance(rules.get(path), DetectedRule)):
            raise ValueError(f"its {attribute} is shared with {other}, which must be split alike")


def find_output_dim(module: nn.Module) -> int | None:
    """Return the dim of a linear layer's weight that counts outputs; None for other modules.

    Any class is a linear layer if that is all that it computes, such as GPT-2's ``Conv1D`` with its transposed weight.
    """
    if has_torch_class(module, nn.Linear):
        return 0
    parameters = dict(module.named_parameters())
    weight = parameters.get("weight")
    is_torchs = type(module).__module__.startswith("torch.")
    if (
        weight is None
        or weight.dim() != 2
        or parameters.keys() - {"weight", "bias"}
        or is_torchs
        or own_children(module)
    ):
        return None
    for dim in (1, 0):
        x = torch.zeros(2, 3, weight.shape[1 - dim], dtype=weight.dtype, device=weight.device)
        try:
            with probe(module) as twin:
                calls, outputs, _ = record_forward(twin, (x,))
        except TraceError:
            continue
        steps = [call for call in calls if call.name not in ("view", UNSAFE_VIEW)]
        product = ["addmm"] if "bias" in parameters else ["mm"]
        if [call.name for call in steps] != ["t"] * (1 - dim) + product:
            continue
        operands = [x.parameter for call in steps for x in call.inputs if x.parameter]
        is_scaled = (steps[-1].arguments.get("alpha", 1), steps[-1].arguments.get("beta", 1)) != (1, 1)
        if sorted(operands) == sorted(parameters) and not is_scaled:
            return dim if [y.shape for y in outputs] == [(2, 3, weight.shape[dim])] else None
    return None


def _has_heads(module: nn.Module, path: str, rules: Mapping[str, TensorRule]) -> bool:
    inside = (rule for p, rule in rules.items() if p.startswith(f"{path}." if path else "") and p != path)
    return isinstance(module, nn.MultiheadAttention) or any(rule.kind == "column" for rule in inside)


def find_tied_names(model: nn.Module) -> dict[str, str]:
    """Map each name of a tied parameter to another name of the same parameter."""
    names = get_parameter_names(model)
    return {n: next(m for m in same if m != n) for same in names.values() if len(same) > 1 for n in same}


def replace_module(
    model: nn.Module,
    path: str,
    new: nn.Module,
    blocks: Mapping[str, Block],
    change: str,
    result: PartitionedModules,
    *,
    keeps_hooks: bool = False,
) -> None:
    """Replace a submodule with its sharded version, and record its shards and a description in ``result``.

    ``blocks`` has the names of the module's own tensors. Frozen parameters stay frozen, and evaluation mode is kept.
    With ``keeps_hooks``, so are forward and backward hooks; otherwise a module that has any is rejected.
    """
    module = model.get_submodule(path)
    result.blocks |= {f"{path}.{name}".lstrip("."): block for name, block in blocks.items()}
    result.done[path] = change
    if new is module:
        return
    if "forward" in vars(module) or (has_call_hooks(module) and not keeps_hooks):
        added = "a replaced forward method" if "forward" in vars(module) else "hooks"
        raise BadInput(
            f"tensor: {path} has {added}, which would not work on its shard. Move that code to the surrounding module, "
            f"or leave the layer whole: {path}=whole. A column(gathered=True) layer keeps its hooks."
        )
    if has_call_hooks(module):
        share_call_hooks(module, new)
    new.train(module.training)
    frozen = {name for name, p in module.named_parameters() if not p.requires_grad}
    for name, p in new.named_parameters():
        p.requires_grad_(name not in frozen)
    parent, _, name = path.rpartition(".")
    setattr(model.get_submodule(parent), name, new)


ModuleReplacement = tuple[nn.Module, layers.Blocks, str]


def _partition_module(module: nn.Module, rule: TensorRule, group: Communicator) -> ModuleReplacement:
    if rule.kind == "heads":
        if isinstance(rule, DetectedRule):
            return module, {}, adapt_module(module, rule, group)
        return _partition_heads(module, group)
    if type(module) is nn.Embedding:
        return _partition_embedding(module, rule, group)
    if rule.kind == "channels":
        return _partition_channels(module, rule, group)
    output_dim = 0 if get_torch_class(module) in CONVOLUTIONS else find_output_dim(module)
    if output_dim is not None:
        return _partition_linear_or_conv(module, rule, group, output_dim)
    raise ValueError(f"{rule.kind} is for Linear, Conv and Embedding, and this is a {type(module).__name__}")


def _get_local_ranges(count: int, rule: TensorRule, group: Communicator) -> tuple[list[tuple[int, int]], list[int]]:
    """Return this rank's index ranges of a layer's features, one per stacked matrix, and each rank's feature count."""
    units, rest = divmod(count, sum(rule.widths))
    features = f"its {count} {'inputs' if rule.kind == 'row' else 'outputs'}"
    if rest:
        raise ValueError(f"{features} are not a multiple of {sum(rule.widths)} (groups × unit)")
    if units < group.size:
        raise ValueError(f"{features} give {units} units in each group, fewer than the {group.size} ranks")
    parts = split_evenly(units, group.size)
    lo, hi = parts[group.rank]
    starts = itertools.accumulate((units * width for width in rule.widths), initial=0)
    local_ranges = [(start + lo * width, start + hi * width) for start, width in zip(starts, rule.widths, strict=False)]
    return local_ranges, [(b - a) * sum(rule.widths) for a, b in parts]


def _partition_linear_or_conv(module: Any, rule: TensorRule, group: Communicator, output_dim: int) -> ModuleReplacement:
    linear = get_torch_class(module) not in CONVOLUTIONS
    column = rule.kind == "column"
    if not linear and (module.groups != 1 or module.padding_mode != "zeros"):
        raise ValueError("only convolutions with one group and zero padding can be split")
    if rule.groups > 1 and (not column or rule.gathered) and not isinstance(rule, DetectedRule):
        raise ValueError("groups= is for column layers that are not gathered")
    dim = output_dim if column else 1 - output_dim
    local_ranges, lengths = _get_local_ranges(module.weight.shape[dim], rule, group)
    weight, bias, blocks = layers.shard_weights(
        module.weight, getattr(module, "bias", None), dim, local_ranges, output_dim
    )
    part = weight, bias, group, lengths if rule.gathered else None
    if linear:
        new: nn.Module = (layers.ColumnLinear if column else layers.RowLinear)(*part, transposed=output_dim == 1)
    else:
        new = layers.ParallelConv(*part, conv=module, column=column)
    return new, blocks, _describe_change(rule, module.weight, weight)


def _partition_embedding(module: nn.Embedding, rule: TensorRule, group: Communicator) -> ModuleReplacement:
    if module.max_norm is not None or module.scale_grad_by_freq or module.sparse:
        raise ValueError("it has max_norm, scale_grad_by_freq or sparse gradients")
    dim = 0 if rule.kind == "row" else 1  # the inputs of an embedding are its words
    by_units = rule if rule.kind == "channels" else TensorRule(rule.kind, unit=rule.unit)
    local_ranges, lengths = _get_local_ranges(module.weight.shape[dim], by_units, group)
    weight, _, blocks = layers.shard_weights(module.weight, None, dim, local_ranges)
    new = layers.ParallelEmbedding(
        weight,
        module.padding_idx,
        group,
        first=local_ranges[0][0],
        lengths=lengths if rule.kind == "column" else None,
        words=module.num_embeddings,
    )
    return new, blocks, _describe_change(rule, module.weight, weight)


def _partition_channels(module: nn.Module, rule: TensorRule, group: Communicator) -> ModuleReplacement:
    """Reduce the tensors of a BatchNorm, in place, to this rank's channels."""
    if not isinstance(module, BATCH_NORMS):
        raise ValueError(f"channels is for BatchNorm, and this is a {type(module).__name__}")
    count = module.num_features
    local_ranges, lengths = _get_local_ranges(count, rule, group)
    blocks = {}
    for name, tensor in [*own_parameters(module).items(), *own_buffers(module).items()]:
        if tensor is not None and tensor.dim() == 1:
            block = blocks[name] = Block.from_ranges(tensor, 0, local_ranges)
            part = block.take(tensor.detach())
            if name in own_parameters(module):
                own_parameters(module)[name] = nn.Parameter(part, requires_grad=tensor.requires_grad)
            else:
                own_buffers(module)[name] = part
    module.num_features = lengths[group.rank]
    return module, blocks, f"channels, {module.num_features} of {count}"


def _partition_heads(module: nn.Module, group: Communicator) -> ModuleReplacement:
    if isinstance(module, nn.MultiheadAttention):
        new = layers.ParallelAttention(module, group)
        if module.dropout > 0:
            use_rank_local_rng(new, group.rank)
        return new, new.blocks, f"heads, {new.num_heads} of {module.num_heads}"
    counts = {name: n for name in NUM_HEADS_ATTRIBUTES if isinstance(n := getattr(module, name, None), int)}
    for name, n in counts.items():
        if n < group.size:
            raise ValueError(f"its {name} is {n}, fewer than the {group.size} ranks")
        lo, hi = split_evenly(n, group.size)[group.rank]
        setattr(module, name, hi - lo)
    return module, {}, ", ".join(f"{name} {n} → {getattr(module, name)}" for name, n in counts.items()) or "heads"


def _describe_change(rule: TensorRule, whole: Tensor, part: Tensor) -> str:
    return f"{rule}, {'×'.join(map(str, whole.shape))} → {'×'.join(map(str, part.shape))}"


def adapt_module(module: nn.Module, rule: DetectedRule, group: Communicator) -> str:
    """Apply a detected ``heads`` rule to ``module``, in place, and describe the change."""

    def scale(size: int, units: int) -> int:
        return size // units * compute_shard_lengths(units, group.size)[group.rank]

    changes = []
    for name, units in dict(rule.sizes).items():
        size = getattr(module, name)
        setattr(module, name, scale(size, units))
        changes.append(f"{name} {size} → {getattr(module, name)}")
    if rule.reshapes:
        mode = _LocalReshapes({(*key, size): scale(size, units) for *key, size, units in rule.reshapes})
        module.register_forward_pre_hook(mode.enter)
        module.register_forward_hook(mode.leave, always_call=True)
        changes.append("reshapes to this worker's heads")
    for name in rule.summed:
        wholes: list[Any] = []
        module.register_forward_pre_hook(functools.partial(_sum_gradient, name, group, wholes))
        module.register_forward_hook(functools.partial(_restore_parameter, name, wholes), always_call=True)
        changes.append(f"sums the gradient of {name}")
    return ", ".join(changes)


def _sum_gradient(name: str, group: Communicator, wholes: list[Any], module: nn.Module, args: Any) -> None:
    table: Any = own_parameters(module)
    wholes.append(table[name])
    table[name] = copy_to_ranks(table[name], group)


def _restore_parameter(name: str, wholes: list[Any], module: nn.Module, *_: Any) -> None:
    if wholes:
        table: Any = own_parameters(module)
        used, table[name] = table[name], wholes.pop()
        if used.untyped_storage() is not table[name].untyped_storage():  # the module has assigned to its ``data``
            table[name].data = used.data


class _LocalReshapes(TorchFunctionMode):
    """Corrects a ``view`` or ``reshape`` that asks for the whole size of a split dim, and so would raise.

    ``sizes`` maps (input dims, output dims, dim, whole size) to this rank's size.
    """

    def __init__(self, sizes: Mapping[tuple[int, ...], int]) -> None:
        super().__init__()
        self._sizes = sizes

    def enter(self, *_: Any) -> None:
        """Start correcting."""
        push_function_mode(self)

    def leave(self, *_: Any) -> None:
        """Stop correcting."""
        remove_function_mode(self)

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if func in (Tensor.view, Tensor.reshape, torch.reshape) and len(args) > 1 and isinstance(args[0], Tensor):
            x, shape = args[0], args[1] if isinstance(args[1], tuple | list) else args[1:]
            if all(type(size) is int and size > 0 for size in shape) and math.prod(shape) != x.numel():
                for dim, size in enumerate(shape):
                    local = [*shape[:dim], self._sizes.get((x.dim(), len(shape), dim, size), 0), *shape[dim + 1 :]]
                    if math.prod(local) == x.numel():
                        return func(x, local)
        return func(*args, **kwargs or {})
