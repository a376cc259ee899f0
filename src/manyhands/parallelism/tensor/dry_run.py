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

from manyhands._internal.factories import call
from manyhands._internal.grammar import Call
from manyhands._internal.torch_compat import BatchNormBase, tree_map_only
from manyhands.communication.communicator import Communicator
from manyhands.communication.transports.simulated import SimulatedWorld
from manyhands.errors import BadInput
from manyhands.parallelism.common.inspection import batch_norms, parents_and_self, tensors_in
from manyhands.parallelism.common.single_rank import LoneRank
from manyhands.parallelism.tensor import check_known, scheme_of, schemes
from manyhands.parallelism.tensor.attention import CutAttention
from manyhands.parallelism.tensor.modules import CutModules, cut_modules, own_randomness
from manyhands.parallelism.tensor.rules import Rule, auto_rules, match_patterns, parse, without

#: Modules that draw random numbers and work element by element, so that a rank's part can have its own random stream.
DRAWS = (nn.Dropout, nn.AlphaDropout, nn.Dropout1d, nn.Dropout2d, nn.Dropout3d, nn.FeatureAlphaDropout)

#: A function that partitions a model in place, for one rank of a group.
Way = Callable[[nn.Module, Communicator], CutModules]


@dataclass(frozen=True)
class Rehearsed:
    """A way to partition a model along the tensor axis that has passed a dry run."""

    rules: dict[str, Rule]  # empty if a scheme partitions the network
    parts: list[str]  # the dropouts that work on a shard
    done: dict[str, str]  # by module, its change on the first rank
    way: Way
    left: dict[str, str] = field(default_factory=dict)  # modules that auto has found but leaves whole, and why

    @property
    def text(self) -> str:
        """A value for a plan's ``tensor`` that makes every rank partition identically, without checking again."""
        return ", ".join(["auto", *(f"{path}=whole" for path in self.left)])

    def cut(self, model: nn.Module, group: Communicator) -> CutModules:
        """Partition ``model`` in place; dropouts on a shard get this rank's own random stream. Collective."""
        result = self.way(model, group)
        for path in self.parts:
            own_randomness(model.get_submodule(path), group.rank)
        return result

    def __str__(self) -> str:
        """List the changes, with one entry for modules whose paths differ only in numbers."""
        paths_by_change: dict[tuple[str, str], list[str]] = {}
        for path, change in self.done.items():
            paths_by_change.setdefault((re.sub(r"\d+", "*", path), change), []).append(path or "the model")
        changes = [
            f"{paths[0]} {change}" if len(paths) == 1 else f"{path} {change} ({len(paths)} of them)"
            for (path, change), paths in paths_by_change.items()
        ]
        return "; ".join([*changes, *(f"left whole: {path}, as {why}" for path, why in self.left.items())])


