"""A communication hook for `DistributedDataParallel` that averages its buckets through one of our communicators.

The script's process group stays gloo, so its own collectives are torch's. Between machines, each bucket leaves when it
is complete. On one machine all cores compute until the last, and the buckets are exchanged together. Either way no rank
waits before that one, while another might wait in a collective of the same pass.
"""

from __future__ import annotations

import functools
import weakref
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.futures import Future
from torch.nn.parallel import DistributedDataParallel

from manyhands._internal.torch_compat.contexts import is_in_backward
from manyhands._internal.torch_compat.distributed import (
    ignores_joined_ranks,
)
from manyhands.communication.communicator import Communicator, Work
from manyhands.communication.compression.common.layout import VectorLayout
from manyhands.communication.compression.common.state import CompressorState
from manyhands.communication.compression.compressor import Compressor
from manyhands.communication.gradients.bucket import BucketMean
from manyhands.communication.gradients.factors import FactorExchange, Factors
from manyhands.communication.gradients.rows import MIN_TABLE_B, TableExchange
from manyhands.communication.transports.torch_distributed.rendezvous import dist
from manyhands.user_loop.ddp.groups import ScriptGroups


class _Bucket(NamedTuple):
    buffer: Tensor
    #: If it is compressed, its parts by the ids of their parameters.
    gradients: dict[int, Tensor]
    result: Future[Tensor]
    #: If it has left before the last one, its exchange.
    work: Work | None


class BucketExchange:
    """The hook of one module."""

    def __init__(self, parallel: DistributedDataParallel, groups: ScriptGroups, compressor: Compressor | None) -> None:
        self._parallel = weakref.ref(parallel)  # its reducer holds this object where no collector looks
        self._groups = groups
        self._compressor = compressor
        self._order = list(map(id, parallel.parameters()))  # that of the buckets changes after the first step
        lookups = (x for x in parallel.modules() if isinstance(x, torch.nn.Embedding | torch.nn.EmbeddingBag))
        tables = (table for x in lookups for table in x.parameters(recurse=False) if table.is_contiguous())
        self._tables = {id(x): TableExchange(len(x)) for x in tables if x.nbytes >= MIN_TABLE_B}
        self._numbers = {key: number for number, key in enumerate(self._order) if key not in self._tables}
        #: Where each machine has one rank, the agreement on gradients that travel as factors.
        self.factors: FactorExchange | None = None
        self._has_told = False
        self._state: CompressorState | None = None
        self._waiting: list[_Bucket] = []
        #: The backward passes whose gradients it has averaged.
        self.count = 0
        #: A hook that the script has registered later.
        self.replacement: Callable[[Any], Future[Tensor]] | None = None

    def __call__(self, _: object, bucket: Any) -> Future[Tensor]:
        if self.replacement is not None:
            return self.replacement(bucket)
        buffer, gradients = bucket.buffer(), {}
        if self._compressor is not None and not buffer.is_sparse:
            gradients = dict(zip(map(id, bucket.parameters()), bucket.gradients(), strict=True))
        result: Future[Tensor] = Future()
        parallel: Any = self._parallel()
        self._waiting[bucket.index() :] = [_Bucket(buffer, gradients, result, self._try_start(bucket, parallel))]
        if bucket.is_last():
            buckets, self._waiting = self._waiting, []
            self.count += 1
            self._groups.exchanges += 1
            with self._groups.communicate(parallel.process_group, self.count) as comm:
                factors, self._has_told = self.factors if self._has_told else None, False
                if factors is not None:
                    factors.settle()
                self._average(buckets, parallel, comm)
                if factors is not None:
                    factors.end()
            for done in buckets:
                done.result.set_result(done.buffer)
        return result

    def offer_factors(self, factors: Mapping[int, Factors]) -> Sequence[Factors]:
        """Take what a native pass could send instead of some gradients, by the ids of their parameters."""
        own = {self._numbers[key]: x for key, x in factors.items() if key in self._numbers}
        return () if self.factors is None else self.factors.offer(own)

    def _try_start(self, bucket: Any, parallel: Any) -> Work | None:
        """Start a bucket's exchange over the network. The ranks connect in their first pass, which has to wait."""
        buffer, group = bucket.buffer(), parallel.process_group
        if self._compressor is not None or not self._groups.overlaps(group):
            return None
        with self._groups.communicate(group, self.count + 1) as comm:
            if self.factors is not None and not bucket.index():
                self.factors.begin(comm)
                self._has_told = True
            if buffer.is_sparse:
                return None
            starts = [self._choose_form(id(parameter), comm) for parameter in bucket.parameters()]
            views = bucket.gradients() if any(starts) else ()
            return BucketMean(buffer, comm, [(x, start) for x, start in zip(views, starts, strict=False) if start])

    def _choose_form(self, key: int, comm: Communicator) -> Callable[[Tensor], Work] | None:
        if key in self._tables:
            return functools.partial(self._tables[key].start, comm=comm)
        if self.factors is not None and (number := self._numbers.get(key, -1)) in self.factors.payloads:
            return functools.partial(self.factors.start, number=number, comm=comm)
        return None

    def _average(self, buckets: Sequence[_Bucket], parallel: Any, comm: Communicator) -> None:
        count = comm.size
        if ignores_joined_ranks(parallel):  # those pass zeros, from outside any backward pass
            comm.all_reduce(active := torch.tensor([int(is_in_backward())], device="cpu")).wait()
            count = int(active)
        gradients = {key: x for bucket in buckets for key, x in bucket.gradients.items()}
        is_compressed = bool(gradients) and self._compress([gradients[x] for x in self._order if x in gradients], comm)
        for bucket in buckets:
            if bucket.buffer.is_sparse:
                dist.all_reduce(bucket.buffer.div_(comm.size), group=parallel.process_group)
            elif bucket.work is not None:
                bucket.work.wait()
            elif not is_compressed:
                comm.all_reduce(bucket.buffer, weight=1.0).wait()
            if count != comm.size:
                bucket.buffer.mul_(comm.size / count)

    def _compress(self, gradients: Sequence[Tensor], comm: Communicator) -> bool:
        """Average through the compressor, unless a gradient is not finite. That would spoil its residual for good."""
        assert self._compressor is not None
        flat = torch.cat([x.flatten() for x in gradients])
        comm.all_reduce(total := flat.sum(dtype=torch.float64).view(1)).wait()
        if not total.isfinite():
            return False
        if self._state is None or (self._state.rank, self._state.size) != (comm.rank, comm.size):
            layout = VectorLayout([tuple(x.shape) for x in gradients], flat.dtype)
            self._state = self._compressor.start(layout, comm.rank, comm.size)
        self._compressor.aggregate(flat, comm, self._state)
        for gradient, part in zip(gradients, torch.split(flat, [x.numel() for x in gradients]), strict=True):
            gradient.copy_(part.view(gradient.shape))
        return True
