"""Keeps readers of data sets apart if something in these is open, such as a file or a database: two readers of one open
file would get each other's records.

Workers that are threads of one process share the data sets that they are given. So each gets a copy (`fresh`), which
opens its own file if the data set opens it at its first item or when it is copied. If it was open before, all copies
share it, and then one thread at a time fetches items (`lock_of`). The samples themselves are never copied.
"""

from __future__ import annotations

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
_PLAIN = (str, bytes, bytearray, int, float, complex, type(None), type, FunctionType, ModuleType, Tensor, np.ndarray)
#: The search's limits: levels of attributes, and elements of a collection.
_MAX_DEPTH, _MAX_ELEMENTS = 6, 16
#: Attributes in which data sets of torch and of users keep the data sets that they wrap.
_INNER = ("dataset", "datasets")


def fresh(items: Any) -> Any:
    """A shallow copy of a data set and of the one that it wraps; itself if it cannot be copied."""
    if isinstance(items, list | tuple):
        return items
    try:
        copied = copy.copy(items)
        attributes = vars(copied)
    except Exception:  # a user's class may raise anything when it is copied
        return items
    for name in _INNER:
        inner = attributes.get(name)
        if isinstance(inner, list):
            attributes[name] = [fresh(part) for part in inner]
        elif inner is not None:
            attributes[name] = fresh(inner)
    return copied


def open_thing(items: Any) -> Any:
    """The first thing in a data set that is bound to this process, such as an open file; None if there is none."""
    return next(_open_things(items, _MAX_DEPTH, set()), None)


def _open_things(value: Any, depth: int, seen: set[int]) -> Iterator[Any]:
    if isinstance(value, _PLAIN) or id(value) in seen or not depth:
        return
    seen.add(id(value))
    if isinstance(value, Mapping | list | tuple | set | frozenset):
        among = value.values() if isinstance(value, Mapping) else value
        for part in islice(among, _MAX_ELEMENTS):
            yield from _open_things(part, depth - 1, seen)
    elif _is_open(value):
        yield value
    else:
        for part in list(getattr(value, "__dict__", {}).values()):
            yield from _open_things(part, depth - 1, seen)


def _is_open(value: Any) -> bool:
    """Whether ``value`` is open: files and sockets have a number; databases and the like cannot be pickled."""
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


#: The lock of each open thing by its `id`; it exists as long as a reader of that thing does.
_LOCKS: weakref.WeakValueDictionary[int, threading.RLock] = weakref.WeakValueDictionary()
_LOCKS_GUARD = threading.Lock()


def lock_of(items: Any) -> AbstractContextManager[Any]:
    """Allows one thread at a time to read a data set that has something open, and any number otherwise."""
    thing = open_thing(items)
    with _LOCKS_GUARD:
        return contextlib.nullcontext() if thing is None else _LOCKS.setdefault(id(thing), threading.RLock())
