"""The private names of torch that manyhands uses. No other module uses any, and each has a test.

Importing this module loads nothing that ``import torch`` does not, in particular not torch's compiler. It succeeds
whichever names torch lacks, because each goes through `torch_lookup`: an object by `find`, a name by `find_name`, what
a function's body uses by `needs`, and what exists only later by `require`.
"""

from __future__ import annotations

import contextlib
import functools
import operator
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from datetime import timedelta
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor, nn
from torch.autograd import forward_ad
from torch.optim import Optimizer

from manyhands._internal.torch_lookup import explain_missing, find, find_entry, find_name, needs, record, require
from manyhands._internal.torch_patches import patch_torch

_Context = Callable[..., "contextlib.AbstractContextManager[Any, None]"]

# Features that need several names, and that the native engine does not need.
_ANALYSIS = "part of the analysis of models for partitions and predictions"
_COMPILED = "engine=compiled"
_FUSED = "fused updates"
_LAZY_COPIES = "copying models without their memory"
_LOSS_SCALING = "loss scaling"

if TYPE_CHECKING:
    from torch._subclasses.fake_tensor import FakeTensorMode as FakeTensorMode
    from torch.nn.modules.batchnorm import _BatchNorm, _NormBase
    from torch.utils._python_dispatch import TorchDispatchMode as TorchDispatchMode
else:
    FakeTensorMode = find("_subclasses.fake_tensor.FakeTensorMode", _ANALYSIS)
    TorchDispatchMode = find("utils._python_dispatch.TorchDispatchMode")
    _BatchNorm = next(base for base in nn.BatchNorm1d.__mro__ if issubclass(nn.SyncBatchNorm, base))
    _NormBase = next(base for base in nn.BatchNorm1d.__mro__ if issubclass(nn.InstanceNorm1d, base))

tree_flatten: Callable[..., tuple[list[Any], Any]] = find("utils._pytree.tree_flatten")
tree_leaves: Callable[..., list[Any]] = find("utils._pytree.tree_leaves")
tree_map: Callable[..., Any] = find("utils._pytree.tree_map")
tree_map_only: Callable[..., Any] = find("utils._pytree.tree_map_only")
tree_unflatten: Callable[..., Any] = find("utils._pytree.tree_unflatten")

# -- tensors -----------------------------------------------------------------------------------------------------------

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
#: ``make_wrapper_subclass(cls, shape, …)`` creates a tensor without memory, whose operators go to ``cls``.
make_wrapper_subclass: Callable[..., Any] = find("Tensor._make_wrapper_subclass")
#: The attribute that makes an instance of a tensor subclass count as a parameter.
PARAMETER_FLAG = "_is_param"
#: The ``__torch_function__`` of a subclass that only handles operators.
DISABLED_TORCH_FUNCTION: Any = find("_C._disabled_torch_function_impl")
#: A context in which neither subclasses nor dispatch modes see operators.
without_dispatch: _Context = find("_C._DisableTorchDispatch")


class SymNodeBase:
    """A base for the ``node`` of a `torch.SymInt`, which makes torch print it by its `repr`."""

    def _graph_repr(self) -> Any:
        return repr(self)

    str = _graph_repr


# -- tensors whose operators are intercepted above autograd ------------------------------------------------------------


def _find_dispatch_key(name: str) -> Any:
    key = find("_C._parse_dispatch_key", fallback=lambda _: None)(name)
    record(f"DispatchKey.{name}", is_present=key is not None)
    return key


def _make_key_set(*names: str) -> Any:
    keys, key_set = [_find_dispatch_key(name) for name in names], find("_C.DispatchKeySet", fallback=None)
    return None if None in (key_set, *keys) else functools.reduce(operator.or_, map(key_set, keys))


# Torch reserves this dispatch key for tensors that are computed later, and registers nothing for it.
_DEFERRED = "DeferredInit"
_DEFERRED_KEY = _find_dispatch_key(_DEFERRED)
_DEFERRED_KEYS = _make_key_set(_DEFERRED)
_KEYS_ABOVE_KERNELS = _make_key_set(_DEFERRED, "AutogradCPU", "ADInplaceOrView", "Python", "PythonTLSSnapshot")
_without_keys: _Context = find("_C._ExcludeDispatchKeyGuard")


class _Wrapper(Tensor):
    __torch_dispatch__ = classmethod(lambda *_: NotImplemented)  # type: ignore[assignment]


@needs("_C._set_throw_on_mutable_data_ptr")
def make_deferred_tensor(shape: Sequence[int], stride: Sequence[int], dtype: torch.dtype, *, error: str = "") -> Tensor:
    """Return a plain CPU tensor without memory, whose operators go to the handler of `handle_deferred_operators`.

    With an ``error`` it requires gradients, and a backward pass through it raises that message.
    """
    with (
        without_function_modes(),
        without_dispatch(),
        _without_keys(_DEFERRED_KEYS),
    ):
        x: Tensor = make_wrapper_subclass(
            _Wrapper,
            shape,
            strides=stride,
            dtype=dtype,
            device="cpu",
            _extra_dispatch_keys=_DEFERRED_KEYS,
            storage_size=2**60,
        ).data
        torch._C._set_throw_on_mutable_data_ptr(x)
        if error:
            with torch.enable_grad():
                x, _ = DelayedError(error, 2)(x, torch.empty(0, device="cpu", requires_grad=True))
    return x


def resize_deferred_tensors(groups: Iterable[tuple[Iterable[Tensor], Sequence[int], Sequence[int]]]) -> None:
    """Give each group of tensors from `make_deferred_tensor` a shape and strides, without autograd's knowledge."""
    with without_function_modes(), _without_keys(_KEYS_ABOVE_KERNELS):
        for tensors, shape, stride in groups:
            for x in tensors:
                x.as_strided_(shape, stride)


