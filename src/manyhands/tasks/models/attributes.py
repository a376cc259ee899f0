"""Read and write what a model holds outside its ``state_dict``: non-persistent buffers and plain attributes.

Tensors, arrays, numbers, text and containers of them are packed as plain data, also inside dataclasses and objects of
the user's own classes. Of any other object only the type is seen, since rebuilding it would take pickle.
"""

import dataclasses
import enum
import functools
import hashlib
import inspect
import json
import sys
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Container, Iterator, Mapping
from pathlib import PurePath
from types import SimpleNamespace
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor, nn

from manyhands._internal.torch_compat.modules import own_buffers

#: What only mirrors the mode: transformers notes for which one it has chosen its kernels.
MODE_ATTRIBUTES = frozenset({"training", "_kernels_mode"})
#: torch's own bookkeeping, and the methods that engines replace.
_IGNORED = frozenset({*MODE_ATTRIBUTES, "forward", *(name for name in dir(nn.Module()) if name.startswith("_"))})
_SCALARS = (type(None), bool, int, float, str)
_CONTAINERS: dict[str, Any] = {
    kind.__name__: kind
    for kind in (list, tuple, torch.Size, set, frozenset, deque, dict, OrderedDict, Counter, defaultdict)
}
#: Deeper values are opaque, which also ends cycles.
_MAX_DEPTH = 8


class AttributePath(NamedTuple):
    """The place of a value in a model."""

    module: str
    is_buffer: bool
    steps: tuple[str | int, ...]  # the attribute's name, then fields, keys and indices

    def __str__(self) -> str:
        return ".".join(map(str, (self.module, *self.steps))).removeprefix(".")


class Attribute(NamedTuple):
    """A value in a model."""

    value: Any
    packed: list[Any] | None  # None if it is opaque; may share the value's memory
    digest: str


class _OpaqueError(Exception):
    """A value cannot be packed."""


def read_attributes(modules: Mapping[str, nn.Module], stored: Container[str]) -> dict[AttributePath, Attribute]:
    """Return the attributes of named ``modules``, and their buffers that are not among the ``stored`` names."""
    found: dict[AttributePath, Attribute] = {}
    visited: set[int] = set()
    for name, module in modules.items():
        for is_buffer, table in ((False, vars(module)), (True, own_buffers(module))):
            for key, value in list(table.items()):
                path = AttributePath(name, is_buffer, (key,))
                if key not in _IGNORED and not (is_buffer and str(path) in stored):
                    found.update(_walk(path, value, visited))
    return found


def _walk(path: AttributePath, value: Any, visited: set[int]) -> Iterator[tuple[AttributePath, Attribute]]:
    attribute = describe_value(value)
    yield path, attribute
    if attribute.packed is None and id(value) not in visited and len(path.steps) < _MAX_DEPTH:
        visited.add(id(value))
        members = _get_members(value)
        for key, member in list(members.items() if isinstance(members, dict) else enumerate(members or ())):
            if type(key) in (str, int):
                yield from _walk(path._replace(steps=(*path.steps, key)), member, visited)


def _get_members(value: Any) -> Any:
    """Return the live dict or sequence of a value's members; None if they are no state of the model."""
    if isinstance(value, dict | list | tuple):
        return value
    if isinstance(value, nn.Module | Tensor | enum.Enum | type) or type(value).__module__.startswith("manyhands."):
        return None
    is_record = dataclasses.is_dataclass(value) or isinstance(value, SimpleNamespace)
    return getattr(value, "__dict__", None) if is_record or _is_user_module(type(value).__module__) else None


@functools.cache
def _is_user_module(name: str) -> bool:
    """Return whether a module is no library, whose objects may hold the handles of one process."""
    folders = PurePath(getattr(sys.modules.get(name), "__file__", None) or "").parts
    return not (name.partition(".")[0] in sys.stdlib_module_names or {"site-packages", "dist-packages"} & {*folders})


def find_holder(module: nn.Module, path: AttributePath) -> Any:
    """Return the live dict or sequence that the last step of ``path`` indexes; raise LookupError if there is none."""
    holder: Any = own_buffers(module) if path.is_buffer else vars(module)
    for step in path.steps[:-1]:
        if (holder := _get_members(holder[step])) is None:
            raise LookupError(step)
    return holder


