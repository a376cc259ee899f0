"""Reads one worker's loss as a sum of terms, each a reduction over samples times some factors.

The graph is followed from the loss through linear operations. A factor is only recorded here, with the count of the
term that it equals, if any. Whether it is a count or a constant is decided with the terms of all workers (`weights`).
"""

import itertools
import math
from collections.abc import Callable, Collection, Iterable, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

import torch
from torch import Tensor

from manyhands.engine.tape import output_shape, saved_value
from manyhands.scripts.user_loop.losses.layouts import (
    ADDITIONS,
    POSITIONAL_REASON,
    REDUCE_MEAN,
    RESHAPES,
    SELECTIONS,
    SUMS,
    AutogradEdge,
    SampleDependence,
    SampleLayout,
    find_norm_input,
    get_inputs,
    get_operation_name,
    get_saved_dims,
    get_saved_integer,
)

#: A loss with more paths than this from its root to its terms is not read.
MAX_PATHS = 20_000
#: A divisor is a count if it exceeds it by no more than this, as in ``mask.sum() + 1e-6``.
MAX_EPSILON = 1e-3


class LossFactor(NamedTuple):
    """A value without a gradient by which a loss term is multiplied or divided."""

    #: integer, float, vector (its value is a checksum), length (of stacked losses), total (over workers), or constant
    kind: str
    divides: bool
    value: float
    matched: float = math.nan  # the term's count that the value, or its reciprocal, equals


class LossTerm(NamedTuple):
    """One summand of a loss: a reduction over samples, and its factors. Workers exchange these."""

    #: ``mean`` or ``sum`` over samples, ``replicated`` on all workers, or ``samples`` for a mean of unknown count
    reduction: str
    size: float = 0.0  # the number of values that are reduced, or the sum of their weights
    factors: tuple[LossFactor, ...] = ()
    operation: str = ""
    partial: bool = False  # see `SampleLayout.partial`
    doubt: str = ""  # why the term is not certain; completes "the loss …"


class SavedValueDependencies:
    """The values saved in an autograd graph on which a parsed loss depends, except those that only affect warnings."""

    def __init__(self) -> None:
        #: Whether it depends on a tensor of several elements, such as a mask.
        self.has_vectors = False
        self._scalars: list[tuple[Any, str, Any]] = []

    def fetch(self, node: Any, name: str) -> Any:
        """Return a value saved by an autograd node, and record that the parsed loss depends on it."""
        value = saved_value(node, name)
        if isinstance(value, Tensor) and value.numel() != 1:
            self.has_vectors = True
        else:
            self._scalars.append((node, name, _to_number(value)))
        return value

    def are_unchanged(self) -> bool:
        """Return whether the graph is known to have the same saved values now."""
        if self.has_vectors:
            return False
        return all(_to_number(saved_value(node, name)) == number for node, name, number in self._scalars)


def _to_number(value: Any) -> Any:
    return value.item() if isinstance(value, Tensor) else value


@dataclass
class ParsedLoss:
    """The terms of a loss, and for each the nodes at which its gradient can be scaled."""

    terms: list[LossTerm]
    nodes: list[list[Any]]
    dependencies: SavedValueDependencies | None = None  # None if the terms were not read from a graph


class _SearchPath(NamedTuple):
    """A path from the loss to a tensor of its graph, with the factors along it."""

    edge: AutogradEdge
    factors: tuple[LossFactor, ...] = ()
    anchor: Any = None  # a product with parameters, whose gradient has to be scaled, too
    term: LossTerm | None = None  # the reduction over samples, once it is passed
    counts: tuple[float, ...] = ()  # what a divisor of that reduction may count


