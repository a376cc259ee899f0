"""Measure the algorithms of a model's layers, and choose those with the least total time within a workspace.

The limit is on the sum of all layers' workspaces, so it also holds when each keeps its own until backward. Torch's
algorithm counts with the memory that it is seen to take.
"""

import functools
import hashlib
import itertools
import logging
import math
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor, nn

from manyhands._internal import timing
from manyhands._internal.cache import Cache
from manyhands._internal.host.cpus import get_l2_cache_B, get_processor_name
from manyhands._internal.number_checks import is_int_at_least, is_positive
from manyhands._internal.quantity import parse_quantity
from manyhands._internal.records import JsonRecord
from manyhands._internal.registry import Reference
from manyhands._internal.tensor_trees import list_tensors
from manyhands._internal.torch_compat.compiler import is_compiled_wrapper
from manyhands._internal.torch_compat.contexts import is_profiling, record_allocations_B
from manyhands._internal.torch_compat.trees import tree_leaves
from manyhands.engine.kernels.bindings import library
from manyhands.engine.operators.common.class_swap import check_model
from manyhands.engine.operators.common.layer_calls import LayerCall, record_layer_calls
from manyhands.engine.operators.operator import TORCH
from manyhands.errors import BadInput
from manyhands.version import VERSION

log = logging.getLogger(__name__)

#: By how much an algorithm must be faster than torch's; less may be noise.
MIN_SPEEDUP = 0.03
#: A choice that takes this many times as long as under an earlier version is reported. Shared hosts vary by a tenth.
REGRESSION_FACTOR = 1.2
#: The most rounds in which an algorithm is timed.
MAX_ROUNDS = 9
#: An algorithm that needs more is not tried: it could exhaust the memory, and it is far from any cache.
MAX_WORKSPACE_B = 2e9


@dataclass(frozen=True)
class TunedLayer:
    """A layer's algorithms with their costs in one pass through the model, and the chosen one."""

    name: str
    kind: str
    #: The shape of the input in its first call.
    shape: tuple[int, ...]
    costs: Mapping[str, AlgorithmCost]
    algorithm: str
    is_approximate: bool
    #: Bytes between the second-level cache and memory in forward: the lower bound, and the chosen algorithm's.
    least_traffic_B: float | None
    traffic_B: float | None


@dataclass(frozen=True)
class TuningResult(JsonRecord):
    """The algorithms chosen for a model's layers. Its times cover these layers only."""

    _json_keys = ("algorithms", "chosen", "by_torch", ...)

    layers: Sequence[TunedLayer]
    backward: bool
    threads: int
    limit_B: int | None
    versions: str
    #: Whether some costs are from an earlier measurement.
    from_cache: bool
    notes: Sequence[str]

    @property
    def algorithms(self) -> dict[str, str]:
        """The chosen algorithm by layer name, in the form that `replace` accepts."""
        return {layer.name: layer.algorithm for layer in self.layers}

    @property
    def chosen(self) -> AlgorithmCost:
        """The cost of all layers with the chosen algorithms."""
        return _sum_costs([layer.costs[layer.algorithm] for layer in self.layers])

    @property
    def by_torch(self) -> AlgorithmCost:
        """The cost of all layers with torch's algorithms."""
        return _sum_costs([layer.costs[TORCH] for layer in self.layers])


class TooLittleWorkspace(BadInput):
    """No choice of layer algorithms fits the workspace limit."""


def tune(
    model: nn.Module,
    *inputs: Any,
    workspace: str | int | None = None,
    fresh: bool = False,
    progress: Callable[[str], None] | None = None,
) -> TuningResult:
    """Measure each layer's algorithms and choose the fastest within a workspace; compare with the bound on traffic.

    A copy of ``model`` is called once with ``inputs``. In training mode, backward is measured too. Costs are
    kept for this machine and these versions; ``fresh`` measures again.
    """
    limit_B = parse_workspace_limit(workspace)
    tuning = LayerMeasurements(model, inputs, fresh=fresh, progress=progress).choose(limit_B)
    for note in tuning.notes:
        log.warning("%s", note)
    return tuning


vars(tune)["paper"] = Reference(
    "J. Demmel, G. Dinh", "Communication-Optimal Convolutional Neural Nets", 2018, "arXiv:1802.06905", "IV"
)


