"""The interfaces between model partitioning and synchronization; start with `strategy` and `replica`.

The `parallelism` package decides how the model is partitioned, and creates a `Replica`. A `Strategy` decides when
replicas are synchronized: it takes a replica and a communicator, and creates a `Worker`. Neither imports the other.
"""

from manyhands._internal.registry import Reference
from manyhands.interfaces.block import Block
from manyhands.interfaces.buffer import (
    RANK_RNG_BUFFER,
    BufferRef,
    BufferSnapshot,
    can_copy_into,
    find_buffer_refs,
    load_state,
)
from manyhands.interfaces.measurement import Measurement, Spread, StepParts
from manyhands.interfaces.replica import BUCKET_B, Batch, GradientReadyHook, Piece, Replica, StateSlice
from manyhands.interfaces.strategy import Parameters, Strategy, Worker
from manyhands.interfaces.tensors import from_wire, is_finite, slice_samples, to_wire
from manyhands.interfaces.traffic import Traffic
from manyhands.interfaces.traits.pattern import Exchange, Partners
from manyhands.interfaces.traits.planning import PlanContext

__all__ = [
    "BUCKET_B",
    "RANK_RNG_BUFFER",
    "Batch",
    "Block",
    "BufferRef",
    "BufferSnapshot",
    "Exchange",
    "GradientReadyHook",
    "Measurement",
    "Parameters",
    "Partners",
    "Piece",
    "PlanContext",
    "Reference",
    "Replica",
    "Spread",
    "StateSlice",
    "StepParts",
    "Strategy",
    "Traffic",
    "Worker",
    "can_copy_into",
    "find_buffer_refs",
    "from_wire",
    "is_finite",
    "load_state",
    "slice_samples",
    "to_wire",
]
