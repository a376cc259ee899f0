"""The collective calls that a worker announces to the others, and the messages that come with them.

A message travels as a row of float64 values. Flags and integers therefore arrive as floats of the same value.
"""

from collections.abc import Sequence
from enum import IntEnum, auto
from typing import Any, NamedTuple

from manyhands.scripts.user_loop.losses.reader import LossMessage


class Event(IntEnum):
    """The collective call that a worker is about to make. If workers differ, the one listed first runs first."""

    ORDER = auto()  # every worker can take part, so it goes before all else
    BALANCE = auto()  # so can they here
    MODEL_STATE = auto()
    OPTIMIZER_STATE = auto()
    STATISTICS = auto()
    BACKWARD_END = auto()
    FIRST_BACKWARD = auto()
    BACKWARD = auto()
    CLIP = auto()
    STEP = auto()
    SYNCHRONIZE = auto()
    EPOCH_END = auto()
    SHUFFLE = auto()
    FORWARD = auto()
    PREPARE = auto()
    LAY_OUT = auto()
    MEAN = auto()
    ANY = auto()
    GATHER = auto()
    GATHER_OBJECTS = auto()
    BARRIER = auto()
    MAIN_FIRST = auto()
    SAVE = auto()
    LOAD = auto()
    LOAD_MODEL_STATE = auto()
    SUM = auto()
    WHOLE_BATCH = auto()
    FOREIGN_STEP = auto()
    INTERRUPTED = auto()
    END = auto()

    def __str__(self) -> str:
        return _DESCRIPTIONS.get(self, f"calls worker.{self.name.lower()}()")


_DESCRIPTIONS = {
    Event.ORDER: "begins a pass over a loader",
    Event.BALANCE: "calls optimizer.step()",
    Event.MODEL_STATE: "calls model.state_dict()",
    Event.OPTIMIZER_STATE: "calls optimizer.state_dict()",
    Event.FIRST_BACKWARD: "calls backward()",
    Event.BACKWARD: "calls backward()",
    Event.STATISTICS: "calls BatchNorm",
    Event.BACKWARD_END: "has ended backward()",
    Event.CLIP: "clips gradients",
    Event.STEP: "calls optimizer.step()",
    Event.SYNCHRONIZE: "has ended its epoch",
    Event.EPOCH_END: "has ended its epoch",
    Event.SHUFFLE: "begins an epoch",
    Event.FORWARD: "calls the model",
    Event.LAY_OUT: "calls worker.prepare()",
    Event.GATHER_OBJECTS: "calls worker.gather()",
    Event.LOAD_MODEL_STATE: "calls worker.load()",
    Event.WHOLE_BATCH: "calls mh.gather()",
    Event.FOREIGN_STEP: "steps with an optimizer that is not prepared",
    Event.INTERRUPTED: "is interrupted",
    Event.END: "has ended its script",
}


class EmptyMessage(NamedTuple):
    """The message for collective calls that carry no data."""


class BackwardMessage(NamedTuple):
    """What a worker announces before a backward pass."""

    samples: float  # NaN if unknown
    exchanges: bool  # it is outside `LoopWorker.accumulate`
    is_last: bool  # of its loader's batches
    is_scaled: bool  # see `reader.is_scaled`
    probe: float  # see `ReplicaChecks.probe`
    loss: LossMessage


class StatisticsMessage(NamedTuple):
    """The exchange of BatchNorm's statistics that a worker has reached."""

    key: float


class ClipMessage(NamedTuple):
    """A worker's request for the whole batch's gradients."""

    has_local: bool  # it has computed gradients alone since the last pass


class StepMessage(NamedTuple):
    """What a worker announces to the others before an optimizer step."""

    uses_all: bool  # every parameter has a gradient
    options_checksum: float
    clipped_apart: bool  # it clips by a norm that differs between workers
    has_local: bool  # see `ClipMessage`


class BalanceMessage(NamedTuple):
    """Where a worker stands when it asks to compare the workers' speeds."""

    step: float
    loader: float  # the index of the one that it trains on; -1 if there is none, or its shares cannot change just now
    position: float  # in that loader's pass
    batch: float  # the largest since the last comparison
    obstacle: float  # an `Obstacle`


class EpochStartMessage(NamedTuple):
    """What a worker announces to the others before it iterates over a loader."""

    probe: float  # see `ReplicaChecks.probe`


class EpochEndMessage(NamedTuple):
    """What a worker announces to the others at the end of a training epoch."""

    seed: float  # the last one that the script has set


class AnyMessage(NamedTuple):
    """The flag that a worker announces to the others in `LoopWorker.any`."""

    flag: bool


class ReduceMessage(NamedTuple):
    """A description of the value that a worker is about to average or sum."""

    numel: float
    evaluation: float  # see `BatchTracker.identify_evaluation`
    has_only_fillers: bool  # see `FillerUsage`
    has_mixed_fillers: bool


class GatherMessage(NamedTuple):
    """A description of the value that a worker is about to gather."""

    evaluation: float  # see `BatchTracker.identify_evaluation`


#: The type of each event's message; a worker also decodes those of events that only others have announced.
MESSAGE_TYPES: dict[Event, type[tuple[Any, ...]]] = dict.fromkeys(Event, EmptyMessage) | {
    Event.ORDER: EpochStartMessage,
    Event.BALANCE: BalanceMessage,
    Event.BACKWARD: BackwardMessage,
    Event.STATISTICS: StatisticsMessage,
    Event.CLIP: ClipMessage,
    Event.STEP: StepMessage,
    Event.EPOCH_END: EpochEndMessage,
    Event.SHUFFLE: EpochStartMessage,
    Event.MEAN: ReduceMessage,
    Event.ANY: AnyMessage,
    Event.GATHER: GatherMessage,
    Event.SUM: ReduceMessage,
}

_build = tuple.__new__  # the constructor of a named tuple costs a Python call


def encode_message(message: tuple[Any, ...]) -> Sequence[float]:
    """Flatten a message into a sequence of numbers, in the order of its fields."""
    if type(message) is BackwardMessage:
        *fields, loss = message
        return [*fields, loss.checksum, *loss.numbers]
    return message


def decode_messages[MessageT: tuple[Any, ...]](
    kind: type[MessageT], rows: list[list[float]], *, header: list[float]
) -> list[MessageT | None]:
    """Decode one message from each worker's list of numbers; None for a list that does not start with ``header``.

    A row may be longer than its message. The ``numbers`` of a loss then include the rest, which means nothing.
    """
    start = len(header)
    end = start + len(kind._fields)  # type: ignore[attr-defined]
    messages: list[MessageT | None] = []
    for row in rows:
        if row[:start] != header:
            messages.append(None)
        elif kind is BackwardMessage:
            *fields, checksum = row[start:end]
            messages.append(_build(kind, (*fields, _build(LossMessage, (checksum, row[end:])))))
        else:
            messages.append(_build(kind, row[start:end]))
    return messages
