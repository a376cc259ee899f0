"""Before workers communicate, each says what it is about to do.

A user's loop may take another branch on every worker. Collectives match by order alone, so that would hang or mix up
data. After a roll call all workers know what the others want: they take part in it, or stop with the same message.

Payload: `WIDTH` numbers for each worker.
"""

from __future__ import annotations

import struct
from collections.abc import Sequence
from enum import IntEnum
from typing import cast

import numpy as np
import torch

from manyhands.communication.communicator import Communicator, GatherRows

#: Numbers in a row: the event, the model or optimizer that it concerns, and its arguments.
WIDTH = 24
_PACK_ROW = [struct.Struct(f"{length}d").pack_into for length in range(WIDTH + 1)]


class Event(IntEnum):
    """What a worker is about to do. If workers differ, the lowest event goes first."""

    ORDER = -1  # every worker can take part, so it goes before all else
    MODEL_STATE = 0
    OPTIMIZER_STATE = 1
    FIRST_BACKWARD = 2
    BACKWARD = 3
    CLIP = 4
    STEP = 5
    AGREE = 6
    SHUFFLE = 7
    FORWARD = 8
    PREPARE = 9
    MEAN = 10
    ANY = 11
    GATHER = 12
    BARRIER = 13
    FIRST = 14
    SAVE = 15
    LOAD = 16
    SUM = 17
    WHOLE_BATCH = 18
    FOREIGN_STEP = 19
    END = 20

    def __str__(self) -> str:
        return _DOING.get(self, f"calls worker.{self.name.lower()}()")


_DOING = {
    Event.ORDER: "begins a pass over a loader",
    Event.MODEL_STATE: "calls model.state_dict()",
    Event.OPTIMIZER_STATE: "calls optimizer.state_dict()",
    Event.FIRST_BACKWARD: "calls backward()",
    Event.BACKWARD: "calls backward()",
    Event.CLIP: "clips gradients",
    Event.STEP: "calls optimizer.step()",
    Event.AGREE: "has ended its epoch",
    Event.SHUFFLE: "begins an epoch",
    Event.FORWARD: "calls the model",
    Event.WHOLE_BATCH: "calls mh.gather() or SyncBatchNorm",
    Event.FOREIGN_STEP: "steps with an optimizer that is not prepared",
    Event.END: "has ended its script",
}


class RollCall:
    """Gathers one short row of numbers from every worker. Creating it is collective."""

    def __init__(self, comm: Communicator, quicker: GatherRows | None) -> None:
        self._comm, self._quicker = comm, quicker
        self._bounds = [(rank * WIDTH, (rank + 1) * WIDTH) for rank in range(comm.size)]
        # Two tables in turn: in common memory a worker may write its next row while another still reads.
        tables = [comm.allocate(comm.size * WIDTH, torch.float64, common=True).cpu() for _ in range(2)]
        self._is_common = comm.is_common(tables[0])
        self._tables = [(table, table.numpy().reshape(comm.size, WIDTH).data) for table in tables]

    def __call__(self, row: Sequence[float]) -> list[list[float]]:
        """The rows of all workers in rank order; numbers beyond a row's own length mean nothing. Collective."""
        comm = self._comm
        if comm.size == 1:
            return [list(map(float, row))]
        self._tables.reverse()
        table, numbers = self._tables[0]
        _PACK_ROW[len(row)](numbers, comm.rank * WIDTH * 8, *row)  # several times as fast as numpy
        if self._quicker is not None:
            own = numbers[comm.rank : comm.rank + 1].tobytes()
            numbers = np.frombuffer(self._quicker(own)).reshape(comm.size, WIDTH).data
        else:
            purpose, comm.context.purpose = comm.context.purpose, "control"  # `counting` costs as much as the barrier
            try:
                comm.barrier() if self._is_common else comm.all_gather(table, self._bounds).wait()
            finally:
                comm.context.purpose = purpose
        return cast("list[list[float]]", numbers.tolist())


def who_does_what(rows: Sequence[Sequence[float]]) -> str:
    """The first worker for each thing that workers are about to do, in words.

    >>> who_does_what([[Event.MEAN, 0], [Event.END, 0], [Event.MEAN, 0]])
    'worker 0 calls worker.mean(), but worker 1 has ended its script'
    """
    first: dict[tuple[float, float], int] = {}
    for rank, row in enumerate(rows):
        first.setdefault((row[0], row[1]), rank)
    return ", but ".join(f"worker {rank} {Event(int(event))!s}" for (event, _), rank in first.items())
