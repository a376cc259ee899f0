"""Follows the output features of layers through a recorded forward pass, to find which of them are independent.

Each output feature of a layer gets a label. Operators that move elements move their labels; operators that combine
elements join their labels into one *unit*: a neuron, a channel, an attention head, or a key-value head with its query
heads. A *region* is all that lies between the layers that produce such labels and the layers that consume them. Its
units can go to different ranks, with the producers split by columns and the consumers by rows.

A region is rejected as soon as an operator is unknown, joins all of its units, or lets them reach the model's output.
Labels are arrays with a dim of 1 wherever they do not vary, so the cost does not depend on batch or sequence length.
"""

import functools
import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray

from manyhands._internal.torch_compat.operators import TO_COPY, UNSAFE_VIEW, operator_packet
from manyhands.parallel.partitions.tensor.trace import LAYER, ForwardTrace, TensorOrigin, TracedCall, TracedTensor

Labels = NDArray[np.int64]

RESHAPES = frozenset({"view", UNSAFE_VIEW, "squeeze", "unsqueeze"})
#: Operators that only move elements. Which of them a function calls depends on strides, and on dims of size 1.
MOVES = RESHAPES | {"expand", "permute", "transpose", "t", "slice", "select", "split", "split_with_sizes", "unbind"}
MOVES |= {"unsafe_split", "clone", "alias", "detach", TO_COPY}
#: Elementwise operators that torch does not tag as such in every version.
ELEMENTWISE = {"alias", "detach", "clone", "copy", "fill", "zero", "where", "masked_fill", "rsub", "threshold"}
ELEMENTWISE |= {"bernoulli", "native_dropout", "normal", "uniform", "rand_like", "randn_like"}
ELEMENTWISE |= {"empty_like", "zeros_like", "ones_like", "full_like", "log_sigmoid_forward", "softplus", "leaky_relu"}
ELEMENTWISE |= {"hardswish", "hardsigmoid", "hardtanh", "hardshrink", "softshrink", "elu", "celu", "gelu", "mish"}
#: Operators that combine or reorder elements only along their argument ``dim`` or ``dims``.
ALONG_DIMS = {"softmax", "log_softmax", "safe_softmax", "cumsum", "cumprod", "flip", "roll", "sum", "mean", "prod"}
ALONG_DIMS |= {"amax", "amin", "max", "min", "var", "std", "var_mean", "logsumexp", "linalg_vector_norm", "any", "all"}
REACHES_OUTPUT = "its features are the model's output"


class LayerShape(NamedTuple):
    """The features of a layer that can be split."""

    inputs: int  # 0 for an embedding, which cannot consume features
    outputs: int
    dim: int  # of the features in its input and output, from the end


@dataclass(eq=False)
class FeatureRegion:
    """Layers, with their features' labels, and the labeled tensors between them."""

    producers: dict[str, Labels] = field(default_factory=dict)
    consumers: dict[str, Labels] = field(default_factory=dict)
    norms: dict[str, Labels] = field(default_factory=dict)  # BatchNorms
    tensors: dict[TracedTensor, Labels] = field(default_factory=dict)
    #: Parameters that all units use, such as the weight of a norm for each head, and the calls that do.
    shared: dict[str, set[TracedCall]] = field(default_factory=dict)
    rejection: str = ""


class UnitLayout(NamedTuple):
    """How a region's units lie along a dim: stacked ranges, each with all units in order."""

    dim: int
    widths: tuple[int, ...]  # for each range, the elements of one unit


class _RejectedError(Exception):
    """The regions that reach an operator cannot be split."""