def parse_workspace_limit(workspace: str | int | None) -> int | None:
    """Parse a workspace limit to bytes; None means no limit."""
    return None if workspace is None else round(parse_quantity("workspace", workspace, "64MB"))


class LayerMeasurements:
    """The measured time and workspace of every algorithm for each layer that ``model`` calls on ``inputs``."""

    def __init__(
        self, model: nn.Module, inputs: Sequence[Any], *, fresh: bool, progress: Callable[[str], None] | None = None
    ) -> None:
        _check_tunable(model, inputs)
        self.calls = record_layer_calls(model, inputs)
        self._from_cache = False
        self._notes: list[str] = []
        self._history: dict[str, dict[str, dict[str, AlgorithmCost]]] = {}  # by call, version and algorithm
        distinct = {call.key: call for calls in self.calls.values() for call in calls}
        for number, (key, call) in enumerate(distinct.items(), 1):
            history = self._history[key] = load(key)
            cached = history.get(format_versions())
            if cached and not fresh and set(cached) <= {TORCH, *call.operator.algorithms}:
                self._from_cache = True
                continue
            if progress is not None:
                progress(f"measuring layer {number} of {len(distinct)}")
            try:
                history[format_versions()] = measure(call)
                store(key, history[format_versions()])
            except BadInput as e:  # such as a memory budget that only some algorithms can keep
                self._notes.append(f"{call.operator} is left as it is, since not all algorithms can compute it ({e})")
                self.calls = {name: calls for name, calls in self.calls.items() if call not in calls}
                del self._history[key]

    def choose(self, limit_B: int | None, approximate: Collection[str] = ()) -> TuningResult:
        """Choose the fastest algorithms within a workspace limit; only layers in ``approximate`` may lose precision."""
        costs = self._collect_costs(format_versions(), approximate)
        layers = [
            _make_tuned_layer(name, self.calls[name], layer_costs, algorithm)
            for name, layer_costs, algorithm in zip(self.calls, costs, _choose_fastest(costs, limit_B), strict=True)
        ]
        notes = self._notes + self._find_regression(layers, limit_B, approximate)
        if library.explain_missing():
            notes.append(f"most algorithms are missing, since there is no native library: {library.explain_missing()}")
        backward = any(call.backward for calls in self.calls.values() for call in calls)
        return TuningResult(
            layers, backward, torch.get_num_threads(), limit_B, format_versions(), self._from_cache, notes
        )

    def _collect_costs(self, version: str, approximate: Collection[str]) -> list[dict[str, AlgorithmCost]]:
        """Return, for each layer, the total cost of every algorithm that it may use in all its calls."""
        layers = []
        for name, calls in self.calls.items():
            tables = [self._history[call.key][version] for call in calls]
            forbidden = () if name in approximate else calls[0].operator.approximate
            usable = [a for a in tables[0] if a not in forbidden and all(a in table for table in tables)]
            layers.append({a: _sum_costs([table[a] for table in tables]) for a in usable})
        return layers

    def _find_regression(
        self, layers: Sequence[TunedLayer], limit_B: int | None, approximate: Collection[str]
    ) -> list[str]:
        """Return a warning if the chosen algorithms are slower than under the last other software version measured."""
        histories = list(self._history.values())
        others = [v for first in histories[:1] for v in first if all(v in history for history in histories)]
        others = [version for version in others if version != format_versions()]
        if not others:
            return []
        costs = self._collect_costs(others[-1], approximate)
        try:
            algorithms = _choose_fastest(costs, limit_B)
        except TooLittleWorkspace:
            return []
        before_s = [layer_costs[name].seconds for layer_costs, name in zip(costs, algorithms, strict=True)]
        now_s = [layer.costs[layer.algorithm].seconds for layer in layers]
        if sum(now_s) < REGRESSION_FACTOR * sum(before_s):
            return []
        worst = max(range(len(layers)), key=lambda i: now_s[i] - before_s[i])
        return [
            f"the chosen algorithms take {sum(now_s) / sum(before_s):.2f} times as long as with {others[-1]}. Layer "
            f"{layers[worst].name!r} lost most: {layers[worst].algorithm} takes {1e3 * now_s[worst]:.3g} ms, and "
            f"{algorithms[worst]} took {1e3 * before_s[worst]:.3g} ms. If the machine was busy, measure again with "
            "fresh=True (--fresh)"
        ]


