"""Decides which modules are partitioned along the tensor axis, and how: by the user's rules, or by ``auto``.

    mlp.up=column, mlp.down=row, *.attention=heads

A pattern matches the end of a module's path, and ``*`` any text: ``mlp.up`` matches ``blocks.0.mlp.up``,
``blocks.1.mlp.up`` and so on. The rules are:

    column      split the outputs, with these options:
                    gathered    whether to join the outputs after the layer
                    groups      the number of matrices that are stacked in the weight; each of them is split
                    unit        the number of outputs that stay together (a head's width)
    row         split the inputs; it takes the option unit
    channels    split a norm's channels, between a column and a row convolution
    heads       split an nn.MultiheadAttention by heads; in a module with split projections, divide the head count
    whole       replicate a module that auto would split

``auto`` uses `detect_rules`, which recognizes multi-head attention, projections and feed-forward parts by their usual
names, and in an `nn.Sequential` pairs of layers with only elementwise functions between them.
"""

from __future__ import annotations

import fnmatch
from collections.abc import Mapping
from dataclasses import dataclass

from torch import nn

from manyhands._internal.grammar import format_call, parse_call, split_specs
from manyhands._internal.number_checks import is_int_at_least
from manyhands._internal.torch_compat import own_children
from manyhands.errors import BadInput, UnknownName
from manyhands.operators.common.class_swap import get_torch_class, has_torch_class
from manyhands.parallelism.tensor.layers import BATCH_NORMS, CONVOLUTIONS

RULE_KINDS = ("column", "row", "channels", "heads", "whole")


@dataclass(frozen=True)
class TensorRule:
    """The rule by which one module is sharded for tensor parallelism, such as column or row, with its options."""

    kind: str
    gathered: bool = False
    groups: int = 1
    unit: int = 1

    def __str__(self) -> str:
        options = {
            k: getattr(self, k) for k in ("gathered", "groups", "unit") if getattr(self, k) != getattr(TensorRule, k)
        }
        return format_call(self.kind, **options)


def parse_rules(text: str) -> dict[str, TensorRule]:
    """Parse ``pattern=rule, …`` into sharding rules by module pattern, in order; raise `BadInput` if malformed."""
    rules = {}
    for part in split_specs(text):
        pattern, equals, rule_text = part.partition("=")
        if not equals or not pattern.strip() or not rule_text.strip():
            raise BadInput(f"tensor {part!r}: the form is pattern=rule, e.g. mlp.up=column, mlp.down=row; or auto.")
        call = parse_call(rule_text, kind="tensor rule")
        if call.name not in RULE_KINDS:
            raise UnknownName("tensor rule", call.name, RULE_KINDS)
        try:
            rule = TensorRule(call.name, *call.args, **call.kwargs)
        except TypeError:
            raise BadInput(f"tensor {part!r}: {call.name} takes gathered=, groups= and unit=.") from None
        if not (is_int_at_least(rule.groups, 1) and is_int_at_least(rule.unit, 1)):
            raise BadInput(f"tensor {part!r}: groups and unit must be positive integers.")
        rules[pattern.strip()] = rule
    return rules


def match_patterns(model: nn.Module, rules: Mapping[str, TensorRule]) -> dict[str, TensorRule]:
    """Map each module that a pattern matches to its rule; the last wins. Raise `BadInput` if a pattern matches none."""
    result: dict[str, TensorRule] = {}
    for pattern, rule in rules.items():
        result |= dict.fromkeys(_find_matching_paths(model, pattern, rule), rule)
    return {path: rule for path, rule in result.items() if rule.kind != "whole"}


def _find_matching_paths(model: nn.Module, pattern: str, rule: TensorRule) -> list[str]:
    """Return the paths of the modules that match a wildcard pattern; raise `BadInput` if there is none."""
    paths = [path for path, _ in model.named_modules() if path]
    result = [
        p for p in paths if any(fnmatch.fnmatchcase(f".{p}", x) for x in (f".{pattern}", f"*.{pattern}", pattern))
    ]
    if not result:
        listed = ", ".join(paths[:12]) + (f" and {len(paths) - 12} more" if len(paths) > 12 else "")
        raise BadInput(
            f"tensor {pattern}={rule}: no module has this name. The model has {listed}; * stands for any part."
        )
    return result


