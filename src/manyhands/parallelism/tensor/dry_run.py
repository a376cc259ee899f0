"""Dry-runs a tensor-parallel model in one process, to check that it runs and to find where it draws random numbers.

All-reduces and gathers have their real shapes, so a partition that does not fit fails here. The first and the last
rank's models show which dropouts work on a shard (their input has another shape than in the whole model), and whether
ranks would draw different amounts of random numbers, after which all their random numbers would differ.
"""

from __future__ import annotations

import contextlib
import copy
import functools
import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

import torch
from torch import Tensor, nn

from manyhands._internal.factories import call_factory
from manyhands._internal.grammar import ParsedCall
from manyhands._internal.torch_compat import BatchNormBase, tree_map_only
from manyhands.communication.communicator import Communicator
from manyhands.communication.transports.simulated import SimulatedWorld
from manyhands.errors import BadInput
from manyhands.parallelism.common.inspection import collect_tensors, find_batch_norms, get_path_prefixes
from manyhands.parallelism.common.single_rank import DryRunCommunicator
from manyhands.parallelism.tensor import check_scheme_exists, parse_scheme, schemes
from manyhands.parallelism.tensor.attention import ParallelAttention
from manyhands.parallelism.tensor.modules import PartitionedModules, partition_modules, use_rank_local_rng
from manyhands.parallelism.tensor.rules import (
    TensorRule,
    drop_module_rules,
    match_patterns,
    parse_rules,
    resolve_auto_rules,
)

#: Modules that draw random numbers and work element by element, so that a rank's part can have its own random stream.
DROPOUT_MODULES = (nn.Dropout, nn.AlphaDropout, nn.Dropout1d, nn.Dropout2d, nn.Dropout3d, nn.FeatureAlphaDropout)

#: A function that partitions a model in place, for one rank of a group.
PartitionFunction = Callable[[nn.Module, Communicator], PartitionedModules]


@dataclass(frozen=True)
class TensorPartition:
    """A way to partition a model along the tensor axis that has passed a dry run."""

    rules: dict[str, TensorRule]  # empty if a scheme partitions the network
    sharded_dropouts: list[str]  # the dropouts that work on a shard
    changes: dict[str, str]  # by module, its change on the first rank
    partition_fn: PartitionFunction
    left_whole: dict[str, str] = field(default_factory=dict)  # modules that auto has found but leaves whole, and why

    @property
    def text(self) -> str:
        """The value of a plan's ``tensor`` option that reproduces this partition on every rank without a new check."""
        return ", ".join(["auto", *(f"{path}=whole" for path in self.left_whole)])

    def apply(self, model: nn.Module, group: Communicator) -> PartitionedModules:
        """Partition ``model`` in place; dropouts on a shard get this rank's own random stream. Collective."""
        result = self.partition_fn(model, group)
        for path in self.sharded_dropouts:
            use_rank_local_rng(model.get_submodule(path), group.rank)
        return result

    def __str__(self) -> str:
        """Describe how each module is partitioned, with one entry for modules whose paths differ only in numbers."""
        paths_by_change: dict[tuple[str, str], list[str]] = {}
        for path, change in self.changes.items():
            paths_by_change.setdefault((re.sub(r"\d+", "*", path), change), []).append(path or "the model")
        changes = [
            f"{paths[0]} {change}" if len(paths) == 1 else f"{path} {change} ({len(paths)} of them)"
            for (path, change), paths in paths_by_change.items()
        ]
        return "; ".join([*changes, *(f"left whole: {path}, as {why}" for path, why in self.left_whole.items())])


