"""Verifies detected rules from shapes alone, and adapts the modules whose code assumes the full size of a layer.

A rank's forward pass must make the same calls as the whole model's, with the same numbers as arguments, and on
tensors that differ only by having that rank's units. Code may break this by a size that it has stored, such as the
number of heads, or that it takes from the block's input. The remedies are to scale an attribute to the rank's share,
and to scale the sizes given to ``view`` and ``reshape``. The smallest set of remedies that passes is chosen.
"""

import dataclasses
import itertools
from collections.abc import Collection, Iterable, Iterator, Sequence
from typing import Any

import torch
from torch import Tensor, nn

from manyhands._internal.probe import probe
from manyhands._internal.torch_compat.trees import tree_map_only
from manyhands.communication.autograd_collectives import compute_shard_lengths
from manyhands.parallel.partitions.common.single_rank import MockCommunicator
from manyhands.parallel.partitions.tensor.flow import MOVES, RESHAPES
from manyhands.parallel.partitions.tensor.modules import partition_modules
from manyhands.parallel.partitions.tensor.rules import DetectedRule, TensorRule
from manyhands.parallel.partitions.tensor.search import RuleGroup
from manyhands.parallel.partitions.tensor.trace import (
    LAYER,
    ForwardTrace,
    TensorOrigin,
    TracedCall,
    TracedTensor,
    TraceError,
    record_forward,
)

#: Each attempt costs a forward pass up to the first block that fails.
MAX_ATTEMPTS = 32
#: Stands for scaling the sizes of reshapes, among the names of attributes.
_RESHAPE = ""

_Remedy = tuple[type, str]  # the class of a module, and an attribute


def merge_rules(groups: Iterable[RuleGroup]) -> dict[str, TensorRule]:
    """Return the rules of all groups; one module may be adapted for several."""
    rules: dict[str, TensorRule] = {}
    for group in groups:
        for path, rule in group.rules.items():
            earlier = rules.get(path)
            rules[path] = (
                earlier + rule if isinstance(earlier, DetectedRule) and isinstance(rule, DetectedRule) else rule
            )
    return rules


def verify_groups(
    model: nn.Module,
    arguments: tuple[Any, ...],
    whole: ForwardTrace,
    layers: Collection[str],
    groups: Sequence[RuleGroup],
    size: int,
) -> tuple[list[RuleGroup], dict[str, str], ForwardTrace | None]:
    """Return the groups that pass, with their remedies; why the others do not; and the first rank's trace, if any."""
    modules = dict(model.named_modules())
    remedies = {group: _list_remedies(modules, group) for group in groups}
    # Repeated blocks need the same remedies, so they are tried together.
    kinds = {g: (*remedies[g], *((type(modules[c.module]), c.name) for c in g.calls)) if g.units else g for g in groups}
    attempts = {kinds[group]: _iter_subsets(remedies[group]) for group in groups}
    chosen = {kind: next(subsets) for kind, subsets in attempts.items()}
    errors: dict[Any, str] = {}
    while active := [group for group in groups if kinds[group] in chosen]:
        adapted = [_adapt(modules, group, chosen[kinds[group]]) for group in active]
        traces = []
        try:
            for rank in (0, size - 1) if any(group.units % size for group in active) else (0,):
                comparison = _TraceComparison(whole, active, rank, size)
                with probe(model) as part:
                    partition_modules(part, merge_rules(adapted), MockCommunicator(rank, size))
                    traces.append(record_forward(part, arguments, layers, comparison))
                    comparison.finish()
            break
        except TraceError as e:
            kind = kinds[comparison.find_culprit()]
            errors.setdefault(kind, e.error.partition("\n")[0])
            chosen[kind] = next(attempts[kind], ())
            if not chosen[kind]:
                del chosen[kind]
    reasons = {
        group.path: f"its code relies on the full size of a layer ({errors[kinds[group]]})"
        for group in groups
        if kinds[group] not in chosen
    }
    return (adapted, reasons, traces[0]) if active else ([], reasons, None)


def _list_remedies(modules: dict[str, nn.Module], group: RuleGroup) -> list[_Remedy]:
    """Return the attributes that equal the size of a split dim in their module, and the modules that reshape one."""
    attributes: dict[_Remedy, None] = {}
    reshapes: dict[_Remedy, None] = {}
    sizes = {x.shape[layout.dim] for x, layout in group.layouts.items()}
    for path in dict.fromkeys(call.module for call in group.calls):
        if path not in group.rules:
            names = [name for name, value in vars(modules[path]).items() if type(value) is int and value in sizes]
            attributes |= dict.fromkeys((type(modules[path]), name) for name in names)
    for call in group.calls:
        if call.name in RESHAPES and "size" in call.arguments:
            reshapes[type(modules[call.module]), _RESHAPE] = None
    return [*attributes, *reshapes]


def _iter_subsets(remedies: Sequence[_Remedy]) -> Iterator[tuple[_Remedy, ...]]:
    subsets = (subset for n in range(len(remedies) + 1) for subset in itertools.combinations(remedies, n))
    return itertools.islice(subsets, MAX_ATTEMPTS)


