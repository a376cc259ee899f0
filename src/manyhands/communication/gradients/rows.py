"""Leaves out those rows of a table's gradient that are zero on all ranks.

A batch looks up few rows of an embedding. The ranks first add up one flag for each row, and then only the rows that any
of them has flagged. That rests on the values alone, so it holds however a rank has computed its gradient.
"""

from __future__ import annotations

from torch import Tensor

from manyhands.communication.communicator import Communicator, Work
from manyhands.communication.gradients.bucket import start_mean

#: A smaller table is not worth the second exchange.
MIN_TABLE_B = 2**18
#: A table with more flagged rows than this share is sent whole, and looked at again after so many steps.
MAX_ROW_SHARE, DENSE_STEPS = 0.5, 200


class TableExchange:
    """Averages the gradients of one table with so many ``rows``. It decides from sums, so all ranks decide alike."""

    def __init__(self, rows: int) -> None:
        self._rows = rows
        self._dense_steps = 0  # as for a table that is tied to the output layer

    def start(self, gradient: Tensor, *, comm: Communicator) -> Work:
        """Begin the mean of this step's flat gradient. Collective."""
        if self._dense_steps:
            self._dense_steps -= 1
            return start_mean(gradient, comm)
        self._comm, self._table = comm, gradient.view(self._rows, -1)
        self._flags = self._table.amax(1).ne(0).logical_or_(self._table.amin(1).ne(0)).float()  # also for a NaN
        self._flagging = comm.all_reduce(self._flags)
        return self

    def wait(self) -> None:
        """Exchange the flagged rows."""
        self._flagging.wait()
        rows, table = self._flags.nonzero().view(-1), self._table
        if len(rows) > MAX_ROW_SHARE * self._rows:
            self._dense_steps = DENSE_STEPS
            start_mean(table, self._comm).wait()
        else:
            start_mean(packed := table.index_select(0, rows), self._comm).wait()
            table.index_copy_(0, rows, packed)
