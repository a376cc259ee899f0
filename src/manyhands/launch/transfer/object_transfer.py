"""Send Python objects, such as a model and a data set, to a starting worker; its writes to tensors stay private.

PyTorch's own way shares one memory of a tensor among all processes, so what one worker counts or averages in a buffer
appears in all others. It also needs a descriptor for each tensor, and a process has 250 of them. Here

    parameters and buffers of modules   are copied, through one file in memory
    other tensors from `MIN_SHARED_TENSOR_B` on     stay in place, and a worker that writes to one gets its own pages
    all others                          likewise, in one file in memory

so that all workers share one copy of a data set's samples. Large tensors count among the others if ``/dev/shm`` is too
small for them, as in a container; the launcher then keeps a second copy.
"""

import copyreg
import io
import mmap
import os
import sys
import threading
from collections.abc import Callable, Mapping, Sequence
from contextvars import ContextVar
from functools import partial
from multiprocessing.reduction import ForkingPickler
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.utils import parametrize

from manyhands._internal.host import file_system, memory_file, process_control, quota
from manyhands._internal.torch_compat.autograd import gradient_hooks
from manyhands._internal.torch_compat.modules import BUFFER_TABLE, LOAD_PRE_HOOKS, PARAMETER_TABLE
from manyhands._internal.torch_compat.tensors import share_storage
from manyhands.tasks.models.factory import register_gradient_hooks

#: Tensors from this size on are not copied but get a descriptor, up to this many of them.
MIN_SHARED_TENSOR_B, MAX_DESCRIPTORS = 2**20, 64

#: While objects arrive, ``files`` holds their storages (`_ArrivingFiles`).
_arriving = threading.local()
_counterparts: ContextVar[Mapping[str, Any]] = ContextVar("counterparts")


class PackedObjects:
    """Python objects, such as a model and a data set, serialized once for any number of starting worker processes.

    It arrives as a function that makes the objects of `pack`'s text, which is sent afterwards. As an argument, a long
    text would block the launcher until each spawned worker has imported torch, and forever if one dies before that.
    """

    def __init__(self, live: Any) -> None:
        self._live = live
        self._text: bytes | None = None
        #: Where the bytes of tensors are: those of modules, the others, and the descriptor and size of each large one.
        self.own, self.common = _AppendOnlyFile(), _AppendOnlyFile()
        self.large: list[tuple[int, int]] = []

    def close(self) -> None:
        """Release the serialized data in this process; workers that have received the objects are unaffected."""
        self._text = None
        self.own.close()
        self.common.close()
        self.large.clear()

    def pack(self) -> bytes:
        """Pickle the objects, unless that has been done, and return the text."""
        if self._text is None:
            self.close()  # an earlier try may have failed halfway
            _StoragePickler(text := io.BytesIO(), self).dump(self._live)
            self._text = text.getvalue()
        return self._text

    def __reduce__(self) -> tuple[Callable[..., Any], tuple[Any, ...]]:
        self.pack()
        files = [
            None if file.fd < 0 else process_control.export_descriptor(file.fd) for file in (self.own, self.common)
        ]
        return partial, (
            _unpack,
            *files,
            [(process_control.export_descriptor(fd), size_B) for fd, size_B in self.large],
        )


