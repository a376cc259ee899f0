"""Carry what training changes outside a model's ``state_dict`` to the launcher's model, and across a resume.

Each rank compares its attributes (`models.attributes`) with those before the first step, so that the changes of
partitions and engines stay behind. The whole model takes each value from the first rank that has changed it, among
those of the first replica: in a pipeline, that is the stage that runs the module.
"""

import logging
import weakref
from collections import deque
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, TypedDict

import torch
from torch import Tensor, nn

from manyhands._internal.torch_compat.trees import tree_leaves, tree_map_only
from manyhands.errors import shorten
from manyhands.parallel.interfaces.buffer import RANK_RNG_BUFFER, can_copy_into
from manyhands.tasks.models.attributes import (
    MODE_ATTRIBUTES,
    Attribute,
    AttributePath,
    describe_value,
    find_holder,
    read_attributes,
    unpack_value,
)

log = logging.getLogger(__name__)

_DELETED = Attribute(None, ["deleted"], "")


class AttributeChange(TypedDict):
    """The value of an attribute on one rank. Checkpoints store it."""

    path: tuple[Any, ...]  # the fields of an `AttributePath`
    packed: list[Any] | None  # None if it cannot be copied
    digest: str
    is_trained: bool  # otherwise the factory has built it differently
    is_in_place: bool  # it is still the same object, which others may refer to
    is_resized: bool  # its module works on a shard


class AttributeTracker:
    """Finds the changes to one rank's model. Create it before the model is partitioned, and `begin` afterwards."""

    def __init__(self, model: nn.Module, *, is_partitioned: bool) -> None:
        # Weak, because a partition frees the modules that it replaces.
        self._modules: Mapping[str, nn.Module] = weakref.WeakValueDictionary(dict(model.named_modules()))
        self._stored = set(model.state_dict())
        self._whole = {path: x.digest for path, x in self._read().items()} if is_partitioned else None
        self._initial: dict[AttributePath, Attribute] = {}
        self._partitioned: set[AttributePath] = set()
        self._resized: set[str] = set()

    def begin(self, model: nn.Module) -> None:
        """Record the attributes with which training starts."""
        kept = {id(module) for module in model.modules()}
        self._modules = {name: module for name, module in self._modules.items() if id(module) in kept}
        self._initial = {path: x._replace(packed=None) for path, x in self._read().items()}
        if (whole := self._whole) is not None:
            self._partitioned = {path for path, x in self._initial.items() if x.digest != whole.get(path)}
            self._resized = {p.module for p in self._partitioned & whole.keys() if type(self._initial[p].value) is int}

    def _read(self) -> dict[AttributePath, Attribute]:
        found = read_attributes(self._modules, self._stored)
        return {path: x for path, x in found.items() if path.steps != (RANK_RNG_BUFFER,)}

    def collect(self, digests: Mapping[str, str]) -> list[AttributeChange]:
        """Return the attributes that training has changed, and those that differ from another model's ``digests``."""
        deleted = {path: _DELETED for path in self._initial if len(path.steps) == 1}
        changes = []
        for path, now in (deleted | self._read()).items():
            initial = self._initial.get(path, _DELETED)
            is_trained = now.digest != initial.digest
            is_comparable = now.packed is not None and path not in self._partitioned
            if is_trained or (is_comparable and digests.get(str(path), now.digest) != now.digest):
                changes.append(
                    AttributeChange(
                        path=tuple(path),
                        packed=tree_map_only(Tensor, Tensor.clone, now.packed),
                        digest=now.digest,
                        is_trained=is_trained,
                        is_in_place=is_trained and now.value is initial.value,
                        is_resized=path.module in self._resized,
                    )
                )
        return changes

    def restore(self, changes: Sequence[AttributeChange], device: str, *, is_own: bool) -> None:
        """Apply a checkpoint's changes: this rank's own, or those of the whole model.

        A module takes all of its changes or none, so that a flag never claims a cache that is missing.
        """
        skipped = {
            _get_path(change).module
            for change in changes
            if change["packed"] is None
            or (change["packed"] != _DELETED.packed and _has_nan(unpack_value(change["packed"], "cpu")))
            or (not is_own and _get_path(change).module in self._resized and _has_tensors(change))
        }
        # A pipeline has removed the buffers of other stages.
        usable = (change for change in changes if is_own or _get_path(change) not in self._partitioned)
        _apply({name: m for name, m in self._modules.items() if name not in skipped}, usable, device)


