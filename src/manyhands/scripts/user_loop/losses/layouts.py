"""Finds where the samples are in each tensor between a model's last layers and its loss.

A reduction is one over samples only if it removes the dim that holds them. That dim is known by its size at the output
of a layer, and is followed from there through every operation. The search ends at layers, so what they do with samples
(BatchNorm) is not seen; neither is what the loop computes without gradients.
"""

import functools
import itertools
import math
import operator
from collections.abc import Collection, Sequence
from enum import Enum, auto
from typing import Any, NamedTuple

import torch
from torch import nn
from torch.autograd.function import BackwardCFunction

from manyhands.engine.tape import NativeRegion, output_shape, saved_value
from manyhands.parallel.replica.whole_batch import GatherRowsFunction

#: A node, and the index of one of its forward outputs. It stands for that tensor.
AutogradEdge = tuple[Any, int]

#: Operations that rearrange values without changing them, and keep their order.
RESHAPES = frozenset(
    {"View", "UnsafeView", "ReshapeAlias", "Squeeze", "Unsqueeze", "Clone", "Alias", "ToCopy", "NanToNum"}
)
#: Operations whose result is a sum of their inputs.
ADDITIONS = frozenset({"Add", "Sub", "Rsub", "Neg"})
#: Operations that select or join values.
SELECTIONS = frozenset({"Stack", "Cat", "Select", "Unbind", "Slice", "Index", "MaskedSelect", "MaskedFill", "Where"})
SUMS = frozenset({"Sum", "Nansum", "Mean"})

#: The values of ``at::Reduction``, which torch's loss functions save.
REDUCE_MEAN, REDUCE_SUM = 1, 2


def get_operation_name(node: Any) -> str:
    """Return the name of a node's forward operation, such as ``Mean``."""
    return _parse_operation_name(type(node))  # type: ignore[arg-type]


@functools.lru_cache(maxsize=1024)
def _parse_operation_name(kind: type) -> str:
    return kind.__name__.rpartition("Backward")[0] or kind.__name__


def get_inputs(node: Any) -> list[AutogradEdge]:
    """Return the edges to those inputs of an autograd node that require gradients."""
    return [edge for edge in node.next_functions if edge[0] is not None]


def find_norm_input(node: Any) -> AutogradEdge | None:
    """Return ``x`` if the node computes ``x.norm(1)`` or ``x.norm(p) ** p``, which are sums over its elements."""
    power: Any = 1
    if get_operation_name(node) == "Pow" and len(node.next_functions) == 1:
        node, power = node.next_functions[0][0], saved_value(node, "exponent", "a tensor")
    if get_operation_name(node) not in ("Norm", "LinalgVectorNorm") or output_shape(node):
        return None
    order = saved_value(node, "ord", saved_value(node, "p"))
    return get_inputs(node)[0] if isinstance(power, int | float) and order == power else None


def get_saved_integer(node: Any, name: str) -> int:
    """Return a saved integer with its sign; torch exposes it as an unsigned one."""
    return _to_signed(saved_value(node, name))


def get_saved_dims(node: Any, ndim: int) -> list[int] | None:
    """Return the dims that an operation works along, counted from 0; None if it takes no such argument."""
    dims = saved_value(node, "dim", saved_value(node, "dims", False))
    if dims is False:
        return None
    if dims is None or dims == ():
        return list(range(ndim))
    return [_to_signed(dim) % max(ndim, 1) for dim in (dims if isinstance(dims, tuple) else [dims])]


def _to_signed(value: int) -> int:
    return value - 2**64 if value >= 2**63 else value


class SampleDependence(Enum):
    """How a tensor depends on the samples."""

    PARAMETERS = auto()  # not at all
    GATHERED = auto()  # on those of all workers, so it is the same on all
    ROWS = auto()  # each index of one dim depends on one sample
    SAMPLE = auto()  # on a single sample
    TOTAL = auto()  # it is a linear combination of sums over samples
    COUPLED = auto()  # in some other way, which no weight of a worker reproduces


