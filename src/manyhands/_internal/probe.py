"""Look into a model by running a disposable copy of it.

    with probe((model, loss)) as (model, loss):
        loss(model(inputs), target).backward()

The copy has its own modules, attributes, generators and tensors, and no gradients; large tensors take no memory until
they are written. Hooks and other functions that refer to the model refer to the copy instead.

What cannot be copied, such as a lock or an open file, is shared. So is state outside the model: class attributes, the
globals that a class's methods use, and a list of the script's that a hook appends to.
"""

import contextlib
import copy
import functools
import itertools
import random
import re
import types
import weakref
from collections import OrderedDict
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import Tensor, UntypedStorage, nn
from torch.nn.parameter import is_lazy

from manyhands._internal.host.process_memory import FileMapping, list_file_mappings
from manyhands._internal.torch_compat.autograd import gradient_hooks
from manyhands._internal.torch_compat.compiler import is_compiled_wrapper
from manyhands._internal.torch_compat.modes import without_dispatch_modes
from manyhands._internal.torch_compat.modules import CALL_OVERRIDE
from manyhands._internal.torch_compat.tensors import clone_lazily, is_copy_on_write

_ATOMS = (type(None), int, float, complex, str, bytes, type, types.ModuleType, torch.dtype, torch.fx.Graph)
#: A function's variable of these types counts as a part of the model.
_MODEL_PARTS = (nn.Module, nn.Parameter, torch.Generator, random.Random, np.random.Generator, np.random.RandomState)
_GLOBAL_GENERATORS = (torch.default_generator, random.random.__self__, np.random.rand.__self__)  # type: ignore[attr-defined]
#: Objects from these modules are shared, since nothing would serve a copy of a queue, a pool or a running worker.
_SHARED_MODULES = re.compile(
    r"(threading|queue|concurrent|multiprocessing|asyncio|logging|tempfile"
    r"|manyhands\.(communication|parallel\.interfaces\.replica|scripts\.(user_loop|ddp)|engine\.acceleration))\b"
)
#: A probe gets its own of these if they refer to the model.
_REFERRING_TYPES = frozenset({types.FunctionType, types.BuiltinFunctionType, weakref.ref})
#: How many containers and objects may lie between a function and the model. Decorators do not count.
_MAX_DEPTH = 3
#: How many items of a container are searched for the model, since it may be a data set.
_MAX_ITEMS = 256
#: Smaller storages are faster to copy than to share.
MIN_SHARED_B = 2**16


@contextlib.contextmanager
def probe[T](target: T, replacements: Mapping[int, Any] | None = None, *, restores_rng: bool = True) -> Iterator[T]:
    """Yield a copy of a model, or of a structure with models and losses, and restore the global generators afterwards.

    No thread may write to the original meanwhile. After the block the copy's modules are empty, and its tensors may
    only be read. ``replacements`` maps the `id` of an object to what takes its place.
    """
    copier = _ModelCopier(replacements, is_lazy=True)
    try:
        with preserve_generators() if restores_rng else contextlib.nullcontext():
            yield copier.copy(target)
    finally:
        copier.close()


def copy_model[T](model: T, replacements: Mapping[int, Any] | None = None) -> T:
    """Copy a model as `probe` does, but to keep: with memory of its own."""
    return _ModelCopier(replacements, is_lazy=False).copy(model)


def map_state(model: nn.Module, convert: Callable[[Tensor], Tensor]) -> dict[int, Tensor]:
    """Return ``replacements`` that convert each parameter and buffer, for example to a fake tensor."""
    return {id(x): convert(x) for x in (*model.parameters(), *model.buffers())}


@contextlib.contextmanager
def preserve_generators() -> Iterator[None]:
    """Restore the global random generators of torch, Python and NumPy on exit, and CUDA's if it is in use."""
    with contextlib.ExitStack() as stack:
        for generator in (torch.default_generator, *torch.cuda.default_generators):
            stack.callback(generator.set_state, generator.get_state())
        stack.callback(random.setstate, random.getstate())
        stack.callback(np.random.set_state, np.random.get_state(legacy=False))
        yield


