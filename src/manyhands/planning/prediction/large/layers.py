"""Traces a micro-batch through a meta model layer by layer: operators, collectives and allocations.

A layer lasts from the first call of its module to that of the next layer, so the loss belongs to the last one. The
model is partitioned by the code that partitions it for training, and runs on fake tensors with the CPU's kernels.
"""

import bisect
import contextlib
import dataclasses
import functools
import itertools
import weakref
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any

import torch
from torch import Tensor, nn

from manyhands._internal.probe import copy_model, map_state, probe
from manyhands._internal.tensor_trees import list_tensors
from manyhands._internal.torch_compat.autograd import newest_node_number, running_node_number
from manyhands._internal.torch_compat.modes import make_fake_mode
from manyhands._internal.torch_compat.trees import tree_map_only
from manyhands.communication.topology import Mesh
from manyhands.communication.transports import SIMULATED
from manyhands.communication.transports.common.events import CommOperation
from manyhands.errors import BadInput, ManyhandsError
from manyhands.parallel.interfaces import Block
from manyhands.parallel.partitions.cut import CutOptions
from manyhands.parallel.partitions.tensor.cut import TensorParallelCut
from manyhands.parallel.replica.passes import get_model_arguments
from manyhands.parallel.strategies.synchronous import Synchronous
from manyhands.planning.prediction.analytic.operations import (
    OperatorRecorder,
    TracedOperator,
    compute_total_loss,
    get_storage_key,
)
from manyhands.planning.prediction.memory.liveness import (
    AllocationTracker,
    compute_peak_B,
    compute_remaining_B,
    count_tree_B,
)
from manyhands.planning.simulation.mirror import MirrorCommunicator
from manyhands.tasks.data import Dataset
from manyhands.tasks.models import losses
from manyhands.training.partitioning import make_workload
from manyhands.training.task import Task, format_spec

_CACHES: weakref.WeakKeyDictionary[nn.Module, dict[object, Any]] = weakref.WeakKeyDictionary()
KEPT_LAYERS = 3
#: A module with more than this fraction of the parameters is divided into layers, if it has submodules.
MAX_LAYER_FRACTION = 1 / 32


@dataclass(eq=False)
class LayerPass:
    """A layer's forward or backward pass."""

    operators: list[TracedOperator] = field(default_factory=list)
    exchanges: Counter[CommOperation] = field(default_factory=Counter)  # within the tensor axis
    added_B: int = 0  # allocated minus freed
    peak_B: int = 0  # above the start


@dataclass(frozen=True)
class LayerTrace:
    """What a micro-batch costs in one layer of one rank. Repeated layers share their passes."""

    name: str
    forward: LayerPass
    backward: LayerPass
    parameters: tuple[str, ...] = ()  # tied ones appear in each layer that reads them
    inputs_B: int = 0
    gradients_B: int = 0  # of those inputs


@dataclass(frozen=True)
class TensorShard:
    """One position's part of a shortened model under tensor parallelism, and its tensors by the original's names."""

    short: ShortModel
    comm: MirrorCommunicator
    parameters: dict[str, nn.Parameter]
    blocks: dict[str, Block]


