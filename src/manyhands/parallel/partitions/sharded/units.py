"""Finds which parameters are gathered together, and when, by recording a forward pass of one sample.

A *unit* is some consecutive modules of the forward pass with the parameters that are used only inside them. Only one
unit at a time has to be gathered. Some parameters are kept through the whole step instead:

- parameters that several units use (tied embeddings)
- parameters of modules that are called more than once
- parameters of a module that contains units

Watching the use of parameters, instead of reading the tree of modules, also finds a weight that another module reads
directly, such as an embedding used as the output layer, or the projection in torch's attention.

Modules that one activation checkpoint recomputes share a unit, since backward runs through them in both directions.

Frozen parameters, such as the base of LoRA, join a unit only if they are used by linear layers and convolutions alone.
Others stay whole, since the forward pass may write to them, and a write to a gathered copy would be lost.
"""

import functools
import itertools
import threading
from collections.abc import Container, Iterator, Sequence
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional as F
from torch.overrides import TorchFunctionMode

from manyhands._internal.probe import probe
from manyhands._internal.torch_compat.autograd import newest_node_number
from manyhands._internal.torch_compat.contexts import saved_tensors_hooks
from manyhands._internal.torch_compat.trees import tree_leaves, tree_map
from manyhands.communication.counting import compute_reference_bytes
from manyhands.errors import BadInput
from manyhands.parallel.interfaces import BUCKET_B
from manyhands.parallel.partitions.common.inspection import allow_meta_parameters, find_batch_norms

#: A unit is at most the model's size divided by this, so that little is gathered beside the shards; but it may
#: always have the size of a bucket, because smaller exchanges take as long.
UNIT_SIZE_DIVISOR = 32
#: Larger units would take memory without saving time.
MAX_UNIT_B = 2**28

#: The functions that a frozen parameter may be passed to if it is sharded.
_LAYER_FUNCTIONS = (F.linear, torch.addmm, F.conv1d, F.conv2d, F.conv3d)
#: Methods that return no tensor, but read or write a tensor's values.
_OTHER_USES = frozenset(("__set__", "__setitem__", "__array__", "numpy", "data_ptr", "item", "tolist"))
_SET_DATA = Tensor.data.__set__  # type: ignore[attr-defined]

_RECORDING_LOCK = threading.Lock()  # workers may be threads, and recording restores the random state that they share


@dataclass(frozen=True)
class ShardUnit:
    """Consecutive modules (by path) whose sharded parameters (by name) are gathered together when one is entered."""

    modules: tuple[str, ...]
    parameters: tuple[str, ...]


@dataclass(frozen=True)
class ShardUnits:
    """A model's groups of modules that are gathered together, in forward order, and the parameters that stay gathered
    for the whole step.
    """

    units: tuple[ShardUnit, ...]
    kept: tuple[str, ...]

    def __str__(self) -> str:
        count = len(self.units)
        throughout = f", {len(self.kept)} parameters kept throughout a step" if self.kept else ""
        return f"{count} unit{'' if count == 1 else 's'} gathered in turn{throughout}"


def compute_step_traffic_B(
    stage: int, units_B: Sequence[int], kept_B: Sequence[int], size: int, passes: int = 1, frozen_B: Sequence[int] = ()
) -> int:
    """Return the bytes that a rank sends per step in ZeRO stage 2 or 3, given the sizes of the parameter groups that
    are gathered together and the number of micro-batches (``passes``). Frozen groups are only gathered.

    >>> compute_step_traffic_B(3, [300, 600], [], 3) == 3 * 2 * 900 // 3
    True
    """
    gathers = 1 if stage == 2 else 2 * passes
    gathered = [compute_reference_bytes("all_gather", n, size) for n in (*units_B, *frozen_B)]
    scattered = [compute_reference_bytes("reduce_scatter", n, size) for n in units_B]
    kept = sum(
        compute_reference_bytes("all_gather", n, size) + compute_reference_bytes("reduce_scatter", n, size)
        for n in kept_B
    )
    return gathers * sum(gathered) + passes * sum(scattered) + kept