class _ModelCopier:
    """Visits all that a model holds, and puts what `copy.deepcopy` would reject or get wrong into its memo.

    Modules, tensors and functions are created empty and filled last, since they may refer to each other.
    """

    def __init__(self, replacements: Mapping[int, Any] | None, *, is_lazy: bool) -> None:
        self._storages = StorageCopier(is_lazy=is_lazy)
        self._modules: list[nn.Module] = []
        self._replaced = replacements or {}
        self._memo: dict[int, Any] = {id(x): x for x in _GLOBAL_GENERATORS} | dict(self._replaced)
        self._seen: dict[int, Any] = {}  # keeps temporary objects alive, so that ids stay unique
        self._functions: list[Any] = []
        self._objects: list[Any] = []  # of other types, each after those that it holds
        self._fills: list[tuple[Callable[[Any], Any], Any]] = []  # each function gets a copy of its value

    def copy[T](self, target: T) -> T:
        _make_deepcopy_read_memo()
        with without_dispatch_modes(), torch.inference_mode(False):
            self._visit(target)
            while self._functions:
                self._copy_function(self._functions.pop())
            for x in self._objects:
                try:
                    self._memo[id(x)] = self._copy_object(x)
                except Exception:  # a lock, an iterator, a handle of an extension
                    self._memo[id(x)] = x
            for fill, value in self._fills:
                fill(self._copy(value))
            return self._copy(target)

    def close(self) -> None:
        """Empty the copied modules, which frees their memory despite cycles and makes a later call fail."""
        for module in self._modules:
            vars(module).clear()
            if hasattr(type(module), "__del__"):  # it would release the original's resources
                module.__class__ = nn.Module
        with without_dispatch_modes(), torch.inference_mode(False):
            self._storages.close()

    def _copy[T](self, x: T) -> T:
        return copy.deepcopy(x, self._memo)

    def _fill_later(self, fill: Callable[[Any], Any], value: Any) -> None:
        self._visit(value)
        self._fills.append((fill, value))

    def _visit(self, x: Any) -> None:
        if id(x) in self._seen or id(x) in self._memo:
            return
        if _is_shared(x.__class__):
            self._memo[id(x)] = x
            return
        self._seen[id(x)] = x
        if type(x) in (list, tuple, set, dict, OrderedDict):
            if not x:  # as most hook tables are, which deepcopy is slow to copy
                self._memo[id(x)] = type(x)()
            for item in (*x, *x.values()) if isinstance(x, dict) else x:
                self._visit(item)
        elif isinstance(x, Tensor):
            self._copy_tensor(x)
        elif isinstance(x, nn.Module):
            self._copy_module(x)
        elif isinstance(x, types.FunctionType | _ReboundFunction):
            self._functions.append(x)
        elif isinstance(x, types.MethodType | types.BuiltinMethodType | weakref.ref):
            self._visit([getattr(x, "__self__", None), getattr(x, "__func__", None)])
            self._objects.append(x)
        else:
            self._visit_object(x)
            self._objects.append(x)

    def _visit_object(self, x: Any) -> None:
        kind: Any = type(x)
        if kind is object or hasattr(kind, "__del__"):  # a sentinel, or a resource that a copy would release
            self._memo[id(x)] = x
        elif hasattr(kind, "__deepcopy__"):
            self._visit(getattr(x, "__dict__", None))
        elif hasattr(kind, "__getattr__") and kind.__new__ in (object.__new__, dict.__new__) and kind.__dictoffset__:
            # deepcopy trips over most wrappers and attribute dictionaries.
            twin = self._memo[id(x)] = kind.__new__(kind)
            self._fill_later(vars(twin).update, vars(x))
            if isinstance(x, dict):
                self._fill_later(twin.update, dict(x))
        else:
            with contextlib.suppress(Exception):  # then copying fails too
                self._visit([list(part) if isinstance(part, Iterator) else part for part in x.__reduce_ex__(4)[1:]])

    def _copy_module(self, module: Any) -> None:
        if isinstance(module, torch.jit.ScriptModule):  # its own copy passes gradients on to the original
            twin = self._copy(module)
            for path, inner in twin.named_modules():
                for name, p in dict(module.named_modules())[path].named_parameters(recurse=False):
                    self._fill_later(functools.partial(setattr, inner, name), p)
            return
        state: Any = {}
        with contextlib.suppress(Exception):  # parametrized modules, for example, reject pickling
            state = module.__getstate__()
        if not isinstance(state, dict) or is_compiled_wrapper(module):
            self._visit(state)
            return
        kind = module.__class__
        twin = self._memo[id(module)] = object.__new__(kind)
        self._modules.append(twin)
        state = {name: x for name, x in (vars(module) | state).items() if name not in (CALL_OVERRIDE, "__getstate__")}
        has_own_format = (kind.__reduce__, kind.__reduce_ex__) != (object.__reduce__, object.__reduce_ex__)
        self._fill_later(vars(twin).update if has_own_format else twin.__setstate__, state)

    def _copy_tensor(self, x: Any) -> None:
        kind = x.__class__
        if is_lazy(x):
            self._memo[id(x)] = kind(x.requires_grad, x.data.device, x.data.dtype)
            return
        if kind.__torch_dispatch__ is not Tensor.__torch_dispatch__:  # only its class knows where the values are
            self._memo[id(x)] = self._copy(x if x.is_leaf else x.detach())
            return
        is_dense = x.layout is torch.strided and not (x.is_quantized or x.is_nested or x.is_conj() or x.is_neg())
        # A parameter may be a small part of a flat buffer.
        keeps_views = is_dense and not x.is_meta and (self._storages.is_lazy or not isinstance(x, nn.Parameter))
        twin = self._memo[id(x)] = self._storages.copy(x) if keeps_views else x.detach().clone()
        twin.__class__ = kind
        twin.requires_grad_(x.requires_grad and x.is_leaf)
        self._fill_later(vars(twin).update, vars(x))
        for hook in gradient_hooks(x).values() if twin.requires_grad else ():
            self._fill_later(twin.register_hook, hook)

    def _copy_function(self, original: Any) -> None:
        """Copy a function if it refers to the model. It keeps sharing its other variables with the original."""
        self._memo[id(original)] = original
        if not self._refers_to_model(original):
            return
        function = original.func if isinstance(original, _ReboundFunction) else original
        cells = list(function.__closure__ or ())
        for at, cell in enumerate(cells):
            if self._refers_to_model(cell):
                cells[at] = types.CellType()
                self._fill_later(functools.partial(setattr, cells[at], "cell_contents"), cell.cell_contents)
        rebound = {name: x for name, x in _read_globals(function).items() if self._refers_to_model(x)}
        namespace = dict(function.__globals__) if rebound else function.__globals__
        self._fill_later(namespace.update, rebound)
        twin: Any = types.FunctionType(function.__code__, namespace, closure=tuple(cells))
        functools.update_wrapper(twin, function)
        for name in ("__defaults__", "__kwdefaults__"):
            setattr(twin, name, defaults := getattr(function, name))
            if self._refers_to_model(defaults):
                self._fill_later(functools.partial(setattr, twin, name), defaults)
        is_importable = "<" not in function.__qualname__
        self._memo[id(original)] = _ReboundFunction(twin, original) if is_importable else twin

    def _refers_to_model(self, start: Any) -> bool:
        pending = [(start, 0)]
        searched = set()
        for x, depth in pending:
            if id(x) in searched or _is_shared(x.__class__):
                continue
            searched.add(id(x))
            is_held = id(x) in self._seen and not isinstance(x, types.FunctionType | tuple)
            if is_held or id(x) in self._replaced or isinstance(x, _MODEL_PARTS):
                return True
            inner = depth if isinstance(x, types.FunctionType | types.CellType | types.MethodType) else depth + 1
            if inner <= _MAX_DEPTH:
                pending += [(item, inner) for item in _list_references(x)]
        return False

    def _copy_object(self, x: Any) -> Any:
        if isinstance(x, weakref.ref):
            return weakref.ref(self._copy(x())) if id(x()) in self._seen else x
        if not isinstance(x, types.MethodType | types.BuiltinMethodType):
            return self._copy(x)
        owner = self._copy(x.__self__)
        if isinstance(x, types.MethodType):
            return types.MethodType(self._copy(x.__func__), owner)
        return x if owner is x.__self__ else getattr(owner, x.__name__)


