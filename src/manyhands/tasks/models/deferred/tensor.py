"""A tensor that holds its history instead of its values, and the recording in which factories create such tensors.

A meta tensor would not do: initializers such as ``trunc_normal_`` skip it, and it has no values for code that reads
them. A `DeferredTensor` is on the CPU to all who ask, and an operator on it gets its values by a replay.
"""

import contextlib
import contextvars
import copy
import gc
import inspect
import weakref
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any, cast

import torch
from torch import Tensor, UntypedStorage, nn
from torch.overrides import TorchFunctionMode

from manyhands._internal.host.process_memory import unmap_freed_blocks
from manyhands._internal.tensor_trees import list_tensors
from manyhands._internal.torch_compat.modes import EagerDispatchMode, without_function_modes, without_modes
from manyhands._internal.torch_compat.operators import operator_name, returns_views, written_arguments
from manyhands._internal.torch_compat.tensors import PARAMETER_FLAG, make_wrapper_subclass, storage_id, swap_tensors
from manyhands._internal.torch_compat.trees import tree_flatten, tree_leaves, tree_unflatten
from manyhands.tasks.models.deferred.history import (
    RecordedCall,
    StorageOperand,
    StorageVersion,
    StridedLayout,
    allocate_storage,
    hash_values,
    replay,
)

#: Smaller tensors stay real: the state of a generator alone takes 5 kB.
MIN_DEFERRED_B = 2**16
#: The storages that were used last keep their values up to this size, since most are used again at once.
CACHE_B = 2**25
#: The limit of a history's length, which a loop over the rows of a table can reach.
MAX_CALLS = 100_000

#: The attributes that only a `DeferredTensor` has.
DEFERRED_ATTRIBUTES = ("deferred_storage", PARAMETER_FLAG)
#: Operators that write all elements of their first argument without reading any.
_OVERWRITING = frozenset({"normal_", "uniform_", "fill_", "zero_", "copy_"})
#: Functions that reach a tensor's memory without an operator.
_RAW_FUNCTIONS = frozenset(
    inspect.unwrap(cast(Any, function))  # the native engine wraps some of them while it is on
    for function in {
        *(
            Tensor.numpy,
            Tensor.tolist,
            Tensor.data_ptr,
            Tensor.untyped_storage,
            Tensor.storage,
        ),
        *(Tensor.share_memory_, Tensor.apply_, Tensor.map_, Tensor.__array__, Tensor.__dlpack__, Tensor.__reduce_ex__),
    }
)
_SET_DATA = vars(Tensor.__base__)["data"].__set__


class RecordingFailed(Exception):
    """Raised when a model's initialization cannot be replayed exactly; the message completes "because …"."""


@dataclass(eq=False)
class DeferredStorage:
    """The storage that a `DeferredTensor` shares with its views."""

    size_B: int
    version: StorageVersion
    cached: UntypedStorage | None = None

    def read(self) -> UntypedStorage:
        """Return the contents, from the cache or by a replay."""
        return replay(self.version) if self.cached is None else self.cached

    def __deepcopy__(self, memo: dict[int, Any]) -> DeferredStorage:
        return DeferredStorage(self.size_B, self.version)


_LIVE: weakref.WeakValueDictionary[int, DeferredTensor] = weakref.WeakValueDictionary()


