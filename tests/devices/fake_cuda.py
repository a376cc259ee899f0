"""A fake for CUDA: tensors report that they are on ``cuda:i`` and are computed on the CPU.

Every storage has a device. Python is told it (``x.device``), every operator is checked against it by the rules of
torch's TensorIterator, and results inherit it. Values and autograd are real, so whole runs work. Streams, autograd's
thread for each device, memory and time are not simulated, and only the thread that calls `install` sees the devices.

`install` cannot be undone, so it is called only in processes of their own (`machine`).
"""

from __future__ import annotations

import contextlib
import sys
import threading
from collections import Counter
from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any

import torch
from torch import Tensor
from torch._subclasses import FakeTensor
from torch.multiprocessing.reductions import StorageWeakRef
from torch.nn.parameter import is_lazy
from torch.overrides import TorchFunctionMode
from torch.utils._python_dispatch import TorchDispatchMode

from manyhands._internal import probe

CPU = torch.device("cpu")
ANYWHERE = torch.device("meta")  # made inside of torch (a zero gradient): it would lie where it is needed

_COPIES = {"aten::copy_", "aten::_foreach_copy_", "aten::_copy_from"}
_INDEXING = {"aten::index", "aten::index_put", "aten::index_put_", "aten::_index_put_impl_", "aten::_unsafe_index"}
_WAIT = {
    "aten::_local_scalar_dense", "aten::nonzero", "aten::masked_select", "aten::equal", "aten::_unique2",
    "aten::unique_dim", "aten::unique_consecutive", "aten::is_nonzero",
}  # fmt: skip


class StorageDevices:
    """Where storages lie; those that are not in here on the CPU."""

    def __init__(self) -> None:
        self._of: dict[int, tuple[StorageWeakRef, torch.device]] = {}
        self._prune_at = 10_000

    def __getitem__(self, x: Tensor) -> torch.device:
        if x.layout is not torch.strided:
            x = x._values()
        entry = self._of.get(x.untyped_storage()._cdata)
        return CPU if entry is None else entry[1]

    def __setitem__(self, x: Tensor, place: torch.device) -> None:
        if x.layout is not torch.strided:
            for part in (x._indices(), x._values()):
                self[part] = place
            return
        storage = x.untyped_storage()
        if place == CPU:
            self._of.pop(storage._cdata, None)
            return
        # A weak reference keeps the address from being used again, so an entry never speaks of another storage.
        self._of[storage._cdata] = StorageWeakRef(storage), place
        if len(self._of) > self._prune_at:
            self._of = {k: v for k, v in self._of.items() if not v[0].expired()}
            self._prune_at = 2 * len(self._of) + 10_000


class Gpus:
    """The state of the fake in one process."""

    def __init__(self) -> None:
        self.places = StorageDevices()
        self.inside = threading.local()
        self.visible = ["GPU-0", "GPU-1"]  # UUIDs, as CUDA_VISIBLE_DEVICES would select them
        self.current = 0
        #: How often the host has waited, by reason and line: it read a number, or copied to or from a GPU.
        self.waits: Counter[tuple[str, str]] = Counter()
        #: What the GPUs' generators were seeded with; they draw nothing, since the CPU computes.
        self.seeds: list[int] = []

    def wait(self, what: str) -> None:
        self.waits[what, _find_caller()] += 1


GPUS = Gpus()


def _find_caller() -> str:
    """The innermost line that is neither torch's nor ours."""
    frame = sys._getframe(1)
    while frame is not None:
        name = frame.f_code.co_filename
        if "/torch/" not in name and name != __file__ and "contextlib" not in name:
            return f"{name.split('/manyhands/')[-1]}:{frame.f_lineno}"
        frame = frame.f_back
    return "?"


