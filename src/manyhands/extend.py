"""Base classes for extensions, and the types in their signatures.

Subclass `Strategy` and `Worker`, `Compressor`, `Aggregation`, `Transport` and `Communicator`, `Engine` or `Cut` in your
own package, and name the class as ``my_pkg.module:Name`` wherever a built-in name works.
"""

from manyhands._internal.registry import Reference
from manyhands.communication.communicator import Board, Bulletin, Communicator, Lock, Received, Window, Work
from manyhands.communication.compression.common.layout import Layout
from manyhands.communication.compression.common.state import State
from manyhands.communication.compression.compressor import Compressor, Cost
from manyhands.communication.transport import Missing, Rendezvous, Seat, Start, Transport
from manyhands.communication.transports.common.world import World
from manyhands.engines.engine import Engine, Program, WholeStep
from manyhands.errors import Problem
from manyhands.interfaces import (
    Batch,
    Block,
    Buffer,
    Exchange,
    Partners,
    Piece,
    Replica,
    Setting,
    StateSlice,
    Strategy,
    Traffic,
    Worker,
)
from manyhands.parallelism.cut import Asked, Cut, Division, Held, Workload
from manyhands.parallelism.pipeline.scheduling.schedule import Action, Schedule
from manyhands.replica.data_replica import DataReplica
from manyhands.strategies.robust.aggregation import Aggregation

__all__ = [  # noqa: RUF022
    # Strategies
    "Strategy",
    "Worker",
    "Traffic",
    "Exchange",
    "Partners",
    "Setting",
    "Problem",
    "Reference",
    "Replica",
    "Batch",
    "Piece",
    "Buffer",
    "StateSlice",
    "Aggregation",
    # Compressors
    "Compressor",
    "Layout",
    "State",
    "Cost",
    # Transports
    "Transport",
    "Start",
    "Seat",
    "Rendezvous",
    "Missing",
    "World",
    "Communicator",
    "Work",
    "Received",
    "Lock",
    "Bulletin",
    "Board",
    "Window",
    # Engines
    "Engine",
    "Program",
    "WholeStep",
    # Partitions of the model
    "Cut",
    "Asked",
    "Workload",
    "Division",
    "Held",
    "Block",
    "DataReplica",
    "Schedule",
    "Action",
]