def compute_digests(model: nn.Module) -> dict[str, str]:
    """Return the digests of the model that will receive the result, so that workers need not send what it has."""
    return {str(path): x.digest for path, x in read_attributes(dict(model.named_modules()), model.state_dict()).items()}


def merge_changes(ranks: Iterable[Sequence[AttributeChange]]) -> list[AttributeChange]:
    """Return the whole model's changes from those of a replica's ranks. A module with shards cannot be copied."""
    merged: dict[AttributePath, AttributeChange] = {}
    sharded = set()
    changes = [change for rank in ranks for change in rank if _get_path(change).steps[0] not in MODE_ATTRIBUTES]
    for change in sorted(changes, key=lambda change: (not change["is_trained"], change["packed"] is None)):
        first = merged.setdefault(path := _get_path(change), change)
        if (
            change["is_trained"]
            and _has_tensors(change)
            and (change["is_resized"] or change["digest"] != first["digest"])
        ):
            sharded.add(path.module)
    return [{**x, "packed": None} if x["is_trained"] and path.module in sharded else x for path, x in merged.items()]


def load_changes(model: nn.Module, changes: Iterable[AttributeChange]) -> None:
    """Apply the changes to the launcher's model, and warn of those that cannot be copied."""
    if lost := _apply(dict(model.named_modules()), changes, "cpu"):
        log.warning(
            "the returned model lacks what training has changed in %s: only whole tensors, arrays, numbers, text and "
            "containers of them come back from the workers",
            shorten(", ".join(map(str, lost))),
        )


def _apply(modules: Mapping[str, nn.Module], changes: Iterable[AttributeChange], device: str) -> list[AttributePath]:
    """Apply the changes to named modules, and return the paths where that is impossible."""
    lost = []
    for change in changes:
        path = _get_path(change)
        try:
            _write(modules[path.module], change, device)
        except LookupError, TypeError:  # what holds it is missing or immutable
            lost.append(path)
    return lost


def _write(module: nn.Module, change: AttributeChange, device: str) -> None:
    path = _get_path(change)
    holder, key = find_holder(module, path), path.steps[-1]
    if change["digest"] == _DELETED.digest:
        holder.pop(key, None)
        return
    is_new = isinstance(holder, dict) and key not in holder
    current = None if is_new else holder[key]
    if not is_new and describe_value(current).digest == change["digest"]:
        return
    if change["packed"] is None:
        raise TypeError(f"{path} is opaque")
    value = unpack_value(change["packed"], device, like=current)
    if is_new and path.is_buffer:
        module.register_buffer(str(key), value, persistent=False)
    elif not (change["is_in_place"] and _overwrite(current, value)):
        holder[key] = value


def _overwrite(target: Any, value: Any) -> bool:
    """Give ``target`` the contents of ``value``; return False if it cannot take them."""
    if type(target) is not type(value):
        return False
    if isinstance(target, Tensor) and can_copy_into(target, value):
        with torch.no_grad():
            target.copy_(value)
    elif isinstance(target, list | deque):
        target.clear()
        target.extend(value)
    elif isinstance(target, dict | set):
        target.clear()
        target.update(value)
    else:
        return False
    return True


def _get_path(change: AttributeChange) -> AttributePath:
    return AttributePath(*change["path"])


def _has_tensors(change: AttributeChange) -> bool:
    return any(isinstance(x, Tensor) for x in tree_leaves(change["packed"]))


def _has_nan(value: Any) -> bool:
    """Return whether a value holds NaN, as after the batch at which a run has stopped."""
    return any(torch.as_tensor(x).isnan().any() for x in tree_leaves(value) if isinstance(x, Tensor | float))
