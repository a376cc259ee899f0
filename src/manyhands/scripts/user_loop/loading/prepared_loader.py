"""What `LoopWorker.prepare` returns for a loader: a proxy that differs from the loader only in what iterating yields.

Attributes, methods, indexing and ``isinstance`` reach the loader itself, so they see whole batches.
"""

import copy
import functools
import inspect
from collections.abc import Callable, Generator, Iterator
from typing import Any

from manyhands.scripts.user_loop.loading.epochs import LoaderPasses

#: Python looks these up on the class, so the proxy's class has those that the loader's class has.
_SPECIAL_METHODS = (
    *("len", "length_hint", "bool", "contains", "getitem", "setitem", "delitem", "reversed", "call", "enter", "exit"),
    *("repr", "str", "dir", "add", "iadd", "mul", "rmul", "imul"),
)


class DividedLoader:
    """A proxy for the user's loader that yields this worker's part of each batch."""

    __slots__ = ("__weakref__", "_passes")

    def __new__(cls, *args: Any, **kwargs: Any) -> Any:
        """Create an instance of the user's loader class when code calls ``type(loader)(…)`` on the proxy."""
        return vars(cls)["_loader_class"](*args, **kwargs)

    def __iter__(self) -> Iterator[Any]:
        passes = get_passes(self)
        if passes.closed:
            plain: Iterator[Any] = iter(passes.loader)
            return plain
        kind = type(passes.loader)
        if not hasattr(kind, "__next__") or inspect.isgeneratorfunction(kind.__iter__):
            return _SizedIterator(passes.open(), passes.loader) if passes.reader.collates else passes.open()
        # A new pass over a generator would lose the batch that the old one has read ahead.
        if passes.cursor is None or not (passes.looks_ahead and inspect.isgenerator(passes.loader)):
            passes.cursor = None
            passes.cursor = passes.open()
        return self

    def __getattribute__(self, name: str) -> Any:
        if name in ("__iter__", "__next__", "__reduce_ex__"):
            return object.__getattribute__(self, name)
        loader = get_passes(self).loader
        if name == "worker_init_fn":  # of use only to code that builds another DataLoader like this one
            get_passes(self).is_rebuilt = True
        value = getattr(loader, name)
        if inspect.ismethod(value) and value.__self__ is loader:
            return functools.wraps(value)(functools.partial(_call_method, self, value))
        return value

    def __setattr__(self, name: str, value: Any) -> None:
        setattr(get_passes(self).loader, name, value)

    def __delattr__(self, name: str) -> None:
        delattr(get_passes(self).loader, name)

    def __reduce_ex__(self, protocol: Any) -> tuple[Any, ...]:
        return copy.copy, (get_passes(self).loader,)  # a copy is the user's plain loader


def make_divided_loader(passes: LoaderPasses) -> DividedLoader:
    """Return a proxy for the user's loader that yields this worker's share of each batch."""
    kind: type = type(passes.loader)
    proxy: DividedLoader = object.__new__(_make_proxy_class(kind))
    object.__setattr__(proxy, "_passes", passes)
    return proxy


def get_passes(proxy: DividedLoader) -> LoaderPasses:
    """Return the `LoaderPasses` behind a loader proxy. An attribute could shadow one of the user's loader."""
    passes: LoaderPasses = object.__getattribute__(proxy, "_passes")
    return passes


@functools.lru_cache(maxsize=64)
def _make_proxy_class(kind: type) -> type:
    def forward(name: str) -> Callable[..., Any]:
        def method(proxy: DividedLoader, /, *args: Any, **kwargs: Any) -> Any:
            return _call_method(proxy, getattr(get_passes(proxy).loader, name), *args, **kwargs)

        return method

    names = (f"__{name}__" for name in _SPECIAL_METHODS)
    members = {name: forward(name) for name in names if any(name in vars(base) for base in kind.__mro__)}
    if hasattr(kind, "__next__"):
        members["__next__"] = _next_batch
    return type(kind.__name__, (DividedLoader,), {"__slots__": (), "_loader_class": kind, **members})


def _call_method(proxy: DividedLoader, method: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    """Call a method of the loader. One that returns the loader, as ``__enter__`` does, returns the proxy."""
    result = method(*args, **kwargs)
    return proxy if result is get_passes(proxy).loader else result


def _next_batch(proxy: DividedLoader) -> Any:
    passes = get_passes(proxy)
    if passes.closed:
        return next(passes.loader)
    if passes.cursor is None:
        passes.cursor = passes.open(restarts=False)
    try:
        return next(passes.cursor)
    except BaseException:  # the pass is over, but the loader may be reset and continue
        passes.cursor = None
        raise


class _SizedIterator:
    """An iterator over a prepared `DataLoader` that supports ``len``, as torch's own does."""

    def __init__(self, batches: Generator[Any], loader: Any) -> None:
        self._batches = batches
        self._loader = loader

    def __iter__(self) -> Iterator[Any]:
        return self

    def __next__(self) -> Any:
        return next(self._batches)

    def __len__(self) -> int:
        return len(self._loader)