def cast_alias(tensor: Tensor, kind: type) -> Tensor:
    """Return ``tensor.as_subclass(kind)`` with its history, unseen by any mode. A deferred tensor stays one."""
    with without_dispatch(), _without_keys(_DEFERRED_KEYS):
        if torch.is_grad_enabled():
            return builtin_as_subclass(tensor, kind)
        with torch.enable_grad():
            return builtin_as_subclass(tensor, kind)


@needs("_C._dispatch_keys")
def is_deferred_tensor(tensor: Tensor) -> bool:
    """Return whether ``tensor`` comes from `make_deferred_tensor`, or is the ``data`` of such a tensor."""
    return torch._C._dispatch_keys(tensor).has(_DEFERRED_KEY)


@functools.cache
def handle_deferred_operators(handle: Callable[..., Any]) -> object:
    """Route each operator on a deferred tensor to ``handle(operator, …)``, on any thread and before autograd sees it.

    A process can have one such handler.
    """
    library = torch.library.Library("_", "IMPL")  # type: ignore[no-untyped-call]
    library.fallback(handle, _DEFERRED)  # type: ignore[no-untyped-call]
    return library


# -- storages ----------------------------------------------------------------------------------------------------------

#: Whether a tensor has memory of its own, which those inside `torch.vmap` lack.
has_storage: Callable[[Tensor], bool] = find("_C._has_storage")


#: Returns the number of users of the storage with this `storage_id`.
count_storage_users: Callable[[int], int] = find("_C._storage_Use_Count")


@needs("UntypedStorage._cdata")
def storage_id(tensor: Tensor) -> int:
    """Return a number that identifies the storage of ``tensor``; unlike ``data_ptr``, on the meta device too."""
    return int(tensor.untyped_storage()._cdata)


#: The attribute of a storage that has its `storage_id`.
STORAGE_ID = find_name("UntypedStorage._cdata")
#: The attributes of a tensor that tell it from others, and say nothing of its values.
IDENTITY_ATTRIBUTES = ("_cdata",) if hasattr(Tensor, "_cdata") else ()