class _PythonView(TorchFunctionMode):
    """What Python asks and says of devices."""

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        places, kwargs = GPUS.places, dict(kwargs or {})
        if _is_without_values(args, kwargs):
            return func(*args, **kwargs)
        # A mode is off inside the function that it handles, but hooks must see the devices.
        if getattr(func, "__name__", "") in ("backward", "grad"):
            with self:
                return torch.overrides.redispatch_function(func, types, args, kwargs)
        if func in _GETTERS:
            return _GETTERS[func](_plain(places[args[0]]))
        if func is Tensor.to or func is Tensor.cuda or func is Tensor.cpu:
            return self._moved(func, *args, **kwargs)
        if func is Tensor.pin_memory:
            return _pinned(args[0])
        if func in (Tensor.numpy, Tensor.__array__) and places[args[0]].type == "cuda":
            raise TypeError(
                f"can't convert {places[args[0]]} device type tensor to numpy. Use Tensor.cpu() to copy the tensor to "
                "host memory first."
            )
        if func is Tensor.tolist and places[args[0]].type == "cuda":
            GPUS.wait("tolist")
        target = None
        if kwargs.get("device") is not None:
            target, kwargs["device"] = _device(kwargs["device"]), "cpu"
        inside, before = GPUS.inside, getattr(GPUS.inside, "makes", False)
        # What a call without tensors makes lies where it says; what others make inside, where their tensors are.
        inside.makes = before or not _tensors((*args, *kwargs.values()))
        try:
            result = func(*args, **kwargs)
        finally:
            inside.makes = before
        if target is not None:
            if func in (torch.tensor, torch.as_tensor) and target.type == "cuda":
                GPUS.wait("copy to GPU")
            for x in _tensors(result):
                places[x] = target
        return result

    def _moved(self, func: Any, x: Tensor, *args: Any, **kwargs: Any) -> Tensor:
        places, here = GPUS.places, GPUS.places[x]
        if func is Tensor.cuda:
            target, dtype = _device(args[0] if args and args[0] is not None else "cuda"), None
        elif func is Tensor.cpu:
            target, dtype = CPU, None
        elif args and isinstance(args[0], Tensor):
            target, dtype = places[args[0]], args[0].dtype
        else:
            copy, fmt = kwargs.pop("copy", False), kwargs.get("memory_format")
            device, dtype, _, fmt = torch._C._nn._parse_to(*args, **kwargs)
            target = here if device is None else _device(device)
            if copy and target == here:
                return x.clone() if dtype is None else x.to(dtype, copy=True)
            if device is not None and device.type == "meta":
                return x.to(device, dtype)
            if fmt is not None:
                x = x.contiguous(memory_format=fmt)
        if target == here or here == ANYWHERE:
            return x if dtype is None else x.to(dtype)
        if not (kwargs.get("non_blocking") and getattr(x, "pinned", False)):
            GPUS.wait("copy to GPU" if target.type == "cuda" else "copy to host")
        return _Move.apply(x if dtype is None else x.to(dtype), here, target)


def _pinned(x: Tensor) -> Tensor:
    if GPUS.places[x].type == "cuda" or x.layout is not torch.strided:
        raise RuntimeError("only dense CPU tensors can be pinned")
    copy = torch.empty_strided(x.shape, x.stride(), dtype=x.dtype).copy_(x)
    GPUS.places[copy], copy.pinned = CPU, True
    return copy


class _Stream:
    """All work is done at once, so there is nothing to order."""

    def __init__(self, device: Any = None) -> None:
        self.wait_event = self.wait_stream = lambda other: None

    def record_event(self) -> Any:
        return SimpleNamespace(synchronize=lambda: GPUS.wait("event"))


class _Move(torch.autograd.Function):
    """A copy to another device, whose gradient goes back."""

    @staticmethod
    def forward(ctx: Any, x: Tensor, source: torch.device, target: torch.device) -> Tensor:
        ctx.way_back = target, source
        moved = x.clone()
        GPUS.places[moved] = target
        return moved

    @staticmethod
    def backward(ctx: Any, gradient: Tensor) -> Any:
        return _Move.apply(gradient, *ctx.way_back), None, None


class _OperatorRules(TorchDispatchMode):
    """What operators do with tensors of several devices."""

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        with torch._C.DisableTorchFunction():
            if _is_without_values(args, kwargs):
                return func(*args, **kwargs)
            name, places = func._schema.name, GPUS.places
            operands = [
                (argument, x) for argument, value in _bound(func._schema, args, kwargs) for x in _tensors(value)
            ]
            place = self._place(name, operands)
            result = func(*args, **kwargs)
            known = {x.untyped_storage()._cdata for _, x in operands if x.layout is torch.strided}
            for x in _tensors(result):
                if x.layout is not torch.strided or x.untyped_storage()._cdata not in known:
                    places[x] = place
            return result

    def _place(self, name: str, operands: list[tuple[Any, Tensor]]) -> torch.device:
        """Where the result will lie; raises where CUDA would."""
        places = GPUS.places
        if not operands:
            return CPU if getattr(GPUS.inside, "makes", False) else ANYWHERE
        at = [(argument, x, places[x]) for argument, x in operands]
        if name in _COPIES:
            kinds = [p for _, _, p in at if p != ANYWHERE]
            if len(set(kinds)) > 1:
                GPUS.wait("copy to GPU" if kinds[0].type == "cuda" else "copy to host")
            return at[0][2]
        if name in _INDEXING or name.startswith("aten::index_fill"):  # torch 2.16 makes that of x[:, [0, 2]] = 0
            whole = at[0][2]
            for argument, x, p in at[1:]:
                index = argument.name in ("indices", "index")
                if p in (whole, ANYWHERE) or (p == CPU and (index or not x.dim())):
                    if index and p == CPU and whole.type == "cuda":
                        GPUS.wait("index to GPU")
                    continue
                raise _mixed(name, whole, p)
            common = whole
        else:
            common = next((p for _, _, p in at if p.type == "cuda"), CPU)
            strangers = [(a, x, p) for a, x, p in at if p not in (common, ANYWHERE)]
            # TensorIterator: one 0-dim tensor of the CPU may go along, unless it is written to.
            allowed = len(strangers) <= 1 or name.startswith("aten::_foreach")
            if not allowed or any(x.dim() or _written(a) or p != CPU or "_fused_" in name for a, x, p in strangers):
                raise _mixed(name, common, strangers[0][2])
            if all(p == ANYWHERE for _, _, p in at):
                return ANYWHERE
            for argument, x, p in at:
                if p == ANYWHERE and _written(argument):
                    places[x] = common
        if common.type == "cuda" and name in _WAIT:
            GPUS.wait(name.removeprefix("aten::"))
        return common