def plan_tensor_partition(
    model: nn.Module, tensor: str | None, size: int, inputs: Any, *, check_outputs: bool = False
) -> TensorPartition:
    """Decide how to partition ``model`` among ``size`` ranks; the model is not changed.

    - ``tensor``: the plan's option (None: auto)
    - ``inputs``: a batch of one sample
    - ``check_outputs``: also run all ranks' parts together and compare their output with the whole model's, which takes
      the memory of ``size`` models in float64 and two forward passes

    A layer that does not fit is left whole if ``auto`` has found it, and raises `BadInput` if the user has named it.
    """
    scheme = parse_scheme(tensor)
    check_scheme_exists(scheme)
    if scheme is not None:
        return dry_run_scheme(
            model, functools.partial(_partition_by_scheme, scheme, inputs), size, inputs, text=str(scheme)
        )
    text = (tensor or "auto").strip()
    automatic = text == "auto" or text.startswith("auto,")
    if not text or (tensor is not None and not tensor.strip()):
        raise BadInput("tensor='' is empty: use auto, rules such as 'up=column, down=row', or a scheme.")
    rules = (
        resolve_auto_rules(model, size, text.removeprefix("auto").lstrip(", "))
        if automatic
        else match_patterns(model, parse_rules(text))
    )
    left_whole: dict[str, str] = {}
    while True:
        if not rules:
            raise BadInput(
                f"tensor={tensor or 'auto'}: found no layer of {type(model).__name__} to split among {size} ranks. "
                "Name the layers, e.g. tensor='first=column, second=row' (--tensor), or use the mesh's data or "
                "pipeline axis instead."
            )
        try:
            partition_fn: PartitionFunction = functools.partial(_partition_by_rules, rules)
            result = TensorPartition(
                rules, *_try_partition(model, partition_fn, rules, size, inputs), partition_fn, left_whole
            )
            wrong = [] if not check_outputs else _find_mismatching_modules(model, rules, size, inputs)
            if not wrong:
                return result
            if not automatic or "" in wrong:
                raise BadInput(
                    f"tensor={tensor or 'auto'}: the split model runs, but its outputs differ from the whole model's. "
                    "Between a column layer and its row layer, only elementwise functions work (no norm, softmax or "
                    "flip over the split dim); attention heads need projections that are split by columns into whole "
                    "heads. Split other layers, or gather their outputs: column(gathered=True)."
                )
            for path in wrong:
                left_whole[path] = "its forward does more than elementwise work between its layers"
                rules = drop_module_rules(rules, path)
        except _DryRunError as e:
            within = next(
                (p for p in reversed(get_path_prefixes(e.path)) if drop_module_rules(rules, p) != rules), None
            )
            if not automatic or within is None:
                raise BadInput(
                    f"tensor={tensor or 'auto'}: the split model does not run: {e.path or type(model).__name__} raised "
                    f"{e.error}. {_suggest_fix(model, rules, e.path)}"
                ) from None
            left_whole[within] = f"its code relies on the full size of a layer ({e.error.partition(chr(10))[0]})"
            rules = drop_module_rules(rules, within)


def _find_mismatching_modules(model: nn.Module, rules: Mapping[str, TensorRule], size: int, inputs: Any) -> list[str]:
    """Return the modules whose partitioning changes the model's output; [""] if no single one is the cause."""
    if _matches_whole_model(model, rules, size, inputs):
        return []
    parents = dict.fromkeys(path.rpartition(".")[0] for path in rules)
    blamed = [
        parent
        for parent in parents
        if not _matches_whole_model(
            model, {p: r for p, r in rules.items() if p == parent or p.rpartition(".")[0] == parent}, size, inputs
        )
    ]
    return blamed or [""]


def _matches_whole_model(model: nn.Module, rules: Mapping[str, TensorRule], size: int, inputs: Any) -> bool:
    """Return whether the tensor-parallel model, run on simulated ranks, matches the whole model in eval mode."""
    whole = copy.deepcopy(model).eval()
    with torch.no_grad(), torch.random.fork_rng(devices=[]):
        torch.default_generator.manual_seed(0)
        for p in whole.parameters():  # parameters that start at zero would hide differences
            if p.is_floating_point():
                p.add_(torch.randn_like(p) * 0.02)
        args = inputs
        tolerance = 1e-3
        try:
            double = copy.deepcopy(whole).double()
            precise = tree_map_only(Tensor, lambda x: x.double() if x.is_floating_point() else x, inputs)
            expected = double(precise)
            whole = double
            args = precise
            tolerance = 1e-7
        except Exception:  # something in the model needs float32
            expected = whole(inputs)

        def run(comm: Communicator) -> Any:
            part = copy.deepcopy(whole)
            partition_modules(part, rules, comm)
            with torch.no_grad():
                return part.eval()(args)

        outputs = SimulatedWorld(size).run(run)
    return all(_is_close(expected, output, tolerance) for output in outputs)


def _is_close(expected: Any, actual: Any, tolerance: float) -> bool:
    for a, b in zip(collect_tensors(expected), collect_tensors(actual), strict=True):
        if a.is_floating_point() and a.numel():
            scale = float(a.abs().max()) or 1.0
            if not float((a - b).abs().max()) <= tolerance * scale:
                return False
    return True


def _partition_by_rules(rules: Mapping[str, TensorRule], model: nn.Module, group: Communicator) -> PartitionedModules:
    return partition_modules(model, rules, group)


def _partition_by_scheme(scheme: ParsedCall, inputs: Any, model: nn.Module, group: Communicator) -> PartitionedModules:
    function = schemes.load(scheme.name)
    arguments = (model, group, inputs, *scheme.args)
    result = call_factory("tensor scheme", scheme.name, function, arguments, scheme.kwargs)
    assert isinstance(result, PartitionedModules)
    return result


def dry_run_scheme(
    model: nn.Module, partition_fn: PartitionFunction, size: int, inputs: Any, *, text: str, same_rng: bool = True
) -> TensorPartition:
    """Check a function that partitions a whole network by a dry run, and return the resulting `TensorPartition`.
    ``text`` is the plan's ``tensor`` option, for error messages.

    ``partition_fn`` itself rejects what it cannot partition. If the result fails, `BadInput` names the module.
    ``same_rng``: all ranks draw the same random numbers.
    """
    try:
        return TensorPartition(
            {}, *_try_partition(model, partition_fn, {}, size, inputs, same_rng=same_rng), partition_fn
        )
    except _DryRunError as e:
        raise BadInput(
            f"tensor={text}: the split model does not run: {e.path or type(model).__name__} raised {e.error}. Split it "
            "by rules, e.g. tensor='first=column, second=row', or by auto."
        ) from None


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