def read_terms(
    roots: Sequence[Tensor],
    gradients: Sequence[Tensor | None],
    layout_of: Callable[[AutogradEdge], SampleLayout],
    *,
    rows: Collection[int],
    totals: Sequence[float] = (),
    constants: Sequence[float] = (),
) -> ParsedLoss:
    """Parse a loss into terms from its autograd graph, before backward. The loss is the sum of the ``roots``, each
    weighted by its entry of ``gradients``.

    ``rows`` is as for `SampleLayoutResolver`. Divisors may be known: ``totals`` over all workers, and a trainer's
    ``constants``.
    """
    node = roots[0].grad_fn if len(roots) == 1 and gradients[0] is None else None
    if saved_value(node, "reduction") == REDUCE_MEAN and layout_of((node, 0)).kind is SampleDependence.TOTAL:
        source = get_inputs(node)[0]  # a plain loss function, the commonest case, needs no search
        dependencies = SavedValueDependencies()
        term, _ = _read_reduction(node, source, layout_of(source), dependencies, needs_counts=False)
        return ParsedLoss([term], [[node]], dependencies)
    search = _TermSearch(layout_of, rows)
    for root, gradient in zip(roots, gradients, strict=True):
        search.start(root, gradient)
    return search.finish(totals, constants)


class _TermSearch:
    def __init__(self, layout_of: Callable[[AutogradEdge], SampleLayout], rows: Collection[int]) -> None:
        self._layout_of = layout_of
        self._rows = rows
        self._dependencies = SavedValueDependencies()
        self._waiting: list[_SearchPath] = []
        self._found: list[tuple[LossTerm, _SearchPath]] = []
        self._samples: list[_SearchPath] = []  # that end at the loss of a single sample

    def start(self, root: Tensor, gradient: Tensor | None) -> None:
        if root.grad_fn is None:
            return
        path = _SearchPath((root.grad_fn, root.output_nr))
        if gradient is not None and (factor := _make_factor(gradient, divides=False)).value != 1:
            path = path._replace(factors=(factor,))
        if root.numel() > 1 and (layout := self._layout_of(path.edge)).kind is SampleDependence.ROWS:
            doubt = "is given a gradient for each sample" if any(f.kind == "vector" for f in path.factors) else ""
            term = LossTerm("sum", root.numel(), partial=layout.partial, doubt=doubt)
            counts = _list_shape_counts(root.shape, layout.dim)
            path = _SearchPath(path.edge, () if doubt else path.factors, root.grad_fn, term, counts)
        self._waiting.append(path)
        for _ in range(MAX_PATHS):
            path = self._waiting.pop()
            self._visit_above_reduction(path) if path.term is None else self._visit_below_reduction(path)
            if not self._waiting:
                return
        self._waiting.clear()
        self._found = [(LossTerm("samples", doubt="has too many terms to be read"), path)]

    def _visit_above_reduction(self, path: _SearchPath) -> None:
        node = path.edge[0]
        operation, layout = get_operation_name(node), self._layout_of(path.edge)
        if operation in ("Mul", "Div") and (scaled := _pass_factor(path, self._dependencies)) is not None:
            self._waiting.append(scaled)
        elif operation in RESHAPES or operation == "Neg":
            self._follow(path, node.next_functions)
        elif layout.is_replicated:
            self._found.append((LossTerm("replicated"), path))
        elif operation in ADDITIONS and (layout.kind is not SampleDependence.SAMPLE or len(get_inputs(node)) == 1):
            self._follow_addition(path)
        elif layout.kind is SampleDependence.SAMPLE:
            self._samples.append(path)
        elif layout.kind is SampleDependence.COUPLED:
            self._found.append((LossTerm("samples", doubt=layout.reason), path))
        elif layout.kind is SampleDependence.ROWS:  # a single number of a single sample
            self._found.append((LossTerm("sum", 1, operation=operation), path._replace(counts=(1,))))
        elif (
            source := self._layout_of(edge := find_norm_input(node) or get_inputs(node)[0])
        ).kind is SampleDependence.ROWS:
            self._reduce(path, edge, source)
        elif saved_value(node, "reduction"):  # a loss function whose target has the samples
            self._reduce(path, edge, SampleLayout(SampleDependence.ROWS))
        else:
            self._follow_totals(path)

    def _follow(self, path: _SearchPath, edges: Iterable[AutogradEdge]) -> None:
        self._waiting += [path._replace(edge=edge) for edge in edges if edge[0] is not None][::-1]

    def _follow_addition(self, path: _SearchPath) -> None:
        node = path.edge[0]
        first, *second = node.next_functions
        alpha = saved_value(node, "alpha", 1)
        self._follow(path if alpha == 1 else _append_factor(path, _make_factor(alpha, divides=False)), second)
        self._follow(path, [first])

    def _follow_totals(self, path: _SearchPath) -> None:
        """Continue through a linear operation on tensors that are already reduced over samples."""
        node = path.edge[0]
        operation, inputs = get_operation_name(node), get_inputs(node)
        if operation == "Mean":
            length = math.prod(output_shape(*inputs[0])) // max(math.prod(output_shape(*path.edge)), 1)
            path = _append_factor(path, LossFactor("length", True, length))
        elif operation == "Dot" and len(inputs) == 1:
            weights = self._dependencies.fetch(node, "self" if node.next_functions[0][0] is None else "tensor")
            path = _append_factor(path, _make_factor(weights, divides=False))
        elif operation in ("Mul", "Div", "Dot"):
            inputs = [edge for edge in inputs if not self._layout_of(edge).is_replicated]
            path = path._replace(anchor=path.anchor or node)
        self._follow(path, inputs)

    def _reduce(self, path: _SearchPath, source: AutogradEdge, layout: SampleLayout) -> None:
        """Record a reduction over samples as a loss term, and search its input further if it is a plain sum or mean."""
        node = path.edge[0]
        term, counts = _read_reduction(node, source, layout, self._dependencies, needs_counts=bool(path.factors))
        if term.operation in SUMS:
            self._waiting.append(_SearchPath(source, path.factors, path.anchor or node, term, counts))
        else:
            self._found.append((term, _SearchPath(path.edge, path.factors, path.anchor, None, counts)))

    def _visit_below_reduction(self, path: _SearchPath) -> None:
        """Collect the scalar factors that all samples share, and the masks that a divisor may count."""
        node, term = path.edge[0], path.term
        assert term is not None
        operation = get_operation_name(node)
        counts_matter = term.reduction == "sum" or bool(path.factors)
        if (
            operation in ("Mul", "Div")
            and (scaled := _pass_factor(path, self._dependencies, scalars_only=True)) is not None
        ):
            self._waiting.append(scaled)
        elif operation in RESHAPES or operation == "Neg":
            self._follow(path, node.next_functions)
        elif operation in ADDITIONS and (inputs := self._sample_inputs(node)):
            self._follow(path, inputs)
        elif operation in SUMS and counts_matter and (inputs := self._sample_inputs(node)):
            counts = _list_shape_counts(output_shape(*inputs[0]), self._layout_of(inputs[0]).dim)
            self._follow(path._replace(counts=path.counts + counts), inputs)
        elif any(
            map(_has_standardized_weights, _list_children(node) if operation in ("Minimum", "Maximum") else [node])
        ):
            self._found.append(
                (term._replace(doubt="has weights that are normalized over this worker's samples"), path)
            )
        elif counts_matter and (mask := _find_mask(node)) is not None:
            self._dependencies.has_vectors = True
            total = float(mask.sum(dtype=torch.float64 if mask.is_cpu else None))
            repeats = math.prod(output_shape(*path.edge)) // max(mask.numel(), 1)
            if term.reduction == "sum" and _is_normalized(mask, total, self._rows):
                term = term._replace(doubt="has weights that add up to 1 over this worker's samples")
            term = term._replace(operation="MaskedSum") if term.reduction == "sum" else term
            path = path._replace(term=term, counts=(total, total * repeats, *path.counts))
            if operation in ("Mul", *SELECTIONS) and len(inputs := self._sample_inputs(node)) == 1:
                self._follow(path, inputs)
            else:
                self._found.append((term, path))
        else:
            is_masked = term.reduction == "sum" and operation in ("Index", "MaskedSelect")
            self._found.append((term._replace(operation="MaskedSum") if is_masked else term, path))

    def _sample_inputs(self, node: Any) -> list[AutogradEdge]:
        return [edge for edge in get_inputs(node) if self._layout_of(edge).kind is SampleDependence.ROWS]

    def finish(self, totals: Sequence[float], constants: Sequence[float]) -> ParsedLoss:
        """Return the parsed loss, after merging per-sample losses and matching each factor to an element count."""
        found = [(term, path, [path.anchor or path.edge[0]]) for term, path in self._found]
        if self._samples:
            found += self._join_samples()
        reading = ParsedLoss([], [], self._dependencies)
        for term, path, nodes in found:
            if path.factors:
                if any(f.value == 0 and not f.divides for f in path.factors):  # `out.sum() * 0` keeps a graph alive
                    continue
                counts = (*path.counts, *self._rows)
                if term.reduction == "sum":
                    counts += tuple(other.size for other, _, _ in found if other.operation.startswith("NllLoss"))
                term = term._replace(factors=_match_counts(path.factors, counts, totals, constants))
            if term.reduction == "sum" and path.counts:
                term = term._replace(size=path.counts[0])
            if term.reduction != "replicated" or term not in reading.terms:
                reading.terms.append(term)
                reading.nodes.append(nodes)
            else:
                reading.nodes[reading.terms.index(term)] += nodes
        return reading

    def _join_samples(self) -> list[tuple[LossTerm, _SearchPath, list[Any]]]:
        """Merge the per-sample losses that a Python loop has added up into terms that sum over samples."""
        groups: dict[tuple[str, tuple[Any, ...]], list[_SearchPath]] = {}
        for path in self._samples:
            groups.setdefault((get_operation_name(path.edge[0]), tuple(f[:3] for f in path.factors)), []).append(path)
        result = []
        for (operation, _), paths in groups.items():
            first, length = paths[0], len(paths)
            nodes = [path.anchor or path.edge[0] for path in paths]
            node = first.edge[0]
            counts: tuple[float, ...] = (length,)
            if any(length % rows == 0 for rows in self._rows):
                term = LossTerm("sum", length, operation="loop")
            elif self._layout_of(first.edge).sample is None and (operation in SUMS or saved_value(node, "reduction")):
                # The model was called on a part of the batch that has a single row.
                part = SampleLayout(SampleDependence.ROWS, partial=True)
                term, counts = _read_reduction(node, get_inputs(node)[0], part, self._dependencies, needs_counts=True)
                term = term._replace(doubt=POSITIONAL_REASON if length > 1 else "")
            else:
                term = LossTerm("samples", operation=operation, doubt=POSITIONAL_REASON)
            result.append((term, first._replace(counts=counts), nodes))
        return result