class DeferredTensor(Tensor):
    """A CPU tensor whose values are recomputed when an operator needs them."""

    deferred_storage: DeferredStorage

    def __new__(cls, storage: DeferredStorage, layout: StridedLayout) -> DeferredTensor:
        tensor: DeferredTensor = make_wrapper_subclass(
            cls, layout.shape, layout.strides, layout.offset, dtype=layout.dtype, device="cpu"
        )
        tensor.deferred_storage = storage
        _LIVE[id(tensor)] = tensor
        return tensor

    @classmethod
    def __torch_dispatch__(cls, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:  # type: ignore[override]
        with without_function_modes(), unmap_freed_blocks():
            return _call_operator(func, args, kwargs or {}, None)

    def __deepcopy__(self, memo: dict[int, Any]) -> DeferredTensor:
        attributes = copy.deepcopy(vars(self), memo)
        clone = DeferredTensor(attributes["deferred_storage"], StridedLayout.from_tensor(self))
        vars(clone).update(attributes)
        return clone.requires_grad_(self.requires_grad)  # type: ignore[return-value]

    def __repr__(self, *, tensor_contents: Any = None) -> str:  # type: ignore[override]
        return f"DeferredTensor(shape={tuple(self.shape)}, dtype={self.dtype})"

    @property
    def data(self) -> Tensor:
        """As `Tensor.data`. An assignment replaces the history, also in a thread that the recording does not see."""
        return super().data

    @data.setter
    def data(self, values: Tensor) -> None:
        replace_contents(self, values)

    @property
    def fills_storage(self) -> bool:
        """Whether the tensor is contiguous and covers its whole storage."""
        return self.is_contiguous() and self.nbytes == self.deferred_storage.size_B


def replace_contents(tensor: Tensor, values: Tensor) -> None:
    """Make the object ``tensor`` refer to the memory of ``values``, whatever their devices, deferred or not.

    All references to it stay valid, also those in closures. It loses its gradient, hooks and autograd history.
    """
    is_parameter, requires_grad = isinstance(tensor, nn.Parameter), tensor.requires_grad
    with without_modes():
        if isinstance(values, DeferredTensor):
            swap_tensors(tensor, DeferredTensor(values.deferred_storage, StridedLayout.from_tensor(values)))
            tensor.__class__ = DeferredTensor
            vars(tensor).update({"deferred_storage": values.deferred_storage, PARAMETER_FLAG: is_parameter})
            _LIVE[id(tensor)] = tensor  # type: ignore[assignment]
        else:
            swap_tensors(tensor, values.detach())
            if isinstance(tensor, DeferredTensor):
                del _LIVE[id(tensor)]
                for key in DEFERRED_ATTRIBUTES:
                    vars(tensor).pop(key, None)
                tensor.__class__ = nn.Parameter if is_parameter else Tensor  # type: ignore[assignment]
        tensor.requires_grad_(requires_grad)


def _materialize(is_wanted: Callable[[DeferredStorage], bool]) -> None:
    """Turn all deferred tensors with the wanted storages into real ones, in place."""
    real: dict[DeferredStorage, UntypedStorage] = {}
    with without_modes():
        for tensor in list(_LIVE.values()):
            if is_wanted(storage := tensor.deferred_storage):
                if storage not in real:
                    real[storage] = storage.read()
                replace_contents(tensor, StridedLayout.from_tensor(tensor).view(real[storage]))


def materialize_parameters[Built: nn.Module](model: Built) -> Built:
    """Give the deferred parameters of ``model`` real memory and their values, in place, and return it."""
    _materialize({p.deferred_storage for p in model.parameters() if isinstance(p, DeferredTensor)}.__contains__)
    return model


def defer_copy(tensor: DeferredTensor, source: Callable[[Tensor], Tensor]) -> None:
    """Record that ``source`` overwrites ``tensor``, without calling it. Its `str` has to identify the values."""
    storage = tensor.deferred_storage
    leaves, structure = tree_flatten(((StorageOperand(0, StridedLayout.from_tensor(tensor)),), {}))
    before = storage.size_B if tensor.fills_storage else storage.version
    call = RecordedCall(operator=source, arguments=leaves, structure=structure, inputs=[before], written=[0])
    storage.version, storage.cached = StorageVersion(call, 0), None


class _Recorder(EagerDispatchMode):
    """Makes the large tensors that this thread creates deferred."""

    def __init__(self) -> None:
        super().__init__()
        self.calls = 0
        self.failure: RecordingFailed | None = None  # kept, since the factory may catch it
        self.borrowed: list[tuple[Tensor, str]] = []  # large real arguments, which are not copied, with their hashes
        self._cache: dict[DeferredStorage, None] = {}  # the oldest first

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        try:
            with without_function_modes():
                return _call_operator(func, args, kwargs or {}, self)
        except RecordingFailed as e:
            self.failure = e
            raise

    def cache(self, contents: dict[DeferredStorage, UntypedStorage]) -> None:
        """Keep the ``contents`` that the newest call has used, and free older ones beyond `CACHE_B`."""
        for storage, values in contents.items():
            self._cache.pop(storage, None)
            self._cache[storage], storage.cached = None, values
        older = [storage for storage in self._cache if storage not in contents]
        while sum(storage.size_B for storage in older) > CACHE_B:
            older[0].cached = None
            del self._cache[older.pop(0)]

    def clear_cache(self) -> None:
        """Free all cached values."""
        while self._cache:
            self._cache.popitem()[0].cached = None


class _RawAccessMode(TorchFunctionMode):
    """Handles the functions that bypass operators: ``tensor.data = …``, and access to the memory."""

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        sets_data = func == _SET_DATA
        if sets_data or inspect.unwrap(func) in _RAW_FUNCTIONS:
            storages = {x.deferred_storage for x in tree_leaves(args) if isinstance(x, DeferredTensor)}
            if storages and sets_data and type(args[0]) in (Tensor, nn.Parameter, DeferredTensor):
                return replace_contents(*args)
            if storages:
                _materialize(storages.__contains__)
        return func(*args, **(kwargs or {}))


def _call_operator(func: Any, args: Any, kwargs: dict[str, Any], recorder: _Recorder | None) -> Any:
    """Execute an operator on the values of its deferred arguments, and add it to the history of what it writes.

    With a ``recorder``, large results are deferred too, unless they derive from real tensors alone.
    """
    leaves, structure = tree_flatten((args, kwargs))
    deferred = [x for x in leaves if isinstance(x, DeferredTensor)]
    real = [x for x in leaves if isinstance(x, Tensor) and not isinstance(x, DeferredTensor)]
    if real and not deferred:
        return func(*args, **kwargs)
    storages = list(dict.fromkeys(x.deferred_storage for x in deferred))
    sets_itself = func is torch.ops.aten.set_.source_Tensor and len(storages) == 1 and not real
    if sets_itself and StridedLayout.from_tensor(args[0]) == StridedLayout.from_tensor(args[1]):
        return args[0]  # as in a parametrization
    targets = list_tensors(written_arguments(func, args, kwargs))
    written = list(dict.fromkeys(x.deferred_storage for x in targets if isinstance(x, DeferredTensor)))
    writes_real = any(not isinstance(x, DeferredTensor) for x in targets)
    if (written and writes_real) or (deferred and torch.Tag.inplace_view in func.tags):
        raise RecordingFailed(f"its initialization calls {operator_name(func)}")
    unread = set(storages) if returns_views(func) else set()
    is_only_view = written and sum(x.deferred_storage is written[0] for x in deferred) == 1
    if is_only_view and operator_name(func) in _OVERWRITING and deferred[0].fills_storage:
        unread = set(written)
    contents = {
        s: s.read() if s.cached is not None or s not in unread else allocate_storage(s.size_B) for s in storages
    }
    generator = None
    if torch.Tag.nondeterministic_seeded in func.tags:
        source = next((x for x in leaves if isinstance(x, torch.Generator)), torch.default_generator)
        generator = source, source.get_state()

    views = {id(x): StridedLayout.from_tensor(x).view(contents[x.deferred_storage]) for x in deferred}
    real_args, real_kwargs = tree_unflatten([views.get(id(x), x) for x in leaves], structure)
    results, result_structure = tree_flatten(func(*real_args, **real_kwargs))
    if any(StridedLayout.from_tensor(views[id(x)]) != StridedLayout.from_tensor(x) for x in deferred):
        raise RecordingFailed(f"its initialization resizes a tensor in {operator_name(func)}")

    originals = {id(views[id(x)]): x for x in deferred} if written else {}
    owners = {storage_id(views[id(x)]): x.deferred_storage for x in deferred}
    created = []
    for i, result in enumerate(results):
        if not _is_plain(result):
            if isinstance(result, Tensor) and result.is_complex() and storage_id(result) in owners:
                raise RecordingFailed("its initialization views a tensor as complex")
        elif id(result) in originals:
            results[i] = originals[id(result)]
        elif storage_id(result) in owners:
            results[i] = DeferredTensor(owners[storage_id(result)], StridedLayout.from_tensor(result))
        elif recorder is not None and not writes_real and result.nbytes >= MIN_DEFERRED_B:
            others = [x for x in (*real, *results) if x is not result and _is_plain(x)]
            created += [] if any(storage_id(x) == storage_id(result) for x in others) else [i]
    if written or created:
        call = RecordedCall(
            operator=func,
            arguments=[_freeze_argument(x, storages, recorder) for x in leaves],
            structure=structure,
            inputs=[s.size_B if s in unread else s.version for s in storages],
            written=[storages.index(s) for s in written],
            created=created,
            generator=generator,
        )
        for index, storage in enumerate(written):
            storage.version = StorageVersion(call, index)
        for index, i in enumerate(created, len(written)):
            values = results[i].untyped_storage()
            storage = DeferredStorage(values.nbytes(), StorageVersion(call, index))
            contents[storage], results[i] = values, DeferredTensor(storage, StridedLayout.from_tensor(results[i]))
        if recorder is not None:
            recorder.calls += 1
            if recorder.calls > MAX_CALLS:
                raise RecordingFailed(f"its initialization has more than {MAX_CALLS:,} steps")
    if recorder is not None and contents and not returns_views(func):
        recorder.cache(contents)
    return tree_unflatten(results, result_structure)


def _is_plain(x: Any) -> bool:
    """Return whether ``x`` is a real CPU tensor that a `StridedLayout` describes fully."""
    is_dense = type(x) in (Tensor, nn.Parameter) and x.is_cpu and x.layout is torch.strided and not x.is_nested
    return is_dense and not (x.is_complex() or x.is_quantized or x.is_neg())


def _freeze_argument(x: Any, storages: list[DeferredStorage], recorder: _Recorder | None) -> Any:
    """Return what a `RecordedCall` keeps of the argument ``x``."""
    if isinstance(x, DeferredTensor):
        return StorageOperand(storages.index(x.deferred_storage), StridedLayout.from_tensor(x))
    if not isinstance(x, Tensor):
        return x
    if not _is_plain(x):
        raise RecordingFailed("its initialization reads a tensor that is not dense, real and on the CPU")
    if recorder is None or x.untyped_storage().nbytes() < MIN_DEFERRED_B:
        return StridedLayout.from_tensor(x).view(x.untyped_storage().clone())  # type: ignore[no-untyped-call]
    recorder.borrowed.append((x.detach(), hash_values(x)))  # it may be mapped from a file
    return x.detach()


_IS_RECORDING = contextvars.ContextVar("is_recording", default=False)


def is_building_deferred() -> bool:
    """Return whether `build_deferred` is calling the factory."""
    return _IS_RECORDING.get()


def build_deferred[Built: nn.Module](factory: Callable[[], Built]) -> Built:
    """Call ``factory`` and return its model, whose large parameters are deferred. All other tensors are real.

    Raises `RecordingFailed` if the values could not be replayed exactly, or if the factory raises an exception, which
    deferred tensors may have caused. Tensors that the factory has stored elsewhere are then real again.
    """
    recorder, failure = _Recorder(), ""
    with _activate_recorder(recorder) as is_new, unmap_freed_blocks():
        try:
            with recorder, _RawAccessMode():
                model = factory()
            failure = _finish_recording(model, recorder, is_new)
        except Exception as e:  # a plain build reports the user's own errors
            failure = str(recorder.failure or f"its factory raised {type(e).__name__} when it was recorded: {e}")
        if not failure:
            return model
        model = recorder.failure = None  # type: ignore[assignment]
        gc.collect()
        _materialize(is_new)
    raise RecordingFailed(failure)


@contextlib.contextmanager
def _activate_recorder(recorder: _Recorder) -> Iterator[Callable[[DeferredStorage], bool]]:
    """Yield a predicate for the storages that are created in the block, and free the cache afterwards."""
    earlier = {tensor.deferred_storage for tensor in _LIVE.values()}
    token = _IS_RECORDING.set(True)
    try:
        yield lambda storage: storage not in earlier
    finally:
        _IS_RECORDING.reset(token)
        recorder.clear_cache()


def _finish_recording(model: nn.Module, recorder: _Recorder, is_new: Callable[[DeferredStorage], bool]) -> str:
    """Materialize the deferred tensors that are not parameters of ``model``; return why it cannot be used, if so."""
    if recorder.failure is not None:
        return str(recorder.failure)
    if any(hash_values(tensor) != digest for tensor, digest in recorder.borrowed):
        return "its initialization changes a tensor after copying from it"
    gc.collect()  # discarded layers
    parameters = [p for p in model.parameters() if isinstance(p, DeferredTensor)]
    storages = {p.deferred_storage for p in parameters}
    _materialize(lambda storage: is_new(storage) and storage not in storages)
    attributes = tree_leaves([vars(module) for module in model.modules()])
    views = [x for x in (*model.buffers(), *attributes) if isinstance(x, DeferredTensor)]
    if len(storages) < len(parameters) or not all(isinstance(x, nn.Parameter) for x in views):
        return "a parameter shares its memory with another tensor"
    return ""
