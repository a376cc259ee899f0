"""Caches measured step profiles for a day in the user's cache folder, keyed by everything that they depend on.

A profile is independent of the cluster: it lists the exchanges, and each prediction computes their cost. The profile of
a task with live objects is kept only as long as this process lives.
"""

from __future__ import annotations

import dataclasses
import itertools
import json
import weakref
from collections.abc import Callable, Sequence
from typing import Any

import numpy as np
import torch

from manyhands._internal.cache import Cache
from manyhands.cluster.measured import Curve
from manyhands.communication.transports.common.events import Operation
from manyhands.operators.bindings import library
from manyhands.plan import Decided
from manyhands.plan.partitioning import cut_of
from manyhands.prediction.calibration.cache import machine
from manyhands.prediction.context import Given
from manyhands.prediction.profiles.fingerprints import fingerprint_data, fingerprint_model
from manyhands.prediction.profiles.profile import StepProfile
from manyhands.task import Task
from manyhands.training.summary import versions

#: How long a measurement is valid: other load on the host changes.
FRESH_S = 24 * 3600.0
#: Version of a profile's fields; raise it when a field changes its meaning.
MEANING = 5
#: The parts of a task that are either text or live objects.
_PARTS = ("model", "data", "loss", "optimizer", "schedule")
#: Fields of a task that do not change what a step costs. All others are part of the key.
_NOT_IN_A_STEP = ("epochs", "steps", "seconds", "target_accuracy", "seed", "metrics")


def load(context: Given, plan: Decided) -> StepProfile | None:
    """Return the profile of ``plan`` from the last day, or None."""
    return PROFILES.load(_key(context, plan))


def store(context: Given, plan: Decided, profile: StepProfile) -> None:
    """Cache ``profile``; if the task has live objects or user code, keep it only in this process."""
    PROFILES.store(_key(context, plan), profile, on_disk=_lasting(context.task, plan))


def operation(fields: Sequence[Any]) -> Operation:
    """Build an operation from its fields, as a worker sends them or a file stores them."""
    return Operation._make([*fields[:3], tuple(fields[3]), *fields[4:]])


def _key(context: Given, plan: Decided) -> str:
    """Describe everything that a profile depends on; live objects count by their `number`."""
    task = {name: value for name, value in vars(context.task).items() if name not in _NOT_IN_A_STEP}
    task |= {name: f"<{number(task[name])}>" for name in _PARTS if not isinstance(task[name], str | None)}
    schedule = cut_of(plan).schedule  # the plan may only name the file that holds it
    key_parts = [
        MEANING,
        task,
        fingerprint_model(context.model),
        fingerprint_data(context.splits),
        {name: str(value) for name, value in plan.as_table().items() if name != "timeout_s"},
        None if schedule is None else repr(schedule.rows),
        versions(),
        library.name(),
        machine(),  # several machines may share a home folder
        torch.cuda.get_device_name() if plan.device == "cuda" else None,
    ]
    return json.dumps(key_parts, default=str, sort_keys=True)


#: For each `id`: a function that returns the object while it lives, and its number. (Another object may get the same
#: `id` later.)
_NUMBERS: dict[int, tuple[Callable[[], Any], int]] = {}
_counter = itertools.count()


def number(x: Any) -> str:
    """Return an ID that no other object of this process has had; for a tuple, the IDs of its items."""
    if type(x) is tuple:
        return f"({', '.join(map(number, x))})"
    alive, known = _NUMBERS.get(id(x), (lambda: None, -1))
    if alive() is not x:
        try:
            alive = weakref.ref(x)
        except TypeError:  # e.g. a list: keep it alive instead
            alive = lambda: x  # noqa: E731
        _NUMBERS[id(x)] = alive, (known := next(_counter))
    return str(known)


def _lasting(task: Task, plan: Decided) -> bool:
    """Return whether text fully describes task and plan; user code (``module:name``) may change between processes."""
    parts = [*(getattr(task, name) for name in _PARTS), *map(str, plan.as_table().values())]
    return all(x is None or (isinstance(x, str) and ":" not in x) for x in parts)


def _encode(profile: StepProfile) -> dict[str, Any]:
    return dataclasses.asdict(profile) | {"factors": profile.factors.tolist()}


def _decode(table: Any) -> StepProfile:
    fields: dict[str, Any] = {"factors": np.array(table["factors"])}
    for name in ("exchanges", "cut_exchanges"):
        fields[name] = tuple((operation(values), float(times)) for values, times in table[name])
    fields |= {name: tuple(map(tuple, table[name])) for name in ("actions", "hops", "points")}
    fields["notes"] = tuple(table["notes"])
    fields["curves"] = tuple(_curve(curve) for curve in table["curves"])
    return StepProfile(**table | fields)


def _curve(table: dict[str, Any]) -> Curve:
    fields: dict[str, Any] = {name: tuple(x) if isinstance(x, list) else x for name, x in table.items()}
    return Curve(**fields)


PROFILES = Cache(
    "profiles", encode=_encode, decode=_decode, expiry=lambda profile: profile.when + FRESH_S, in_memory=True
)