class SampleLayout(NamedTuple):
    """How a tensor depends on the samples, and which dim indexes them."""

    kind: SampleDependence
    dim: int = 0  # of `SampleDependence.ROWS`
    partial: bool = False  # the rows are not those of the batch: a subset, or other inputs
    sample: int | None = None  # of `SampleDependence.SAMPLE`, if it was selected by its index
    reason: str = ""  # of `SampleDependence.COUPLED`

    @property
    def is_replicated(self) -> bool:
        """Whether the tensor is the same on all workers."""
        return self.kind is SampleDependence.PARAMETERS or self.kind is SampleDependence.GATHERED


_PARAMETERS = SampleLayout(SampleDependence.PARAMETERS)
_GATHERED = SampleLayout(SampleDependence.GATHERED)
_ROWS = SampleLayout(SampleDependence.ROWS)
_SAMPLE = SampleLayout(SampleDependence.SAMPLE)
_TOTAL = SampleLayout(SampleDependence.TOTAL)
_NONLINEAR = SampleLayout(SampleDependence.COUPLED, reason="is a nonlinear function of sums over the batch")
_PAIRWISE = SampleLayout(SampleDependence.COUPLED, reason="compares the samples of a batch with each other")
POSITIONAL_REASON = "takes samples by their position in the batch"
_POSITIONAL = SampleLayout(SampleDependence.COUPLED, reason=POSITIONAL_REASON)
_HIDDEN = SampleLayout(SampleDependence.COUPLED, reason="is computed inside a compiled or custom function")

_WRITTEN = SampleLayout(SampleDependence.COUPLED, reason="is assembled by writing into a tensor, which hides its terms")
_BROADCAST = SampleLayout(
    SampleDependence.COUPLED,
    reason="broadcasts the shapes (n, 1) and (n,), and so compares each sample with all targets",
)

_WRITES = frozenset({"CopySlices", "IndexPut", "IndexAdd", "IndexCopy", "ScatterAdd", "ScatterReduce"})
_LAYERS = ("Addmm", "Convolution", "Embedding", "BatchNorm", "LayerNorm", "GroupNorm", "Rnn", "Attention", "CtcLoss")
_PRODUCTS = frozenset({"Mm", "Bmm", "Mv", "Dot"})
_DISTANCES = frozenset({"Cdist", "EuclideanDist", "Pdist"})
_LOOKUPS = frozenset({"Index", "IndexSelect", "Gather", "Take", "MaskedSelect"})
_SLICES = frozenset({"Slice", "Split", "SplitWithSizes"})
_GATHERS = frozenset({"IndexSelect", "Gather", "Scatter"})
_LINEAR = ADDITIONS | RESHAPES | SELECTIONS | SUMS


