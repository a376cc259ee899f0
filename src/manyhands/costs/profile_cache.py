"""A measured profile, and its cache: kept for a day in the user's cache folder, under a key of all that it depends on.

The profile of a task with live objects is kept only as long as this process lives.
"""

from __future__ import annotations

import contextlib
import dataclasses
import hashlib
import itertools
import json
import time
import weakref
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from manyhands.cluster.measured import Curve
from manyhands.communication import futex
from manyhands.communication.transports.events import Operation
from manyhands.data.places import cache
from manyhands.plan import Decided
from manyhands.task import Task
from manyhands.text_files import replacing
from manyhands.training.conclusion import versions

#: How long a measurement is valid: other load on the host changes.
FRESH_S = 24 * 3600.0
#: Version of a profile's fields; raise it when a field changes its meaning.
MEANING = 3
#: The parts of a task that are either text or live objects.
_PARTS = ("model", "data", "loss", "optimizer", "schedule")


@dataclass(frozen=True)
class Profile:
    """How long a step takes without its exchanges, for each of ``ranks`` workers side by side."""

    compute_s: float
    update_s: float
    rest_s: float
    #: The part of ``compute_s`` that is exchanges of a cut model, at their prices.
    cut_s: float
    samples: float  # in the largest share of a batch
    elements: float  # updated by the optimizer in a step
    steps: int
    #: A step's computing over its median; (steps × ranks).
    factors: NDArray[np.float64]
    #: Relative difference between the medians of the first and the second half of the steps.
    spread: float
    #: Operations of an average step and how often each occurs, including those inside the model (``cut``).
    exchanges: tuple[tuple[Operation, float], ...]
    when: float
    #: In a pipeline: (kind, stage, seconds) of its actions without ``cut_s``, see `lone_stage`, and (boundary, bytes)
    #: that a micro-batch hands over.
    actions: tuple[tuple[str, int, float], ...] = ()
    hops: tuple[tuple[int, int], ...] = ()
    #: Measured on a plain synchronous step, since the plan's own step has more than collectives.
    plain: bool = False
    #: Prices of the plan's transport, with knots at the sizes of its exchanges.
    curves: tuple[Curve, ...] = ()

    @property
    def sent_here_B(self) -> int:
        """In a pipeline: bytes that rank 0 hands over for a micro-batch."""
        return next((n for boundary, n in self.hops if boundary == 0), 0)


_HERE: dict[str, Profile] = {}


def load(task: Task, plan: Decided) -> Profile | None:
    """The profile of ``plan`` from the last day, or None."""
    key = _key(task, plan)
    profile = _HERE.get(key) or _read(key)
    return profile if profile is not None and time.time() - profile.when < FRESH_S else None


def store(task: Task, plan: Decided, profile: Profile) -> None:
    """Store ``profile``. If the cache cannot be written, the step is measured again next time."""
    key = _key(task, plan)
    _HERE[key] = profile
    if _lasting(task):
        table = dataclasses.asdict(profile) | {"factors": profile.factors.tolist()}
        with contextlib.suppress(OSError):
            _file(key).parent.mkdir(parents=True, exist_ok=True)
            with replacing(_file(key)) as file:
                json.dump(table, file)


def operation(fields: Sequence[Any]) -> Operation:
    """Builds an operation from its fields, as a worker or a file stores them."""
    return Operation._make([*fields[:3], tuple(fields[3]), *fields[4:]])


def _key(task: Task, plan: Decided) -> str:
    """A hash of everything that a step's cost depends on; live objects count by their `number`."""
    parts = [getattr(task, name) for name in _PARTS]
    texts = [part if isinstance(part, str) or part is None else f"<{number(part)}>" for part in parts]
    table = {k: str(v) for k, v in plan.as_table().items() if k != "timeout_s"}
    key_parts = [
        MEANING,
        *texts,
        task.clip,
        task.batch_size,
        sorted(table.items()),
        sorted(versions().items()),
        futex.cores(),
    ]
    return hashlib.sha256(json.dumps(key_parts, default=str).encode()).hexdigest()[:32]


#: For each `id`: a function that returns the object while it lives, and its number. (Another object may get the same
#: `id` later.)
_NUMBERS: dict[int, tuple[Callable[[], Any], int]] = {}
_counter = itertools.count()


def number(x: Any) -> str:
    """A number that no other live object of this process has; for a tuple, the numbers of its items."""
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


def _lasting(task: Task) -> bool:
    """Whether text describes the task completely; a user's factory (``module:name``) may change between processes."""
    parts = (getattr(task, name) for name in _PARTS)
    return all(x is None or (isinstance(x, str) and ":" not in x) for x in parts)


def _read(key: str) -> Profile | None:
    try:
        table = json.loads(_file(key).read_bytes())
        exchanges = tuple((operation(values), float(times)) for values, times in table["exchanges"])
        fields = {"factors": np.array(table["factors"]), "exchanges": exchanges}
        fields |= {name: tuple(map(tuple, table[name])) for name in ("actions", "hops")}
        fields["curves"] = tuple(_curve(curve) for curve in table["curves"])
        return Profile(**table | fields)
    except (OSError, ValueError, TypeError, KeyError):
        return None


def _curve(table: dict[str, Any]) -> Curve:
    fields: dict[str, Any] = {name: tuple(x) if isinstance(x, list) else x for name, x in table.items()}
    return Curve(**fields)


def _file(key: str) -> Path:
    return cache("profiles") / f"{key}.json"
