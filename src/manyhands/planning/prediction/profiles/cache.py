"""Caches measured step profiles for a day in the user's cache folder, keyed by everything that they depend on.

A profile is independent of the cluster: it lists the exchanges, and each prediction computes their cost. The profile of
a task with live objects is kept only as long as this process lives.
"""

import dataclasses
import itertools
import json
import weakref
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import numpy as np
import torch
from torch import nn

from manyhands._internal.cache import Cache, hash_key
from manyhands.communication.transports.common.events import CommOperation
from manyhands.engine.kernels.bindings import library
from manyhands.planning.cluster.measured import OperationCurve
from manyhands.planning.prediction.calibration.cache import describe_machine
from manyhands.planning.prediction.context import PredictionContext
from manyhands.planning.prediction.profiles.profile import StepProfile
from manyhands.tasks.data import Splits
from manyhands.training.plan import ResolvedPlan
from manyhands.training.plan.partitioning import build_cut
from manyhands.training.summary import get_versions
from manyhands.training.task import Task

#: How long a measurement is valid: other load on the host changes.
MAX_AGE_S = 24 * 3600.0
#: Version of a profile's fields; raise it when a field changes its meaning.
SCHEMA_VERSION = 5
#: The parts of a task that are either text or live objects.
_OBJECT_FIELDS = ("model", "data", "loss", "optimizer", "schedule")
#: Fields of a task that do not change what a step costs. All others are part of the key.
_IGNORED_TASK_FIELDS = ("epochs", "steps", "seconds", "target_accuracy", "seed", "metrics")


def load(context: PredictionContext, plan: ResolvedPlan) -> StepProfile | None:
    """Return the plan's cached step profile if it was measured within the last day, else None."""
    return PROFILES.load(_make_key(context, plan))


def store(context: PredictionContext, plan: ResolvedPlan, profile: StepProfile) -> None:
    """Cache a plan's step profile; if the task has live Python objects or user code, keep it only in this process."""
    PROFILES.store(_make_key(context, plan), profile, on_disk=_is_persistable(context.task, plan))


def decode_operation(fields: Sequence[Any]) -> CommOperation:
    """Rebuild a `CommOperation` from the list of its fields, as sent by a worker or stored in a file."""
    return CommOperation(*fields)._replace(ranks=tuple(fields[3]))


def _make_key(context: PredictionContext, plan: ResolvedPlan) -> str:
    """Build the cache key from everything that a step profile depends on; live objects count by `get_unique_id`."""
    task = {name: value for name, value in vars(context.task).items() if name not in _IGNORED_TASK_FIELDS}
    task |= {
        name: f"<{get_unique_id(task[name])}>" for name in _OBJECT_FIELDS if not isinstance(task[name], str | None)
    }
    schedule = build_cut(plan).schedule  # the plan may only name the file that holds it
    key_parts = [
        SCHEMA_VERSION,
        task,
        fingerprint_model(context.model),
        fingerprint_data(context.splits),
        {name: str(value) for name, value in plan.as_table().items() if name != "timeout_s"},
        None if schedule is None else repr(schedule.rows),
        get_versions(),
        library.get_instruction_set(),
        *list(context.cluster.workers_by_host.values())[:1],  # they are measured side by side
        describe_machine(),  # several machines may share a home folder
        torch.cuda.get_device_name() if plan.device == "cuda" else None,
    ]
    return json.dumps(key_parts, default=str, sort_keys=True)


#: For each `id`: a function that returns the object while it lives, and its number. (Another object may get the same
#: `id` later.)
_OBJECT_IDS: dict[int, tuple[Callable[[], Any], int]] = {}
_counter = itertools.count()


def get_unique_id(x: Any) -> str:
    """Return an ID that no other object of this process has had; for a tuple, the IDs of its items."""
    if type(x) is tuple:
        return f"({', '.join(map(get_unique_id, x))})"
    alive, known = _OBJECT_IDS.get(id(x), (lambda: None, -1))
    if alive() is not x:
        try:
            alive = weakref.ref(x)
        except TypeError:  # e.g. a list: keep it alive instead
            alive = lambda: x  # noqa: E731
        _OBJECT_IDS[id(x)] = alive, (known := next(_counter))
    return str(known)


def _is_persistable(task: Task, plan: ResolvedPlan) -> bool:
    """Return whether a profile can be cached on disk: the task and plan hold no live objects and no user code
    (``module:name``), which may change between processes.
    """
    parts = [*(getattr(task, name) for name in _OBJECT_FIELDS), *map(str, plan.as_table().values())]
    return all(x is None or (isinstance(x, str) and ":" not in x) for x in parts)


def _encode(profile: StepProfile) -> dict[str, Any]:
    return dataclasses.asdict(profile) | {"factors": profile.factors.tolist()}


def _decode(table: Any) -> StepProfile:
    fields: dict[str, Any] = {"factors": np.array(table["factors"])}
    for name in ("exchanges", "cut_exchanges"):
        fields[name] = tuple((decode_operation(values), float(times)) for values, times in table[name])
    fields |= {name: tuple(map(tuple, table[name])) for name in ("actions", "hops", "points")}
    fields["notes"] = tuple(table["notes"])
    fields["curves"] = tuple(_decode_curve(curve) for curve in table["curves"])
    return StepProfile(**table | fields)


def _decode_curve(table: dict[str, Any]) -> OperationCurve:
    fields: dict[str, Any] = {name: tuple(x) if isinstance(x, list) else x for name, x in table.items()}
    return OperationCurve(**fields)


PROFILES = Cache(
    "profiles", encode=_encode, decode=_decode, expiry=lambda profile: profile.when + MAX_AGE_S, in_memory=True
)


# -- fingerprints ------------------------------------------------------------------------------------------------------
# Fingerprints of a built model and of loaded data, for the keys of caches.
#
# A description is not enough for a key: ``auto`` is MNIST or the digits, depending on the files that are found, and a
# live model keeps its identity when layers are added or frozen.


def fingerprint_model(model: nn.Module) -> str:
    """Hash the layers of ``model`` with their options, and the layout of its tensors, but not their values."""
    tensors = [*model.named_parameters(), *model.named_buffers()]
    return _hash(repr(model), [(name, _layout(x), x.requires_grad) for name, x in tensors])


def fingerprint_data(splits: Splits) -> str:
    """Hash the origin of the data, its number of samples and the layout of the first one."""
    with torch.random.fork_rng(devices=[]):  # a data set may augment at random
        sample = splits.train.rows(torch.tensor([0]))
    return _hash(splits.name, splits.source, len(splits.train), splits.inputs, splits.classes, _layout(sample))


def _layout(tree: Any) -> Any:
    if isinstance(tree, torch.Tensor):
        return tuple(tree.shape), tree.dtype
    if isinstance(tree, Mapping):
        return {key: _layout(value) for key, value in tree.items()}
    return [_layout(item) for item in tree] if isinstance(tree, tuple | list) else type(tree).__name__


def _hash(*values: object) -> str:
    return hash_key(repr(values))