def _check_tunable(model: nn.Module, inputs: Sequence[Any]) -> None:
    check_model(model)
    if not any(isinstance(x, Tensor) for x in tree_leaves(inputs)):
        raise BadInput(
            "the inputs hold no tensor, and algorithms are measured on a batch. Give the model's arguments by position "
            "and options by name: (model, x, workspace='64MB')."
        )
    if any(is_compiled_wrapper(module) for module in model.modules()):
        raise BadInput("the model is wrapped by torch.compile, which computes all layers itself. Give the plain model.")
    if is_profiling():
        raise BadInput("algorithms cannot be measured inside torch's profiler. Choose them before it starts.")
    for tensor in (*model.parameters(), *model.buffers()):
        if nn.parameter.is_lazy(tensor):
            raise BadInput("the model has lazy modules, whose sizes are not known yet. Call it once first.")
        if not tensor.is_cpu:
            raise BadInput(f"the model is on {tensor.device}; algorithms are measured on the CPU. Use model.cpu().")
    if torch.is_autocast_enabled("cpu"):
        raise BadInput("algorithms cannot be measured under autocast, where torch computes all layers. Leave it first.")


def _choose_fastest(layers: Sequence[Mapping[str, AlgorithmCost]], limit_B: int | None) -> list[str]:
    least_B = compute_min_workspace_B(layers)
    if limit_B is not None and limit_B < least_B:
        raise TooLittleWorkspace(
            f"a workspace of {limit_B / 1e6:g} MB is too small: it must hold the workspaces of all layers. Give at "
            f"least {math.ceil(least_B / 1e3)}kB, or take a smaller batch."
        )
    favored = [
        {**costs, TORCH: costs[TORCH]._replace(seconds=costs[TORCH].seconds / (1 + MIN_SPEEDUP))} for costs in layers
    ]
    return solve(favored, math.inf if limit_B is None else limit_B)


def _sum_costs(costs: Sequence[AlgorithmCost]) -> AlgorithmCost:
    return AlgorithmCost(sum(cost.seconds for cost in costs), sum(cost.workspace_B for cost in costs))


def _make_tuned_layer(
    name: str, calls: Sequence[LayerCall], costs: Mapping[str, AlgorithmCost], algorithm: str
) -> TunedLayer:
    operator = calls[0].operator
    shape = next(tuple(x.shape) for x in list_tensors(calls[0].inputs))
    traffic = [call.operator.traffic_B(algorithm, get_l2_cache_B(), *call.inputs) or (None, None) for call in calls]
    least_B, moved_B = (None if None in column else sum(column) for column in zip(*traffic, strict=True))
    return TunedLayer(
        name, type(operator).__name__, shape, costs, algorithm, algorithm in operator.approximate, least_B, moved_B
    )


def measure(call: LayerCall) -> dict[str, AlgorithmCost]:
    """Measure time and workspace of torch's algorithm and of each manyhands algorithm that supports the layer call.

    An exact algorithm that does not reproduce torch's results is left out.
    """
    with torch.random.fork_rng(devices=[]):
        workspaces = {
            TORCH: max(measure_temporary_B(functools.partial(call.run, TORCH, backward=b)) for b in (False, True))
        }
        for name, workspace_B in call.workspaces().items():
            if workspace_B > MAX_WORKSPACE_B:
                continue
            if name in call.operator.approximate or call.matches_torch(name):
                workspaces[name] = workspace_B
            else:
                log.warning("%s is not used for %s: its results differ from torch's", name, call.operator)
        candidates = {name: functools.partial(call.run, name) for name in workspaces}
        seconds = timing.time_candidates(candidates, rounds=MAX_ROUNDS, optional=call.operator.approximate)
    return {name: AlgorithmCost(seconds[name], workspaces[name]) for name in workspaces}


def measure_temporary_B(work: Callable[[], object]) -> int:
    """Measure the peak memory that ``work`` holds from torch's allocator, beyond that of its results."""
    held_B = [0, *itertools.accumulate(record_allocations_B(work))]
    return max(held_B) - held_B[-1]


