"""Warns when code that tracing has not reached may mix the features that ``auto`` has split.

Such code, as a penalty that begins after a warm-up, computes on one rank's features alone. No shape shows that, and the
next all-reduce makes the ranks agree on the wrong result. So every forward pass follows the shards through the smallest
module that contains their layers. Modules without any code of the user's are not followed.
"""

import functools
import logging
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import torch
from torch import nn

from manyhands._internal.call_watch import CallWatcher
from manyhands._internal.torch_compat.modes import push_function_mode, remove_function_mode
from manyhands._internal.torch_compat.modules import has_call_hooks
from manyhands.parallel.partitions.common.inspection import get_path_prefixes
from manyhands.parallel.partitions.tensor.flow import ELEMENTWISE, MOVES
from manyhands.parallel.partitions.tensor.search import RuleGroup
from manyhands.parallel.partitions.tensor.trace import CodeSite, find_model_site

log = logging.getLogger(__name__)

#: Functions that keep features apart, besides the operators that torch tags as pointwise; without outer underscores.
_HARMLESS = (MOVES | ELEMENTWISE) - {"slice", "select", "split", "split_with_sizes", "unbind", "unsafe_split"}
_HARMLESS |= {"reshape", "flatten", "contiguous", "view_as", "reshape_as", "expand_as", "T", "mT", "cat", "stride"}
_HARMLESS |= {"to", "type_as", "float", "double", "half", "bfloat16", "cpu", "data", "dropout", "relu", "silu"}
_HARMLESS |= {"rdiv", "rpow", "and", "or", "invert"}


@dataclass(frozen=True)
class VerifiedCode:
    """Where tracing has seen shards, and found each use of them right."""

    #: The layers that return shards.
    producers: tuple[str, ...] = ()
    #: The modules to follow.
    scopes: frozenset[str] = frozenset()
    sites: frozenset[CodeSite | None] = frozenset()


def collect_verified_code(model: nn.Module, groups: Sequence[RuleGroup]) -> VerifiedCode:
    """Return what `watch_shards` needs to know about the groups that ``auto`` splits in the whole ``model``."""
    producers: list[str] = []
    scopes: set[str] = set()
    for group in groups:
        layers = {path: rule for path, rule in group.rules.items() if rule.kind != "heads"}
        if own := [path for path, rule in layers.items() if rule.kind != "row" and not rule.gathered]:
            paths = [*(path.rpartition(".")[0] for path in layers), *(call.module for call in group.calls)]
            scope = max(set.intersection(*({"", *get_path_prefixes(path)} for path in paths)), key=len)
            while isinstance(model.get_submodule(scope), nn.ModuleList | nn.ModuleDict) and scope:
                scope = scope.rpartition(".")[0]
            if any(map(_has_users_code, model.get_submodule(scope).modules())):
                producers += own
                scopes.add(scope)
    return VerifiedCode(tuple(producers), frozenset(scopes), frozenset(c.site for g in groups for c in g.calls))


def _has_users_code(module: nn.Module) -> bool:
    is_known = type(module).__module__.startswith(("torch.", "manyhands."))
    return not is_known or has_call_hooks(module) or "forward" in vars(module)


def watch_shards(model: nn.Module, verified: VerifiedCode, *, warns: bool) -> None:
    """Follow the shards in each forward pass of a partitioned ``model``.

    All ranks do, since a mode can change which kernel torch takes; only one ``warns``.
    """
    watcher = _ShardWatcher({model.get_submodule(path): path for path in verified.producers}, verified, warns=warns)
    for module in map(model.get_submodule, verified.scopes):
        # No hook would run when a pipeline's stage leaves the forward.
        wrapper: Any = functools.partial(watcher.run, module.forward)
        wrapper.__wrapped__ = module.forward  # callers may inspect the signature
        vars(module)["forward"] = wrapper


class _ShardWatcher(CallWatcher[str]):
    """Marks each shard with the path of the layer that it comes from."""

    def __init__(self, producers: Mapping[nn.Module, str], verified: VerifiedCode, *, warns: bool) -> None:
        super().__init__()
        self._producers = producers
        self._known = set(verified.sites)
        self._warns = warns
        self._is_running = False

    def run(self, forward: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        """Follow a module's ``forward``."""
        if self._is_running or torch.compiler.is_compiling():
            return forward(*args, **kwargs)
        self._is_running = True
        push_function_mode(self)
        try:
            return forward(*args, **kwargs)
        finally:
            remove_function_mode(self)
            self._is_running = False
            self.clear_marks()

    def note_module(self, module: nn.Module, marks: list[str]) -> str | None:
        return self._producers.get(module) if self._warns else None

    def note_call(self, name: str, args: Sequence[Any], kwargs: Mapping[str, Any], marks: list[str]) -> str | None:
        if _is_harmless(name) or (name == "__getitem__" and _selects_all(args[1])):
            return marks[0]
        site = find_model_site(skips_library=False, depth=2)
        if site is not None and site not in self._known:
            self._known.add(site)
            log.warning(
                "tensor=auto: %s calls %s on the outputs of %s, of which each worker has only a part. The dry run did "
                "not reach this code. If it mixes or selects features, the model now differs from that of one process. "
                'Then leave the layer whole: --tensor "auto, %s=whole"',
                *(site, name.strip("_"), marks[0], marks[0]),
            )
        return marks[0]


@functools.cache
def _is_harmless(name: str) -> bool:
    name = name.strip("_")
    if name in _HARMLESS:
        return True
    if name in ("max", "min") or (packet := getattr(torch.ops.aten, name, None)) is None:
        return False
    return any(torch.Tag.pointwise in getattr(packet, overload).tags for overload in packet.overloads())


def _selects_all(index: Any) -> bool:
    parts = index if isinstance(index, tuple) else (index,)
    return all(x is None or x is ... or (isinstance(x, slice) and x == slice(None)) for x in parts)
