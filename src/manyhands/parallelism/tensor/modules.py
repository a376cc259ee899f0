"""Partitions layers of the user's model among the ranks of the tensor axis.

Modules are replaced in place and keep their names and their parameters' names, so the model's ``state_dict`` has the
user's keys. A `Block` describes this rank's shard of each tensor.

Dropout on a shard uses this rank's own random stream. Elsewhere all ranks of the axis compute the same, so they draw
the same numbers.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

import torch
from torch import Tensor, nn

from manyhands._internal.torch_compat import own_buffers, own_parameters
from manyhands.communication.communicator import Communicator
from manyhands.communication.topology import split_evenly
from manyhands.errors import BadInput
from manyhands.interfaces import RANK_RNG_BUFFER, Block
from manyhands.operators.common.class_swap import get_torch_class, has_torch_class
from manyhands.parallelism.common.inspection import get_parameter_names
from manyhands.parallelism.tensor import attention, layers
from manyhands.parallelism.tensor.layers import BATCH_NORMS, CONVOLUTIONS
from manyhands.parallelism.tensor.rules import NUM_HEADS_ATTRIBUTES, TensorRule


@dataclass
class PartitionedModules:
    """The result of partitioning: this rank's shard of each tensor, and a description of each module's change."""

    blocks: dict[str, Block] = field(default_factory=dict)
    done: dict[str, str] = field(default_factory=dict)


def partition_modules(model: nn.Module, rules: Mapping[str, TensorRule], group: Communicator) -> PartitionedModules:
    """Partition ``model`` in place by the ``rules`` of its modules; raise `BadInput` if one does not fit.

    Modules that share a parameter are rejected, because their shards would no longer be one tensor.
    """
    result = PartitionedModules()
    if group.size == 1:
        return result
    tied = find_tied_names(model)
    for path, rule in rules.items():
        module = model.get_submodule(path)
        error_prefix = f"tensor {path}={rule}: the module cannot be split in this way"
        shared = min((name for name in tied if name.rpartition(".")[0] == path), default=None)
        if shared is not None:
            raise BadInput(
                f"{error_prefix}: its {shared.rpartition('.')[2]} is shared with {tied[shared]}. Leave both whole."
            )
        try:
            if rule.kind == "heads" and not _has_heads(module, path, rules):
                raise ValueError("it is not an nn.MultiheadAttention, and none of the layers in it is split by columns")
            new, blocks, change = _partition_module(module, rule, group)
        except ValueError as e:
            raise BadInput(f"{error_prefix}: {e}. Choose another rule for it, e.g. {path}=whole.") from e
        replace_module(model, path, new, blocks, change, result)
    return result


def _has_heads(module: nn.Module, path: str, rules: Mapping[str, TensorRule]) -> bool:
    inside = (rule for p, rule in rules.items() if p.startswith(f"{path}." if path else "") and p != path)
    return isinstance(module, nn.MultiheadAttention) or any(rule.kind == "column" for rule in inside)


def find_tied_names(model: nn.Module) -> dict[str, str]:
    """Map each name of a tied parameter to another name of the same parameter."""
    names = get_parameter_names(model)
    return {n: next(m for m in same if m != n) for same in names.values() if len(same) > 1 for n in same}


def replace_module(
    model: nn.Module, path: str, new: nn.Module, blocks: Mapping[str, Block], change: str, result: PartitionedModules
) -> None:
    """Replace a submodule with its sharded version, and record its shards and a description in ``result``.

    ``blocks`` has the names of the module's own tensors. Frozen parameters stay frozen, and evaluation mode is kept.
    """
    module = model.get_submodule(path)
    result.blocks |= {f"{path}.{name}".lstrip("."): block for name, block in blocks.items()}
    result.done[path] = change
    if new is module:
        return
    new.train(module.training)
    frozen = {name for name, p in module.named_parameters() if not p.requires_grad}
    for name, p in new.named_parameters():
        p.requires_grad_(name not in frozen)
    parent, _, name = path.rpartition(".")
    setattr(model.get_submodule(parent), name, new)


ModuleReplacement = tuple[nn.Module, layers.Blocks, str]


def _partition_module(module: nn.Module, rule: TensorRule, group: Communicator) -> ModuleReplacement:
    if rule.kind == "heads":
        return _partition_heads(module, group)
    if rule.kind == "channels":
        return _partition_channels(module, group)
    if has_torch_class(module, nn.Linear) or get_torch_class(module) in CONVOLUTIONS:
        return _partition_linear_or_conv(module, rule, group)
    if type(module) is nn.Embedding:
        return _partition_embedding(module, rule, group)
    raise ValueError(f"{rule.kind} is for Linear, Conv and Embedding, and this is a {type(module).__name__}")


def _get_local_ranges(count: int, rule: TensorRule, group: Communicator) -> tuple[list[tuple[int, int]], list[int]]:
    """Return this rank's index ranges of a layer's features, one per stacked matrix, and each rank's feature count."""
    units, rest = divmod(count, rule.groups * rule.unit)
    features = f"its {count} {'outputs' if rule.kind == 'column' else 'inputs'}"
    if rest:
        raise ValueError(f"{features} are not a multiple of {rule.groups * rule.unit} (groups × unit)")
    if units < group.size:
        raise ValueError(f"{features} give {units} units in each group, fewer than the {group.size} ranks")
    parts = split_evenly(units, group.size)
    lo, hi = parts[group.rank]
    local_ranges = [((k * units + lo) * rule.unit, (k * units + hi) * rule.unit) for k in range(rule.groups)]
    return local_ranges, [(b - a) * rule.unit * rule.groups for a, b in parts]


