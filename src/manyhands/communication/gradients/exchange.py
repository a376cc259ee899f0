"""Averages the buckets of one model's gradients exactly, and chooses the form in which each gradient travels."""

import math
from collections.abc import Collection, Iterable, Mapping, Sequence

import torch
from torch import Tensor, nn

from manyhands.communication.communicator import Communicator, DeferredWork, Work
from manyhands.communication.gradients.factors import FactorExchange, Factors
from manyhands.communication.gradients.mean import StepMean

#: The last bucket's exchange overlaps with nothing, but each takes a core about 0.7 ms. DDP's 25 MB suit a GPU.
BUCKETS, MIN_BUCKET_B, MAX_BUCKET_B = 16, 3 * 2**18, 2**22
#: A smaller table is not worth the second exchange.
MIN_TABLE_B = 2**18
#: A table with more flagged rows than this share is sent whole, which saves two copies.
MAX_ROW_SHARE = 0.9


def choose_bucket_B(parameters: Iterable[Tensor]) -> int:
    """Return the least size of a bucket on CPUs. Frozen layers lengthen the pass, so that smaller buckets pay."""
    sizes_B = [(x.nbytes, x.nbytes * x.requires_grad) for x in parameters]
    whole_B, trained_B = (sum(x[column] for x in sizes_B) for column in (0, 1))
    least_B = max(MIN_BUCKET_B * trained_B // max(whole_B, 1), MIN_BUCKET_B // BUCKETS, 1)
    return min(max(trained_B // BUCKETS, least_B), MAX_BUCKET_B)


class GradientExchange:
    """A step is `begin`, `start` for each bucket in the same order on all ranks, and `finish`. All are collective.

    ``parameters`` have the same order on all ranks. ``tables`` has the ids of those that are sent by rows.
    """

    def __init__(
        self, comm: Communicator, parameters: Sequence[Tensor], tables: Collection[int], *, has_factors: bool
    ) -> None:
        self._comm = comm
        self._tables = tables
        self._numbers = {id(x): n for n, x in enumerate(parameters) if has_factors and id(x) not in tables}
        self._factors = FactorExchange(comm.size)
        self._works: list[Work] = []
        #: Whether all gradients of this step travel as they are.
        self.is_dense = True

    def offer(self, factors: Mapping[int, Factors]) -> Sequence[Factors]:
        """Take what a native pass could send instead of some gradients, by the ids of their parameters."""
        return self._factors.offer({self._numbers[key]: x for key, x in factors.items() if key in self._numbers})

    def begin(self, weight: float = 1.0) -> None:
        """Begin a step in which this rank's gradients have a ``weight``, as in `Communicator.all_reduce`."""
        self._mean = StepMean(self._comm, weight, self._factors.signature)
        self._factors.begin(self._mean)
        self._works, self.is_dense = [], True

    def start(self, bucket: Tensor, parameters: Sequence[Tensor]) -> None:
        """Begin the mean of a flat bucket, which has the gradients of ``parameters`` one after the other."""
        rest, first, hi = [], 0, 0
        for parameter in parameters if sum(x.numel() for x in parameters) == len(bucket) else ():
            lo, hi = hi, hi + parameter.numel()
            if id(parameter) in self._tables:
                self._works.append(start_rows(bucket[lo:hi].view(parameter.shape), self._mean))
            elif (number := self._numbers.get(id(parameter), -1)) in self._factors.payloads:
                self._works.append(self._factors.start(bucket[lo:hi], number))
            else:
                continue
            rest.append(bucket[first:lo])
            first, self.is_dense = hi, False
        self._works += map(self._mean.start, (*rest, bucket[first:]))

    def finish(self) -> bool:
        """Wait until all buckets have their means. Return whether the weights of all ranks were finite."""
        works, self._works = self._works, []
        self._mean.settle()
        self._factors.settle()
        for work in works:
            work.wait()
        self._factors.end()
        return all(map(math.isfinite, self._mean.weights))


# -- rows --------------------------------------------------------------------------------------------------------------
# Leaves out those rows of a table's gradient that are zero on all ranks.
#
# A batch looks up few rows of an embedding. The ranks first add up one flag for each row, and then only the rows that
# any of them has flagged. That rests on this step's values alone, so it holds however a rank has computed its gradient,
# and a resumed run decides alike.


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