class _ReboundFunction:
    """The copy of a top-level function. It is pickled as the original, which other processes import by name."""

    def __init__(self, func: Any, original: Any) -> None:
        functools.update_wrapper(self, original)
        self.func = func

    def __call__(self, /, *args: Any, **kwargs: Any) -> Any:
        return self.func(*args, **kwargs)

    def __reduce__(self) -> tuple[Any, ...]:
        return copy.copy, (vars(self)["__wrapped__"],)


@functools.cache
def _make_deepcopy_read_memo() -> None:
    """Let `copy.deepcopy` look functions and weak references up in its memo, wherever in an object they lie.

    It returns them unseen, so a probe's hooks would act on the model. Callers whose memo has none get the same copies.
    """
    tables = vars(copy)
    tables["_deepcopy_dispatch"].update(dict.fromkeys(_REFERRING_TYPES, lambda x, _memo: x))
    tables["_atomic_types"] = tables["_atomic_types"] - _REFERRING_TYPES


@functools.lru_cache(maxsize=256)
def _is_shared(kind: Any) -> bool:
    return issubclass(kind, _ATOMS) or any(_SHARED_MODULES.match(base.__module__) for base in kind.__mro__)


def _list_references(x: Any) -> list[Any]:
    """Return the objects that a container, callable or other object refers to directly."""
    if isinstance(x, list | tuple | set | dict):
        return list(itertools.islice(x.values() if isinstance(x, dict) else x, _MAX_ITEMS))
    if isinstance(x, types.CellType):
        return [x.cell_contents] if x != types.CellType() else []
    if isinstance(x, types.FunctionType):
        return [*(x.__closure__ or ()), x.__defaults__, x.__kwdefaults__, _read_globals(x)]
    if isinstance(x, functools.partial):
        return [x.func, *x.args, *x.keywords.values()]
    if isinstance(x, types.MethodType | types.BuiltinMethodType):
        return [x.__self__]
    return [x()] if isinstance(x, weakref.ref) else list(getattr(x, "__dict__", {}).values())