def _read_reduction(
    node: Any, source: AutogradEdge, layout: SampleLayout, dependencies: SavedValueDependencies, *, needs_counts: bool
) -> tuple[LossTerm, tuple[float, ...]]:
    """Return the loss term for a node that reduces over samples, and the element counts its factors might equal."""
    operation = get_operation_name(node)
    is_mean = operation == "Mean" or saved_value(node, "reduction") == REDUCE_MEAN
    if operation.startswith("NllLoss"):
        size = dependencies.fetch(node, "total_weight").item()
    else:
        shape = output_shape(*source)
        dims = get_saved_dims(node, len(shape)) if operation in SUMS and shape else None
        if operation.startswith("Multi"):  # margin losses have one value for each row
            dims = [0]
        size = math.prod(shape if dims is None else (shape[dim] for dim in dims))
    counts: tuple[float, ...] = (size,)
    if needs_counts or not is_mean:
        counts += _list_shape_counts(output_shape(*source), layout.dim)
    if operation == "Nansum":
        counts = (int((~dependencies.fetch(node, "self").isnan()).sum()), *counts)
    return LossTerm("mean" if is_mean else "sum", size, (), operation, layout.partial), counts


def _append_factor(path: _SearchPath, factor: LossFactor) -> _SearchPath:
    return path._replace(factors=(*path.factors, factor))