class _AppendOnlyFile:
    """An anonymous file in memory, to which bytes are appended."""

    def __init__(self) -> None:
        self.fd = -1
        self.size_B = 0

    def append(self, content: Tensor) -> int:
        """Append ``content`` (bytes), and return where it begins."""
        if self.fd < 0:
            self.fd = memory_file.create("manyhands-live")
        offset = self.size_B
        view = memoryview(content.numpy())
        os.lseek(self.fd, offset, os.SEEK_SET)
        while view:
            view = view[os.write(self.fd, view) :]
            self.size_B = offset + len(content) - len(view)
        self.size_B = -(-self.size_B // 64) * 64
        return offset

    def close(self) -> None:
        """Close the file; its memory stays while somebody has it mapped."""
        if self.fd >= 0:
            os.close(self.fd)
            self.fd = -1
            self.size_B = 0


class _StoragePickler(ForkingPickler):
    """Pickles objects, but puts the bytes of tensors into files."""

    def __init__(self, text: io.BytesIO, packed: PackedObjects) -> None:
        super().__init__(text)
        self._packed = packed
        self._owned: set[int] = set()  # storages of modules
        self._seen: dict[int, tuple[Any, ...]] = {}

    def reducer_override(self, obj: Any) -> Any:
        """Customize the pickling of CPU storages, parametrized modules and parameters with gradient hooks."""
        if isinstance(obj, nn.Module):
            tensors = [*vars(obj).get(PARAMETER_TABLE, {}).values(), *vars(obj).get(BUFFER_TABLE, {}).values()]
            self._owned |= {address for t in tensors if (address := _get_storage_address(t))}
            if parametrize.is_parametrized(obj):
                return _rebuild_parametrized, _get_unparametrized_class(obj), _get_module_state(obj)
        elif isinstance(obj, nn.Parameter) and gradient_hooks(obj):
            return register_gradient_hooks, (
                nn.Parameter(obj.detach(), obj.requires_grad),
                list(gradient_hooks(obj).values()),
            )
        elif isinstance(obj, torch.UntypedStorage) and obj.device.type == "cpu":
            return _rebuild_storage, self._locate_storage(obj)
        return NotImplemented

    def _locate_storage(self, storage: torch.UntypedStorage) -> tuple[Any, ...]:
        address, size_B = storage.data_ptr(), storage.nbytes()
        if size_B == 0:
            return "own", 0, 0
        if address not in self._seen:
            self._seen[address] = self._write_storage(storage, size_B, owned=address in self._owned)
        return self._seen[address]

    def _write_storage(self, storage: torch.UntypedStorage, size_B: int, *, owned: bool) -> tuple[Any, ...]:
        packed = self._packed
        if not owned and size_B >= MIN_SHARED_TENSOR_B and len(packed.large) < MAX_DESCRIPTORS and _can_share(storage):
            packed.large.append(share_storage(storage))
            return "large", len(packed.large) - 1, size_B
        content = torch.empty(0, dtype=torch.uint8).set_(storage)
        return (
            ("own", packed.own.append(content), size_B) if owned else ("common", packed.common.append(content), size_B)
        )


def _can_share(storage: torch.UntypedStorage) -> bool:
    """Return whether a storage may move to ``/dev/shm``, leaving half of the free space for loader processes."""
    room = quota.get_shm_space()
    return sys.platform == "linux" and (storage.is_shared() or room is None or storage.nbytes() <= room.free_B // 2)


def _get_unparametrized_class(module: nn.Module) -> tuple[type[nn.Module], list[str]]:
    """Return a module's class from before tensors were parametrized, and the names of those tensors."""
    assert isinstance(module.parametrizations, nn.ModuleDict)
    return parametrize.type_before_parametrizations(module), list(module.parametrizations)


def _get_module_state(module: nn.Module) -> Any:
    """Return the state that a module's own class pickles, without torch's hook that reads old ``weight_norm`` files."""
    state: Any = _get_unparametrized_class(module)[0].__getstate__(module)  # type: ignore[no-untyped-call]
    hooks = LOAD_PRE_HOOKS
    if not isinstance(state, dict) or hooks not in state:
        return state
    own_hooks = {k: hook for k, hook in state[hooks].items() if hook.__module__ != "torch.nn.utils.parametrizations"}
    return {**state, hooks: type(state[hooks])(own_hooks)}


def _get_storage_address(tensor: Tensor | None) -> int:
    """Return the address of a tensor's memory; 0 if it is not dense memory of the CPU."""
    plain = tensor is not None and tensor.layout is torch.strided and tensor.device.type == "cpu"
    return tensor.untyped_storage().data_ptr() if plain and tensor is not None else 0


# -- in the worker -----------------------------------------------------------------------------------------------------


class _ArrivingFiles:
    """The in-memory files of tensor data that a worker receives; each storage is rebuilt from them only once."""

    def __init__(self, own: Any, common: Any, large: Sequence[tuple[Any, int]]) -> None:
        self._own = -1 if own is None else process_control.import_descriptor(own)
        self._common = None if common is None else _map_file(common)
        self._large = [torch.frombuffer(_map_file(fd), dtype=torch.uint8) for fd, _ in large]
        self._storages: dict[tuple[str, int], torch.UntypedStorage] = {}

    def storage(self, kind: str, place: int, size_B: int) -> torch.UntypedStorage:
        """Return the local storage that corresponds to one of the launcher's."""
        if (kind, place) not in self._storages:
            self._storages[kind, place] = self._new_storage(kind, place, size_B)
        return self._storages[kind, place]

    def _new_storage(self, kind: str, place: int, size_B: int) -> torch.UntypedStorage:
        if kind == "large":
            return self._large[place].untyped_storage()
        if kind == "common":
            assert self._common is not None
            return torch.frombuffer(self._common, dtype=torch.uint8, count=size_B, offset=place).untyped_storage()
        content = torch.empty(size_B, dtype=torch.uint8)
        file_system.read_at(self._own, content.numpy().data, place)
        return content.untyped_storage()

    def close(self) -> None:
        """Close the file of copied tensors, once all objects have arrived."""
        if self._own >= 0:
            os.close(self._own)


def _map_file(exported: Any) -> mmap.mmap:
    """Memory-map a whole file copy-on-write, so that writes stay private to this process, and close the descriptor."""
    fd = process_control.import_descriptor(exported)
    try:
        return mmap.mmap(fd, 0, access=mmap.ACCESS_COPY)
    finally:
        os.close(fd)


def _unpack(own: Any, common: Any, large: Sequence[tuple[Any, int]], text: bytes) -> Any:
    _arriving.files = files = _ArrivingFiles(own, common, large)
    try:
        return ForkingPickler.loads(text)
    finally:
        files.close()
        del _arriving.files


def _rebuild_storage(kind: str, place: int, size_B: int) -> torch.UntypedStorage:
    if size_B == 0:
        return torch.UntypedStorage(0)  # type: ignore[no-untyped-call]
    storage: torch.UntypedStorage = _arriving.files.storage(kind, place, size_B)
    return storage


def _rebuild_parametrized(plain: type[nn.Module], names: Sequence[str]) -> nn.Module:
    """Return an empty instance of the subclass that torch generates for a parametrized module, for unpickling to fill.

    Torch cannot pickle such a module, because its class has no name to be imported by.
    """
    module = plain.__new__(plain)
    nn.Module.__init__(module)
    for name in names:
        module.register_buffer(name, torch.zeros(()))
        parametrize.register_parametrization(module, name, nn.Identity())
    vars(module).clear()
    return module


# -- object migration --------------------------------------------------------------------------------------------------
# Move Python objects such as callbacks, with their current state, from a worker to the worker that replaces it.
#
# The bytes pass only through the pipes that both have inherited from their launcher, as live objects do when a worker
# starts. The launcher does not unpack them, and they are never written to a file.


def pack(value: Any, staying: Mapping[str, Any]) -> Tensor:
    """Serialize ``value``; objects in ``staying``, of which the receiver has its own, are stored only by name."""
    names = {id(part): name for name, part in staying.items()}

    class Packer(ForkingPickler):
        def reducer_override(self, obj: Any) -> Any:
            return (_get_counterpart, (names[id(obj)],)) if id(obj) in names else NotImplemented

    stream = io.BytesIO()
    packer = Packer(stream)
    packer.dispatch_table = copyreg.dispatch_table  # tensors by value: a descriptor would end with this process
    packer.dump(value)
    return torch.frombuffer(bytearray(stream.getvalue()), dtype=torch.uint8)


def unpack(packed: Tensor, counterparts: Mapping[str, Any]) -> Any:
    """Deserialize the result of `pack`, substituting ``counterparts`` for the objects stored by name."""
    token = _counterparts.set(counterparts)
    try:
        return ForkingPickler.loads(packed.numpy().tobytes())
    finally:
        _counterparts.reset(token)


def _get_counterpart(name: str) -> Any:
    return _counterparts.get()[name]
