"""Turns the data flow of a model into groups of rules for ``tensor=auto``; each group applies as a whole or not at all.

    a region of `flow`             columns, rows, and the channels of the BatchNorms between them
    an nn.MultiheadAttention       heads
    an embedding                   by vocabulary, if it is large or tied to the output layer, which is split with it
    another large linear layer     by columns, which are gathered

A layer belongs to one group only. Regions that the model's ``tp_plan`` asks for come first, then all in forward order.

Module names are not used, since they do not say what a block computes. Attention heads may be fused or grouped, and are
shared unevenly if need be; a large embedding has `MIN_LONE_FEATURES` words. A block stays whole if it has fewer
key-value heads than ranks, mixes its features (softmax, ALiBi), or returns or stores them. So do grouped convolutions,
layers with hooks, and experts stacked in one parameter.
"""

import fnmatch
import itertools
import re
from collections import Counter
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any

from torch import nn

from manyhands._internal.torch_compat.modules import hook_tables
from manyhands.engine.operators.common.class_swap import get_torch_class
from manyhands.parallel.partitions.common.inspection import get_parameter_names
from manyhands.parallel.partitions.tensor.flow import REACHES_OUTPUT, FeatureFlow, FeatureRegion, LayerShape, UnitLayout
from manyhands.parallel.partitions.tensor.layers import BATCH_NORMS, CONVOLUTIONS, find_attention_problem
from manyhands.parallel.partitions.tensor.modules import find_output_dim
from manyhands.parallel.partitions.tensor.rules import DetectedRule, TensorRule
from manyhands.parallel.partitions.tensor.trace import LAYER, ForwardTrace, TracedCall, TracedTensor

#: The fewest words or outputs that make a layer worth a collective of its own. Tables of positions are mostly smaller.
MIN_LONE_FEATURES = 4096


@dataclass(eq=False)
class RuleGroup:
    """Rules that only work together, and for a region what each rank's tensors must then look like."""

    rules: dict[str, TensorRule]
    units: int = 0
    layouts: dict[TracedTensor, UnitLayout] = field(default_factory=dict)
    calls: list[TracedCall] = field(default_factory=list)  # the operators on these tensors
    shared: tuple[str, ...] = ()  # whole parameters whose gradients have to be summed

    @property
    def path(self) -> str:
        """The first layer, by which messages and plans name the group."""
        return next(iter(self.rules))


def find_layers(model: nn.Module) -> dict[str, LayerShape]:
    """Return, by path, the linear layers, convolutions and embeddings that can be replaced by their shards."""
    layers = {}
    for path, module in model.named_modules():
        layer: Any = module
        kind = get_torch_class(module)
        is_plain = {name for name, _ in module.named_parameters()} in ({"weight"}, {"weight", "bias"})
        if not path or not is_plain or _has_added_code(module):
            continue
        if kind is nn.Embedding:
            if layer.max_norm is None and not (layer.scale_grad_by_freq or layer.sparse):
                layers[path] = LayerShape(0, layer.embedding_dim, -1)
        elif kind in CONVOLUTIONS:
            if layer.groups == 1 and layer.padding_mode == "zeros":
                layers[path] = LayerShape(layer.in_channels, layer.out_channels, 1 - layer.weight.dim())
        elif (dim := find_output_dim(module)) is not None:
            layers[path] = LayerShape(layer.weight.shape[1 - dim], layer.weight.shape[dim], -1)
    return layers


def _has_added_code(module: nn.Module) -> bool:
    """Return whether ``module`` has hooks or a replaced ``forward``, which its shard would not have."""
    return any(hook_tables(module)) or "forward" in vars(module)