def _partition_linear_or_conv(module: Any, rule: TensorRule, group: Communicator) -> ModuleReplacement:
    linear = has_torch_class(module, nn.Linear)
    column = rule.kind == "column"
    if not linear and (module.groups != 1 or module.padding_mode != "zeros"):
        raise ValueError("only convolutions with one group and zero padding can be split")
    if rule.groups > 1 and (not column or rule.gathered):
        raise ValueError("groups= is for column layers that are not gathered")
    dim = 0 if column else 1
    local_ranges, lengths = _get_local_ranges(module.weight.shape[dim], rule, group)
    weight, bias, blocks = layers.shard_weights(module.weight, module.bias, dim, local_ranges)
    part = weight, bias, group, lengths if rule.gathered else None
    if linear:
        new: nn.Module = layers.ColumnLinear(*part) if column else layers.RowLinear(*part)
    else:
        new = layers.ParallelConv(*part, conv=module, column=column)
    return new, blocks, _describe_change(rule, module.weight, weight)


def _partition_embedding(module: nn.Embedding, rule: TensorRule, group: Communicator) -> ModuleReplacement:
    if module.max_norm is not None or module.scale_grad_by_freq or module.sparse:
        raise ValueError("it has max_norm, scale_grad_by_freq or sparse gradients")
    dim = 1 if rule.kind == "column" else 0  # the inputs of an embedding are its words
    local_ranges, lengths = _get_local_ranges(module.weight.shape[dim], TensorRule(rule.kind, unit=rule.unit), group)
    weight, _, blocks = layers.shard_weights(module.weight, None, dim, local_ranges)
    new = layers.ParallelEmbedding(
        weight, module.padding_idx, group, first=local_ranges[0][0], lengths=lengths if rule.kind == "column" else None
    )
    return new, blocks, _describe_change(rule, module.weight, weight)


def _partition_channels(module: nn.Module, group: Communicator) -> ModuleReplacement:
    """Reduce the tensors of a BatchNorm, in place, to this rank's channels."""
    if not isinstance(module, BATCH_NORMS):
        raise ValueError(f"channels is for BatchNorm, and this is a {type(module).__name__}")
    count = module.num_features
    lo, hi = split_evenly(count, group.size)[group.rank]
    blocks = {}
    for name, tensor in [*own_parameters(module).items(), *own_buffers(module).items()]:
        if tensor is not None and tensor.dim() == 1:
            block = blocks[name] = Block.from_ranges(tensor, 0, [(lo, hi)])
            part = block.take(tensor.detach())
            if name in own_parameters(module):
                own_parameters(module)[name] = nn.Parameter(part, requires_grad=tensor.requires_grad)
            else:
                own_buffers(module)[name] = part
    module.num_features = hi - lo
    return module, blocks, f"channels, {hi - lo} of {count}"


def _partition_heads(module: nn.Module, group: Communicator) -> ModuleReplacement:
    if isinstance(module, nn.MultiheadAttention):
        new = attention.ParallelAttention(module, group)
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


# -- random numbers ------------------------------------------------------------------------------------------------


def use_rank_local_rng(module: nn.Module, rank: int) -> None:
    """Let ``module`` draw from this rank's own random stream, without changing the stream that all ranks share."""
    seed = torch.initial_seed()
    generator = torch.Generator().manual_seed((seed * 2_654_435_761 + rank + 1) % 2**63)
    module.register_buffer(RANK_RNG_BUFFER, generator.get_state(), persistent=False)
    shared_states: list[Tensor] = []

    def swap_in(*_: Any) -> None:
        if module.training:
            shared_states.append(torch.get_rng_state())
            torch.set_rng_state(getattr(module, RANK_RNG_BUFFER))

    def swap_out(*_: Any) -> None:
        if shared_states:
            getattr(module, RANK_RNG_BUFFER).copy_(torch.get_rng_state())
            torch.set_rng_state(shared_states.pop())

    module.register_forward_pre_hook(swap_in)
    module.register_forward_hook(swap_out, always_call=True)