def _pass_factor(
    path: _SearchPath, dependencies: SavedValueDependencies, *, scalars_only: bool = False
) -> _SearchPath | None:
    """Extend a search path through a multiplication or division by a value without a gradient, recording it as a
    factor. Return None if the node has no such operand.
    """
    node = path.edge[0]
    first, *second = node.next_functions
    divides = get_operation_name(node) == "Div"
    if first[0] is not None and not (second and second[0][0] is not None):
        edge, name = first, "other"
    elif first[0] is None and not divides:
        edge, name = second[0], "self"
    else:
        return None
    if scalars_only and isinstance(operand := saved_value(node, name), Tensor) and operand.dim():
        return None
    return _SearchPath(edge, (*path.factors, _make_factor(dependencies.fetch(node, name), divides=divides)), *path[2:])


def _make_factor(operand: Tensor | complex, *, divides: bool) -> LossFactor:
    if isinstance(operand, Tensor):
        if operand.numel() != 1:
            values = operand.detach().flatten().abs().double()
            if not len(values) or (values != values[0]).any():
                return LossFactor("vector", divides, float(values @ torch.linspace(1, 2, len(values)).to(values)))
            operand = operand.flatten()[0]
        operand = operand.item()
    return LossFactor("integer" if type(operand) in (int, bool) else "float", divides, abs(operand))