# -- rules found by auto -------------------------------------------------------------------------------------------

#: Usual names of an attention's projections, of its output, and of a feed-forward part's two or three layers.
FUSED_QKV_NAMES = ("qkv", "qkv_proj", "in_proj", "to_qkv", "Wqkv", "c_attn")  # all three projections in one layer
QKV_NAMES = (
    ("query", "key", "value"),
    ("q", "k", "v"),
    ("q_proj", "k_proj", "v_proj"),
    ("wq", "wk", "wv"),
    ("to_q", "to_k", "to_v"),
    *((name,) for name in FUSED_QKV_NAMES),
)
OUTPUT_PROJECTION_NAMES = ("out", "out_proj", "o_proj", "proj", "wo", "to_out", "dense", "c_proj", "output")
FEED_FORWARD_NAMES = (
    (("up", "gate"), "down"),
    (("up_proj", "gate_proj"), "down_proj"),
    (("fc1",), "fc2"),
    (("c_fc",), "c_proj"),
    (("linear1",), "linear2"),
    (("w1", "w3"), "w2"),
    (("lin1",), "lin2"),
)
#: Attributes that hold the number of heads, or the width of one.
NUM_HEADS_ATTRIBUTES = (
    "heads",
    "n_heads",
    "num_heads",
    "n_head",
    "nhead",
    "num_attention_heads",
    "num_key_value_heads",
)
HEAD_DIM_ATTRIBUTES = ("head_width", "head_dim", "head_size", "attention_head_size", "d_head")

#: Modules that may lie between two split layers, since they work on a shard of the elements or of the channels.
ELEMENTWISE_MODULES = (
    *(nn.ReLU, nn.ReLU6, nn.LeakyReLU, nn.ELU, nn.SELU, nn.CELU, nn.GELU, nn.SiLU, nn.Mish, nn.Softplus, nn.Hardswish),
    *(nn.Tanh, nn.Sigmoid, nn.Hardtanh, nn.Hardsigmoid, nn.Identity),
    *(nn.Dropout, nn.AlphaDropout, nn.Dropout1d, nn.Dropout2d, nn.Dropout3d),
)
CHANNELWISE_MODULES = (
    *(nn.MaxPool1d, nn.MaxPool2d, nn.MaxPool3d, nn.AvgPool1d, nn.AvgPool2d, nn.AvgPool3d),
    *(nn.AdaptiveAvgPool1d, nn.AdaptiveAvgPool2d, nn.AdaptiveMaxPool1d, nn.AdaptiveMaxPool2d, nn.Flatten),
)


def detect_rules(model: nn.Module, size: int) -> dict[str, TensorRule]:
    """Detect tensor-parallel sharding rules for a model, by module path; empty if no layer is recognized."""
    rules: dict[str, TensorRule] = {}
    for path, module in model.named_modules():
        if isinstance(module, nn.MultiheadAttention):
            inner = {"": TensorRule("heads")} if path and module.num_heads >= size else {}
        elif isinstance(module, nn.Sequential):
            inner = _detect_sequential_rules(module, size)
        else:
            inner = _detect_attention_rules(module, size) | _detect_feed_forward_rules(module, size)
        rules |= {f"{path}.{name}".strip("."): rule for name, rule in inner.items()}  # "" is the module itself
    return {path: rule for path, rule in rules.items() if not _is_inside_attention(model, path)}


def resolve_auto_rules(model: nn.Module, size: int, text: str) -> dict[str, TensorRule]:
    """Return the auto-detected sharding rules with the user's overrides applied; the rule ``whole`` leaves a module and
    its submodules unsharded.
    """
    rules = detect_rules(model, size)
    for pattern, rule in parse_rules(text).items():
        for path in _find_matching_paths(model, pattern, rule):
            rules = drop_module_rules(rules, path) | ({} if rule.kind == "whole" else {path: rule})
    return rules


