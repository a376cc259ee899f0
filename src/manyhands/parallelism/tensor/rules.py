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

``auto`` uses `found`, which recognizes multi-head attention, projections and feed-forward parts by their usual names,
and in an `nn.Sequential` pairs of layers with only elementwise functions between them.
"""

from __future__ import annotations

import fnmatch
from collections.abc import Mapping
from dataclasses import dataclass

from torch import nn

from manyhands._internal.grammar import format_call, parse_call, parts
from manyhands._internal.number_checks import is_whole
from manyhands._internal.torch_compat import own_children
from manyhands.errors import BadInput, UnknownName
from manyhands.operators.common.class_swap import computes_as, torch_class
from manyhands.parallelism.tensor.layers import CONVOLUTIONS, NORMS

KINDS = ("column", "row", "channels", "heads", "whole")


@dataclass(frozen=True)
class Rule:
    """How one module is partitioned; see the module docstring."""

    kind: str
    gathered: bool = False
    groups: int = 1
    unit: int = 1

    def __str__(self) -> str:
        options = {k: getattr(self, k) for k in ("gathered", "groups", "unit") if getattr(self, k) != getattr(Rule, k)}
        return format_call(self.kind, **options)


def parse(text: str) -> dict[str, Rule]:
    """Parse ``pattern=rule, …`` in the order given; raises `BadInput`."""
    rules = {}
    for part in parts(text):
        pattern, equals, rule_text = part.partition("=")
        if not equals or not pattern.strip() or not rule_text.strip():
            raise BadInput(f"tensor {part!r}: the form is pattern=rule, e.g. mlp.up=column, mlp.down=row; or auto.")
        call = parse_call(rule_text, kind="tensor rule")
        if call.name not in KINDS:
            raise UnknownName("tensor rule", call.name, KINDS)
        try:
            rule = Rule(call.name, *call.args, **call.kwargs)
        except TypeError:
            raise BadInput(f"tensor {part!r}: {call.name} takes gathered=, groups= and unit=.") from None
        if not (is_whole(rule.groups, 1) and is_whole(rule.unit, 1)):
            raise BadInput(f"tensor {part!r}: groups and unit must be positive integers.")
        rules[pattern.strip()] = rule
    return rules


def match_patterns(model: nn.Module, rules: Mapping[str, Rule]) -> dict[str, Rule]:
    """Map each module that a pattern matches to its rule; the last wins. Raise `BadInput` if a pattern matches none."""
    result: dict[str, Rule] = {}
    for pattern, rule in rules.items():
        result |= dict.fromkeys(_paths_matching(model, pattern, rule), rule)
    return {path: rule for path, rule in result.items() if rule.kind != "whole"}


def _paths_matching(model: nn.Module, pattern: str, rule: Rule) -> list[str]:
    """Return the modules that ``pattern`` names; raises `BadInput` if there is none."""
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
FUSED = ("qkv", "qkv_proj", "in_proj", "to_qkv", "Wqkv", "c_attn")  # all three projections in one layer
PROJECTIONS = (
    ("query", "key", "value"),
    ("q", "k", "v"),
    ("q_proj", "k_proj", "v_proj"),
    ("wq", "wk", "wv"),
    ("to_q", "to_k", "to_v"),
    *((name,) for name in FUSED),
)
OUTPUTS = ("out", "out_proj", "o_proj", "proj", "wo", "to_out", "dense", "c_proj", "output")
UP_AND_DOWN = (
    (("up", "gate"), "down"),
    (("up_proj", "gate_proj"), "down_proj"),
    (("fc1",), "fc2"),
    (("c_fc",), "c_proj"),
    (("linear1",), "linear2"),
    (("w1", "w3"), "w2"),
    (("lin1",), "lin2"),
)
#: Attributes that hold the number of heads, or the width of one.
HEADS = ("heads", "n_heads", "num_heads", "n_head", "nhead", "num_attention_heads", "num_key_value_heads")
HEAD_WIDTHS = ("head_width", "head_dim", "head_size", "attention_head_size", "d_head")

#: Modules that may lie between two split layers, since they work on a shard of the elements or of the channels.
ELEMENTWISE = (
    *(nn.ReLU, nn.ReLU6, nn.LeakyReLU, nn.ELU, nn.SELU, nn.CELU, nn.GELU, nn.SiLU, nn.Mish, nn.Softplus, nn.Hardswish),
    *(nn.Tanh, nn.Sigmoid, nn.Hardtanh, nn.Hardsigmoid, nn.Identity),
    *(nn.Dropout, nn.AlphaDropout, nn.Dropout1d, nn.Dropout2d, nn.Dropout3d),
)
BY_CHANNEL = (
    *(nn.MaxPool1d, nn.MaxPool2d, nn.MaxPool3d, nn.AvgPool1d, nn.AvgPool2d, nn.AvgPool3d),
    *(nn.AdaptiveAvgPool1d, nn.AdaptiveAvgPool2d, nn.AdaptiveMaxPool1d, nn.AdaptiveMaxPool2d, nn.Flatten),
)


def found(model: nn.Module, size: int) -> dict[str, Rule]:
    """Detect rules, by path, that partition ``model`` among ``size`` ranks; empty if nothing is recognized."""
    rules: dict[str, Rule] = {}
    for path, module in model.named_modules():
        if isinstance(module, nn.MultiheadAttention):
            inner = {"": Rule("heads")} if path and module.num_heads >= size else {}
        elif isinstance(module, nn.Sequential):
            inner = _pairs(module, size)
        else:
            inner = _attention(module, size) | _feed_forward(module, size)
        rules |= {f"{path}.{name}".strip("."): rule for name, rule in inner.items()}  # "" is the module itself
    return {path: rule for path, rule in rules.items() if not _within_attention(model, path)}


def auto_rules(model: nn.Module, size: int, text: str) -> dict[str, Rule]:
    """Return the rules of `found`, overridden by those in ``text``; ``whole`` removes a module and everything in it."""
    rules = found(model, size)
    for pattern, rule in parse(text).items():
        for path in _paths_matching(model, pattern, rule):
            rules = without(rules, path) | ({} if rule.kind == "whole" else {path: rule})
    return rules


def _within_attention(model: nn.Module, path: str) -> bool:
    """Return whether the module is a child of an `nn.MultiheadAttention`, which is partitioned as a whole."""
    parent = path.rpartition(".")[0]
    return bool(parent) and isinstance(model.get_submodule(parent), nn.MultiheadAttention)


def _linear_layers(module: nn.Module) -> dict[str, nn.Linear]:
    return {name: child for name, child in module.named_children() if computes_as(child, nn.Linear)}


def _attention(module: nn.Module, size: int) -> dict[str, Rule]:
    """Return rules for an attention module's projections; none for other modules or an unknown head width."""
    layers = _linear_layers(module)
    width = _head_width(module)
    output = next((name for name in OUTPUTS if name in layers), None)
    if width is None or output is None:
        return {}
    for names in PROJECTIONS:
        groups = 3 // len(names)
        if all(name in layers and layers[name].out_features >= groups * size * width for name in names):
            columns = dict.fromkeys(names, Rule("column", groups=groups, unit=width))
            return {"": Rule("heads"), **columns, output: Rule("row", unit=width)}
    return {}