class FeatureFlow:
    """The regions of a trace. ``layers`` may be split; ``norms`` are the paths of the BatchNorms."""

    def __init__(self, trace: ForwardTrace, layers: Mapping[str, LayerShape], norms: Iterable[str]) -> None:
        self._layers = layers
        self._norms = set(norms)
        self._parents = np.arange(sum(layer.outputs for layer in layers.values()))  # a union-find forest of labels
        self._next_label = 0
        self._region_of: dict[TracedTensor, FeatureRegion] = {}
        self._owners: dict[tuple[str, str], FeatureRegion] = {}  # by role and path of a layer
        self._unlabeled_consumers: set[str] = set()
        self._origins: dict[TracedTensor, str] = {}  # tensors that are computed from one parameter alone
        self._uses: dict[str, set[TracedCall]] = {}  # where those meet other learned tensors
        for call in trace.calls:
            self._visit(call)
        for tensor in trace.outputs:
            self._reject([tensor], REACHES_OUTPUT)
            self._uses.pop(tensor.parameter or self._origins.get(tensor, ""), None)
        for tensor, name in trace.kept.items():
            self._reject([tensor], f"its features are kept in {name}")
        #: In the order of their first layers.
        self.regions = list(dict.fromkeys(self._owners.values()))
        for region in self.regions:
            for path in self._unlabeled_consumers & {*region.consumers, *region.norms}:
                region.rejection = region.rejection or f"{path} also gets other inputs"
            for name, calls in region.shared.items():
                if calls != self._uses.get(name) or not all(self._runs_in_owner(name, call) for call in calls):
                    region.rejection = region.rejection or f"{name} is also used elsewhere"

    @staticmethod
    def _runs_in_owner(parameter: str, call: TracedCall) -> bool:
        """Return whether a call is within the module of ``parameter``, which is what sums the gradient."""
        return parameter.rpartition(".")[0] in call.modules

    def find_units(self, region: FeatureRegion) -> tuple[int, dict[Any, UnitLayout]] | None:
        """Return the number of a region's units, and their layout in each of its tensors and, by path, of its layers.

        Returns None unless every one of them has all units, in the same order.
        """
        arrays: dict[Any, Labels] = {**region.tensors, **region.producers, **region.consumers, **region.norms}
        distinct = {id(labels): labels for labels in arrays.values()}
        for labels in distinct.values():  # a tensor is split along one dim only
            self._mix(labels, _get_varying_dims(self._compress(labels))[1:])
        first = self._find(next(iter(region.producers.values())))
        order = first[np.sort(np.unique(first, return_index=True)[1])]
        layouts = {key: _find_layout(self._compress(labels), order) for key, labels in distinct.items()}
        found = {key: layout for key, labels in arrays.items() if (layout := layouts[id(labels)]) is not None}
        return (len(order), found) if len(found) == len(arrays) else None

    # -- union-find ----------------------------------------------------------------------------------------------------

    def _find(self, labels: Labels) -> Labels:
        roots = self._parents[labels]
        while not np.array_equal(above := self._parents[roots], roots):
            roots = above
        self._parents[labels] = roots
        return roots

    def _join(self, a: Labels, b: Labels) -> None:
        a, b = (x.ravel() for x in np.broadcast_arrays(a, b))
        while not np.array_equal(a := self._find(a), b := self._find(b)):
            np.minimum.at(self._parents, np.maximum(a, b), np.minimum(a, b))

    def _mix(self, labels: Labels, dims: Iterable[int]) -> Labels:
        """Join the labels along ``dims``, and return them with a size of 1 there."""
        mixed = {d % labels.ndim for d in dims}
        first = labels[tuple(slice(1 if d in mixed else None) for d in range(labels.ndim))]
        if first.shape == labels.shape:
            return labels
        self._join(labels, first)
        return first

    def _compress(self, labels: Labels) -> Labels:
        """Return the labels' units, with a size of 1 in the dims along which these do not vary."""
        return _shrink(self._find(labels))

    # -- regions -------------------------------------------------------------------------------------------------------

    def _get_labels(self, tensor: TracedTensor) -> Labels | None:
        region = self._region_of.get(tensor)
        return None if region is None or region.rejection else region.tensors[tensor]

    def _label(self, tensor: TracedTensor, labels: Labels, region: FeatureRegion) -> None:
        region.tensors[tensor] = labels
        self._region_of[tensor] = region

    def _reject(self, tensors: Iterable[TracedTensor], reason: str) -> None:
        for tensor in tensors:
            if region := self._region_of.get(tensor):
                region.rejection = region.rejection or reason

    def _merge(self, region: FeatureRegion, other: FeatureRegion) -> FeatureRegion:
        if other is region:
            return region
        if len(other.tensors) > len(region.tensors):
            region, other = other, region
        region.rejection = region.rejection or other.rejection
        for role in ("producers", "consumers", "norms"):
            getattr(region, role).update(getattr(other, role))
            self._owners |= {(role, path): region for path in getattr(other, role)}
        for name, calls in other.shared.items():
            region.shared.setdefault(name, set()).update(calls)
        for tensor, labels in other.tensors.items():
            self._label(tensor, labels, region)
        return region

    def _consume(self, role: str, path: str, tensor: TracedTensor, dim: int) -> Labels | None:
        """Record that a layer takes its features from ``dim`` of ``tensor``, and return that tensor's labels."""
        labels = self._get_labels(tensor)
        if labels is None:
            self._unlabeled_consumers.add(path)
            return None
        labels = self._mix(labels, [d for d in range(labels.ndim) if d != dim % labels.ndim])
        features = np.broadcast_to(labels.ravel(), tensor.shape[dim])
        region = self._region_of[tensor]
        region = self._owners[role, path] = self._merge(region, self._owners.get((role, path), region))
        self._join(getattr(region, role).setdefault(path, features), features)
        return labels

    def _visit(self, call: TracedCall) -> None:
        self._track_origins(call)
        if call.name == LAYER and call.module in self._layers:
            self._visit_layer(call, self._layers[call.module])
            return
        if "batch_norm" in call.name and call.module in self._norms:
            if (channels := self._consume("norms", call.module, call.inputs[0], 1)) is not None:
                self._label(call.outputs[0], channels, self._region_of[call.inputs[0]])
            return
        labeled = [x for x in call.inputs if self._get_labels(x) is not None]
        if not labeled:
            return
        region = functools.reduce(self._merge, dict.fromkeys(self._region_of[x] for x in labeled))
        try:
            results = self._propagate(call, region)
            if any(labels.size <= 1 for labels in results):
                raise _RejectedError("combines all of its features")
        except _RejectedError as e:
            where = call.module if call.name == LAYER else f"{call.name.strip('_')} in {call.module or 'the model'}"
            region.rejection = f"{where} {e}"
            return
        for output, labels in zip(call.outputs, results, strict=False):
            self._label(output, labels, region)

    def _visit_layer(self, call: TracedCall, layer: LayerShape) -> None:
        path, output = call.module, call.outputs[0]
        if layer.inputs:
            self._consume("consumers", path, call.inputs[0], layer.dim)
        else:
            self._reject(call.inputs, f"{path} looks them up")
        region = self._owners.setdefault(("producers", path), FeatureRegion())
        if path not in region.producers:
            region.producers[path] = np.arange(self._next_label, self._next_label + layer.outputs)
            self._next_label += layer.outputs
        labels = region.producers[path].reshape(-1, *[1] * (-layer.dim - 1))
        self._label(output, _align(labels, len(output.shape)), region)

    def _track_origins(self, call: TracedCall) -> None:
        origins = {x.parameter or self._origins.get(x) for x in call.inputs if x.source is TensorOrigin.LEARNED}
        only = next(iter(origins)) if len(origins) == 1 and call.name != LAYER else None
        if only and self._runs_in_owner(only, call):
            self._origins |= dict.fromkeys(call.outputs, only)
            return
        for origin in filter(None, origins):
            self._uses.setdefault(origin, set()).add(call)

    # -- operators -----------------------------------------------------------------------------------------------------

    def _propagate(self, call: TracedCall, region: FeatureRegion) -> Sequence[Labels]:
        """Return the labels of a call's first outputs."""
        if call.name == LAYER or not call.outputs:
            raise _RejectedError("needs all of its features")
        name, arguments = call.name.strip("_"), call.arguments
        ndim = len(call.outputs[0].shape)
        labels = self._get_labels(call.inputs[0])
        if name in ELEMENTWISE or call.name == TO_COPY or _is_tagged_pointwise(call.operator):
            if call.name.endswith("_") and labels is None:
                raise _RejectedError("writes its features into another tensor")
            return [self._combine(call, region, call.inputs, ndim)] * (2 if name == "native_dropout" else 1)
        if name in ("bmm", "baddbmm"):
            return [self._combine(call, region, call.inputs, ndim, (1, 2))]
        if name.startswith("scaled_dot_product") and labels is not None and ndim == 4:
            return [self._combine(call, region, call.inputs, ndim, (2, 3))]
        if name in ("native_layer_norm", "fused_rms_norm"):
            return [self._combine(call, region, call.inputs, ndim, range(-len(arguments["normalized_shape"]), 0))]
        if name in ("cat", "stack"):
            return [self._concatenate(call, region, ndim)]
        if labels is None or len(call.inputs) > 1:
            raise _RejectedError("is not known to keep its features apart")
        if call.name in MOVES:
            return _move(call, labels)
        if name in ALONG_DIMS:
            dims = arguments.get("dim", arguments.get("dims"))
            dims = [dims] if isinstance(dims, int) else dims or range(labels.ndim)
            labels = self._mix(labels, dims)
            return [labels if labels.ndim == ndim else labels.squeeze(tuple(dims))] * len(call.outputs)
        if name == "constant_pad_nd":
            return [self._mix(labels, [-1 - i // 2 for i, width in enumerate(arguments["pad"]) if width])]
        spatial = next((n for n in (1, 2, 3) if f"{n}d" in name), 0)
        if spatial and any(family in name for family in ("max_pool", "avg_pool", "upsample", "_pad")):
            return [self._mix(labels, range(-spatial, 0))] * len(call.outputs)
        raise _RejectedError("is not known to keep its features apart")

    def _combine(
        self,
        call: TracedCall,
        region: FeatureRegion,
        operands: Sequence[TracedTensor],
        ndim: int,
        mixed: Iterable[int] = (),
    ) -> Labels:
        """Join the labels of broadcast ``operands``, and along the dims ``mixed``."""
        dims = list(mixed)
        arrays = [self._mix(_align(a, ndim), dims) for x in operands if (a := self._get_labels(x)) is not None]
        if "scaled_dot_product" in call.name:  # several query heads may share a key-value head
            heads = call.outputs[0].shape[1]
            arrays = [a if a.shape[1] in (1, heads) else a.repeat(heads // a.shape[1], 1) for a in arrays]
        labels = arrays[0]
        for other in arrays[1:]:
            self._join(labels, other)
            labels = labels if labels.size >= other.size else other
        for operand in operands:
            if self._get_labels(operand) is None:
                labels = self._mix(labels, self._find_bound_dims(call, region, operand, labels))
        return labels

    def _find_bound_dims(
        self, call: TracedCall, region: FeatureRegion, operand: TracedTensor, labels: Labels
    ) -> list[int]:
        """Return the dims along which an operand without labels, which every rank has whole, prevents a split."""
        dims = [d for d in range(-len(operand.shape), 0) if operand.shape[d] > 1 and labels.shape[d] > 1]
        if operand.source is TensorOrigin.LEARNED:
            origin = operand.parameter or self._origins.get(operand)
            if origin is None:  # its gradient would be a partial sum
                raise _RejectedError("combines its features with a tensor that is not split")
            region.shared.setdefault(origin, set()).add(call)
        elif operand.source is TensorOrigin.NOISE:
            return []
        elif (values := operand.values) is not None:  # one that does not vary may be made with this rank's size
            return [d for d in dims if not torch.equal(values, values.narrow(d, 0, 1).expand_as(values))]
        return dims

    def _concatenate(self, call: TracedCall, region: FeatureRegion, ndim: int) -> Labels:
        dim = call.arguments["dim"] % ndim
        parts = [x for x in call.inputs if math.prod(x.shape)]
        if call.name == "stack":
            return np.expand_dims(self._combine(call, region, parts, ndim - 1), dim)
        arrays = [a for x in parts if (a := self._get_labels(x)) is not None]
        if not arrays or len(arrays) < len(parts):
            raise _RejectedError("joins its features with a tensor that is not split")
        if all(a.shape[dim] == 1 for a in arrays):
            return self._combine(call, region, parts, ndim)
        others = [max(sizes) for sizes in zip(*(a.shape for a in arrays), strict=True)]
        shapes = [(*others[:dim], x.shape[dim], *others[dim + 1 :]) for x in parts]
        return np.concatenate([np.broadcast_to(a, shape) for a, shape in zip(arrays, shapes, strict=True)], dim)


@functools.cache
def _is_tagged_pointwise(operator: Any) -> bool:
    """Return whether torch tags an operator, or its form that does not work in place, as pointwise."""
    name = operator_packet(operator).__name__
    packet = getattr(torch.ops.aten, name.removesuffix("_"), None) if name.endswith("_") else None
    overloads = [operator, *(getattr(packet, overload) for overload in (packet.overloads() if packet else ()))]
    return any(torch.Tag.pointwise in overload.tags for overload in overloads)


def _align(labels: Labels, ndim: int) -> Labels:
    return labels if labels.ndim == ndim else labels.reshape((1,) * (ndim - labels.ndim) + labels.shape)


def _get_varying_dims(labels: Labels) -> list[int]:
    return [d for d, size in enumerate(labels.shape) if size > 1]


def _shrink(labels: Labels) -> Labels:
    for d in _get_varying_dims(labels):
        if (labels == (first := labels.take([0], d))).all():
            labels = first
    return labels


def _move(call: TracedCall, labels: Labels) -> list[Labels]:
    """Return the labels of the outputs of an operator in `MOVES`."""
    name, arguments, outputs = call.name, call.arguments, call.outputs
    if name in RESHAPES:
        return [_reshape(labels, call.inputs[0].shape, outputs[0].shape)]
    if name == "expand":
        return [_align(labels, len(outputs[0].shape))]
    if name == "permute":
        return [labels.transpose(arguments["dims"])]
    if name in ("transpose", "t"):
        return [labels.swapaxes(arguments.get("dim0", 0), arguments.get("dim1", -1))]
    dim = arguments["dim"] % labels.ndim
    varies = labels.shape[dim] > 1
    if name in ("select", "unbind"):
        indices = [arguments["index"]] if name == "select" else range(len(outputs))
        return [np.asarray(labels.take(i if varies else 0, dim)) for i in indices]
    if not varies:
        return [labels] * len(outputs)
    if name == "slice":
        return [labels[(*[slice(None)] * dim, slice(arguments["start"], arguments["end"], arguments["step"]))]]
    return np.split(labels, np.cumsum([x.shape[dim] for x in outputs[:-1]], dtype=int), dim)


def _reshape(labels: Labels, old: tuple[int, ...], new: tuple[int, ...]) -> Labels:
    """Reshape the labels of a tensor, expanding them only within runs of dims that are merged or divided."""
    if not math.prod(old) or math.prod(old) != math.prod(new):
        raise _RejectedError("has no elements, or reinterprets them")
    expanded: list[int] = []
    result: list[int] = []
    while len(expanded) < len(old) and len(result) < len(new):
        i, j = len(expanded) + 1, len(result) + 1
        if old[i - 1] != new[j - 1] and 1 in (old[i - 1], new[j - 1]):
            (expanded if old[i - 1] == 1 else result).append(1)
            continue
        while (a := math.prod(old[:i])) != (b := math.prod(new[:j])):
            i, j = (i + 1, j) if a < b else (i, j + 1)
        varies = max(labels.shape[len(expanded) : i]) > 1
        expanded += [size if varies else 1 for size in old[len(expanded) : i]]
        result += [size if varies else 1 for size in new[len(result) : j]]
    expanded += [1] * (len(old) - len(expanded))
    result += [1] * (len(new) - len(result))
    return _shrink(np.broadcast_to(labels, expanded).reshape(result))


def _find_layout(units: Labels, order: Labels) -> UnitLayout | None:
    """Return how the units in ``order`` lie in a tensor; None unless they form stacked ranges along one dim."""
    dims = _get_varying_dims(units)
    if len(dims) != 1:
        return None
    flat = units.ravel()
    starts = np.flatnonzero(np.diff(flat, prepend=-1))
    if len(starts) % len(order) or (flat[starts].reshape(-1, len(order)) != order).any():
        return None
    widths = np.diff(starts, append=len(flat)).reshape(-1, len(order))
    return UnitLayout(dims[0], tuple(widths[:, 0].tolist())) if (widths == widths[:, :1]).all() else None
