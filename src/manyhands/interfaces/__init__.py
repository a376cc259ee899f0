"""The interfaces between model partitioning and synchronization; start with `strategy` and `replica`.

The `parallelism` package decides how the model is partitioned, and creates a `Replica`. A `Strategy` decides when
replicas are synchronized: it takes a replica and a communicator, and creates a `Worker`. Neither imports the other.
"""

from manyhands._internal.registry import Reference
from manyhands.interfaces.block import Block
from manyhands.interfaces.buffer import OWN_STREAM, Buffer, Kept, buffers_of, load_state, takes
from manyhands.interfaces.measurement import Measurement, Spread, StepParts
from manyhands.interfaces.replica import BUCKET_B, Batch, Piece, Ready, Replica, StateSlice
from manyhands.interfaces.strategy import Parameters, Strategy, Worker
from manyhands.interfaces.tensors import carried, is_finite, put_down, rows_of
from manyhands.interfaces.traffic import Traffic
from manyhands.interfaces.traits.pattern import Exchange, Partners
from manyhands.interfaces.traits.planning import Setting

__all__ = [
    "BUCKET_B",
    "OWN_STREAM",
    "Batch",
    "Block",
    "Buffer",
    "Exchange",
    "Kept",
    "Measurement",
    "Parameters",
    "Partners",
    "Piece",
    "Ready",
    "Reference",
    "Replica",
    "Setting",
    "Spread",
    "StateSlice",
    "StepParts",
    "Strategy",
    "Traffic",
    "Worker",
    "buffers_of",
    "carried",
    "is_finite",
    "load_state",
    "put_down",
    "rows_of",
    "takes",
]