def _head_width(module: nn.Module) -> int | None:
    """Return the width of one of a module's heads, or None if its attributes do not tell."""
    widths = [n for name in HEAD_WIDTHS if isinstance(n := getattr(module, name, None), int)]
    if widths:
        return widths[0]
    heads = [n for name in HEADS if isinstance(n := getattr(module, name, None), int)]
    layers = _linear_layers(module)
    first = next((name for names in PROJECTIONS for name in names if name in layers), None)
    if not heads or first is None:
        return None
    width, rest = divmod(layers[first].out_features, (3 if first in FUSED else 1) * heads[0])
    return width if not rest else None


def _feed_forward(module: nn.Module, size: int) -> dict[str, Rule]:
    layers = _linear_layers(module)
    for ups, down in UP_AND_DOWN:
        present = [name for name in ups if name in layers]
        if present and down in layers and layers[down].in_features == layers[present[0]].out_features >= size:
            return {**dict.fromkeys(present, Rule("column")), down: Rule("row")}
    return {}


def _pairs(chain: nn.Sequential, size: int) -> dict[str, Rule]:
    """Return column and row rules for pairs of layers, if everything between them works on shards."""
    rules: dict[str, Rule] = {}
    column: tuple[str, int] | None = None  # the last layer that may become a column layer, and its number of outputs
    between: list[str] = []  # norms since then
    for name, module in zip(own_children(chain), chain, strict=True):  # named_children() leaves out repeated modules
        inputs, outputs = _sizes(module)
        if column is not None and inputs is not None and inputs % column[1] == 0:
            rules[column[0]] = Rule("column")
            rules |= {norm: Rule("channels") for norm in between}
            rules[name] = Rule("row", unit=inputs // column[1])
            column, between = None, []
        elif outputs is not None:
            column, between = ((name, outputs) if outputs >= size else None), []
        elif column is not None and isinstance(module, NORMS) and module.affine:
            between.append(name)
        elif not isinstance(module, (*ELEMENTWISE, *BY_CHANNEL)):
            column, between = None, []
    return rules


def _sizes(module: nn.Module) -> tuple[int | None, int | None]:
    """Return the input and output sizes of a layer that can be partitioned; (None, None) for other modules."""
    if computes_as(module, nn.Linear):
        return module.in_features, module.out_features
    if torch_class(module) in CONVOLUTIONS and module.groups == 1 and module.padding_mode == "zeros":
        return module.in_channels, module.out_channels  # type: ignore[return-value]
    return None, None


def without(rules: Mapping[str, Rule], path: str) -> dict[str, Rule]:
    """Return the rules without those of the module ``path`` and of modules in it."""
    return {p: rule for p, rule in rules.items() if p != path and not p.startswith(f"{path}.")}