def _is_inside_attention(model: nn.Module, path: str) -> bool:
    """Return whether the module is a child of an `nn.MultiheadAttention`, which is partitioned as a whole."""
    parent = path.rpartition(".")[0]
    return bool(parent) and isinstance(model.get_submodule(parent), nn.MultiheadAttention)


def _get_linear_children(module: nn.Module) -> dict[str, nn.Linear]:
    return {name: child for name, child in module.named_children() if has_torch_class(child, nn.Linear)}


def _detect_attention_rules(module: nn.Module, size: int) -> dict[str, TensorRule]:
    """Return rules for an attention module's projections; none for other modules or an unknown head width."""
    layers = _get_linear_children(module)
    width = _find_head_dim(module)
    output = next((name for name in OUTPUT_PROJECTION_NAMES if name in layers), None)
    if width is None or output is None:
        return {}
    for names in QKV_NAMES:
        groups = 3 // len(names)
        if all(name in layers and layers[name].out_features >= groups * size * width for name in names):
            columns = dict.fromkeys(names, TensorRule("column", groups=groups, unit=width))
            return {"": TensorRule("heads"), **columns, output: TensorRule("row", unit=width)}
    return {}


def _find_head_dim(module: nn.Module) -> int | None:
    """Return an attention module's head dimension, or None if it cannot be inferred from its attributes."""
    widths = [n for name in HEAD_DIM_ATTRIBUTES if isinstance(n := getattr(module, name, None), int)]
    if widths:
        return widths[0]
    heads = [n for name in NUM_HEADS_ATTRIBUTES if isinstance(n := getattr(module, name, None), int)]
    layers = _get_linear_children(module)
    first = next((name for names in QKV_NAMES for name in names if name in layers), None)
    if not heads or first is None:
        return None
    width, rest = divmod(layers[first].out_features, (3 if first in FUSED_QKV_NAMES else 1) * heads[0])
    return width if not rest else None


def _detect_feed_forward_rules(module: nn.Module, size: int) -> dict[str, TensorRule]:
    layers = _get_linear_children(module)
    for ups, down in FEED_FORWARD_NAMES:
        present = [name for name in ups if name in layers]
        if present and down in layers and layers[down].in_features == layers[present[0]].out_features >= size:
            return {**dict.fromkeys(present, TensorRule("column")), down: TensorRule("row")}
    return {}


def _detect_sequential_rules(chain: nn.Sequential, size: int) -> dict[str, TensorRule]:
    """Return column and row rules for the layer pairs of a sequence between which all modules work on shards."""
    rules: dict[str, TensorRule] = {}
    column: tuple[str, int] | None = None  # the last layer that may become a column layer, and its number of outputs
    between: list[str] = []  # norms since then
    for name, module in zip(own_children(chain), chain, strict=True):  # named_children() leaves out repeated modules
        inputs, outputs = _get_layer_sizes(module)
        if column is not None and inputs is not None and inputs % column[1] == 0:
            rules[column[0]] = TensorRule("column")
            rules |= {norm: TensorRule("channels") for norm in between}
            rules[name] = TensorRule("row", unit=inputs // column[1])
            column, between = None, []
        elif outputs is not None:
            column, between = ((name, outputs) if outputs >= size else None), []
        elif column is not None and isinstance(module, BATCH_NORMS) and module.affine:
            between.append(name)
        elif not isinstance(module, (*ELEMENTWISE_MODULES, *CHANNELWISE_MODULES)):
            column, between = None, []
    return rules


def _get_layer_sizes(module: nn.Module) -> tuple[int | None, int | None]:
    """Return the input and output sizes of a layer that can be partitioned; (None, None) for other modules."""
    if has_torch_class(module, nn.Linear):
        return module.in_features, module.out_features
    if get_torch_class(module) in CONVOLUTIONS and module.groups == 1 and module.padding_mode == "zeros":
        return module.in_channels, module.out_channels  # type: ignore[return-value]
    return None, None


def drop_module_rules(rules: Mapping[str, TensorRule], path: str) -> dict[str, TensorRule]:
    """Return the sharding rules without those for the given module and its submodules."""
    return {p: rule for p, rule in rules.items() if p != path and not p.startswith(f"{path}.")}