def describe_value(value: Any) -> Attribute:
    """Pack a value if possible, with a digest that is equal for equal values in any process."""
    try:
        packed = _pack(value, _MAX_DEPTH)
    except _OpaqueError:
        if isinstance(value, enum.Enum):
            return Attribute(value, None, str(value))
        return Attribute(value, None, getattr(value if inspect.isroutine(value) else type(value), "__name__", ""))
    text = json.dumps(packed, default=lambda raw: hashlib.sha256(raw.numpy()).hexdigest())
    return Attribute(value, packed, hashlib.sha256(text.encode()).hexdigest()[:16])


def _pack(value: Any, depth: int) -> list[Any]:
    """Return a value's kind and contents. Tensors become bytes, which messages and files take for any dtype."""
    kind = type(value)
    if kind in _SCALARS:
        return ["scalar", value]
    if kind is torch.dtype:
        return ["dtype", str(value).removeprefix("torch.")]
    if kind is torch.device:
        return ["device", value.type == "cpu"]
    if kind is Tensor and value.is_sparse:
        value = value.detach().coalesce()
        return ["sparse", _pack(value.indices(), 0), _pack(value.values(), 0), list(value.shape)]
    if kind is Tensor and _has_dense_values(value):
        flat = value.detach().cpu().resolve_conj().resolve_neg().contiguous().as_strided((value.numel(),), (1,))
        return ["tensor", flat.view(torch.uint8), _pack(value.dtype, 0), list(value.shape), _pack(value.device, 0)]
    if (kind is np.ndarray or isinstance(value, np.generic)) and value.dtype.kind in "biufcSU":
        raw = torch.from_numpy(np.frombuffer(bytearray(value.tobytes()), np.uint8))
        return ["array", raw, value.dtype.str, list(value.shape), kind is np.ndarray]
    if _CONTAINERS.get(kind.__name__) is not kind or depth <= 0:
        raise _OpaqueError
    if isinstance(value, dict):
        return [kind.__name__, [_pack(item, depth) for item in value.items()], None]
    items = [_pack(item, depth - 1) for item in value]
    return [
        kind.__name__,
        sorted(items, key=repr) if kind in (set, frozenset) else items,
        getattr(value, "maxlen", None),
    ]


def _has_dense_values(tensor: Tensor) -> bool:
    if tensor.layout is not torch.strided or tensor.is_meta or tensor.is_nested or tensor.is_quantized:
        return False
    try:
        return tensor.untyped_storage().nbytes() > 0 or not tensor.numel()  # sharding frees the memory of its views
    except RuntimeError:  # it has escaped from a transform such as vmap
        return False


def unpack_value(packed: list[Any], device: str, like: Any = None) -> Any:
    """Rebuild a packed value in new memory; what was on a GPU goes to ``device``. ``like`` is the value it replaces."""
    match packed:
        case ["scalar", value]:
            return value
        case ["dtype", name] if isinstance(dtype := vars(torch).get(name), torch.dtype):
            return dtype
        case ["device", is_cpu]:
            return torch.device("cpu" if is_cpu else device)
        case ["sparse", indices, values, shape]:
            indices, values = (unpack_value(part, device) for part in (indices, values))
            return torch.sparse_coo_tensor(indices, values, shape, check_invariants=True).coalesce()
        case ["tensor", raw, dtype, shape, place]:
            tensor = torch.empty(shape, dtype=unpack_value(dtype, device), device=unpack_value(place, device))
            tensor.view(-1).view(torch.uint8).copy_(raw)
            return tensor
        case ["array", raw, dtype, shape, is_array]:
            array = np.frombuffer(raw.numpy().tobytes(), dtype).reshape(shape).copy()
            return array if is_array else array[()]
    name, items, maxlen = packed
    kind, members = _CONTAINERS[name], [unpack_value(item, device) for item in items]
    if kind is defaultdict:
        return defaultdict(getattr(like, "default_factory", None), members)
    return deque(members, maxlen) if kind is deque else kind(dict(members) if issubclass(kind, dict) else members)