@dataclass(frozen=True)
class LayerTracer:
    """Partitions and traces a meta ``model`` for a tensor axis of ``size`` ranks; results are kept while it lives."""

    task: Task
    model: nn.Module
    train: Dataset
    size: int = 1
    rules: str | None = None

    def get_shard(self, position: int = 0) -> TensorShard:
        """Return the part of the model at a ``position`` of the tensor axis."""
        short = self._cache(("short", self.rules), self._choose_short_model)
        return self._cache(("shard", self.size, self.rules, position), lambda: self._partition(short, position))

    def trace(self, samples: int, precision: str) -> list[LayerTrace]:
        """Return the layers of the first position for ``samples`` samples; raise `BadInput` if they need values."""
        key = "trace", self.size, self.rules, samples, precision, str(self.task.loss)
        return self._cache(key, lambda: self._trace(self.get_shard(), samples, precision))

    def _cache[T](self, key: object, compute: Callable[[], T]) -> T:
        cache = _CACHES.setdefault(self.model, {})
        if key not in cache:
            cache[key] = compute()
        value: T = cache[key]
        return value

    def _choose_short_model(self) -> ShortModel:
        """Shorten the model, unless rules name single layers or it does not run without all of them."""
        if not any(c.isdigit() for c in self.rules or ""):
            short = shorten_model(self.model)
            with contextlib.suppress(BadInput):
                return self._check_forward(short)
        return self._check_forward(shorten_model(self.model, keep_all=True))

    def _check_forward(self, short: ShortModel) -> ShortModel:
        """Return ``short`` if a sample passes through it; otherwise raise `BadInput`."""
        arguments = get_model_arguments(*self.train.rows(torch.tensor([0])), self.task.loss)
        with (
            self._explain_errors(),
            make_fake_mode() as fake,
            probe(short.model, map_state(short.model, _make_empty_like)) as model,
        ):
            model(*tree_map_only(Tensor, fake.from_tensor, arguments))
        return short

    def _partition(self, short: ShortModel, position: int) -> TensorShard:
        comm = MirrorCommunicator(position, self.size, transport=SIMULATED, shares_memory=False, messages=True)
        comm.mesh = Mesh(tensor=self.size)
        blocks: Mapping[str, Block] = {}
        if self.size > 1:
            workload = make_workload(self.task, self.train)
            options = CutOptions(Synchronous(), comm.mesh, tensor=self.rules)
            fit = functools.partial(TensorParallelCut(options).fit, short.model, workload, [])
            rules = self._cache(("rules", self.size, self.rules), fit).get("tensor", self.rules)
            short = dataclasses.replace(short, model=copy_model(short.model))
            cut = TensorParallelCut(dataclasses.replace(options, tensor=rules))
            blocks = cut.partition_layers(short.model, workload, comm)
        parameters = {each: p for name, p in short.model.named_parameters() for each in short.expand_name(name)}
        expanded = {each: block for name, block in blocks.items() for each in short.expand_name(name)}
        return TensorShard(short, comm, parameters, expanded)

    def _trace(self, shard: TensorShard, samples: int, precision: str) -> list[LayerTrace]:
        batch = self.train.rows(torch.arange(samples) % len(self.train))
        with self._explain_errors():
            return _expand_layers(shard, _trace_layers(shard, batch, losses.build(self.task.loss), precision))

    @contextlib.contextmanager
    def _explain_errors(self) -> Iterator[None]:
        try:
            yield
        except ManyhandsError:
            raise
        except Exception as e:
            cause = str(e).strip().partition("\n")[0]
            raise BadInput(
                f"model {format_spec(self.task.model)} is too large to run here, and a step of it cannot be traced "
                f"without values ({type(e).__name__}: {cause}). Check that it takes this data; if its control flow "
                "depends on values, predict a smaller version of it."
            ) from e


def _expand_layers(shard: TensorShard, layers: list[LayerTrace]) -> list[LayerTrace]:
    """Return the original model's layers. Parameters that no operator reads go to their module's layer."""
    short = shard.short
    read = {name for layer in layers for name in layer.parameters}
    unread = {name: 0 for name, _ in short.model.named_parameters() if name not in read}
    for name in unread:
        unread[name] = next((k for k, layer in enumerate(layers) if name.startswith(f"{layer.name}.")), 0)
    expanded = []
    for k, layer in enumerate(layers):
        names = [short.expand_name(name) for name in (*layer.parameters, *(n for n in unread if unread[n] == k))]
        paths = short.expand_name(layer.name)
        for i, path in enumerate(paths):
            own = [each for copies in names for each in ([copies[i]] if len(copies) == len(paths) else copies)]
            expanded.append(dataclasses.replace(layer, name=path, parameters=tuple(own)))
    return expanded


