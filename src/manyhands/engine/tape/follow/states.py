"""What a follower follows, and the states that its regions go through."""

from __future__ import annotations

import enum


class Scope(enum.Enum):
    """What is followed."""

    STEP = enum.auto()  # from a model's call to backward
    CALL = enum.auto()  # one call of a module, such as an evaluation
    CHECKPOINT = enum.auto()  # a checkpointed function, which is one region or none


class RegionState(enum.Enum):
    """What happens to a step's calls. Once the step has a ``reason``, it stays `CLOSED`."""

    CLOSED = enum.auto()  # torch computes them, and one of them may open a region
    OPENING = enum.auto()  # the policy decides about the first
    LOGGING = enum.auto()  # torch computes them, and a log notes them
    RECORDING = enum.auto()  # the log has become a tape, whose program is being made
    REPLAYING = enum.auto()  # a tape matches and defers them


CLOSED, OPENING, LOGGING, RECORDING_TAPE, REPLAYING = RegionState
#: The states from which each can be entered. After a deviation, another tape takes over or the calls are logged anew.
SOURCES = {
    CLOSED: tuple(RegionState),
    OPENING: (CLOSED,),
    LOGGING: (OPENING, CLOSED),
    RECORDING_TAPE: (LOGGING,),
    REPLAYING: (OPENING, LOGGING, RECORDING_TAPE, REPLAYING),
}
