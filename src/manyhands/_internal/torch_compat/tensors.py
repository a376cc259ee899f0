"""Versions, layouts, subclasses and storages of tensors, mostly for the native engine."""

import operator
from collections.abc import Callable, Iterable, Sequence
from typing import Any

import torch
from torch import Tensor

from manyhands._internal.torch_lookup import (
    LAZY_COPIES,
    AnyContext,
    find,
    find_name,
    needs,
    record,
)

#: Returns the number of in-place changes of a tensor.
tensor_version: Callable[[Tensor], int] = needs("Tensor._version")(operator.attrgetter("_version"))
#: Counts a change in place of each tensor of an iterable.
increment_versions: Callable[[Iterable[Tensor]], None] = find("_C._increment_version")
#: Sets the versions of a tuple of tensors.
set_tensor_versions: Callable[..., None] = find("_C._autograd._unsafe_set_version_counter")
#: Returns the number of references to a tensor in C++, of which its Python object holds one.
count_tensor_users: Callable[[Tensor], int] = find("Tensor._use_count")
#: The methods that take a tensor's memory or history without calling an operator, or before they call one.
UNDISPATCHED_METHODS = (
    *(find_name("Tensor._make_subclass"), find_name("Tensor._typed_storage")),
    *("__dlpack__", "register_hook", "retain_grad"),
)
#: `Tensor.as_subclass`, even where it has been replaced.
builtin_as_subclass: Callable[[Tensor, type], Tensor] = find("_C.TensorBase.as_subclass")
#: Exchanges what two tensor objects refer to. Unlike `torch.utils.swap_tensors`, it allows weak references and views.
swap_tensors: Callable[[Tensor, Tensor], None] = find("_C._swap_tensor_impl")
#: Whether a tensor has memory of its own, which those inside `torch.vmap` lack.
has_storage: Callable[[Tensor], bool] = find("_C._has_storage")


#: Returns the number of users of the storage with this `storage_id`.
count_storage_users: Callable[[int], int] = find("_C._storage_Use_Count")


@needs("Tensor._is_zerotensor")
def is_zero_tensor(tensor: Tensor) -> bool:
    """Return whether ``tensor`` is a ZeroTensor, autograd's all-zero tensor that has no memory."""
    return tensor._is_zerotensor()


@needs("_C._dynamo.guards.TensorGuards")
def make_layout_check(tensors: Sequence[Tensor]) -> Callable[..., bool]:
    """Return a fast predicate that checks whether its arguments are distinct tensors that match ``tensors``, one by
    one, in type, dtype, device, shape and strides.

    It also compares ``requires_grad`` and the dispatch keys, and keeps no tensor alive.
    """
    guards: Any = torch._C._dynamo.guards
    check: Callable[..., bool] = guards.TensorGuards(*tensors, dynamic_dims_sizes=None, dynamic_dims_strides=None).check
    return check


@needs("_C._dynamo.guards.TensorGuards")
def make_kind_check(tensor: Tensor) -> Callable[[Tensor], bool]:
    """Return a predicate like that of `make_layout_check` for one tensor, which accepts any sizes and strides."""
    guards: Any = torch._C._dynamo.guards
    free = [[None] * tensor.dim()]
    check: Callable[..., bool] = guards.TensorGuards(tensor, dynamic_dims_sizes=free, dynamic_dims_strides=free).check
    return check


#: Returns a number that changes with each write to a dict.
dict_version: Callable[[dict[str, Any]], int] = find("_C._dynamo.guards.dict_version")
#: ``allocate_strided(shape, stride, dtype)`` is `torch.empty_strided` on the CPU, without the dispatcher.
allocate_strided: Callable[..., Tensor] = find("_C._dynamo.guards._empty_strided_cpu")


@needs("Tensor._base")
def view_base(tensor: Tensor) -> Tensor | None:
    """Return the tensor of which ``tensor`` is a view, if any."""
    return tensor._base


@needs("Tensor._indices", "Tensor._values")
def list_sparse_entries(matrix: Tensor) -> tuple[Tensor, Tensor]:
    """Return the indices and the values of a tensor in the COO layout, which need not be coalesced."""
    return matrix._indices(), matrix._values()


#: What a function mode gets for `torch.sparse.mm`.
SPARSE_PRODUCT: Any = find("_C._sparse._sparse_mm")
#: The same for packing padded sequences, and for padding packed ones.
PACK_SEQUENCES: Any = find("_pack_padded_sequence")
PAD_SEQUENCES: Any = find("_pad_packed_sequence")
#: ``make_wrapper_subclass(cls, shape, …)`` creates a tensor without memory, whose operators go to ``cls``.
make_wrapper_subclass: Callable[..., Any] = find("Tensor._make_wrapper_subclass")
#: The attribute that makes an instance of a tensor subclass count as a parameter.
PARAMETER_FLAG = "_is_param"
#: The ``__torch_function__`` of a subclass that only handles operators.
DISABLED_TORCH_FUNCTION: Any = find("_C._disabled_torch_function_impl")
#: A context in which neither subclasses nor dispatch modes see operators.
without_dispatch: AnyContext = find("_C._DisableTorchDispatch")


class SymNodeBase:
    """A base for the ``node`` of a `torch.SymInt`, which makes torch print it by its `repr`."""

    def _graph_repr(self) -> Any:
        return repr(self)

    str = _graph_repr


def find_dispatch_key(name: str) -> Any:
    """Return the dispatch key of this name, or None."""
    key = find("_C._parse_dispatch_key", fallback=lambda _: None)(name)
    record(f"DispatchKey.{name}", is_present=key is not None)
    return key


@needs("UntypedStorage._cdata")
def storage_id(tensor: Tensor) -> int:
    """Return a number that identifies the storage of ``tensor``; unlike ``data_ptr``, on the meta device too."""
    return int(tensor.untyped_storage()._cdata)


#: The attribute of a storage that has its `storage_id`.
STORAGE_ID = find_name("UntypedStorage._cdata")
#: The attributes of a tensor that tell it from others, and say nothing of its values.
IDENTITY_ATTRIBUTES = ("_cdata",) if hasattr(Tensor, "_cdata") else ()


_is_cow_tensor = find("_C._is_cow_tensor", LAZY_COPIES, fallback=None)
#: Clones a tensor without copying. Both share their memory until one is written, and the writer moves to new memory.
clone_lazily: Callable[[Tensor], Tensor] = (
    find("_lazy_clone", LAZY_COPIES, fallback=torch.clone) if _is_cow_tensor else torch.clone
)
#: Whether a tensor has taken part in `clone_lazily`, and has not been written since.
is_copy_on_write: Callable[[Tensor], bool] = _is_cow_tensor or (lambda _: False)
#: Exchanges the memory of two storages of the same size; None if torch cannot.
swap_storages: Callable[[Any, Any], None] | None = getattr(torch.UntypedStorage, "_swap_data_ptr_", None)


@needs("UntypedStorage._cdata")
def storage_use_count(storage: torch.UntypedStorage) -> int | None:
    """Return the number of tensors that use ``storage``, plus one for itself; None if torch does not report it."""
    count = getattr(torch._C, "_storage_Use_Count", None)
    return None if count is None else int(count(storage._cdata))


@needs("UntypedStorage._share_fd_cpu_", needed_by="sending large tensors to workers")
def share_storage(storage: torch.UntypedStorage) -> tuple[int, int]:
    """Move ``storage`` to shared memory; return its file descriptor (still owned by the storage) and size in bytes."""
    shared: tuple[int, int] = storage._share_fd_cpu_()
    return shared