class SampleLayoutResolver:
    """Infers, for each tensor in an autograd graph, how it depends on the samples and which dim indexes them.

    - ``rows``: this worker's number of samples, from each loader that has given a batch; empty if unknown
    - ``gathers``: whether the script uses `mh.gather`, whose results may pass through further layers
    """

    def __init__(self, rows: Collection[int], *, gathers: bool = False) -> None:
        self._rows = rows
        self._gathers = gathers
        self._known: dict[AutogradEdge, SampleLayout] = {}

    def __getitem__(self, root: AutogradEdge) -> SampleLayout:
        waiting = [root]  # no recursion: a loss may add thousands of terms
        while waiting:
            edge = waiting[-1]
            is_layer = self._is_layer(edge)
            inputs = [] if is_layer and not self._gathers else get_inputs(edge[0])
            if missing := [x for x in inputs if x not in self._known]:
                waiting += missing
            elif waiting.pop() not in self._known:
                self._known[edge] = (
                    self._infer_from_layer(edge, inputs) if is_layer else self._infer_from_operation(edge, inputs)
                )
        return self._known[root]

    def _is_layer(self, edge: AutogradEdge) -> bool:
        node = edge[0]
        operation, inputs = get_operation_name(node), get_inputs(node)
        if operation == "Mm":
            return sum(map(_is_weight, inputs)) == 1
        if isinstance(node, BackwardCFunction) or "DifferentiableGraph" in operation or operation == "CppFunction":
            return (
                len(inputs) != 1
                or output_shape(*inputs[0]) != output_shape(*edge)
                or operation in (GatherRowsFunction.__name__, NativeRegion.__name__)
            )
        return any(name in operation for name in _LAYERS)

    def _infer_from_layer(self, edge: AutogradEdge, inputs: Sequence[AutogradEdge]) -> SampleLayout:
        kinds = {self._known[x].kind for x in inputs}
        if get_operation_name(edge[0]) == GatherRowsFunction.__name__ or kinds - {SampleDependence.PARAMETERS} == {
            SampleDependence.GATHERED
        }:
            return _GATHERED
        shape = output_shape(*edge)
        operation = get_operation_name(edge[0])
        if "Convolution" in operation or (len(shape) == 2 and operation != "Mm"):  # the other dims are features
            shape = [shape[0], *[-1] * (len(shape) - 1)]
        elif operation == NativeRegion.__name__ and len(shape) > 2:  # sequences may have their samples second
            shape = [*shape[: 2 if len(shape) == 3 else 1], *[-1] * len(shape)][: len(shape)]
        return self._infer_from_shape(shape) if shape else _HIDDEN

    def _infer_from_shape(self, shape: Sequence[int]) -> SampleLayout:
        """Guess a tensor's sample dim from its shape alone, when its inputs do not reveal it."""
        if not shape:
            return _SAMPLE
        dim = next((dim for dim, size in enumerate(shape) if size in self._rows), None)
        if dim is not None and (dim == 0 or shape[dim] > 1):
            return SampleLayout(SampleDependence.ROWS, dim)
        if not self._rows or self._covers(shape[0]):
            return _ROWS
        return _SAMPLE if shape[0] == 1 or len(shape) == 1 else SampleLayout(SampleDependence.ROWS, partial=True)

    def _covers(self, size: int) -> bool:
        """Return whether a dim of this size can have equally many entries for each sample."""
        return any(size % rows == 0 for rows in self._rows) or size == sum(self._rows)

    def _infer_from_operation(self, edge: AutogradEdge, inputs: Sequence[AutogradEdge]) -> SampleLayout:
        node = edge[0]
        if not inputs:
            leaf: Any = getattr(node, "variable", None)
            is_input = leaf is not None and not isinstance(leaf, nn.Parameter) and leaf.dim()
            return _ROWS if is_input and len(leaf) in self._rows else _PARAMETERS
        varying = [x for x in inputs if not self._known[x].is_replicated]
        if not varying:
            return self._infer_from_replicated(edge, inputs)
        if (summed := find_norm_input(node)) is not None and self._known[summed].kind is SampleDependence.ROWS:
            return _TOTAL
        layouts = [self._known[x] for x in varying]
        kinds = {layout.kind for layout in layouts}
        if SampleDependence.COUPLED in kinds:
            return next(layout for layout in layouts if layout.kind is SampleDependence.COUPLED)
        operation = get_operation_name(node)
        if operation in _WRITES:
            return self._infer_from_write(edge, varying)
        if kinds == {SampleDependence.SAMPLE}:
            return self._infer_from_samples(edge, layouts)
        if SampleDependence.ROWS not in kinds:
            return _TOTAL if _is_linear(node, varying) else _NONLINEAR
        if (
            kinds == {SampleDependence.ROWS, SampleDependence.SAMPLE}
            and len({tuple(output_shape(*x)) for x in varying}) == 1
        ):
            # A recurrent layer has taken one time step of sequences that are as long as the batch.
            return next(layout for layout in layouts if layout.kind is SampleDependence.ROWS)
        if kinds != {SampleDependence.ROWS}:
            return _NONLINEAR if SampleDependence.TOTAL in kinds else _PAIRWISE
        if operation in _PRODUCTS or operation in _DISTANCES:
            return self._infer_from_product(edge, varying)
        first, *others = (self._follow(edge, x) for x in varying)
        return _PAIRWISE if any(other.dim != first.dim for other in others) else first

    def _infer_from_write(self, edge: AutogradEdge, varying: Sequence[AutogradEdge]) -> SampleLayout:
        """Infer the sample layout after an indexed write, which fills either one row per sample or shared slots."""
        shape, layouts = output_shape(*edge), [self._known[x] for x in varying]
        if any(layout.kind is SampleDependence.TOTAL for layout in layouts):
            return _WRITTEN
        if layouts[0].kind is SampleDependence.ROWS and output_shape(*varying[0]) == shape:
            return layouts[0]
        layout = self._infer_from_shape(shape)
        return layout if layout.kind is SampleDependence.ROWS and not layout.partial else _WRITTEN

    def _infer_from_replicated(self, edge: AutogradEdge, inputs: Sequence[AutogradEdge]) -> SampleLayout:
        """Infer the sample layout of an operation whose differentiable inputs are the same on all workers. Samples can
        enter it only through an operand without a gradient.
        """
        if any(self._known[x].kind is SampleDependence.GATHERED for x in inputs):
            return _GATHERED
        node = edge[0]
        operation, shape, before = get_operation_name(node), output_shape(*edge), output_shape(*inputs[0])
        has_data = len(inputs) < len(node.next_functions)
        if not shape:
            return _PARAMETERS
        if operation in ("Expand", "Repeat"):
            has_grown = len(shape) > len(before) or shape[0] > before[0]
            return _ROWS if has_grown and (shape[0] in self._rows or not self._rows) else _PARAMETERS
        if operation in _LOOKUPS:
            indices = [index for index in saved_value(node, "indices", ()) if index is not None]
            is_mask = operation == "MaskedSelect" or any(index.dtype is torch.bool for index in indices)
            return _ROWS if not is_mask and (self._covers(shape[0]) or not self._rows) else _PARAMETERS
        if has_data and (operation in _PRODUCTS or (shape != before and operation not in ("Cat", "Stack"))):
            return self._infer_from_shape(shape)
        return _PARAMETERS

    def _infer_from_samples(self, edge: AutogradEdge, layouts: Sequence[SampleLayout]) -> SampleLayout:
        node = edge[0]
        operation, shape = get_operation_name(node), output_shape(*edge)
        samples = {layout.sample for layout in layouts}
        if len(samples) == 1 and None not in samples and (operation not in ("Stack", "Cat") or 1 not in self._rows):
            return layouts[0]
        if operation in ("Stack", "Cat"):
            return SampleLayout(SampleDependence.ROWS, get_saved_integer(node, "dim") % len(shape))
        if operation in ADDITIONS and len(layouts) > 1 and math.prod(shape) == 1:
            return _TOTAL
        return _PAIRWISE if len(samples - {None}) > 1 else layouts[0]

    def _infer_from_product(self, edge: AutogradEdge, varying: Sequence[AutogradEdge]) -> SampleLayout:
        node, shape = edge[0], output_shape(*edge)
        layout, before = self._known[varying[0]], output_shape(*varying[0])
        if all(self._known[x].dim < len(output_shape(*x)) - 2 for x in varying):  # one product for each sample
            return layout
        operation = get_operation_name(node)
        if len(varying) > 1 or operation == "Pdist":
            return _PAIRWISE
        is_left = varying[0] == node.next_functions[0]
        if operation not in _DISTANCES and layout.dim != len(before) - (2 if is_left else 1):
            return _PAIRWISE if before[layout.dim] in self._rows else self._infer_from_shape(shape)
        if len(get_inputs(node)) == 1 and len(shape) > 1 and shape[-1] == shape[-2] > 1:  # with detached samples
            return _PAIRWISE
        return layout._replace(dim=len(shape) - 1) if not is_left and operation in _DISTANCES else layout

    def _follow(self, edge: AutogradEdge, source: AutogradEdge) -> SampleLayout:
        """Follow the dim of the samples from one input of an operation to its output."""
        node, layout = edge[0], self._known[source]
        operation, dim = get_operation_name(node), layout.dim
        shape, before = output_shape(*edge), output_shape(*source)
        if saved_value(node, "reduction"):
            is_expanded = get_operation_name(source[0]) == "Expand"
            return _BROADCAST if is_expanded and _is_outer(output_shape(*get_inputs(source[0])[0]), before) else _TOTAL
        if not before:
            return layout
        if operation in RESHAPES:
            return layout._replace(dim=self._follow_reshape(before, dim, shape))
        if operation in ("T", "Transpose", "Permute"):
            return layout._replace(dim=_get_permutation(node, len(shape)).index(dim))
        if operation == "Cat":
            adds_rows = shape[dim] > before[dim] and not self._covers(shape[dim])
            return layout._replace(partial=True) if adds_rows and self._rows else layout
        if operation == "Stack":
            return layout._replace(dim=dim + (get_saved_integer(node, "dim") % len(shape) <= dim))
        if operation in ("Index", "MaskedSelect"):
            return self._follow_indexing(node, layout, before, shape)
        dims = get_saved_dims(node, len(before))
        if dims is None and not shape:
            dims = [dim]
        if dims is not None and dim in dims:
            return self._follow_along_samples(edge, layout, before[dim])
        if dims is not None:
            return layout._replace(dim=dim - sum(d < dim for d in dims)) if len(shape) < len(before) else layout
        dim += max(len(shape) - len(before), 0)  # broadcasting
        if operation in ("Sub", "Rsub") and _is_outer(before, shape):
            return _BROADCAST
        keeps = dim < len(shape) and (shape[dim] == before[layout.dim] or before[layout.dim] == 1)
        return layout._replace(dim=dim) if keeps else self._infer_from_shape(shape)

    def _follow_reshape(self, before: Sequence[int], dim: int, shape: Sequence[int]) -> int:
        start, stop = math.prod(before[:dim]), math.prod(before[: dim + 1])
        bounds = itertools.pairwise(itertools.accumulate(shape, operator.mul, initial=1))
        overlapping = [d for d, (lo, hi) in enumerate(bounds) if (lo < stop and hi > start) or lo == start == stop]
        return next((d for d in overlapping if shape[d] in self._rows), overlapping[0] if overlapping else 0)

    def _follow_indexing(
        self, node: Any, layout: SampleLayout, before: Sequence[int], shape: Sequence[int]
    ) -> SampleLayout:
        indices = saved_value(node, "indices", ())
        if indices and all(index is None for index in indices[: layout.dim + 1]):
            return layout
        if layout.dim < len(indices) and before[layout.dim] in self._rows:
            index = indices[layout.dim]
            if index is not None and index.dtype is not torch.bool and (index.flatten().diff() < 0).any():
                return _PAIRWISE
        if layout.dim >= len(indices) > 0 and not any(index is not None and index.dim() > 1 for index in indices):
            return layout._replace(dim=max(layout.dim + len(shape) - len(before), 0))
        return layout._replace(dim=next((dim for dim, index in enumerate(indices) if index is not None), 0))

    def _follow_along_samples(self, edge: AutogradEdge, layout: SampleLayout, size: int) -> SampleLayout:
        """Return the sample layout after an operation that works along the sample dim, whose length is ``size``."""
        node, shape = edge[0], output_shape(*edge)
        operation = get_operation_name(node)
        if operation in SUMS:
            return _TOTAL
        if operation in ("Select", "Unbind"):
            return SampleLayout(SampleDependence.SAMPLE, sample=saved_value(node, "index", edge[1]))
        is_batch = size in self._rows
        if operation in _SLICES:
            if shape[layout.dim] == 1 and is_batch and size > 1:
                return SampleLayout(SampleDependence.SAMPLE, sample=saved_value(node, "start", edge[1]))
            return _POSITIONAL if is_batch and shape[layout.dim] < size else layout
        if operation in _GATHERS:
            return _PAIRWISE if is_batch else self._infer_from_shape(shape)
        return SampleLayout(SampleDependence.COUPLED, reason=f"applies {operation} to the samples of a batch together")