def _adapt(modules: dict[str, nn.Module], group: RuleGroup, remedies: Sequence[_Remedy]) -> RuleGroup:
    """Return ``group`` with rules for the modules that need ``remedies``, or that have shared parameters."""
    extra: list[tuple[str, DetectedRule]] = []
    for path in dict.fromkeys(call.module for call in group.calls):
        for name in [name for kind, name in remedies if type(modules[path]) is kind]:
            if name != _RESHAPE:
                extra.append((path, DetectedRule("heads", sizes=((name, group.units),))))
                continue
            shapes = {
                (len(call.inputs[0].shape), len(x.shape), group.layouts[x].dim, x.shape[group.layouts[x].dim])
                for call in group.calls
                if call.module == path and call.name in RESHAPES and "size" in call.arguments
                for x in call.outputs
            }
            extra.append((path, DetectedRule("heads", reshapes=tuple((*s, group.units) for s in sorted(shapes)))))
    for parameter in group.shared:
        path, _, name = parameter.rpartition(".")
        extra.append((path, DetectedRule("heads", summed=(name,))))
    return dataclasses.replace(group, rules=merge_rules([group, *(RuleGroup({path: rule}) for path, rule in extra)]))


def _is_compared(call: TracedCall) -> bool:
    return call.name == LAYER or (call.name not in MOVES and any(x.source is TensorOrigin.LEARNED for x in call.inputs))


class _TraceComparison:
    """A `CallObserver` that raises when a rank's forward pass departs from the whole model's."""

    def __init__(self, whole: ForwardTrace, groups: Sequence[RuleGroup], rank: int, size: int) -> None:
        self._expected = list(filter(_is_compared, whole.calls))
        self._position = 0
        self._groups = groups
        self._owners: dict[object, RuleGroup] = {key: g for g in groups for key in (*g.layouts, *g.rules)}
        self._shares = {g: compute_shard_lengths(g.units, size)[rank] for g in groups if g.units}

    def __call__(self, call: TracedCall, result: Any) -> Any:
        if not _is_compared(call):
            return result
        expected = self._expected[self._position] if self._position < len(self._expected) else None
        if expected is None or (expected.name, expected.module) != (call.name, call.module):
            raise ValueError(f"it calls {call.name}, unlike the whole model")
        is_split = any(x in self._owners for x in expected.inputs)
        is_split_norm = "batch_norm" in call.name and call.module in self._owners
        for x, y in itertools.islice(zip(expected.inputs, call.inputs, strict=True), 1 if is_split_norm else None):
            is_fitted = x.source is not TensorOrigin.LEARNED and is_split  # such as zeros for each head; they broadcast
            if not is_fitted and y.shape != (shape := self._get_local_shape(x)):
                raise ValueError(f"{call.name} gets the shape {y.shape} in place of {shape}")
        if not is_split_norm and _describe(expected.arguments) != _describe(call.arguments):
            raise ValueError(f"{call.name} gets other numbers than in the whole model")
        self._position += 1
        return self._replay(expected, result)

    def finish(self) -> None:
        """Raise `TraceError` if calls are missing."""
        if self._position < len(self._expected):
            missing = self._expected[self._position]
            raise TraceError(missing.module, ValueError(f"it does not call {missing.name}, unlike the whole model"))

    def find_culprit(self) -> RuleGroup:
        """Return the group that the failing call belongs to, or else the last one that ran."""
        for call in reversed(self._expected[: self._position + 1]):
            for key in (*call.inputs, call.module):
                if key in self._owners:
                    return self._owners[key]
        return self._groups[0]

    def _get_local_shape(self, tensor: TracedTensor) -> tuple[int, ...]:
        shape = list(tensor.shape)
        if group := self._owners.get(tensor):
            dim = group.layouts[tensor].dim
            shape[dim] = shape[dim] // group.units * self._shares[group]
        return tuple(shape)

    @staticmethod
    def _replay(expected: TracedCall, result: Any) -> Any:
        """Return the whole model's indices and numbers, since a lone rank's sums are partial and would branch anew."""
        if expected.scalar is not None:
            return expected.scalar
        if expected.name == LAYER or all(x.values is None for x in expected.outputs):
            return result
        recorded = iter(expected.outputs)

        def overwrite(x: Tensor) -> Tensor:
            values = next(recorded).values
            return values.clone() if values is not None and values.shape == x.shape else x

        return tree_map_only(Tensor, overwrite, result)


def _describe(value: object) -> object:
    """Return the numbers in the arguments of a call; of a constant tensor, its range."""
    if isinstance(value, list | dict):
        return [_describe(item) for item in (value.values() if isinstance(value, dict) else value)]
    if not isinstance(value, TracedTensor):
        return repr(value) if isinstance(value, int | float) else None
    x = value.values
    if value.source is not TensorOrigin.CONSTANT or x is None or not x.numel() or x.is_complex() or x.is_sparse:
        return None
    return [repr(end.item()) for end in torch.aminmax(x)]  # as text, NaN equals itself