def find_shard_units(
    model: nn.Module, args: Sequence[Any], *, evaluated: bool = True, unit_B: int = BUCKET_B, frozen: bool = False
) -> ShardUnits:
    """Group a model's modules into units whose parameters are gathered together, by recording a forward pass on a batch
    of one sample; the model is not changed.

    - ``evaluated``: evaluation makes the same call, in which modules may run in another order
    - ``unit_B``: a size that a unit may always have
    - ``frozen``: units also contain frozen parameters

    Parameters may be on the meta device.
    """
    with _RECORDING_LOCK:
        records = [_record_forward(model, args, training) for training in (True, *([False] if evaluated else []))]
    trained = [name for name, p in model.named_parameters() if p.requires_grad]
    read_only = {name for s in records for name in s.within}.difference(*(s.used_otherwise for s in records))
    size = {name: p.nbytes for name, p in model.named_parameters() if p.requires_grad or (frozen and name in read_only)}
    called_once = {
        path for path in dict(model.named_modules()) if all(len(s.entered.get(path, ())) == 1 for s in records)
    }
    within = {
        name: functools.reduce(frozenset.__and__, (s.within[name] for s in records if name in s.within)) & called_once
        for name in size
        if any(name in s.within for s in records)
    }
    limit = max(unit_B, min(sum(size.values()) // UNIT_SIZE_DIVISOR, MAX_UNIT_B))
    checkpoints = records[0].checkpoints
    largest = sorted(
        _find_largest_modules(model, "", list(within), within, called_once, size, limit, checkpoints),
        key=lambda u: records[0].entered[u[0]],
    )
    joined: list[tuple[list[str], list[str]]] = []
    ends = [0] * len(records)
    for path, names in largest:
        if any(s.entered[path][0] < end for s, end in zip(records, ends, strict=True)):
            continue  # it lies inside another unit, or comes in another order in evaluation
        ends = [s.left[path] for s in records]
        is_inseparable = joined and path in checkpoints and checkpoints[path] == checkpoints.get(joined[-1][0][-1])
        if is_inseparable or (joined and sum(size[n] for n in [*joined[-1][1], *names]) <= limit):
            joined[-1][0].append(path)
            joined[-1][1].extend(names)
        else:
            joined.append(([path], list(names)))
    placed = {name for _, names in joined for name in names}
    units = tuple(ShardUnit(tuple(paths), tuple(names)) for paths, names in joined)
    return ShardUnits(units, tuple(name for name in trained if name not in placed))


def _find_largest_modules(
    model: nn.Module,
    path: str,
    names: list[str],
    within: dict[str, frozenset[str]],
    called_once: set[str],
    size: dict[str, int],
    limit: int,
    whole: Container[str],
) -> Iterator[tuple[str, list[str]]]:
    """Yield the largest submodules whose parameters fit the size limit, each with the parameters used only in it.

    A module that cannot be divided further, or is in ``whole``, is returned whatever its size.
    """
    inner = {
        below: [n for n in names if below in within[n]] for below in _iter_called_children(model, path, called_once)
    }
    inner = {below: inner_names for below, inner_names in inner.items() if inner_names}
    if path in called_once and (not inner or path in whole or sum(size[n] for n in names) <= limit):
        yield path, names
        return
    for below, inner_names in inner.items():
        yield from _find_largest_modules(model, below, inner_names, within, called_once, size, limit, whole)


def _iter_called_children(model: nn.Module, path: str, called_once: set[str]) -> Iterator[str]:
    """Yield the paths of a module's nearest descendants that are called exactly once, looking inside the others (such
    as an `nn.ModuleList`).
    """
    for name, _ in model.get_submodule(path).named_children():
        below = f"{path}.{name}".lstrip(".")
        if below in called_once:
            yield below
        else:
            yield from _iter_called_children(model, below, called_once)


# -- recording ---------------------------------------------------------------------------------------------------------


class _ForwardRecord(TorchFunctionMode):
    """When each module was entered and left, and for each parameter the modules that contain all of its uses.

    A use is a call of a torch function that returns a tensor, or of one of `_OTHER_USES`. Other functions, such as
    ``size``, do not read values. Raises `BadInput` if a trained parameter is given other memory, which its shard would
    lose.
    """

    def __init__(self, model: nn.Module, *, training: bool) -> None:
        super().__init__()
        self.entered: dict[str, list[int]] = {}
        self.left: dict[str, int] = {}
        self.within: dict[str, frozenset[str]] = {}
        self.used_otherwise: set[str] = set()  # parameters passed to anything but `_LAYER_FUNCTIONS`
        #: For each module that ran within an activation checkpoint, a value that identifies the checkpoint.
        self.checkpoints: dict[str, object] = {}
        self._names = {id(p): name for name, p in model.named_parameters()}
        self._training = training
        self._inside: list[str] = []
        self._clock = itertools.count(1)
        self._outer_hooks = saved_tensors_hooks()
        for path, module in model.named_modules():
            module.register_forward_pre_hook(lambda *_, path=path: self._enter(path))
            module.register_forward_hook(lambda *_, path=path: self._leave(path))

    def _enter(self, path: str) -> None:
        self.entered.setdefault(path, []).append(next(self._clock))
        self._inside.append(path)
        if (hooks := saved_tensors_hooks()) != self._outer_hooks:
            self.checkpoints[path] = hooks
        elif self._training and not torch.is_grad_enabled():  # as in a reentrant checkpoint, which is one autograd node
            self.checkpoints[path] = newest_node_number(0)

    def _leave(self, path: str) -> None:
        self.left[path] = next(self._clock)
        self._inside.pop()

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        is_trained = func == _SET_DATA and id(args[0]) in self._names and args[0].requires_grad
        if is_trained and args[0].untyped_storage() is not args[1].untyped_storage():
            raise BadInput(
                f"shard=2 or 3: the forward pass assigns to {self._names[id(args[0])]}.data, but each worker keeps "
                "only a slice of that parameter, so the new values would be lost. Use shard=1 for such a model."
            )
        result = func(*args, **(kwargs or {}))
        if getattr(func, "__name__", "") in _OTHER_USES or any(isinstance(x, Tensor) for x in tree_leaves(result)):
            for x in tree_leaves([args, kwargs]):
                if (name := self._names.get(id(x))) is not None:
                    self.within[name] = self.within.get(name, frozenset(self._inside)) & frozenset(self._inside)
                    if func not in _LAYER_FUNCTIONS:
                        self.used_otherwise.add(name)
        return result


def _record_forward(model: nn.Module, args: Sequence[Any], training: bool) -> _ForwardRecord:
    with probe(model) as copied:
        copied.train(training)
        find_batch_norms(copied).eval()
        record = _ForwardRecord(copied, training=training)
        device = next((p.device for p in model.parameters() if not p.is_meta), None)
        inputs = tree_map(lambda x: x.to(device) if isinstance(x, Tensor) else x, tuple(args))
        with torch.set_grad_enabled(training), allow_meta_parameters(copied):
            torch.default_generator.manual_seed(0)
            with record:
                copied(*inputs)
    return record
