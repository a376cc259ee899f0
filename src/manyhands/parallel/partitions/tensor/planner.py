"""Decides how to partition a model along the tensor axis, by tracing it and its shards in one process.

All-reduces and gathers have their real shapes, so a partition that does not fit fails here. ``auto`` records the whole
model (`trace`), finds rules in its data flow (`search`) and verifies them (`verification`), all from shapes alone.
Where parameters have values, the results of all ranks together can also be compared with the whole model's.
"""

import contextlib
import functools
import re
from collections.abc import Callable, Collection, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any

from torch import nn

from manyhands._internal.factories import call_factory
from manyhands._internal.grammar import ParsedCall
from manyhands._internal.probe import probe
from manyhands._internal.torch_compat.modules import BatchNormBase
from manyhands.communication import get_transport
from manyhands.communication.communicator import Communicator
from manyhands.communication.transports.common.in_process import InProcessCommunicator
from manyhands.errors import BadInput
from manyhands.parallel.partitions.common.single_rank import MockCommunicator
from manyhands.parallel.partitions.tensor import check_scheme_exists, parse_scheme, schemes
from manyhands.parallel.partitions.tensor.comparison import matches_whole_model
from manyhands.parallel.partitions.tensor.late_code import VerifiedCode, collect_verified_code, watch_shards
from manyhands.parallel.partitions.tensor.modules import PartitionedModules, partition_modules
from manyhands.parallel.partitions.tensor.random_streams import (
    LayerSpan,
    find_sharded_draws,
    use_rank_local_rng,
    use_thread_generator,
)
from manyhands.parallel.partitions.tensor.rules import (
    TensorRule,
    drop_module_rules,
    find_matching_paths,
    match_patterns,
    parse_rules,
)
from manyhands.parallel.partitions.tensor.search import RuleGroup, find_layers, find_rule_groups
from manyhands.parallel.partitions.tensor.trace import (
    ForwardTrace,
    TraceError,
    has_values,
    record_forward,
)
from manyhands.parallel.partitions.tensor.verification import merge_rules, verify_groups

#: Models often skip code for a single sample, such as a penalty on the covariance of features.
TRACE_SAMPLES = 2

#: A function that partitions a model in place, for one rank of a group.
PartitionFunction = Callable[[nn.Module, Communicator], PartitionedModules]


@dataclass(frozen=True)
class TensorPartition:
    """A way to partition a model along the tensor axis that has been verified."""

    rules: dict[str, TensorRule]  # empty if a scheme partitions the network
    sharded_dropouts: list[str]  # the modules that draw random numbers for a shard
    changes: dict[str, str]  # by module, its change on the first rank
    partition_fn: PartitionFunction
    left_whole: dict[str, str] = field(default_factory=dict)  # layers that auto does not split, and why
    #: The value of a plan's ``tensor`` option that reproduces this partition without comparing outputs again.
    text: str = "auto"
    spans: dict[str, list[LayerSpan]] = field(default_factory=dict)  # of dropouts that also draw for whole tensors
    drawing: tuple[str, ...] = ()  # all modules that draw random numbers, if the ranks must agree on them
    verified: VerifiedCode = field(default_factory=VerifiedCode)

    def apply(self, model: nn.Module, group: Communicator) -> PartitionedModules:
        """Partition ``model`` in place; dropouts on a shard get this rank's own random stream. Collective."""
        result = self.partition_fn(model, group)
        find = model.get_submodule
        for path in self.sharded_dropouts:
            spans = [(find(first), find(second)) for first, second in self.spans.get(path, ())]
            use_rank_local_rng(find(path), group.rank, spans, path)
        is_in_process = isinstance(group, InProcessCommunicator)
        if self.drawing and is_in_process and get_transport(group.transport).has_concurrent_threads():
            use_thread_generator(map(find, self.drawing), group)
        watch_shards(model, self.verified, warns=group.rank == 0)
        return result

    def __str__(self) -> str:
        """Describe how each module is partitioned, with one entry for modules whose paths differ only in numbers."""
        changes = [f"{path} {change}" for path, change in _merge_numbered(self.changes)]
        return "; ".join([*changes, *_describe_whole_layers(self.left_whole)])


def _merge_numbered(texts: Mapping[str, str]) -> Iterator[tuple[str, str]]:
    """Yield the paths and texts, with one pair for all that differ only in the numbers within paths."""
    alike: dict[tuple[str, str], list[str]] = {}
    for path, text in texts.items():
        alike.setdefault((re.sub(r"\d+", "*", path), re.sub(r"(?<=[a-z.])\d+(?=\.)", "*", text)), []).append(path)
    for (pattern, text), paths in alike.items():
        yield (
            (paths[0] or "the model", texts[paths[0]])
            if len(paths) == 1
            else (pattern, f"{text} ({len(paths)} of them)")
        )