_is_cow_tensor = find("_C._is_cow_tensor", _LAZY_COPIES, fallback=None)
#: Clones a tensor without copying. Both share their memory until one is written, and the writer moves to new memory.
clone_lazily: Callable[[Tensor], Tensor] = (
    find("_lazy_clone", _LAZY_COPIES, fallback=torch.clone) if _is_cow_tensor else torch.clone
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


# -- kernels -----------------------------------------------------------------------------------------------------------


def _find_foreach(method: str) -> Callable[..., None]:
    def loop(targets: Sequence[Tensor], sources: Sequence[Tensor]) -> None:
        for target, source in zip(targets, sources, strict=True):
            getattr(target, method)(source)

    kernel: Callable[..., None] = find(f"_foreach_{method}", "a faster loop over tensors", fallback=loop)
    return kernel


foreach_add_ = _find_foreach("add_")
foreach_copy_ = _find_foreach("copy_")
fused_sgd_: Callable[..., None] = find("_fused_sgd_", _FUSED)
fused_adam_: Callable[..., None] = find("_fused_adam_", _FUSED)
fused_adamw_: Callable[..., None] = find("_fused_adamw_", _FUSED)
HAS_FUSED_UPDATES = not explain_missing(_FUSED)
#: The two kernels of `torch.amp.GradScaler`.
check_finite_and_unscale_: Callable[..., None] = find("_amp_foreach_non_finite_check_and_unscale_", _LOSS_SCALING)
update_scale_: Callable[..., Tensor] = find("_amp_update_scale_", _LOSS_SCALING)
#: The functions of `torch.nn.functional` of these names, even where a user has replaced them there.
builtin_linear = find("_C._nn.linear")
builtin_avg_pool2d = find("_C._nn.avg_pool2d")
builtin_gelu = find("_C._nn.gelu")

#: The path of torch's extension module, whose dependencies include its OpenMP runtime.
EXTENSION_PATH = torch._C.__file__


# -- operators, as a dispatch mode sees them ---------------------------------------------------------------------------

#: Names of operators, as `operator_name` returns them.
TO_COPY = find_name("ops.aten._to_copy", _ANALYSIS)
UNSAFE_VIEW = find_name("ops.aten._unsafe_view", _ANALYSIS)
CPU_FLASH_ATTENTION = find_name("ops.aten._scaled_dot_product_flash_attention_for_cpu", _ANALYSIS)
MATH_ATTENTION = find_name("ops.aten._scaled_dot_product_attention_math", _ANALYSIS)
#: How the names of families of operators begin.
FOREACH_PREFIX = "_foreach_"
NATIVE_BATCH_NORM_PREFIX = "_native_batch_norm"


def find_upsampling_operator(mode: str, ndim: int) -> Any:
    """Return the operator behind a ``mode`` of `torch.nn.functional.interpolate` for ``ndim`` spatial dims."""
    name = "_upsample_nearest_exact" if mode == "nearest-exact" else f"upsample_{mode}"
    return require(torch.ops.aten, f"{name}{ndim}d").default


@needs("ops.aten.add.Tensor._overloadpacket")
def operator_packet(overload: Any) -> Any:
    """Return the operator to which an overload belongs: ``aten.add`` for ``aten.add.Tensor``."""
    return overload._overloadpacket


@needs("ops.aten.add.Tensor._overloadpacket")
def operator_name(overload: Any) -> str:
    """Return the name of the operator to which an overload belongs: ``add`` for ``aten.add.Tensor``."""
    name: str = overload._overloadpacket.__name__
    return name


@needs("ops.aten.add.Tensor._schema")
def operator_namespace(overload: Any) -> str:
    """Return the namespace of an operator overload: ``aten`` for torch's own operators."""
    return str(overload._schema.name.partition("::")[0])


@needs("ops.aten.add.Tensor._schema")
def written_arguments(overload: Any, args: Sequence[Any], kwargs: Mapping[str, Any]) -> list[Any]:
    """Return the arguments of an operator call that the operator's schema declares as mutated."""
    schema = overload._schema
    if not schema.is_mutable:
        return []
    given = dict(zip((argument.name for argument in schema.arguments), args, strict=False)) | dict(kwargs)
    return [given.get(x.name) for x in schema.arguments if x.alias_info is not None and x.alias_info.is_write]


@needs("ops.aten.add.Tensor._schema")
@functools.cache
def argument_defaults(overload: Any) -> Mapping[str, Any]:
    """Return the names of an operator's arguments, in order, with their defaults; None where there is no default."""
    return {argument.name: argument.default_value for argument in overload._schema.arguments}


@needs("_C._dispatch_has_kernel_for_dispatch_key")
@functools.cache
def is_composite(overload: Any) -> bool:
    """Return whether torch computes an operator on the CPU by calling others, above autograd."""
    has_kernel = functools.partial(torch._C._dispatch_has_kernel_for_dispatch_key, overload.name())
    return has_kernel("CompositeImplicitAutograd") and not has_kernel("CPU")


@needs("ops.aten.add.Tensor._op_dk", "_C.DispatchKey.CompositeImplicitAutograd")
def call_composite(overload: Any, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Any:
    """Run the C++ implementation of an operator that `is_composite`, so that a dispatch mode sees its parts."""
    return overload._op_dk(torch._C.DispatchKey.CompositeImplicitAutograd, *args, **kwargs)


# A dispatch key above autograd that no tensor has, and the libraries that keep its kernels registered.
_OVERRIDES = "TESTING_ONLY_GenericMode"
_override_libraries: list[Any] = []


def override_operator(name: str, kernel: Callable[..., Any]) -> _Context:
    """Return a context in which this thread's calls of an ATen operator go to ``kernel``, also those from C++."""
    if (key := _find_dispatch_key(_OVERRIDES)) is not None:
        if not _override_libraries:
            _override_libraries.extend(torch.library.Library(space, "IMPL") for space in ("_", "aten"))  # type: ignore[no-untyped-call]
            _override_libraries[0].fallback(torch.library.fallthrough_kernel, _OVERRIDES)
        _override_libraries[1].impl(name, kernel, _OVERRIDES)
    return functools.partial(find("_C._IncludeDispatchKeyGuard"), key)


@needs("ops.aten.add.Tensor._schema")
def returns_views(overload: Any) -> bool:
    """Return whether every result of an operator shares memory with an operand, and is not written."""
    returns = overload._schema.returns
    return bool(returns) and all(r.alias_info is not None and not r.alias_info.is_write for r in returns)


# -- function modes and dispatch modes ---------------------------------------------------------------------------------

#: The number of active `TorchDispatchMode` objects.
dispatch_mode_count: Callable[[], int] = find("_C._len_torch_dispatch_stack")
#: The number of active `TorchFunctionMode` objects.
function_mode_count: Callable[[], int] = find("_C._len_torch_function_stack")
#: A context in which no function mode sees calls.
without_function_modes: _Context = find("_C.DisableTorchFunction")
#: A context in which function modes see calls, but subclasses do not.
without_subclasses: _Context = find("_C.DisableTorchFunctionSubclass")
#: False where the ``__torch_function__`` of a subclass makes the real call, which function modes still see.
are_subclasses_enabled: Callable[[], bool] = find("_C._is_torch_function_enabled")
#: A context in which no dispatch mode sees operators.
without_dispatch_modes: _Context = find("utils._python_dispatch._disable_current_modes")
push_function_mode: Callable[[Any], None] = find("_C._push_on_torch_function_stack")
pop_function_mode: Callable[[], Any] = find("_C._pop_torch_function_stack")
#: Returns the function mode at an index, from the outermost.
get_function_mode: Callable[[int], Any] = find("_C._get_function_stack_at")
are_function_modes_enabled: Callable[[], bool] = find("_C._is_torch_function_mode_enabled")
push_dispatch_mode: Callable[[Any], None] = find("utils._python_dispatch._push_mode")
_pop_mode = find("utils._python_dispatch._pop_mode")


def remove_function_mode(mode: object) -> bool:
    """Remove a function mode from any position in torch's mode stack. Return False if it is not on the stack, as is the
    case while it handles a call.
    """
    above, top = [], None
    while function_mode_count() and (top := pop_function_mode()) is not mode:
        above.append(top)
    while above:
        push_function_mode(above.pop())
    return top is mode


def is_only_function_mode(mode: object) -> bool:
    """Return whether the next torch call goes to this mode, and to no other."""
    return function_mode_count() == 1 and are_function_modes_enabled() and get_function_mode(0) is mode


def list_function_modes() -> list[Any]:
    """Return the active function modes, the outermost first."""
    return list(map(get_function_mode, range(function_mode_count())))


@needs("_C._get_dispatch_stack_at")
def list_dispatch_modes() -> list[Any]:
    """Return the active dispatch modes, the outermost first."""
    return [torch._C._get_dispatch_stack_at(index) for index in range(dispatch_mode_count())]


def remove_dispatch_mode(mode: object) -> None:
    """Remove a dispatch mode from any position in torch's mode stack, if it is there."""
    stack = list_dispatch_modes()
    if mode in stack:
        for other in reversed([_pop_mode() for _ in stack[stack.index(mode) :]][:-1]):
            push_dispatch_mode(other)


_without_transforms: _Context = find("_functorch.pyfunctorch.temporarily_clear_interpreter_stack")
_OLD_VMAP_KEY = _find_dispatch_key("VmapMode")  # batched gradients use it, and it forbids draws


@needs(
    *("_C._autograd._enable_record_function", "_C._get_tracing_state", "_C._set_tracing_state"),
    *("_C._SetExcludeDispatchKeyGuard", "_C.DispatchKey.ADInplaceOrView", "_C.DispatchKey.Python"),
)
@contextlib.contextmanager
def without_modes() -> Iterator[None]:
    """Disable all enclosing modes, transforms, tracers, profilers, CPU autocast and hooks for saved tensors."""
    autograd: Any = torch._C._autograd
    trace = torch._C._get_tracing_state() if is_jit_tracing() else None
    if trace is not None:
        torch._C._set_tracing_state(None)  # type: ignore[attr-defined]
    autograd._enable_record_function(False)
    try:
        with (
            without_saved_tensors_hooks(),
            without_function_modes(),
            without_dispatch_modes(),
            _without_transforms(),
            torch.autocast("cpu", enabled=False),
            torch.inference_mode(False),
            torch._C._SetExcludeDispatchKeyGuard(_OLD_VMAP_KEY, True) if _OLD_VMAP_KEY else contextlib.nullcontext(),
            # C++ that calls an operator may have excluded these.
            torch._C._SetExcludeDispatchKeyGuard(torch._C.DispatchKey.ADInplaceOrView, False),
            torch._C._SetExcludeDispatchKeyGuard(torch._C.DispatchKey.Python, False),
        ):
            yield
    finally:
        autograd._enable_record_function(True)
        if trace is not None:
            torch._C._set_tracing_state(trace)  # type: ignore[attr-defined]


class EagerDispatchMode(TorchDispatchMode):  # type: ignore[no-untyped-call]
    """A dispatch mode for code that is never compiled. Unlike its base, it does not load the compiler."""

    def __init__(self) -> None:
        super().__init__()  # type: ignore[no-untyped-call]

    def __init_subclass__(cls) -> None:
        super().__init_subclass__()  # type: ignore[no-untyped-call]

    @classmethod
    def _should_skip_dynamo(cls) -> bool:
        return False


# -- what encloses the caller ------------------------------------------------------------------------------------------

#: Whether `torch.autocast` is active for any type of device.
is_any_autocast_enabled: Callable[[], bool] = find("_C._is_any_autocast_enabled")
#: Whether a `torch.func` transform encloses the caller.
is_in_transform: Callable[[], bool] = find("_C._are_functorch_transforms_active")
#: `torch.jit.is_tracing`, without its two Python calls.
is_jit_tracing: Callable[[], bool] = find("_C._is_tracing")
#: The owners and names of the functions through which tracing begins, and TorchScript is called; none since torch 2.16.
JIT_TRACE_ENTRIES: list[tuple[Any, str]] = []
JIT_CALL_ENTRIES: list[tuple[Any, str]] = []
if hasattr(torch.jit, "script"):
    JIT_TRACE_ENTRIES += [find_entry("jit._trace._trace_impl"), find_entry("jit._trace.make_tuple")]
    JIT_CALL_ENTRIES += [(find("_C.ScriptFunction"), "__call__"), (find("_C.ScriptMethod"), "__call__")]


#: The methods of `DistributedDataParallel` before and after the call of its module.
DDP_ENTRY = find_name("nn.parallel.DistributedDataParallel._pre_forward")
DDP_EXIT = find_name("nn.parallel.DistributedDataParallel._post_forward")
#: The attribute of that class with the instance that is calling its module, or None.
ACTIVE_DDP = find_name("nn.parallel.DistributedDataParallel._active_ddp_module")


def has_ordered_hooks(parallel: Any) -> bool:
    """Return whether a `DistributedDataParallel` relies on the order of gradients, or on the reducer in Python."""
    is_delayed = require(parallel, "_delay_all_reduce_params")
    return bool(parallel.mixed_precision or is_delayed or require(parallel, "_use_python_reducer"))


def has_own_exchange(parallel: Any) -> bool:
    """Return whether a `DistributedDataParallel` has a communication hook, will get one, or may skip buckets."""
    has_hook = require(parallel, "_comm_hooks") or require(parallel, "_get_ddp_logging_data")().get("comm_hook")
    updates_early = any(hasattr(p, "_in_backward_optimizers") for p in parallel.parameters())
    may_skip = getattr(parallel, "skip_all_reduce_unused_params", False)
    return bool(has_hook or updates_early or may_skip or has_ordered_hooks(parallel))


def ignores_joined_ranks(parallel: Any) -> bool:
    """Return whether a `DistributedDataParallel` averages only over the ranks that still have inputs."""
    return bool(require(parallel, "_join_config").enable and not require(parallel, "_divide_by_initial_world_size"))


def register_exchange(parallel: Any, hook: Callable[[Any, Any], Any]) -> None:
    """Do what ``register_comm_hook`` does, but leave no trace in the module, whose copies would contain the hook."""
    require(torch.distributed, "_register_comm_hook")(parallel.reducer, None, hook)


@needs("_C._functorch.maybe_current_level", needed_by="mh.join")
def transform_depth() -> int:
    """Return the number of `torch.func` transforms that enclose the caller."""
    return torch._C._functorch.maybe_current_level() or 0


#: The attribute of `torch.autograd.forward_ad` that is -1 unless `is_in_forward_ad`.
FORWARD_AD_LEVEL = find_name("autograd.forward_ad._current_level")


@needs("autograd.forward_ad._current_level")
def is_in_forward_ad() -> bool:
    """Return whether a `torch.autograd.forward_ad.dual_level` is open."""
    return forward_ad._current_level >= 0


#: Returns the number of the backward pass that this thread is executing, or -1.
get_backward_number: Callable[[], int] = find("_C._current_graph_task_id")


def is_in_backward() -> bool:
    """Return whether this thread is executing a backward pass."""
    return get_backward_number() != -1


@needs("_C._is_fwd_grad_enabled")
def is_in_custom_function() -> bool:
    """Return whether the ``forward`` of an `autograd.Function` encloses the caller, as in a reentrant checkpoint."""
    return not (torch._C._is_fwd_grad_enabled() or torch.is_inference_mode_enabled())


@needs("autograd._is_checkpoint_valid")
def is_backward_for_all_leaves() -> bool:
    """Return whether the running backward pass adds to every leaf's ``.grad``, unlike `torch.autograd.grad`."""
    return bool(torch.autograd._is_checkpoint_valid())  # type: ignore[no-untyped-call]


#: Returns autograd's innermost saved-tensor hooks, or None if there are none.
saved_tensors_hooks: Callable[[], tuple[Any, Any] | None] = functools.partial(
    find("_C._autograd._top_saved_tensors_default_hooks"), True
)


@needs(*(f"_C._autograd._{verb}_saved_tensors_default_hooks" for verb in ("pop", "push")))
@contextlib.contextmanager
def without_saved_tensors_hooks() -> Iterator[None]:
    """Disable all enclosing hooks for saved tensors."""
    hooks = []
    try:
        while top := saved_tensors_hooks():
            hooks.append(top)
            torch._C._autograd._pop_saved_tensors_default_hooks()
        yield
    finally:
        for pair in reversed(hooks):
            torch._C._autograd._push_saved_tensors_default_hooks(*pair)


def find_checkpoint_entry() -> tuple[Any, str]:
    """Return the owner and name of the generator that runs around a function under non-reentrant checkpointing."""
    from torch.utils import checkpoint

    name = "_checkpoint_without_reentrant_generator"
    return find_entry(f"utils.checkpoint.{name}" + "_impl" * hasattr(checkpoint, f"{name}_impl"))


_unsafe_view = find("ops.aten._unsafe_view")
#: ``alias_with_history(x, x.shape)`` has the memory and the gradient of ``x``, but is no view for autograd.
alias_with_history: Callable[..., Tensor] = getattr(_unsafe_view, "default", _unsafe_view)


# -- the autograd engine, and gradient clipping ------------------------------------------------------------------------

#: The attribute of `torch.autograd` through which `torch.autograd.grad` starts the engine, however it was imported.
RUN_ENGINE = find_name("autograd._engine_run_backward", "mh.join")
#: The attribute of `torch.autograd` that `backward` and `grad` call with their roots before they start the engine.
MAKE_GRADS = find_name("autograd._make_grads")
#: The function that starts the engine, without the checks of `torch.autograd.backward`; None if torch lacks it.
run_engine: Callable[..., Any] | None = getattr(torch.autograd.graph, RUN_ENGINE, None)
#: The attribute of `torch.nn.utils.clip_grad` through which `clip_grad_norm_` computes the norm.
TOTAL_NORM = find_name("nn.utils.clip_grad._get_total_norm")
#: The attribute of the same module through which it scales the gradients.
CLIP_WITH_NORM = find_name("nn.utils.clip_grad._clip_grads_with_norm_")


# -- autograd functions and nodes --------------------------------------------------------------------------------------

#: The C++ part of `torch.autograd.Function.apply`, and the class in which a replacement of it is found.
FUNCTION_APPLY = vars(find("_C._FunctionBase", fallback=torch.autograd.Function))["apply"]
FUNCTION_APPLY_OWNER: type = (
    torch.autograd.Function
    if vars(torch.autograd.Function)["apply"] is FUNCTION_APPLY
    else find("autograd.function._SingleLevelFunction")
)
#: ``DelayedError(message, n)(*tensors)`` returns the n tensors with a history that raises in backward.
DelayedError: Any = find("_C._functions.DelayedError")


@functools.cache
def saves_tensors(node_type: type) -> bool:
    """Return whether autograd nodes of this type hold tensors, which a backward pass frees."""
    return any(name.startswith("_raw_saved_") for name in dir(node_type))


def saved_value(node: Any, name: str, default: Any = None) -> Any:
    """Return what an autograd node has saved under ``name``, such as ``dim`` or ``other``."""
    return getattr(node, f"_saved_{name}", default)


def find_symbolic_number(tensor: Tensor) -> Any:
    """Return the symbolic number for which torch has made this operand, whose own value means nothing; or None."""
    return getattr(tensor, "_wrapped_number", None)


@needs("_C._functions.AddBackward0._input_metadata")
def output_shape(node: Any, index: int = 0) -> list[int]:
    """Return the shape of the tensor whose ``grad_fn`` is ``node``; of a nested tensor, only its length."""
    metadata = node._input_metadata[index]
    return [-1] if metadata.is_nested_tensor else metadata.shape


def newest_node_number(default: int) -> int:
    """Return the sequence number of this thread's newest autograd node; ``default`` if torch does not report it."""
    upcoming = getattr(torch.autograd, "_get_sequence_nr", None)
    return default if upcoming is None else int(upcoming()) - 1


def running_node_number(default: int) -> int:
    """Return the sequence number of the autograd node that is executing; ``default`` if torch reports none."""
    current = getattr(torch._C, "_current_autograd_node", None)
    node = None if current is None else current()
    return default if node is None else int(require(node, "_sequence_nr")())


# -- hooks of tensors --------------------------------------------------------------------------------------------------

#: Returns the tables of both kinds of hooks of a tensor; each may be None.
get_hook_tables = needs("Tensor._backward_hooks", "Tensor._post_accumulate_grad_hooks")(
    operator.attrgetter("_backward_hooks", "_post_accumulate_grad_hooks")
)


@needs("Tensor._backward_hooks")
def gradient_hooks(tensor: Tensor) -> dict[int, Any]:
    """Return the live table of the hooks from `Tensor.register_hook`."""
    return tensor._backward_hooks or {}


@needs("Tensor._post_accumulate_grad_hooks")
def post_accumulate_hooks(tensor: Tensor) -> dict[int, Any]:
    """Return the live table of the hooks from `Tensor.register_post_accumulate_grad_hook`."""
    return tensor._post_accumulate_grad_hooks or {}


def node_hook_tables(node: Any) -> list[dict[int, Any]]:
    """Return the live tables of the Python hooks before and after an autograd node."""
    with node.register_prehook(id) as before, node.register_hook(id) as after:
        return [before.hooks_dict_ref(), after.hooks_dict_ref()]


# -- the state of modules ----------------------------------------------------------------------------------------------

#: The attributes of a module that hold `own_parameters` and `own_buffers`.
PARAMETER_TABLE = "_parameters"
BUFFER_TABLE = "_buffers"
#: The last part of the key under which `state_dict` stores the result of `get_extra_state`.
EXTRA_STATE_KEY = "_extra_state"


@needs("nn.Module._parameters")
def own_parameters(module: nn.Module) -> dict[str, nn.Parameter | None]:
    """Return the live table of a module's own parameters, including repeated ones and those that are None."""
    return module._parameters


@needs("nn.Module._buffers")
def own_buffers(module: nn.Module) -> dict[str, Tensor | None]:
    """Return the live table of a module's own buffers, including repeated ones and those that are None."""
    return module._buffers


def initialize_lazy_module(module: nn.Module, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
    """Initialize a lazy module as its first call with these arguments would, without running its forward."""
    require(module, "_infer_parameters")(module, args, kwargs)


@needs("nn.Module._modules")
def own_children(module: nn.Module) -> dict[str, nn.Module | None]:
    """Return the live table of a module's children, including repeated ones, which `named_children` leaves out."""
    return module._modules


def has_members(module: nn.Module) -> bool:
    """Return whether a module, which need not be initialized, has parameters or children of its own."""
    state = module.__dict__
    return bool(state.get("_parameters") or state.get("_modules"))


# -- hooks of modules --------------------------------------------------------------------------------------------------

#: The attribute of a module that holds the hooks from `register_load_state_dict_pre_hook`.
LOAD_PRE_HOOKS = find_name("nn.Module._load_state_dict_pre_hooks", "sending hooks for load_state_dict to workers")
#: Whether a hook is registered for all modules.
has_global_module_hooks: Callable[[], Any] = find("nn.modules.module._has_any_global_hook")


@needs("nn.Module._forward_pre_hooks")
def forward_pre_hooks(module: nn.Module) -> dict[int, Any]:
    """Return the live table of the hooks from `Module.register_forward_pre_hook`."""
    return module._forward_pre_hooks


@needs("nn.Module._forward_hooks")
def forward_hooks(module: nn.Module) -> dict[int, Any]:
    """Return the live table of the hooks from `Module.register_forward_hook`."""
    return module._forward_hooks


@needs("nn.Module._backward_pre_hooks")
def backward_pre_hooks(module: nn.Module) -> dict[int, Any]:
    """Return the live table of the hooks from `Module.register_full_backward_pre_hook`."""
    return module._backward_pre_hooks


@needs("nn.Module._backward_hooks")
def backward_hooks(module: nn.Module) -> dict[int, Any]:
    """Return the live table of the hooks from `Module.register_full_backward_hook`."""
    return module._backward_hooks


def hook_tables(module: nn.Module) -> list[Any]:
    """Return the live tables of all kinds of hooks of ``module``."""
    return [table for name, table in vars(module).items() if name.endswith("_hooks")]


def list_call_tables(module: nn.Module) -> list[Any]:
    """Return the live tables that a call of ``module`` reads: its hooks, parameters, buffers and children."""
    hooks = forward_pre_hooks, forward_hooks, backward_pre_hooks, backward_hooks
    return [table(module) for table in (*hooks, own_parameters, own_buffers, own_children)]


def has_call_hooks(module: nn.Module) -> bool:
    """Return whether ``module`` has hooks around its forward or backward pass."""
    return any(table(module) for table in (forward_pre_hooks, forward_hooks, backward_pre_hooks, backward_hooks))


@needs(*(f"nn.Module._{kind}_hooks" for kind in ("forward_pre", "forward", "backward_pre", "backward")))
def share_call_hooks(source: nn.Module, target: nn.Module) -> None:
    """Replace the forward and backward hooks of ``target`` by those of ``source``; their handles stay valid."""
    prefixes = "_forward_pre_hooks", "_forward_hooks", "_backward_pre_hooks", "_backward_hooks", "_is_full_backward"
    vars(target).update({name: value for name, value in vars(source).items() if name.startswith(prefixes)})


@needs(
    "nn.Module._forward_pre_hooks",
    "nn.Module._forward_pre_hooks_with_kwargs",
    needed_by="wrapping the inputs and outputs of models",
)
def remove_forward_pre_hook(module: nn.Module, hook: Callable[..., Any]) -> None:
    """Remove ``hook`` without its handle, which a copy of the module does not have."""
    for number, registered in list(module._forward_pre_hooks.items()):
        if registered is hook:
            del module._forward_pre_hooks[number]
            module._forward_pre_hooks_with_kwargs.pop(number, None)


# -- calls of modules --------------------------------------------------------------------------------------------------

#: The attribute of a module that, unless it is None, is called in the place of `plain_call`.
CALL_OVERRIDE = find_name("nn.Module._compiled_call_impl")
#: The private methods through which torch's layers compute a call.
PRIVATE_CALL_METHODS = ("_call_impl", "_conv_forward", "_check_input_dim")


@needs("nn.Module._call_impl")
def plain_call(module: nn.Module) -> Callable[..., Any]:
    """Return the method that runs the hooks and ``forward`` of ``module``."""
    return module._call_impl


@needs("nn.Module._compiled_call_impl")
def call_override(module: nn.Module) -> Callable[..., Any] | None:
    """Return the callable that replaces a module's normal call, as set by `Module.compile`; None if there is none."""
    return module._compiled_call_impl


# -- torch's own layers ------------------------------------------------------------------------------------------------

#: The base of all batch normalization layers, and the base that they share with instance normalization.
BatchNormBase = _BatchNorm
NormBase = _NormBase

#: The Python module that defines the function behind `torch.nn.functional.max_pool2d`.
BOOLEAN_DISPATCH_MODULE = "torch._jit_internal"


def has_packed_projections(attention: nn.MultiheadAttention) -> bool:
    """Return whether queries, keys and values have the same width, so that ``in_proj_weight`` holds all three
    projections.
    """
    return bool(require(attention, "_qkv_same_embed_dim"))


def recurrent_weight_names(module: nn.RNNBase) -> list[str]:
    """Return the names of the weights and biases of ``module`` in the order in which torch's kernels take them."""
    try:
        return module._flat_weights_names
    except AttributeError:  # torch documents these names
        kinds = [
            "weight_ih",
            "weight_hh",
            *["bias_ih", "bias_hh"] * module.bias,
            *["weight_hr"] * (module.proj_size > 0),
        ]
        directions = ["", "_reverse"] if module.bidirectional else [""]
        return [f"{kind}_l{layer}{end}" for layer in range(module.num_layers) for end in directions for kind in kinds]


@needs("nn.Conv2d._conv_forward")
def conv_forward(conv: nn.Conv2d, x: Tensor, weight: Tensor, bias: Tensor | None) -> Tensor:
    """Apply torch's convolution with the settings of ``conv`` and the given weights."""
    output: Tensor = conv._conv_forward(x, weight, bias)
    return output


@needs("nn.Conv2d._reversed_padding_repeated_twice")
def conv_pad_widths(conv: nn.Conv2d) -> list[int]:
    """Return the padding of ``conv`` as `torch.nn.functional.pad` takes it."""
    return conv._reversed_padding_repeated_twice


# -- optimizers --------------------------------------------------------------------------------------------------------

#: The attribute of an optimizer that makes `torch.amp.GradScaler` leave unscaling and skipping to its step.
STEP_UNSCALES = "_step_supports_amp_scaling"
#: An empty method of `Optimizer` that torch calls after each step. Unlike a global hook, nothing looks for it.
AFTER_OPTIMIZER_STEP = find_name("optim.Optimizer._optimizer_step_code")
_STEP_HOOKS = "optim.Optimizer._optimizer_step_pre_hooks", "optim.Optimizer._optimizer_step_post_hooks"
_GLOBAL_STEP_HOOKS = "optim.optimizer._global_optimizer_pre_hooks", "optim.optimizer._global_optimizer_post_hooks"
# A missing table counts as one with hooks, so that the optimizer's own step runs.
_global_optimizer_pre_hooks, _global_optimizer_post_hooks = map(find, _GLOBAL_STEP_HOOKS)
#: The live tables of the hooks around all optimizers' steps, and the attributes with an optimizer's own.
GLOBAL_STEP_HOOK_TABLES = _global_optimizer_pre_hooks, _global_optimizer_post_hooks
STEP_HOOK_ATTRIBUTES = tuple(map(find_name, _STEP_HOOKS))
#: The attribute that `mark_stepped` sets.
STEPPED_FLAG = "_opt_called"


@needs(*_STEP_HOOKS)
def has_step_hooks(optimizer: Optimizer) -> bool:
    """Return whether an optimizer has hooks around its step; a wrapper that skips `Optimizer.__init__` has none."""
    return any(getattr(optimizer, f"_optimizer_step_{when}_hooks", None) for when in ("pre", "post"))


def has_global_step_hooks() -> bool:
    """Return whether a hook is registered around the steps of all optimizers."""
    return bool(_global_optimizer_pre_hooks or _global_optimizer_post_hooks)


@needs(*_STEP_HOOKS, *_GLOBAL_STEP_HOOKS)
def list_step_hooks(optimizer: Optimizer) -> tuple[list[Any], list[Any]]:
    """Return the hooks that run before a step of ``optimizer`` and those after it, each in the order of their calls."""
    return (
        [*_global_optimizer_pre_hooks.values(), *optimizer._optimizer_step_pre_hooks.values()],
        [*optimizer._optimizer_step_post_hooks.values(), *_global_optimizer_post_hooks.values()],
    )


def mark_stepped(optimizer: Optimizer) -> None:
    """Keep schedulers from warning that they advance before the first step of ``optimizer``."""
    vars(optimizer)[STEPPED_FLAG] = True


def set_lbfgs_parameters(optimizer: torch.optim.LBFGS, parameters: list[nn.Parameter]) -> None:
    """Replace the list of parameters that LBFGS keeps apart from its ``param_groups``."""
    require(optimizer, "_params")
    optimizer._params = parameters


# -- data loaders ------------------------------------------------------------------------------------------------------

#: The base of what ``iter(loader)`` returns.
LoaderIterator: type = find("utils.data.dataloader._BaseDataLoaderIter", "manyhands advise")
#: The attribute in which a loader keeps the iterator that owns its persistent processes.
PERSISTENT_ITERATOR = find_name("utils.data.DataLoader._iterator", "persistent loader processes under mh.join")


def stop_loader_processes(iterator: Any) -> None:
    """End the processes of the iterator of a loader with ``num_workers`` above 0."""
    require(iterator, "_shutdown_workers")()


#: The owner and name of the method that reads and collates the samples at a batch's indices.
BATCH_FETCH = find_entry("utils.data._utils.fetch._MapDatasetFetcher.fetch")
#: Those of the function that ``default_collate`` calls for each column of a batch, and its table as torch defines it.
BATCH_COLLATION = find_entry("utils.data._utils.collate.collate")
_collations = find("utils.data._utils.collate.default_collate_fn_map", fallback={})
DEFAULT_COLLATIONS = {
    kind: x for kind, x in _collations.items() if getattr(x, "__module__", "") == BATCH_COLLATION[0].__name__
}
_collate_tensors = find("utils.data._utils.collate.collate_tensor_fn", "faster collation")


def has_default_collation() -> bool:
    """Return whether ``default_collate`` still stacks tensors, and takes tuples apart."""
    table = getattr(BATCH_COLLATION[0], "default_collate_fn_map", {})
    return table.get(Tensor) is _collate_tensors and not isinstance((), tuple(table))


# -- the compiler ------------------------------------------------------------------------------------------------------

#: `torch.compiler.disable`, except that it loads the compiler only when its result is first called.
disable_compiler_lazily = find("_compile._disable_dynamo", "a faster start", fallback=torch.compiler.disable)
#: The owner and name of a function that each call of compiled code calls first. Patching it loads no compiler.
COMPILED_CALL_ENTRY = find_entry("_C._functorch.get_dynamic_layer_stack_depth")
#: Returns None outside a call of compiled code. Inside, the compiler takes each Python frame, also at a graph break.
get_frame_compiler: Callable[[], Any] = find("_C._dynamo.eval_frame.get_eval_frame_callback")


COMPILER_MODULE = "torch._dynamo"
#: The attribute of a function in which `disable_compiler_lazily` keeps what it calls instead.
EXCLUDED_FORM = "__dynamo_disable"
#: Modules that the compiler imports, and that scripts use as attributes of packages that torch imports.
LOADED_WITH_COMPILER = (
    *(f"torch.distributed.{name}" for name in ("fsdp", "nn", "tensor")),
    *(f"torch.fx.experimental.{name}" for name in ("dynamic_spec", "recording", "symbolic_shapes")),
    *("torch.fx.passes.graph_transform_observer", "torch._functorch.config", "ctypes.util", "ctypes.wintypes"),
)


def is_compiler_loaded() -> bool:
    """Return whether torch's compiler has been imported, which takes seconds. Until then, nothing is compiled."""
    return COMPILER_MODULE in sys.modules


@needs("nn.Module._modules")
def is_compiled_wrapper(module: nn.Module) -> bool:
    """Return whether ``module`` is what `torch.compile` returns for a module."""
    return "_orig_mod" in module._modules


def guarding_module_hooks() -> contextlib.AbstractContextManager[Any]:
    """Return a context in which compiled code notices when the hooks of a module change."""
    config = find("_dynamo.config", _COMPILED)
    require(config, "skip_nnmodule_hook_guards")
    context: contextlib.AbstractContextManager[Any] = config.patch(skip_nnmodule_hook_guards=False)
    return context


def find_cpp_compiler() -> str:
    """Return the C++ compiler that `torch.compile` uses, or raise torch's error if it finds none."""
    return str(find("_inductor.cpp_builder.get_cpp_compiler", _COMPILED)())


@contextlib.contextmanager
def adding_groups_without_compiler() -> Iterator[None]:
    """Keep a new optimizer from loading the compiler when it adds parameter groups inside the context.

    Loading it takes two seconds in every process. `torch.optim.Optimizer` does so only to exclude its own methods from
    compilation. While it is not loaded, nothing is compiled, and nothing needs to be excluded.
    """
    module = getattr(Optimizer.add_param_group, "__globals__", {}).get("__name__", "")
    if is_compiler_loaded() or not module.startswith("torch."):
        yield
        return
    with patch_torch(Optimizer, "add_param_group", _unwrap):
        yield


def _unwrap(method: Any) -> Any:
    return getattr(method, "__wrapped__", method)


# -- profilers ---------------------------------------------------------------------------------------------------------


#: Whether one of torch's profilers is recording.
is_profiling: Callable[[], bool] = find("autograd._profiler_enabled")


@needs(
    *("autograd._enable_profiler_legacy", "autograd._disable_profiler_legacy"),
    *("_C._profiler.ProfilerConfig", "_C._profiler.ProfilerState", "_C._profiler._ExperimentalConfig"),
    needed_by="measuring the memory of operators",
)
def record_allocations_B(work: Callable[[], object]) -> list[int]:
    """Run ``work`` and return the sizes that it allocates (positive) and frees (negative) on the CPU, in order.

    Its result is freed only afterwards. Torch's older profiler records them, because the newer one writes to standard
    error.
    """
    profiler = torch._C._profiler
    torch.autograd._enable_profiler_legacy(  # type: ignore[attr-defined]
        profiler.ProfilerConfig(
            profiler.ProfilerState.CPU, False, True, False, False, False, profiler._ExperimentalConfig()
        )
    )
    try:
        _results = work()  # alive until the recording ends
    finally:
        threads = torch.autograd._disable_profiler_legacy()  # type: ignore[attr-defined]
    return [event.cpu_memory_usage() for events in threads for event in events]


# -- torch.distributed -------------------------------------------------------------------------------------------------


def default_store() -> Any:
    """Return the store of the process group from `torch.distributed.init_process_group`."""
    return require(torch.distributed.distributed_c10d, "_get_default_store")()


def gloo_options(devices: list[Any]) -> Any:
    """Return the options of a ``ProcessGroupGloo`` that connects through the network ``devices``."""
    options = require(torch.distributed.ProcessGroupGloo, "_Options")()
    require(options, "_devices")
    options._devices = devices
    return options


def set_options_timeout(options: Any, timeout: timedelta) -> None:
    """Set the timeout with which a gloo or NCCL backend is created from ``options``."""
    require(options, "_timeout")
    options._timeout = timeout


def set_backend_timeout(backend: Any, timeout: timedelta) -> None:
    """Set the timeout of the later operations of a gloo backend."""
    require(backend, "_set_default_timeout")(timeout)


def source_rank(work: Any) -> int:
    """Return the sender's rank for a completed receive that accepted a message from any rank."""
    return int(require(work, "_source_rank")())


def start_coalescing(backend: Any) -> None:
    """Make an NCCL backend batch the following sends and receives into one group, until `end_coalescing`."""
    require(backend, "_start_coalescing")()


def end_coalescing(backend: Any) -> Any:
    """Launch the operations batched since `start_coalescing`, and return their work handle."""
    return require(backend, "_end_coalescing")()
