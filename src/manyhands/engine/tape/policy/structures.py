"""Keeps compiled code by the structure of its calls, so that other tensors can be bound to it.

A copy of a model, the next fold, or another layer of the same kind is logged once. If only its tensors differ from
those of an earlier log, nothing is traced or lowered. The code holds none of a model's memory, so it outlives that.
"""

from __future__ import annotations

import collections
from collections.abc import Iterator
from typing import Any, NamedTuple

from manyhands.engine.operators.bindings.kernels import count_threads
from manyhands.engine.tape.defer.surroundings import Surroundings
from manyhands.engine.tape.ir.calls import SlotRole, TensorMetadata, Transcript, describe_structure, list_integers
from manyhands.engine.tape.match.binding import solve_sizes
from manyhands.engine.tape.match.tape import Tape
from manyhands.engine.tape.replay.gradients import GradientBuffers
from manyhands.engine.tape.replay.recording import Recording
from manyhands.engine.tape.replay.regions.recording import RegionRecording

MAX_CODES = 32


class _Entry(NamedTuple):
    recording: Recording | RegionRecording
    call_count: int
    structure: object
    #: Of each slot, as it was logged.
    integers: list[tuple[int, ...]]
    kept: frozenset[int]


class CodeCache:
    """The newest recordings of a follower, bound to no tape."""

    def __init__(self) -> None:
        self._entries: collections.deque[_Entry] = collections.deque(maxlen=MAX_CODES)

    def add(self, tape: Tape, recording: Recording | RegionRecording) -> None:
        """Keep the recording of a tape."""
        transcript = tape.transcript
        structure, kept = _describe(transcript, tape.context), frozenset(transcript.kept)
        self._entries.appendleft(_Entry(recording, len(transcript.calls), structure, _list_integers(transcript), kept))

    def has(self, transcript: Transcript, context: Surroundings) -> bool:
        """Return whether there is code for the calls and sizes of a complete log."""
        return any(self._iter_matches(transcript, context))

    def find(self, tape: Tape, grad_buffers: GradientBuffers) -> tuple[Recording | RegionRecording, list[int]] | None:
        """Return a recording to which a new tape can be bound, with the values of its symbols."""
        for (recording, *_, kept), sizes in self._iter_matches(tape.transcript, tape.context):
            if kept == tape.transcript.kept and (
                not isinstance(recording, Recording) or recording.fits(tape, grad_buffers)
            ):
                return recording, sizes
        return None

    def _iter_matches(self, transcript: Transcript, context: Surroundings) -> Iterator[tuple[_Entry, list[int]]]:
        entries = [x for x in self._entries if x.call_count == len(transcript.calls) and x.recording.usage.is_trusted]
        if entries:
            structure, integers = _describe(transcript, context), _list_integers(transcript)
            for entry in (x for x in entries if x.structure == structure):
                if (sizes := solve_sizes(transcript, entry.recording.symbols, entry.integers, integers)) is not None:
                    yield entry, sizes


def _describe(transcript: Transcript, context: Surroundings) -> object:
    """Return all on which the code of a log depends, but for integers and the results that are kept."""
    slots: list[Any] = [
        (slot.role, TensorMetadata.of(slot.value) if slot.role is SlotRole.PARAMETER else describe_structure(slot))
        for slot in transcript.slots
    ]
    calls = [call._replace(estimates=()) for call in transcript.calls]
    return count_threads(), context.is_inference, context.hooks is None, calls, slots


def _list_integers(transcript: Transcript) -> list[tuple[int, ...]]:
    return [list_integers(slot.value) for slot in transcript.slots]