def _describe_whole_layers(reasons: Mapping[str, str]) -> list[str]:
    return [f"left whole: {path}, as {reason}" for path, reason in _merge_numbered(reasons)]


def plan_tensor_partition(
    model: nn.Module,
    tensor: str | None,
    size: int,
    inputs: Any,
    *,
    check_outputs: bool = False,
    extra_arguments: tuple[Any, ...] = (),
) -> TensorPartition:
    """Decide how to partition ``model`` among ``size`` ranks; the model is not changed, and may be on the meta device.

    - ``tensor``: the plan's option (None: auto)
    - ``inputs``: a small batch; see `TRACE_SAMPLES`
    - ``check_outputs``: also run all ranks' parts together and compare their results with the whole model's, if it has
      values (`comparison`); this takes the memory of another model
    - ``extra_arguments``: what the model takes after the inputs, such as the target for its own loss

    A layer that does not fit is left whole if ``auto`` has found it, and raises `BadInput` if the user has named it.
    """
    scheme = parse_scheme(tensor)
    check_scheme_exists(scheme)
    if scheme is not None:
        return verify_scheme(
            model, functools.partial(_partition_by_scheme, scheme, inputs), size, inputs, text=str(scheme)
        )
    text = (tensor or "auto").strip()
    if not text or (tensor is not None and not tensor.strip()):
        raise BadInput("tensor='' is empty: use auto, rules such as 'up=column, down=row', or a scheme.")
    is_automatic = text == "auto" or text.startswith("auto,")
    patterns = parse_rules(text.removeprefix("auto").lstrip(", ") if is_automatic else text)
    named = match_patterns(model, patterns)
    arguments = (inputs, *extra_arguments)
    shapes = find_layers(model)
    layers = {*shapes, *(path for path, m in model.named_modules() if path and isinstance(m, nn.MultiheadAttention))}
    with _reject_failure(model, text, "the model does not run on a sample batch", lambda _: ""), probe(model) as twin:
        whole = record_forward(twin, arguments, layers)
    groups, left_whole = find_rule_groups(model, whole, shapes, size) if is_automatic else ([], {})
    groups, named = _apply_overrides(model, groups, patterns, named)
    groups, failures, local = verify_groups(model, arguments, whole, layers, groups, size)
    left_whole |= failures
    rules = merge_rules(groups) | named

    def plan_without(paths: list[str], reason: str) -> TensorPartition:
        narrower = ", ".join([text, *(f"{path}=whole" for path in paths)])
        result = plan_tensor_partition(
            model, narrower, size, inputs, check_outputs=check_outputs, extra_arguments=extra_arguments
        )
        result.left_whole.update(dict.fromkeys(paths, reason))
        return result

    advise = functools.partial(_suggest_fix, model, rules)
    with _reject_failure(model, text, "the split model does not run", advise):
        if named:
            local = _record_ranks(model, functools.partial(_partition_by_rules, rules), size, arguments, whole, layers)
        if local is None:
            raise BadInput(
                f"tensor={text}: found no layer of {type(model).__name__} to split among {size} ranks"
                f"{''.join(f'; {reason}' for reason in _describe_whole_layers(left_whole)[:3])}. Name the layers, e.g. "
                "tensor='first=column, second=row' (--tensor), or use the mesh's data or pipeline axis instead."
            )
        try:
            spans = find_sharded_draws(whole, local)
        except TraceError as e:
            if not (inside := [g.path for g in groups if any(call.module == e.path for call in g.calls)]):
                raise
            return plan_without(inside, "its random draws for split and for whole tensors cannot be told apart")
    attentions = [path for path, m in model.named_modules() if isinstance(m, nn.MultiheadAttention) and m.dropout]
    drawing = (*_list_drawing_modules(whole), *attentions)
    if check_outputs and all(map(has_values, model.parameters())):
        matches = functools.partial(matches_whole_model, model, size, arguments, drawing)
        if not matches(rules):
            wrong = [group.path for group in groups if not matches(group.rules)]
            if not wrong:
                raise BadInput(
                    f"tensor={text}: the split model runs, but its outputs or gradients differ from the whole model's. "
                    "Between a column layer and its row layer, only elementwise functions work (no norm, softmax or "
                    "flip over the split dim); attention heads need projections that are split by columns into whole "
                    "heads. Split other layers, or gather their outputs: column(gathered=True)."
                )
            return plan_without(wrong, "splitting it changes the outputs or gradients")
    partition_fn = functools.partial(_partition_by_rules, rules)
    with probe(model) as part:
        changes = partition_fn(part, MockCommunicator(0, size)).done
    verified = collect_verified_code(model, groups)
    return TensorPartition(rules, list(spans), changes, partition_fn, left_whole, text, spans, drawing, verified)