def _read_globals(function: types.FunctionType) -> dict[str, Any]:
    """Return the globals whose names occur in a function, or in the functions and comprehensions inside it."""
    codes = [function.__code__]
    for code in codes:
        codes += [x for x in code.co_consts if isinstance(x, types.CodeType)]
    namespace = function.__globals__
    return {name: namespace[name] for code in codes for name in code.co_names if name in namespace}


# -- copy on write -----------------------------------------------------------------------------------------------------
# Copy tensors without copying their memory until they are written.
#
# Memory from torch's allocators is cloned lazily by torch. Weights that are mapped from a file, as those of published
# models are, are mapped once more. Both work below the dispatcher, so they also cover writes through ``.data``, NumPy
# or native code. Other memory, such as NumPy's or shared memory, is copied.


class StorageCopier:
    """Copies tensors so that views of one storage stay views of one. If ``is_lazy``, it must be closed."""

    def __init__(self, *, is_lazy: bool) -> None:
        self.is_lazy = is_lazy
        self._copies: dict[UntypedStorage, UntypedStorage] = {}
        self._files: dict[str, Any] = {}
        self._lent: list[UntypedStorage] = []  # originals that no outer probe shares
        self._borrowed: weakref.WeakKeyDictionary[UntypedStorage, UntypedStorage] = weakref.WeakKeyDictionary()
        self._twins: list[Tensor] = []

    def copy(self, x: Tensor) -> Tensor:
        """Return a plain tensor with the values and layout of the dense tensor ``x``."""
        storage = x.untyped_storage()
        if storage not in self._copies:
            shared = self._share(storage) if self.is_lazy and storage.nbytes() >= MIN_SHARED_B else None
            self._copies[storage] = _view(storage).clone().untyped_storage() if shared is None else shared
        empty = torch.empty(0, dtype=x.dtype, device=x.device)
        twin = empty.set_(self._copies[storage], x.storage_offset(), x.shape, x.stride())
        if self._copies[storage] in self._borrowed:
            self._twins.append(twin)
        return twin

    def close(self) -> None:
        """Make the originals the only owners of their memory again; copies that were not written become their views.

        Otherwise an original would move at its next write, away from native programs that have its address.
        """
        self._copies.clear()
        for x in self._twins:
            if is_copy_on_write(x) and (original := self._borrowed.get(x.untyped_storage())) is not None:
                x.data = x.new_empty(0).set_(original, x.storage_offset(), x.shape, x.stride())
        # Asking for the address counts as a write: surviving views get a copy, and the last owner keeps the memory.
        for storage in (*self._borrowed, *self._lent):
            storage.data_ptr()

    def _share(self, storage: UntypedStorage) -> UntypedStorage | None:
        whole = _view(storage)
        was_shared = is_copy_on_write(whole)
        with contextlib.suppress(RuntimeError, OSError):
            try:
                clone = clone_lazily(whole).untyped_storage()
            except RuntimeError:  # torch did not allocate it
                return self._map_again(storage)
            self._borrowed[clone] = storage
            if not was_shared:
                self._lent.append(storage)
            return clone
        return None

    def _map_again(self, storage: UntypedStorage) -> UntypedStorage | None:
        """Return a new private mapping of the file behind ``storage``, if there is one with the same contents."""
        for addresses, offset, path, is_private in self._mappings:
            if is_private and storage.data_ptr() in addresses and Path(path).is_file():
                if path not in self._files:
                    self._files[path] = UntypedStorage.from_file(path, False, Path(path).stat().st_size)
                start = offset + storage.data_ptr() - addresses.start
                mapped: UntypedStorage = self._files[path][start : start + storage.nbytes()]
                word = torch.uint8 if storage.nbytes() % 8 else torch.int64
                return mapped if torch.equal(_view(mapped).view(word), _view(storage).view(word)) else None
        return None

    @functools.cached_property
    def _mappings(self) -> list[FileMapping]:
        return list_file_mappings()


def _view(storage: UntypedStorage) -> Tensor:
    return torch.empty(0, dtype=torch.uint8, device=storage.device).set_(storage)
