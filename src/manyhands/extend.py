"""Base classes for extensions, and the types in their signatures.

Subclass `Strategy` and `Worker`, `Compressor`, `Aggregation`, `Transport` and `Communicator`, `Engine` or `Cut` in your
own package, and name the class as ``my_pkg.module:Name`` wherever a built-in name works.
"""

from manyhands._internal.registry import Reference
from manyhands.communication.communicator import (
    Board,
    Communicator,
    Lock,
    OneSidedWindow,
    ProgressCounters,
    Received,
    Work,
)
from manyhands.communication.compression.common.state import CompressorState, VectorLayout
from manyhands.communication.compression.compressor import Compressor, ExchangeCost
from manyhands.communication.transport import Rendezvous, StartMethod, Transport, UnavailableReason, WorkerSlot
from manyhands.communication.transports.common.world import World
from manyhands.engine.engine import Engine, Program, WholeStep
from manyhands.errors import Problem
from manyhands.parallel.interfaces import (
    Batch,
    Block,
    BufferRef,
    Exchange,
    Partners,
    Piece,
    PlanContext,
    Replica,
    StateSlice,
    Strategy,
    Traffic,
    Worker,
)
from manyhands.parallel.partitions.cut import Cut, CutOptions, LocalPartition, RankOutline, Workload
from manyhands.parallel.partitions.pipeline.scheduling.schedule import PipelineAction, PipelineSchedule
from manyhands.parallel.replica.data_replica import DataReplica
from manyhands.parallel.strategies.robust.aggregation import Aggregation

__all__ = [  # noqa: RUF022
    # Strategies
    "Strategy",
    "Worker",
    "Traffic",
    "Exchange",
    "Partners",
    "PlanContext",
    "Problem",
    "Reference",
    "Replica",
    "Batch",
    "Piece",
    "BufferRef",
    "StateSlice",
    "Aggregation",
    # Compressors
    "Compressor",
    "VectorLayout",
    "CompressorState",
    "ExchangeCost",
    # Transports
    "Transport",
    "StartMethod",
    "WorkerSlot",
    "Rendezvous",
    "UnavailableReason",
    "World",
    "Communicator",
    "Work",
    "Received",
    "Lock",
    "ProgressCounters",
    "Board",
    "OneSidedWindow",
    # Engines
    "Engine",
    "Program",
    "WholeStep",
    # Partitions of the model
    "Cut",
    "CutOptions",
    "Workload",
    "LocalPartition",
    "RankOutline",
    "Block",
    "DataReplica",
    "PipelineSchedule",
    "PipelineAction",
]