def _tensors(value: Any) -> list[Tensor]:
    if isinstance(value, list | tuple):
        return [x for part in value for x in _tensors(part)]
    return [value] if isinstance(value, Tensor) else []


def _mixed(name: str, a: torch.device, b: torch.device) -> RuntimeError:
    return RuntimeError(
        f"Expected all tensors to be on the same device, but found at least two devices, {a} and {b}! ({name}, at "
        f"{_find_caller()})"
    )


def _bound(schema: Any, args: Any, kwargs: Any) -> Iterator[tuple[Any, Any]]:
    for argument, value in zip(schema.arguments, args, strict=False):
        yield argument, value
    for argument in schema.arguments:
        if argument.name in kwargs:
            yield argument, kwargs[argument.name]


def _written(argument: Any) -> bool:
    return argument.alias_info is not None and argument.alias_info.is_write


def _device(name: Any) -> torch.device:
    device = torch.device("cuda", name) if isinstance(name, int) else torch.device(name)
    if device.type != "cuda":
        return device
    index = GPUS.current if device.index is None else device.index
    if index >= len(GPUS.visible):
        raise RuntimeError("CUDA error: invalid device ordinal")
    return torch.device("cuda", index)


def _plain(place: torch.device) -> torch.device:
    return CPU if place == ANYWHERE else place


_GETTERS = {
    Tensor.device.__get__: lambda place: place,
    Tensor.is_cuda.__get__: lambda place: place.type == "cuda",
    Tensor.is_cpu.__get__: lambda place: place.type == "cpu",
    Tensor.get_device: lambda place: place.index if place.type == "cuda" else -1,
}


def _is_without_values(args: Any, kwargs: Any) -> bool:
    """Whether a call works on meta or fake tensors, which keep their own devices."""
    first = args[0] if args else None
    if isinstance(first, Tensor) and (first.is_meta or isinstance(first, FakeTensor) or is_lazy(first)):
        return True
    return str(kwargs.get("device")) == "meta"


def _keep_devices_in_probes() -> None:
    """A probe copies tensors with dispatch modes off, where a real GPU's copies stay on it."""
    copy_tensor = probe._ModelCopier._copy_tensor

    def copy_with_device(copier: Any, x: Tensor) -> None:
        copy_tensor(copier, x)
        if not torch.nn.parameter.is_lazy(x) and x.device.type == "cuda":
            GPUS.places[copier._memo[id(x)]] = x.device

    probe._ModelCopier._copy_tensor = copy_with_device


def install() -> None:
    """Give this thread, and the processes forked from it, the GPUs of `GPUS`."""
    autocast, first_state = torch.autocast.__init__, torch.get_rng_state()
    states: dict[torch.device, Tensor] = {}
    vars(torch.cuda).update(
        is_available=lambda: True,
        device_count=lambda: len(GPUS.visible),
        current_device=lambda: GPUS.current,
        set_device=lambda device: setattr(GPUS, "current", _device(device).index),
        synchronize=lambda device=None: GPUS.wait("synchronize"),
        get_device_name=lambda device=None: "stand-in",
        get_device_properties=lambda device: SimpleNamespace(uuid=GPUS.visible[_device(device).index]),
        is_bf16_supported=lambda *_: True,
        is_current_stream_capturing=lambda: False,
        manual_seed_all=GPUS.seeds.append,
        get_rng_state=lambda device="cuda": states.get(_device(device), first_state).clone(),
        set_rng_state=lambda state, device="cuda": states.update({_device(device): state.clone()}),
        mem_get_info=lambda device=None: (2**33, 2**33),
        Stream=_Stream,
        current_stream=_Stream,
        stream=contextlib.nullcontext,
        _lazy_init=lambda: None,
    )
    # A build for CUDA would ask the driver in these.
    torch.accelerator.current_accelerator = lambda check_available=False: None
    torch.backends.cudnn.is_acceptable = lambda tensor: False
    torch.autocast.__init__ = lambda self, device_type, *args, **options: autocast(self, "cpu", *args, **options)
    Tensor.record_stream = lambda self, stream: None
    _keep_devices_in_probes()
    _OperatorRules().__enter__()
    _PythonView().__enter__()