def _is_outer(before: Sequence[int], shape: Sequence[int]) -> bool:
    """Return whether one value for each sample is broadcast to a square matrix."""
    return len(shape) == 2 and shape[0] == shape[1] == math.prod(before) > 1


def _is_weight(edge: AutogradEdge) -> bool:
    node = edge[0]
    while get_operation_name(node) in RESHAPES or get_operation_name(node) in ("T", "Transpose", "Permute"):
        node = node.next_functions[0][0]
    return isinstance(getattr(node, "variable", None), nn.Parameter)


def _is_linear(node: Any, varying: Sequence[AutogradEdge]) -> bool:
    """Return whether an operation is linear in those of its inputs that depend on samples."""
    operation = get_operation_name(node)
    if operation in ("Mul", "Dot"):
        return len(varying) == 1
    return list(varying) == [node.next_functions[0]] if operation == "Div" else operation in _LINEAR


def _get_permutation(node: Any, ndim: int) -> list[int]:
    """Return for each dim of a transposition's result the dim of its input."""
    order = list(range(ndim))
    if get_operation_name(node) == "Transpose":
        first, second = get_saved_integer(node, "dim0"), get_saved_integer(node, "dim1")
        order[first], order[second] = order[second], order[first]
        return order
    return get_saved_dims(node, ndim) or order[::-1]