def _trace_layers(shard: TensorShard, batch: Any, loss: Any, precision: str) -> list[LayerTrace]:
    model = shard.short.model
    with (
        make_fake_mode() as fake,
        probe((model, loss), state := map_state(model, _make_empty_like)) as (model, loss),
    ):
        model.train()
        inputs, target = tree_map_only(Tensor, fake.from_tensor, batch)
        for x in state.values():
            if x.requires_grad:
                x.grad = torch.zeros_like(x)  # as in training, gradients are added to existing ones
        gradients = [x.grad for x in state.values() if x.grad is not None]
        tracker = AllocationTracker(list_tensors((state, inputs, target, gradients)))
        recorder = _LayerCostRecorder(tracker, shard.comm)
        recorder.parameters = {get_storage_key(p): name for name, p in model.named_parameters()}
        for path in shard.short.layers:
            hook = functools.partial(recorder.enter_layer, path)
            model.get_submodule(path).register_forward_pre_hook(hook, prepend=True, with_kwargs=True)
        with torch.enable_grad(), tracker, recorder:
            with torch.autocast("cpu", torch.bfloat16, enabled=precision in ("bfloat16", "float16")):
                arguments = get_model_arguments(inputs, target, loss)
                total = compute_total_loss(model(*arguments), target, loss)
            recorder.finish_pass()
            recorder.phase = "backward"
            total.backward()
            recorder.finish_pass()
    return [
        dataclasses.replace(x, parameters=tuple(dict.fromkeys(n for op in x.forward.operators for n in op.parameters)))
        for x in recorder.layers
    ]


def _make_empty_like(x: Tensor) -> Tensor:
    return torch.empty_strided(x.shape, x.stride(), dtype=x.dtype).requires_grad_(x.requires_grad)


class _LayerCostRecorder(OperatorRecorder):  # type: ignore[no-untyped-call]
    """Divides the operators, allocations and exchanges of a step among layers."""

    def __init__(self, tracker: AllocationTracker, comm: MirrorCommunicator) -> None:
        super().__init__()
        self.layers = [LayerTrace("", LayerPass(), LayerPass())]
        self._tracker = tracker
        self._exchanges = comm.exchanges
        self._exchanges.clear()
        self._current = 0
        self._node_bounds: list[int] = []  # autograd's number of the last node before each layer but the first

    def enter_layer(self, path: str, module: nn.Module, args: Any, kwargs: Any) -> None:
        """Begin a new layer, unless its module was called before (a forward pre-hook)."""
        if self.phase != "forward" or any(layer.name == path for layer in self.layers):
            return
        if not self.layers[0].name:
            self.layers[0] = dataclasses.replace(self.layers[0], name=path)
            return
        self.finish_pass()
        inputs = list({id(x): x for x in list_tensors((args, kwargs))}.values())
        gradients_B = count_tree_B([x for x in inputs if x.requires_grad])
        self.layers.append(LayerTrace(path, LayerPass(), LayerPass(), (), count_tree_B(inputs), gradients_B))
        self._node_bounds.append(newest_node_number(default=-1))
        self._current += 1

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if func.namespace == "prim":  # fake tensors ask for their device at every turn
            return func(*args, **(kwargs or {}))
        if self.phase == "backward" and (number := running_node_number(default=-1)) >= 0:
            # Nodes that accumulate gradients have the highest number, and stay in the current layer.
            layer = bisect.bisect_left(self._node_bounds, number)
            if layer < self._current:
                self.finish_pass()
                self._current = layer
        return super().__torch_dispatch__(func, types, args, kwargs)

    def finish_pass(self) -> None:
        """Assign what was recorded since the last call to the current layer."""
        layer = self.layers[self._current]
        record = layer.forward if self.phase == "forward" else layer.backward
        events = self._tracker.pop_events()
        record.operators, self.operations = self.operations, []
        record.exchanges = Counter({op: n for op, n in self._exchanges.items() if op.purpose == "cut" and op.payload_B})
        record.added_B = compute_remaining_B(events)
        record.peak_B = compute_peak_B(events)
        self._exchanges.clear()


