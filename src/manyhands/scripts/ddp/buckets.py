"""A communication hook for `DistributedDataParallel` that averages its buckets through one of our communicators.

The script's process group stays gloo, so its own collectives are torch's. Between machines, each bucket leaves when it
is complete. On one machine all cores compute until the last, and the buckets are exchanged together. Either way no rank
waits before that one, while another might wait in a collective of the same pass.
"""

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
from manyhands.communication.communicator import Communicator
from manyhands.communication.compression.common.state import CompressorState, VectorLayout
from manyhands.communication.compression.compressor import Compressor
from manyhands.communication.gradients.compressed import CompressedBuckets
from manyhands.communication.gradients.exchange import GradientExchange, find_tables
from manyhands.communication.gradients.factors import Factors
from manyhands.communication.transports.torch_distributed.rendezvous import dist
from manyhands.scripts.ddp.groups import ScriptGroups


class _Bucket(NamedTuple):
    buffer: Tensor
    #: If it is compressed, its parts by the ids of their parameters.
    gradients: dict[int, Tensor]
    result: Future[Tensor]


class BucketExchange:
    """The hook of one module."""

    def __init__(self, parallel: DistributedDataParallel, groups: ScriptGroups, compressor: Compressor | None) -> None:
        self._parallel = weakref.ref(parallel)  # its reducer holds this object where no collector looks
        self._groups = groups
        self._compressor = compressor
        self._order = list(map(id, parallel.parameters()))  # that of the buckets changes after the first step
        #: The machine of each rank, if there are several and the buckets may leave early.
        self.machines: Sequence[str] = ()
        self._early: GradientExchange | CompressedBuckets | None = None  # once the first pass has connected the ranks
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
        parallel: Any = self._parallel()
        if self._early is not None:
            with self._groups.communicate(parallel.process_group, self.count + 1):
                if not bucket.index():
                    self._early.begin()
                if not buffer.is_sparse:
                    self._early.start(buffer, bucket.parameters())
        elif self._compressor is not None and not (buffer.is_sparse or self.machines):
            gradients = dict(zip(map(id, bucket.parameters()), bucket.gradients(), strict=True))
        result: Future[Tensor] = Future()
        self._waiting[bucket.index() :] = [_Bucket(buffer, gradients, result)]
        if bucket.is_last():
            buckets, self._waiting = self._waiting, []
            self.count += 1
            self._groups.exchanges += 1
            with self._groups.communicate(parallel.process_group, self.count) as comm:
                self._average(buckets, parallel, comm)
                if self.machines and self._early is None:
                    self._early = self._connect(parallel, comm)
            self._end_step(comm)
            for done in buckets:
                done.result.set_result(done.buffer)
        return result

    def _end_step(self, comm: Communicator) -> None:
        self._groups.clock.end_step(self, comm)

    def _connect(self, parallel: Any, comm: Communicator) -> GradientExchange | CompressedBuckets:
        if self._compressor is not None:
            return CompressedBuckets(comm, self._compressor)
        is_alone = len(set(self.machines)) == comm.size  # or a machine would receive factors once for each of its ranks
        return GradientExchange(comm, list(parallel.parameters()), find_tables(parallel), has_factors=is_alone)

    def offer_factors(self, factors: Mapping[int, Factors]) -> Sequence[Factors]:
        """Take what a native pass could send instead of some gradients, by the ids of their parameters."""
        return self._early.offer(factors) if isinstance(self._early, GradientExchange) else ()

    def _average(self, buckets: Sequence[_Bucket], parallel: Any, comm: Communicator) -> None:
        if self._early is not None:
            self._early.finish()
        count = comm.size
        if ignores_joined_ranks(parallel):  # those pass zeros, from outside any backward pass
            comm.all_reduce(active := torch.tensor([int(is_in_backward())], device="cpu")).wait()
            count = int(active)
        gradients = {key: x for bucket in buckets for key, x in bucket.gradients.items()}
        is_compressed = bool(gradients) and self._compress([gradients[x] for x in self._order if x in gradients], comm)
        for bucket in buckets:
            if bucket.buffer.is_sparse:
                dist.all_reduce(bucket.buffer.div_(comm.size), group=parallel.process_group)
            elif self._early is None and not is_compressed:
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