def rehearsed(model: nn.Module, tensor: str | None, size: int, inputs: Any, *, checked: bool = False) -> Rehearsed:
    """Decide how to partition ``model`` among ``size`` ranks; the model is not changed.

    - ``tensor``: the plan's option (None: auto)
    - ``inputs``: a batch of one sample
    - ``checked``: also run all ranks' parts together and compare their output with the whole model's, which takes the
      memory of ``size`` models in float64 and two forward passes

    A layer that does not fit is left whole if ``auto`` has found it, and raises `BadInput` if the user has named it.
    """
    scheme = scheme_of(tensor)
    check_known(scheme)
    if scheme is not None:
        return rehearse_scheme(model, functools.partial(_by_scheme, scheme, inputs), size, inputs, text=str(scheme))
    text = (tensor or "auto").strip()
    automatic = text == "auto" or text.startswith("auto,")
    if not text or (tensor is not None and not tensor.strip()):
        raise BadInput("tensor='' is empty: use auto, rules such as 'up=column, down=row', or a scheme.")
    rules = (
        auto_rules(model, size, text.removeprefix("auto").lstrip(", "))
        if automatic
        else match_patterns(model, parse(text))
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
            partition_fn: Way = functools.partial(_by_rules, rules)
            result = Rehearsed(rules, *_try_cut(model, partition_fn, rules, size, inputs), partition_fn, left_whole)
            wrong = [] if not checked else _wrong_modules(model, rules, size, inputs)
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
                rules = without(rules, path)
        except _DoesNotFit as e:
            within = next((p for p in reversed(parents_and_self(e.path)) if without(rules, p) != rules), None)
            if not automatic or within is None:
                raise BadInput(
                    f"tensor={tensor or 'auto'}: the split model does not run: {e.path or type(model).__name__} raised "
                    f"{e.error}. {_advice(model, rules, e.path)}"
                ) from None
            left_whole[within] = f"its code relies on the full size of a layer ({e.error.partition(chr(10))[0]})"
            rules = without(rules, within)


def _wrong_modules(model: nn.Module, rules: Mapping[str, Rule], size: int, inputs: Any) -> list[str]:
    """Return the modules whose partitioning changes the model's output; [""] if no single one is the cause."""
    if _computes_the_same(model, rules, size, inputs):
        return []
    parents = dict.fromkeys(path.rpartition(".")[0] for path in rules)
    blamed = [
        parent
        for parent in parents
        if not _computes_the_same(
            model, {p: r for p, r in rules.items() if p == parent or p.rpartition(".")[0] == parent}, size, inputs
        )
    ]
    return blamed or [""]


def _computes_the_same(model: nn.Module, rules: Mapping[str, Rule], size: int, inputs: Any) -> bool:
    """Return whether all ranks' parts together give the whole model's output, without dropout."""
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
            cut_modules(part, rules, comm)
            with torch.no_grad():
                return part.eval()(args)

        outputs = SimulatedWorld(size).run(run)
    return all(_nearly_equal(expected, output, tolerance) for output in outputs)


def _nearly_equal(expected: Any, actual: Any, tolerance: float) -> bool:
    for a, b in zip(tensors_in(expected), tensors_in(actual), strict=True):
        if a.is_floating_point() and a.numel():
            scale = float(a.abs().max()) or 1.0
            if not float((a - b).abs().max()) <= tolerance * scale:
                return False
    return True


def _by_rules(rules: Mapping[str, Rule], model: nn.Module, group: Communicator) -> CutModules:
    return cut_modules(model, rules, group)


def _by_scheme(scheme: Call, inputs: Any, model: nn.Module, group: Communicator) -> CutModules:
    function = schemes.load(scheme.name)
    arguments = (model, group, inputs, *scheme.args)
    result = call("tensor scheme", scheme.name, function, arguments, scheme.kwargs)
    assert isinstance(result, CutModules)
    return result


def rehearse_scheme(
    model: nn.Module, partition_fn: Way, size: int, inputs: Any, *, text: str, alike: bool = True
) -> Rehearsed:
    """Dry-run ``partition_fn``, which partitions a whole network; a plan's ``tensor`` names it as ``text``.

    ``partition_fn`` itself rejects what it cannot partition. If the result fails, `BadInput` names the module.
    ``alike``: all ranks draw the same random numbers.
    """
    try:
        return Rehearsed({}, *_try_cut(model, partition_fn, {}, size, inputs, alike=alike), partition_fn)
    except _DoesNotFit as e:
        raise BadInput(
            f"tensor={text}: the split model does not run: {e.path or type(model).__name__} raised {e.error}. Split it "
            "by rules, e.g. tensor='first=column, second=row', or by auto."
        ) from None


def _advice(model: nn.Module, rules: Mapping[str, Rule], path: str) -> str:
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


class _DoesNotFit(Exception):
    def __init__(self, path: str, error: Exception) -> None:
        super().__init__(path)
        self.path = path
        self.error = f"{type(error).__name__}: {error}"


def _try_cut(
    model: nn.Module, partition_fn: Way, rules: Mapping[str, Rule], size: int, inputs: Any, *, alike: bool = True
) -> tuple[list[str], dict[str, str]]:
    """Return the dropouts that work on a shard and each module's change; raise `_DoesNotFit` if the model fails.

    Unless ``alike`` requires the same random numbers on all ranks, no dropout needs a stream of its own.
    """
    shapes, _, output = _run_forward(_copy_sharing_memory(model), inputs)
    states: list[Tensor] = []
    first_rank_changes: dict[str, str] = {}
    for rank in (0, size - 1):
        part = _copy_sharing_memory(model)
        changes = partition_fn(part, LoneRank(rank, size)).done
        first_rank_changes = changes if rank == 0 else first_rank_changes
        local_shapes, _, local_output = _run_forward(part, inputs)
        if local_output != output:
            raise _DoesNotFit("", ValueError(f"its output has shape {local_output}, and {output} when it is whole"))
        sharded_dropouts = [path for path, shape in shapes.items() if alike and local_shapes.get(path) != shape]
        sharded_dropouts += [
            path
            for path, rule in rules.items()
            if rule.kind == "heads" and _draws_random_numbers(part, path, sharded_dropouts, inputs)
        ]
        for path in sharded_dropouts:
            own_randomness(part.get_submodule(path), rank)
        states.append(_run_forward(part, inputs)[1])
    if alike and not torch.equal(*states):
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
        isinstance(m, DRAWS) and m.p > 0 and f"{path}.{n}" not in sharded_dropouts for n, m in module.named_modules()
    )
    if isinstance(module, CutAttention) or mixed:
        return False
    states: list[Tensor] = []
    record_state: Any = lambda *_: states.append(torch.get_rng_state())  # noqa: E731
    with module.register_forward_pre_hook(record_state), module.register_forward_hook(record_state):
        _run_forward(model, inputs)
    return len(states) > 1 and not torch.equal(states[0], states[1])


def _run_forward(model: nn.Module, inputs: Any) -> tuple[dict[str, tuple[int, ...]], Tensor, Any]:
    """Run a forward pass: the shapes of the dropouts' inputs, the random state afterwards, and the output's shape."""
    model.train()
    batch_norms(model).eval()
    shapes: dict[str, tuple[int, ...]] = {}
    calls: list[str] = []  # the modules whose forward is running

    def enter(path: str, module: nn.Module, args: tuple[Any, ...]) -> None:
        calls.append(path)
        if isinstance(module, DRAWS) and module.p > 0:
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
            raise _DoesNotFit(calls[-1] if calls else "", e) from e
        return shapes, torch.get_rng_state(), tree_map_only(Tensor, lambda x: tuple(x.shape), outputs)
