"""Isolate the readers of a data set that holds an open handle, such as a file or a database. Two readers of one open
file would get each other's records.

Workers that are threads of one process share the data sets that they are given. So each gets a copy (`copy_dataset`),
which opens its own file if the data set opens it at its first item or when it is copied. If it was open before, all
copies share it, and then one thread at a time fetches items (`get_read_lock`). The samples themselves are never copied.
"""

import contextlib
import copy
import threading
import weakref
from collections.abc import Iterator, Mapping
from contextlib import AbstractContextManager
from itertools import islice
from types import FunctionType, ModuleType
from typing import Any

import numpy as np
from torch import Tensor

#: Types that are never open, and need not be searched, since they may be large.
_PLAIN_TYPES = (
    str,
    bytes,
    bytearray,
    int,
    float,
    complex,
    type(None),
    type,
    FunctionType,
    ModuleType,
    Tensor,
    np.ndarray,
)
#: The search's limits: levels of attributes, and elements of a collection.
_MAX_DEPTH, _MAX_ELEMENTS = 6, 16
#: Attributes in which data sets of torch and of users keep the data sets that they wrap.
_WRAPPED_ATTRIBUTES = ("dataset", "datasets")


def copy_dataset(items: Any) -> Any:
    """Return a shallow copy of a data set and of those that it wraps; the original if it cannot be copied."""
    if isinstance(items, list | tuple):
        return items
    try:
        copied = copy.copy(items)
        attributes = vars(copied)
    except Exception:  # a user's class may raise anything when it is copied
        return items
    for name in _WRAPPED_ATTRIBUTES:
        inner = attributes.get(name)
        if isinstance(inner, list):
            attributes[name] = [copy_dataset(part) for part in inner]
        elif inner is not None:
            attributes[name] = copy_dataset(inner)
    return copied


def find_open_handle(items: Any) -> Any:
    """Return the first process-bound object in a data set, such as an open file; None if there is none."""
    return next(_iter_open_handles(items, _MAX_DEPTH, set()), None)


def _iter_open_handles(value: Any, depth: int, seen: set[int]) -> Iterator[Any]:
    if isinstance(value, _PLAIN_TYPES) or id(value) in seen or not depth:
        return
    seen.add(id(value))
    if isinstance(value, Mapping | list | tuple | set | frozenset):
        elements = value.values() if isinstance(value, Mapping) else value
        for part in islice(elements, _MAX_ELEMENTS):
            yield from _iter_open_handles(part, depth - 1, seen)
    elif _is_open(value):
        yield value
    else:
        for part in list(getattr(value, "__dict__", {}).values()):
            yield from _iter_open_handles(part, depth - 1, seen)


def _is_open(value: Any) -> bool:
    """Return whether ``value`` is an open handle: it has a ``fileno``, or cannot be pickled, like a database."""
    if callable(getattr(value, "fileno", None)):
        return True
    if isinstance(value, type(threading.Lock()) | type(threading.RLock())):
        return False
    try:
        value.__reduce_ex__(4)
    except TypeError:
        return True
    except Exception:  # it fails for another reason
        return False
    return False


#: The lock of each open handle by its `id`; it exists as long as a reader of that handle does.
_LOCKS: weakref.WeakValueDictionary[int, threading.RLock] = weakref.WeakValueDictionary()
_LOCKS_GUARD = threading.Lock()


def get_read_lock(items: Any) -> AbstractContextManager[Any]:
    """Return a lock that serializes reads of a data set with an open handle; a no-op context for other data sets."""
    handle = find_open_handle(items)
    with _LOCKS_GUARD:
        return contextlib.nullcontext() if handle is None else _LOCKS.setdefault(id(handle), threading.RLock())