def _apply_overrides(
    model: nn.Module, groups: list[RuleGroup], patterns: Mapping[str, TensorRule], named: Mapping[str, TensorRule]
) -> tuple[list[RuleGroup], dict[str, TensorRule]]:
    """Drop the groups with a layer in a module for which the user has another rule; return the rest, and the user's
    rules that add to them.
    """
    for pattern, rule in patterns.items():
        for path in find_matching_paths(model, pattern, rule):
            groups = [
                group
                for group in groups
                if str(group.rules.get(path)) == str(rule) or drop_module_rules(group.rules, path) == group.rules
            ]
    detected = merge_rules(groups)
    return groups, {path: rule for path, rule in named.items() if path not in detected}


@contextlib.contextmanager
def _reject_failure(model: nn.Module, text: str, problem: str, advise: Callable[[str], str]) -> Iterator[None]:
    """Re-raise a `TraceError` as `BadInput`, with the advice for the module that failed."""
    try:
        yield
    except TraceError as e:
        where = e.path or type(model).__name__
        raise BadInput(f"tensor={text}: {problem}: {where} raised {e.error}. {advise(e.path)}".strip()) from None


def _list_drawing_modules(trace: ForwardTrace) -> tuple[str, ...]:
    return tuple(dict.fromkeys(call.module for call in trace.calls if call.is_random))


def _record_ranks(
    model: nn.Module,
    partition_fn: PartitionFunction,
    size: int,
    arguments: tuple[Any, ...],
    whole: ForwardTrace,
    layers: Collection[str] = (),
) -> ForwardTrace:
    """Trace a partition as the last and the first rank, and return the latter's trace; may raise `TraceError`."""
    for rank in (size - 1, 0):
        with probe(model) as part:
            partition_fn(part, MockCommunicator(rank, size))
            local = record_forward(part, arguments, layers)
        actual, expected = ([x.shape for x in trace.outputs] for trace in (local, whole))
        if actual != expected:
            raise TraceError("", ValueError(f"its outputs have the shapes {actual}, and {expected} when it is whole"))
    return local


def _partition_by_rules(rules: Mapping[str, TensorRule], model: nn.Module, group: Communicator) -> PartitionedModules:
    return partition_modules(model, rules, group)


def _partition_by_scheme(scheme: ParsedCall, inputs: Any, model: nn.Module, group: Communicator) -> PartitionedModules:
    function = schemes.load(scheme.name)
    arguments = (model, group, inputs, *scheme.args)
    result = call_factory("tensor scheme", scheme.name, function, arguments, scheme.kwargs)
    assert isinstance(result, PartitionedModules)
    return result


def verify_scheme(
    model: nn.Module, partition_fn: PartitionFunction, size: int, inputs: Any, *, text: str, same_rng: bool = True
) -> TensorPartition:
    """Check a function that partitions a whole network by tracing, and return the resulting `TensorPartition`.
    ``text`` is the plan's ``tensor`` option, for error messages.

    ``partition_fn`` itself rejects what it cannot partition. If the result fails, `BadInput` names the module.
    ``same_rng``: all ranks draw the same random numbers.
    """
    advice = "Split it by rules, e.g. tensor='first=column, second=row', or by auto."
    with _reject_failure(model, text, "the split model does not run", lambda _: advice), probe(model) as twin:
        whole = record_forward(twin, (inputs,))
        local = _record_ranks(model, partition_fn, size, (inputs,), whole)
        dropouts = list(find_sharded_draws(whole, local)) if same_rng else []
    with probe(model) as part:
        changes = partition_fn(part, MockCommunicator(0, size)).done
    return TensorPartition(
        {}, dropouts, changes, partition_fn, drawing=_list_drawing_modules(whole) if same_rng else ()
    )


def _suggest_fix(model: nn.Module, rules: Mapping[str, TensorRule], path: str) -> str:
    """Suggest a fix for a partitioned model that failed in the module ``path``."""
    stopped = model.get_submodule(path)
    if isinstance(stopped, BatchNormBase):
        return f"It receives only some of the channels, so split its channels in the same way: {path}=channels."
    kinds = {rule.kind for rule in rules.values() if not rule.gathered}
    if "column" in kinds and "row" not in kinds:
        return (
            "After a column layer, each rank has a part of the outputs. Let the next layer take parts (…=row), or "
            "gather the outputs: …=column(gathered=True)."
        )
    return (
        "Its code relies on the full size of a layer that is split. Split other layers, leave that module whole "
        "(…=whole), or let it read the sizes from its layers."
    )