# -- repeats -----------------------------------------------------------------------------------------------------------
# Shortens a model for tracing: of each run of equal layers, three remain.
#
# The first and the last stand for themselves, since their neighbors differ; the middle one stands for all others.
# Layers are equal if they print alike and their parameters have the same shapes and are not shared.


@dataclass(frozen=True)
class ShortModel:
    """A copy of a model without most of its repeated layers."""

    model: nn.Module
    #: For each remaining layer of a run, the paths of the original's layers that it stands for.
    stands_for: dict[str, tuple[str, ...]]
    #: Paths of the modules that count as one layer each.
    layers: tuple[str, ...]

    def expand_name(self, name: str) -> list[str]:
        """Return the original's names of what is called ``name`` in the copy: a layer, or something inside one."""
        for path, originals in self.stands_for.items():
            if name == path or name.startswith(f"{path}."):
                return [original + name.removeprefix(path) for original in originals]
        return [name]


def shorten_model(model: nn.Module, *, keep_all: bool = False) -> ShortModel:
    """Copy ``model`` without its repeated layers; with ``keep_all``, only find its layers."""
    users = Counter(id(p) for _, p in model.named_parameters(remove_duplicate=False))
    runs = list(_find_runs(model, "", users))
    repeated = {path for run in runs for path in run}
    omitted = set() if keep_all else {path for run in runs for path in run[KEPT_LAYERS:]}
    limit = MAX_LAYER_FRACTION * _count_parameters(model)
    layers = tuple(path for path in _find_layers(model, "", repeated, limit) if path not in omitted)
    short = copy_model(model, {id(model.get_submodule(path)): nn.Identity() for path in omitted})
    for path in omitted:
        parent, _, name = path.rpartition(".")
        delattr(short.get_submodule(parent), name)
    stands_for: dict[str, tuple[str, ...]] = {}
    for run in () if keep_all else runs:
        stands_for |= {run[1]: tuple(run[1:-1]), run[2]: (run[-1],)}
    return ShortModel(short, stands_for, layers)


def _find_runs(module: nn.Module, path: str, users: Counter[int]) -> Iterator[list[str]]:
    """Yield the paths of each run of more than `KEPT_LAYERS` equal layers in a container."""

    def describe(child: tuple[str, nn.Module]) -> object:
        parameters = list(child[1].parameters())
        if not is_container or not parameters or any(users[id(p)] > 1 for p in parameters):
            return child[0]
        return repr(child[1]), [(p.shape, p.dtype, p.requires_grad) for p in parameters]

    is_container = isinstance(module, nn.ModuleList | nn.Sequential)
    for _, group in itertools.groupby(_list_children(module, path), key=describe):
        equal = list(group)
        if len(equal) > KEPT_LAYERS:
            yield [below for below, _ in equal]
        else:
            for below, child in equal:
                yield from _find_runs(child, below, users)


def _find_layers(module: nn.Module, path: str, repeated: set[str], limit: float) -> Iterator[str]:
    for below, child in _list_children(module, path):
        is_large = _count_parameters(child) > limit and any(map(_count_parameters, child.children()))
        has_run = any(name.startswith(f"{below}.") for name in repeated)
        if below not in repeated and (is_large or has_run or isinstance(child, nn.ModuleList | nn.ModuleDict)):
            yield from _find_layers(child, below, repeated, limit)
        elif _count_parameters(child):
            yield below


def _list_children(module: nn.Module, path: str) -> list[tuple[str, nn.Module]]:
    return [(f"{path}.{name}".lstrip("."), child) for name, child in module.named_children()]


def _count_parameters(module: nn.Module) -> int:
    return sum(p.numel() for p in module.parameters())
