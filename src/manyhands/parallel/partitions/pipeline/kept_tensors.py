"""Warns when a stage leaves a tensor for later code in a place that other workers cannot see.

The planner avoids such boundaries, but it sees only a few samples. A module that appends an auxiliary loss to a list in
some batches would lose that loss unnoticed, since the last stage finds the list empty. So after each forward pass, this
looks into the attributes, arguments and globals of the user's modules.
"""

import collections
import itertools
import logging
from collections.abc import Collection, Container, Iterable, Iterator, Mapping, Sequence
from types import FunctionType, ModuleType
from typing import Any

from torch import Tensor, nn

from manyhands._internal.torch_compat.modules import forward_hooks
from manyhands.parallel.partitions.pipeline.split_backward import sort_children_first

log = logging.getLogger(__name__)

#: The search covers a container's newest `_ITEMS` items, `_DEPTH` containers deep. Both bound the time for a long log.
_ITEMS, _DEPTH = 16, 3
_STANDARD_ATTRIBUTES = frozenset(vars(nn.Module()))
_SKIPPED = (type(None), int, float, str, nn.Module, ModuleType, FunctionType, type, logging.Logger)


class KeptTensorCheck:
    """Searches one stage's ``modules``, and warns at most once."""

    def __init__(self, modules: Iterable[nn.Module]) -> None:
        #: Tables with their titles, and the keys to search; None for all that modules do not have anyway.
        self._tables: list[tuple[str, Mapping[str, Any], Collection[str] | None]] = []
        kinds: dict[type, None] = {}
        functions: list[Any] = []
        for module in modules:
            functions += forward_hooks(module).values()
            if forward_hooks(module) or not type(module).__module__.startswith(("torch.", "manyhands.")):
                self._tables.append((f"{type(module).__name__}.", vars(module), None))
                kinds[type(module)] = None
        for kind in kinds:
            functions += vars(kind).values()
            self._tables.append((f"{kind.__name__}.", vars(kind), [k for k in vars(kind) if not k.startswith("__")]))
        for f in dict.fromkeys(f for f in functions if isinstance(f, FunctionType)):
            names = [name for name in f.__code__.co_names if name in f.__globals__]
            self._tables.append(("", f.__globals__, [name for name in names if not callable(f.__globals__[name])]))
        self._first: set[str] | None = None  # the places that held tensors after the first pass
        self._used: set[str] = set()  # those whose tensors the stage's own outputs depend on

    def check(self, outputs: Sequence[Tensor], arguments: Iterable[Any] = (), handed: Container[Tensor] = ()) -> None:
        """Search after a forward pass, also its modules' ``arguments``. Later stages know the ``handed``.

        Models keep attention maps and caches in every pass and never read them, so only two cases count: a single
        number that the ``outputs`` do not depend on, and a place that is filled in some passes only.
        """
        if not self._tables:
            return
        places = [(f"a {type(x).__name__} that it is given", x, handed) for x in arguments]
        for title, table, keys in self._tables:
            # Every stage repeats the code around its modules, which may fill arguments and globals with its values.
            names, fine = (table.keys() - _STANDARD_ATTRIBUTES, ()) if keys is None else (keys, handed)
            places += [(title + k, x, fine) for k in names if not isinstance(x := table.get(k), _SKIPPED)]
        seen: set[int] = set()
        kept = [(name, x) for name, value, fine in places for x in _iter_results(value, _DEPTH, seen) if x not in fine]
        if numbers := [(name, x) for name, x in kept if x.numel() == 1 and name not in self._used]:
            nodes = set(sort_children_first([x.grad_fn for x in outputs if x.grad_fn is not None]))
            self._used |= {name for name, x in numbers if x.grad_fn in nodes}
        filled = {name for name, _ in kept}
        if self._first is None:
            self._first = filled
        if lost := ({name for name, _ in numbers} | (filled ^ self._first)) - self._used:
            self._tables = []
            log.warning(
                "pipeline: a module has left a tensor with a gradient in %s, where the rest of the model cannot read "
                "it. An auxiliary loss that is computed from it is left out. Return the tensor from its module in "
                "every batch, or use --shard 3 instead of a pipeline. If it is only logged, detach it",
                min(lost),
            )


def _iter_results(value: Any, depth: int, seen: set[int]) -> Iterator[Tensor]:
    """Yield the tensors in containers and objects that autograd has computed."""
    if isinstance(value, Tensor):
        if type(value) is Tensor and value.grad_fn is not None:
            yield value
    elif depth and not isinstance(value, _SKIPPED) and id(value) not in seen:
        seen.add(id(value))
        if not isinstance(value, list | tuple | collections.deque):
            value = (value if isinstance(value, dict) else getattr(value, "__dict__", {})).values()
        for item in list(itertools.islice(reversed(value), _ITEMS)):
            yield from _iter_results(item, depth - 1, seen)
