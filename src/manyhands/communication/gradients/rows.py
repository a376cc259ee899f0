"""Leaves out those rows of a table's gradient that are zero on all ranks.

A batch looks up few rows of an embedding. The ranks first add up one flag for each row, and then only the rows that any
of them has flagged. That rests on this step's values alone, so it holds however a rank has computed its gradient, and a
resumed run decides alike.
"""

from __future__ import annotations

import torch
from torch import Tensor, nn

from manyhands.communication.communicator import DeferredWork, Work
from manyhands.communication.gradients.mean import StepMean

#: A smaller table is not worth the second exchange.
MIN_TABLE_B = 2**18
#: A table with more flagged rows than this share is sent whole, which saves two copies.
MAX_ROW_SHARE = 0.9


def find_tables(model: nn.Module) -> set[int]:
    """Return the ids of the parameters that are sent by rows. An output layer that is tied to one reaches all rows."""
    tables, others = set[int](), set[int]()
    for module in model.modules():
        for x in module.parameters(recurse=False):
            is_table = isinstance(module, nn.Embedding | nn.EmbeddingBag) and x.dim() == 2 and x.is_contiguous()
            (tables if is_table and x.nbytes >= MIN_TABLE_B and not x.is_cuda else others).add(id(x))
    return tables - others


def start_rows(table: Tensor, mean: StepMean) -> Work:
    """Begin the mean of a table's gradient. Collective, and so is the wait."""
    flags = table.view(torch.uint8).amax(1).float()
    flagging = mean.comm.all_reduce(flags)

    def finish() -> None:
        flagging.wait()
        if len(rows := flags.nonzero().view(-1)) > MAX_ROW_SHARE * len(table):
            mean.start(table).wait()
        else:
            _average_rows(table, rows, mean)

    return DeferredWork(finish)


def _average_rows(table: Tensor, rows: Tensor, mean: StepMean) -> None:
    mean.start(packed := table.index_select(0, rows)).wait()
    table.index_copy_(0, rows, packed)