class _DryRunError(Exception):
    def __init__(self, path: str, error: Exception) -> None:
        super().__init__(path)
        self.path = path
        self.error = f"{type(error).__name__}: {error}"


def _try_partition(
    model: nn.Module,
    partition_fn: PartitionFunction,
    rules: Mapping[str, TensorRule],
    size: int,
    inputs: Any,
    *,
    same_rng: bool = True,
) -> tuple[list[str], dict[str, str]]:
    """Dry-run a partition as the first and last rank; return the dropouts that work on a shard and a description of
    each module's change. Raise `_DryRunError` if the model fails.

    Unless ``same_rng`` requires the same random numbers on all ranks, no dropout needs a stream of its own.
    """
    shapes, _, output = _run_forward(_copy_sharing_memory(model), inputs)
    states: list[Tensor] = []
    first_rank_changes: dict[str, str] = {}
    for rank in (0, size - 1):
        part = _copy_sharing_memory(model)
        changes = partition_fn(part, DryRunCommunicator(rank, size)).done
        first_rank_changes = changes if rank == 0 else first_rank_changes
        local_shapes, _, local_output = _run_forward(part, inputs)
        if local_output != output:
            raise _DryRunError("", ValueError(f"its output has shape {local_output}, and {output} when it is whole"))
        sharded_dropouts = [path for path, shape in shapes.items() if same_rng and local_shapes.get(path) != shape]
        sharded_dropouts += [
            path
            for path, rule in rules.items()
            if rule.kind == "heads" and _draws_random_numbers(part, path, sharded_dropouts, inputs)
        ]
        for path in sharded_dropouts:
            use_rank_local_rng(part.get_submodule(path), rank)
        states.append(_run_forward(part, inputs)[1])
    if same_rng and not torch.equal(*states):
        raise BadInput(
            f"The first and the last of {size} ranks would draw different amounts of random numbers in a forward pass "
            "(dropout on parts of different size), so all later random numbers would differ. Use nn.Dropout modules, "
            "parts of equal size, or no dropout."
        )
    return sharded_dropouts, first_rank_changes


def _copy_sharing_memory(model: nn.Module) -> nn.Module:
    """Copy the model but share its parameters' memory, since two large models may not fit."""
    same: dict[int, Any] = {id(p): nn.Parameter(p.detach(), p.requires_grad) for p in model.parameters()}
    return copy.deepcopy(model, same)


def _draws_random_numbers(model: nn.Module, path: str, sharded_dropouts: Sequence[str], inputs: Any) -> bool:
    """Return whether a user's attention module draws random numbers itself, as `scaled_dot_product_attention` does.

    False if it also has a dropout on whole tensors: all ranks then draw the same numbers for their heads.
    """
    module = model.get_submodule(path)
    mixed = any(
        isinstance(m, DROPOUT_MODULES) and m.p > 0 and f"{path}.{n}" not in sharded_dropouts
        for n, m in module.named_modules()
    )
    if isinstance(module, ParallelAttention) or mixed:
        return False
    states: list[Tensor] = []
    record_state: Any = lambda *_: states.append(torch.get_rng_state())  # noqa: E731
    with module.register_forward_pre_hook(record_state), module.register_forward_hook(record_state):
        _run_forward(model, inputs)
    return len(states) > 1 and not torch.equal(states[0], states[1])


def _run_forward(model: nn.Module, inputs: Any) -> tuple[dict[str, tuple[int, ...]], Tensor, Any]:
    """Run a forward pass; return the dropouts' input shapes, the RNG state afterwards, and the output's shape."""
    model.train()
    find_batch_norms(model).eval()
    shapes: dict[str, tuple[int, ...]] = {}
    calls: list[str] = []  # the modules whose forward is running

    def enter(path: str, module: nn.Module, args: tuple[Any, ...]) -> None:
        calls.append(path)
        if isinstance(module, DROPOUT_MODULES) and module.p > 0:
            shapes[path] = tuple(args[0].shape)

    def leave(*_: Any) -> None:
        calls.pop()

    with contextlib.ExitStack() as hooks, torch.no_grad(), torch.random.fork_rng(devices=[]):
        for path, module in model.named_modules():
            hooks.push(module.register_forward_pre_hook(functools.partial(enter, path)))
            hooks.push(module.register_forward_hook(leave))
        try:
            outputs = model(inputs)
        except Exception as e:
            raise _DryRunError(calls[-1] if calls else "", e) from e
        return shapes, torch.get_rng_state(), tree_map_only(Tensor, lambda x: tuple(x.shape), outputs)
