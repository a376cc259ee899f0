"""Sparse-row gradients: only those rows of a table (an embedding) are sent that a batch has looked up.

    ḡ[r] = (1/P) Σ_p g_p[r]   for every row r that some worker has looked up; all others have no gradient

Payload: 4 + w · itemsize bytes per row of w values, gathered: (P−1)/P of all workers' rows. The workers first gather
their numbers of rows, 8 bytes per worker. So the cost of a step depends on the batch and not on the table.
Guarantee: exact; every worker ends with the same bits.

S. Kim, G.-I. Yu, H. Park, S. Cho, E. Jeong, H. Ha, S. Lee, J. S. Jeong & B.-G. Chun (2019), Parallax: sparsity-aware
data parallel training of deep neural networks, EuroSys, arXiv:1808.02621 (all-gather of sparse gradients).
"""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import Tensor

from manyhands.communication.communicator import Communicator
from manyhands.communication.compression.common.one_shot import gather_payloads
from manyhands.errors import DamagedPayload


def average_sparse_rows(
    rows: Tensor, values: Tensor, width: int, comm: Communicator, counts: Sequence[int]
) -> tuple[Tensor, Tensor]:
    """Average a row-sparse gradient over all ranks; return the sorted row indices and flat mean values. Collective.

    ``rows`` are this rank's row numbers, ``values`` their values, and ``counts`` is the number of rows of each rank.
    """
    row_B = 4 + width * values.element_size()
    payload = torch.cat([rows.to(torch.int32).view(torch.uint8), values.contiguous().view(torch.uint8)])
    gathered = gather_payloads(payload, [row_B * count for count in counts], comm)
    numbers = list[Tensor]()
    parts = list[Tensor]()
    for part, count in zip(gathered, counts, strict=True):
        # Copies, because a part may begin at an address that is not aligned for its dtype.
        numbers.append(part[: 4 * count].clone().view(torch.int32).long())
        parts.append(part[4 * count :].clone().view(values.dtype).view(count, width))
    all_numbers = torch.cat(numbers)
    if len(all_numbers) and int(all_numbers.min()) < 0:
        raise DamagedPayload(f"a payload has the row number {int(all_numbers.min())}; they start at 0")
    distinct, place = torch.unique(all_numbers, return_inverse=True)
    mean = values.new_zeros(len(distinct), width).index_add_(0, place, torch.cat(parts))
    return distinct, mean.mul_(1 / comm.size).view(-1)
