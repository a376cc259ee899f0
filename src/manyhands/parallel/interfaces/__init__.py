"""The interfaces between model partitioning and synchronization; start with `strategy` and `replica`.

The `partitions` package decides how the model is partitioned, and creates a `Replica`. A `Strategy` decides when
replicas are synchronized: it takes a replica and a communicator, and creates a `Worker`. Neither imports the other.
"""

from manyhands._internal.registry import Reference
from manyhands.parallel.interfaces.block import Block
from manyhands.parallel.interfaces.buffer import (
    RANK_RNG_BUFFER,
    BufferRef,
    BufferSnapshot,
    can_copy_into,
    find_buffer_refs,
    load_state,
)
from manyhands.parallel.interfaces.measurement import Measurement, Spread, StepParts
from manyhands.parallel.interfaces.replica import BUCKET_B, Batch, GradientReadyHook, Piece, Replica, StateSlice
from manyhands.parallel.interfaces.strategy import Parameters, Strategy, Traffic, Worker
from manyhands.parallel.interfaces.tensors import from_wire, is_finite, to_wire
from manyhands.parallel.interfaces.traits import Exchange, Partners, PlanContext
from manyhands.tasks.data.dataset import slice_samples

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