def find_rule_groups(
    model: nn.Module, trace: ForwardTrace, layers: Mapping[str, LayerShape], size: int
) -> tuple[list[RuleGroup], dict[str, str]]:
    """Return the groups of rules for ``size`` ranks, and by path the reasons why other layers stay whole."""
    modules = dict(model.named_modules())
    layer_calls: dict[str, list[TracedCall]] = {}
    for call in trace.calls:
        if call.name == LAYER:
            layer_calls.setdefault(call.module, []).append(call)
    # Code that reads a layer's weight directly would get a shard.
    read = {x.parameter for call in trace.calls for x in call.inputs} | {x.parameter for x in trace.outputs}
    names = get_parameter_names(model)
    layers = {
        path: layer
        for path, layer in layers.items()
        if not any(names[id(p)][0] in read for p in modules[path].parameters())
    }
    holders: dict[int, list[str]] = {}  # the layers that have each weight
    for path in layers:
        holders.setdefault(id(modules[path].weight), []).append(path)
    untied = {
        path: layer
        for path, layer in layers.items()
        if all(_count_holders(model, names[id(p)]) == 1 for p in modules[path].parameters())
    }
    flow = FeatureFlow(trace, untied, [path for path, module in modules.items() if isinstance(module, BATCH_NORMS)])
    styles = _read_tp_plan(model, layers)
    groups: list[RuleGroup] = []
    taken: set[str] = set()
    reasons: dict[str, str] = {}
    for region in sorted(flow.regions, key=lambda region: _rank_region(region, layer_calls, styles)):
        linear = [path for path in region.producers if layers[path].inputs]
        members = [*region.producers, *region.consumers, *region.norms]
        if not linear or region.rejection == REACHES_OUTPUT:
            continue
        if region.rejection:
            reasons[linear[0]] = region.rejection
        elif region.consumers and len(set(members)) == len(members) and taken.isdisjoint(members):
            units, layouts = flow.find_units(region) or (0, {})
            if units >= size:
                groups.append(_build_group(region, units, layouts, layers, layer_calls))
                taken.update(members)
            elif units > 1:
                reasons[linear[0]] = f"it has {units} independent groups of features, fewer than the {size} ranks"
            else:
                reasons[linear[0]] = "its features do not form independent groups"
    owners = {x: group for group in groups for x in group.layouts}
    for call in trace.calls:
        if call.name != LAYER and (group := next((owners[x] for x in call.inputs if x in owners), None)):
            group.calls.append(call)
    for path, module in modules.items():
        if isinstance(module, nn.MultiheadAttention) and path in layer_calls:
            is_tied = any(_count_holders(model, names[id(p)]) > 1 for p in module.parameters())
            if _has_added_code(module) or type(module).forward is not nn.MultiheadAttention.forward:
                reasons[path] = "it has hooks or its own forward method"
            elif problem := "it shares parameters" if is_tied else find_attention_problem(module, size):
                reasons[path] = problem
            else:
                groups.append(RuleGroup({path: TensorRule("heads")}))
    for paths in holders.values():
        holding = _count_holders(model, names[id(modules[paths[0]].weight)])
        if taken.isdisjoint(paths) and holding == len(paths) and not layer_calls.keys().isdisjoint(paths):
            groups += _find_lone_group({path: modules[path] for path in paths}, styles, size)
    taken = {path for group in groups for path in group.rules}
    # A layer before a split one, or the last, has merely no partner left.
    unpaired = {path for path, following in itertools.pairwise(layer_calls) if taken.isdisjoint((path, following))}
    return groups, {p: why for p, why in reasons.items() if p in unpaired or p not in layers}


def _count_holders(model: nn.Module, names: list[str]) -> int:
    """Count the modules that have the parameter of these ``names``."""
    return 1 if len(names) == 1 else len({model.get_submodule(name.rpartition(".")[0]) for name in names})


def _read_tp_plan(model: nn.Module, layers: Mapping[str, LayerShape]) -> dict[str, str]:
    """Return each layer's style, such as ``colwise``, in the model's ``tp_plan`` (a convention of transformers)."""
    plan = next((plan for m in model.modules() if isinstance(plan := getattr(m, "tp_plan", None), Mapping)), {})
    return {
        path: style
        for pattern, style in plan.items()
        if isinstance(style, str)
        for path in layers
        if fnmatch.fnmatchcase(f".{path.removesuffix('.base_layer')}", f"*.{pattern}")  # peft wraps layers
    }


def _rank_region(
    region: FeatureRegion, layer_calls: Mapping[str, list[TracedCall]], styles: Mapping[str, str]
) -> tuple[bool, ...]:
    """Return a sort key that puts last the factors of a low-rank product, and before them the residual streams."""
    is_planned = any(styles.get(path) == "rowwise" for path in region.consumers)
    is_product = len(region.tensors) == 1
    members = region.producers.keys() | region.consumers.keys()
    consumes = [path in region.consumers for path in layer_calls if path in members] if len(members) > 2 else []
    return not is_planned, is_product, consumes != sorted(consumes)


def _build_group(
    region: FeatureRegion,
    units: int,
    layouts: Mapping[Any, UnitLayout],
    layers: Mapping[str, LayerShape],
    layer_calls: Mapping[str, list[TracedCall]],
) -> RuleGroup:
    inputs = {path: layer_calls[path][0].inputs[0] for path in region.producers}
    readers = Counter(inputs.values())
    rules: dict[str, TensorRule] = {}
    for path in filter(inputs.__contains__, layer_calls):
        first = next(other for other in inputs if inputs[other] is inputs[path])
        source = first if readers[inputs[path]] > 1 else ""
        kind = "column" if layers[path].inputs else "channels"
        rules[path] = DetectedRule.from_widths(kind, layouts[path].widths, same_input_as=source)
    rules |= {path: DetectedRule.from_widths("channels", layouts[path].widths) for path in region.norms}
    rules |= {path: DetectedRule.from_widths("row", layouts[path].widths) for path in region.consumers}
    return RuleGroup(rules, units, {x: layouts[x] for x in region.tensors}, shared=tuple(region.shared))


def _find_lone_group(tied: Mapping[str, Any], styles: Mapping[str, str], size: int) -> Iterator[RuleGroup]:
    """Yield rules for layers that have one weight and are in no region, if splitting them pays."""
    first = next(iter(tied.values()))
    dims = {0 if type(module) is nn.Embedding else find_output_dim(module) for module in tied.values()}
    if len(dims) > 1 or (dim := dims.pop()) is None:
        return
    rules = {
        path: DetectedRule("row") if type(module) is nn.Embedding else DetectedRule("column", gathered=True)
        for path, module in tied.items()
    }
    is_planned = any(re.search("colwise_(rep|gather)|embedding", styles.get(path, "")) for path in tied)
    is_tied_head = len({rule.kind for rule in rules.values()}) > 1
    if first.weight.shape[dim] >= (size if is_planned or is_tied_head else max(size, MIN_LONE_FEATURES)):
        yield RuleGroup(dict(rules))
