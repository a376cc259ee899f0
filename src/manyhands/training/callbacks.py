"""Callbacks: user objects that are called after steps, evaluations and checkpoints, and may stop the run.

They live in worker 0's process. If the strategy communicates in every step, all workers learn of a stop request in the
same step; otherwise at the next synchronization (`STOP_CHECK_INTERVAL`). A run without callbacks sends no extra
messages.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from manyhands.communication import get_transport
from manyhands.communication.communicator import Communicator
from manyhands.errors import BadInput
from manyhands.training.json_collectives import broadcast_numbers

#: The methods that a callback may have; each is called with a `Moment`.
CALLBACK_METHODS = ("on_step", "on_evaluate", "on_checkpoint")
#: How often, in steps, workers check together whether to stop: if its time is limited, and for callbacks if the
#: strategy does not exchange in every step.
STOP_CHECK_INTERVAL = 16


def compute_stop_check_interval(delay: int) -> int:
    """Return the steps between two checks whether to stop, if the strategy's exchanges overlap with ``delay`` steps.

    A check blocks for about as long as an exchange lasts, so it then takes the same small part of the time on any link.
    """
    return STOP_CHECK_INTERVAL * max(delay, 1)


@dataclass(frozen=True)
class Moment:
    """The state of the run that is passed to a callback."""

    step: int
    epoch: int
    #: In `on_step` the loss of the batch, or only of worker 0's part if workers do not exchange in every step;
    #: otherwise the mean over all samples since the last evaluation.
    loss: float | None
    lr: float | None  # of the first parameter group
    metrics: Mapping[str, float | None] | None = None  # of the newest evaluation, by name
    out: Path | None = None  # the run's folder
    checkpoint: Path | None = None  # the newest that this run has written


def check_callbacks(callbacks: Sequence[Any], transport: str = "") -> tuple[str, ...]:
    """Return the names of the methods that ``callbacks`` define; reject invalid or unsendable callbacks."""
    if not isinstance(callbacks, list | tuple):
        raise BadInput(f"callbacks={callbacks!r}: it must be a list of objects, e.g. callbacks=[my_callback].")
    for callback in callbacks:
        if isinstance(callback, type):
            raise BadInput(f"callbacks: {callback.__name__} is a class. Pass an object: {callback.__name__}(…).")
        if not any(callable(getattr(callback, name, None)) for name in CALLBACK_METHODS):
            raise BadInput(
                f"callbacks: a {type(callback).__name__} has none of the methods {', '.join(CALLBACK_METHODS)}."
            )
    if callbacks and transport and not get_transport(transport).accepts_live_objects():
        raise BadInput(
            f"callbacks with transport={transport}: mpiexec starts processes that receive only text, so an object "
            "cannot be sent. Use transport=shared or gloo, or start your own script with mpirun."
        )
    return tuple(name for name in CALLBACK_METHODS if any(hasattr(callback, name) for callback in callbacks))


class CallbackRunner:
    """Calls the user's callbacks on worker 0. All workers know which methods exist, and so when to synchronize."""

    def __init__(self, objects: Sequence[Any], out: str | None, *, rank: int, lockstep: bool, delay: int = 0) -> None:
        methods = check_callbacks(objects)
        self._objects = tuple(objects) if rank == 0 else ()
        self._has_methods = bool(methods)
        self._sync_interval = 0 if "on_step" not in methods else 1 if lockstep else compute_stop_check_interval(delay)
        self._moment = Moment(0, 0, None, None, out=None if out is None else Path(out))
        self._run_is_over = False

    @classmethod
    def none(cls) -> CallbackRunner:
        """Return an instance without callbacks."""
        return cls((), None, rank=0, lockstep=True)

    def __bool__(self) -> bool:
        """Return whether this process has callbacks to call."""
        return bool(self._objects)

    def notify(self, method: str, **updates: Any) -> None:
        """Update the run state shown to callbacks (`Moment`), and call their hooks named ``method``."""
        if not self._objects:
            return
        self._moment = replace(self._moment, **updates)
        for callback in self._objects:
            if hasattr(callback, method) and getattr(callback, method)(self._moment) is True:
                self._run_is_over = True

    def needs_sync_at(self, step: int) -> bool:
        """Return whether all workers synchronize after ``step`` to check for a stop request."""
        return self._sync_interval > 0 and step % self._sync_interval == 0

    def should_stop(self, comm: Communicator, step: int, *, together: bool) -> bool:
        """Return whether a callback has asked to stop the run. Collective if callbacks exist.

        ``together`` means that all workers synchronize at this step anyway.
        """
        if not self._has_methods or not (together or self.needs_sync_at(step)):
            return False
        return any(broadcast_numbers(comm, [float(self._run_is_over)]))


def get_evaluation_metrics(record: Mapping[str, Any]) -> dict[str, float | None]:
    """Return the metrics in a history record, by name."""
    standard: dict[str, float | None] = {name: record[name] for name in ("train_loss", "test_loss", "test_accuracy")}
    terms = {f"train_{name}": value for name, value in record.get("terms", {}).items()}
    return {**standard, **terms, **record.get("metrics", {})}