def _find_mask(node: Any) -> Tensor | None:
    """Return the elementwise weights or mask that an autograd node applies, or None if it applies none."""
    operation = get_operation_name(node)
    if operation == "Mul" and len(get_inputs(node)) == 1:
        weights: Tensor = saved_value(node, "self" if node.next_functions[0][0] is None else "other")
        return None if weights.is_complex() else weights.detach()
    if operation == "MaskedFill":
        return ~saved_value(node, "mask")  # type: ignore[no-any-return]
    if operation == "Where" and len(get_inputs(node)) == 1:
        condition: Tensor = saved_value(node, "condition")
        return ~condition if node.next_functions[0][0] is None else condition
    if operation.startswith("NllLoss"):
        target, of_classes = saved_value(node, "target"), saved_value(node, "weight")
        kept: Tensor = target != get_saved_integer(node, "ignore_index")
        return kept if of_classes is None else of_classes[target * kept] * kept
    return None


def _list_children(node: Any) -> list[Any]:
    return [child for child, _ in get_inputs(node)]


def _has_standardized_weights(node: Any) -> bool:
    """Return whether a product's weights were normalized to a mean of 0 or 1, as advantages often are."""
    weights = _find_mask(node) if get_operation_name(node) == "Mul" else None
    if weights is None or not (weights.is_cpu and weights.is_floating_point()) or weights.numel() < 2:
        return False
    mean = weights.mean().item()
    return min(abs(mean), abs(mean - 1)) < 1e-6 and bool((weights - weights.round(decimals=2)).abs().max() > 1e-4)


def _is_normalized(mask: Tensor, total: float, rows: Collection[int]) -> bool:
    """Return whether weights were normalized to sum to 1. One-row batches are excluded: a one-hot target sums to 1."""
    return mask.is_floating_point() and abs(total - 1) < 1e-4 and float(mask.max()) < 1 and 1 not in rows


def _list_shape_counts(shape: Sequence[int], dim: int) -> tuple[float, ...]:
    """Return the element counts a loss might be divided by: the sample dim's size times each subset of the other dims'
    sizes, starting with all of them.
    """
    others = [size for d, size in enumerate(shape) if d != dim]
    subsets = (itertools.combinations(others, k) for k in range(len(others), -1, -1))
    return tuple(math.prod(shape[dim : dim + 1]) * math.prod(subset) for subset in itertools.chain(*subsets))


def _match_counts(
    factors: Sequence[LossFactor], counts: Sequence[float], totals: Sequence[float], constants: Sequence[float]
) -> tuple[LossFactor, ...]:
    """Annotate each loss factor with the element count that it equals, and mark known totals and constants."""
    unused, result = [*totals, *constants], []
    for factor in factors:
        value = factor.value
        if factor.kind == "vector":
            result.append(factor)
            continue
        if factor.divides and value in unused:
            unused.remove(value)
            factor = factor._replace(kind="total" if value in totals else "constant")
        if 0 < value < 1 and not factor.divides:
            value = 1 / value
        equal = (n for n in counts if -1e-6 * n <= value - n <= MAX_EPSILON + 1e-6 * n)
        is_clamped = value == 1 and 0 in counts  # `mask.sum().clamp(min=1)`
        result.append(factor._replace(matched=0 if is_clamped else next(equal, math.nan)))
    return tuple(result)