# -- knapsack ----------------------------------------------------------------------------------------------------------
# Choose an algorithm for each layer: the least total time whose workspaces fit a limit together.
#
#     minimize Σ seconds[layer, a(layer)]    subject to    Σ workspace[layer, a(layer)] ≤ limit
#
# This is the multiple-choice knapsack problem. It is solved exactly, layer by layer, keeping only the partial choices
# that no other one beats in both time and workspace.


class AlgorithmCost(NamedTuple):
    """The time and workspace of an algorithm."""

    seconds: float
    workspace_B: int


def compute_min_workspace_B(layers: Sequence[Mapping[str, AlgorithmCost]]) -> int:
    """Return the smallest total workspace that any choice of one algorithm per layer needs."""
    return sum(min(cost.workspace_B for cost in layer.values()) for layer in layers)


def solve(layers: Sequence[Mapping[str, AlgorithmCost]], limit_B: float = math.inf) -> list[str]:
    """Choose an algorithm for each layer. ``limit_B`` must be at least `compute_min_workspace_B`."""
    fastest = [min(layer, key=layer.__getitem__) for layer in layers]
    if sum(layer[name].workspace_B for layer, name in zip(layers, fastest, strict=True)) <= limit_B:
        return fastest
    totals = np.zeros((1, 2))
    survivors = []
    for layer in layers:
        totals = (totals[:, None] + np.array(list(layer.values()))).reshape(-1, 2)
        order = np.lexsort(totals.T)  # by workspace, then by time
        seconds, workspace_B = totals[order].T
        best_before = np.minimum.accumulate(np.concatenate(([math.inf], seconds[:-1])))
        survivors.append(order[(seconds < best_before) & (workspace_B <= limit_B)])
        totals = totals[survivors[-1]]
    index = len(totals) - 1
    names = []
    for layer, indices in zip(reversed(layers), reversed(survivors), strict=True):
        index, algorithm = divmod(int(indices[index]), len(layer))
        names.append(list(layer)[algorithm])
    return names[::-1]


#: The costs of a call's algorithms, by `format_versions`.
CostHistory = dict[str, dict[str, AlgorithmCost]]


# -- cache -------------------------------------------------------------------------------------------------------------
# Keep the measured costs of a layer's call in the user's cache, so that the same choice is made next time.
#
# There is one JSON file for each machine and call. It maps versions to their costs, the newest last:
#
#     {"torch 2.13.0, manyhands 0.1.0 (avx2 1f3a9c2e)": {"torch": [seconds, workspace_B], "direct": […]}}


@functools.cache
def format_versions() -> str:
    """Return the versions of torch and manyhands, and a hash of the native library."""
    native = library.load()
    build = "no native library"
    if native is not None:
        build = f"{library.get_instruction_set()} {hashlib.sha256(Path(native._name).read_bytes()).hexdigest()[:8]}"
    return f"torch {torch.__version__}, manyhands {VERSION} ({build})"


def load(key: str) -> CostHistory:
    """Return a layer call's cached algorithm costs on this machine, by software version, the newest last."""
    return _CACHE.load(_add_machine(key)) or {}


def store(key: str, costs: Mapping[str, AlgorithmCost]) -> None:
    """Cache a layer call's algorithm costs under the current versions of torch and manyhands."""
    others = {version: earlier for version, earlier in load(key).items() if version != format_versions()}
    _CACHE.store(_add_machine(key), {**others, format_versions(): dict(costs)})


def _add_machine(key: str) -> str:
    # Virtual machines give one name to several generations of a processor.
    machine = get_processor_name(), get_l2_cache_B(), torch.backends.cpu.get_cpu_capability()
    return repr((machine, key))


def _decode(table: Any) -> CostHistory:
    history = {
        version: {name: AlgorithmCost(*cost) for name, cost in costs.items()} for version, costs in table.items()
    }
    return {version: costs for version, costs in history.items() if _is_valid(costs)}


def _is_valid(costs: Mapping[str, AlgorithmCost]) -> bool:
    return TORCH in costs and all(is_positive(c.seconds) and is_int_at_least(c.workspace_B, 0) for c in costs.values())


_CACHE = Cache[CostHistory]("operators", encode=dict, decode=_decode)
