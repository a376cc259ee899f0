"""Function modes that only observe the user's torch calls, and so do not keep the native engine from a step.

They lie above the engine's mode, where they see each call whether it is replayed or computed.
"""

import itertools
import weakref
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor, nn
from torch.overrides import TorchFunctionMode

from manyhands._internal.tensor_trees import list_tensors
from manyhands._internal.torch_compat.modes import (
    function_mode_count,
    list_function_modes,
    pop_function_mode,
    push_function_mode,
    remove_function_mode,
    without_function_modes,
)

#: These take only the type or the shape of their further tensors.
ADAPTING = frozenset({"to", "type_as", "view_as", "reshape_as", "expand_as"})


def get_function_name(func: Any) -> str:
    """Return the name of a torch function, or of the attribute that it gets."""
    name = getattr(func, "__name__", None) or str(func)
    return str(getattr(func.__self__, "__name__", name)) if name == "__get__" else name


class CallWatcher[T](TorchFunctionMode, ABC):
    """Follows marked tensors through the calls that read them. It keeps no tensor alive."""

    def __init__(self) -> None:
        super().__init__()
        self._marks: dict[int, tuple[weakref.ref[Tensor], T]] = {}

    @abstractmethod
    def note_call(self, name: str, args: Sequence[Any], kwargs: Mapping[str, Any], marks: list[T]) -> T | None:
        """Return the mark for the results of a call whose arguments have ``marks``."""

    @abstractmethod
    def note_module(self, module: nn.Module, marks: list[T]) -> T | None:
        """Return the mark for the results of a module that `call_unwatched` has called."""

    def mark(self, value: Any, mark: T | None) -> None:
        """Mark the tensors in ``value``, or with None remove their marks."""
        for x in list_tensors(value):
            if mark is None:
                self._marks.pop(id(x), None)
            else:
                self._marks[id(x)] = weakref.ref(x), mark

    def list_marks(self, values: Iterable[Any]) -> list[T]:
        """Return the marks of the tensors in ``values``."""
        return [entry[1] for x in list_tensors(tuple(values)) if (entry := self._marks.get(id(x))) and entry[0]() is x]

    def clear_marks(self) -> None:
        """Forget all tensors."""
        self._marks.clear()

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        result = func(*args, **kwargs)
        name = get_function_name(func)
        written = args[0] if name == "__setitem__" else result
        if isinstance(written, Tensor | tuple | list) and not isinstance(written, torch.Size):
            read = () if name.startswith("new_") else args[:1] if name in ADAPTING else (*args, *kwargs.values())
            marks = self.list_marks(read)
            with without_function_modes():
                self.mark(written, self.note_call(name, args, kwargs, marks) if marks else None)
        return result


def count_active_modes() -> int:
    """Return the number of this thread's function modes that may do more than observe."""
    return function_mode_count() and sum(not isinstance(mode, CallWatcher) for mode in list_function_modes())


def list_modes_above(mode: TorchFunctionMode) -> list[Any]:
    """Return the function modes that get each call before this one."""
    return list(itertools.dropwhile(lambda x: x is not mode, list_function_modes()))[1:]


def push_below(mode: TorchFunctionMode, others: Iterable[Any]) -> None:
    """Enter a function mode below those of the ``others`` that are active.

    A mode that has left for a while must return to its place, since the end of a ``with`` pops whatever is on top.
    """
    ids = set(map(id, others))
    above = [pop_function_mode() for _ in itertools.dropwhile(lambda x: id(x) not in ids, list_function_modes())]
    for each in (mode, *reversed(above)):
        push_function_mode(each)


def push_below_watchers(mode: TorchFunctionMode, others: Iterable[Any] = ()) -> None:
    """Enter a function mode, so that it gets each call after the watchers and the ``others``."""
    push_below(mode, [*_list_watchers(), *others]) if function_mode_count() else push_function_mode(mode)


def call_unwatched(module: nn.Module, call: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    """Make a call of ``module`` that watchers see only as a whole, since any mode turns some fast paths off."""
    watchers = [] if torch.compiler.is_compiling() else _list_watchers()
    places = [(watcher, list_modes_above(watcher)) for watcher in watchers]
    for watcher in watchers:
        remove_function_mode(watcher)
    try:
        result = call(*args, **kwargs)
        for watcher in watchers:
            watcher.mark(result, watcher.note_module(module, watcher.list_marks((args, kwargs))))
        return result
    finally:
        for watcher, above in places:
            push_below(watcher, above)


def _list_watchers() -> list[CallWatcher[Any]]:
    return [mode for mode in list_function_modes() if isinstance(mode, CallWatcher)]
