"""Flat buffers of parameters that are gathered together, of which each rank keeps one contiguous shard. There is one
buffer per unit (a few consecutive modules) and optimizer parameter group.

A parameter is in one of three states:

    freed      it has its shape but no memory; reading it gives NaN
    gathered   all of it is on this rank
    sharded    between steps: it is this rank's shard, with that shard's gradient
"""

from collections import Counter, deque
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass

import torch
from torch import Tensor, nn

from manyhands._internal.torch_compat.tensors import storage_use_count
from manyhands.communication.communicator import Communicator
from manyhands.communication.reduction import compute_slice_bounds
from manyhands.parallel.interfaces import Block
from manyhands.parallel.replica.updates.slice_update import get_dense_strides


@dataclass(eq=False)
class ShardedParameter:
    """One parameter of a `FlatParameter`: when gathered, it is elements ``[start, stop)`` in memory order."""

    parameter: nn.Parameter
    shape: torch.Size
    strides: tuple[int, ...]
    start: int
    stop: int
    block: Block  # what is kept here
    shard: Tensor
    grad: Tensor | None  # None if it is frozen

    def view(self, vector: Tensor) -> Tensor:
        """Return this parameter's view into the gathered flat buffer."""
        return vector.as_strided(self.shape, self.strides, vector.storage_offset() + self.start)

    def free(self) -> None:
        """Free the parameter's memory and gradient; reading it before the next gather gives NaN."""
        p = self.parameter
        p.grad = None
        p.data = torch.full((), torch.nan, dtype=p.dtype, device=p.device).expand(self.shape)

    def use_shard(self) -> None:
        """Point the parameter and its gradient to this rank's shard, for the optimizer, checkpoints and strategies."""
        self.parameter.grad = None  # has another shape
        self.parameter.data = self.shard
        self.parameter.grad = self.grad


class GatherBuffer:
    """Memory that the flat buffers of different units are gathered into, one after the other.

    A new allocation for each would fragment the heap: a freed block does not fit an equal one that has to be aligned.
    """

    def __init__(self) -> None:
        self.numel = 0  # of the largest flat buffer that uses it
        self._memory: Tensor | None = None

    def take(self, numel: int, like: Tensor) -> Tensor:
        """Return ``numel`` uninitialized elements, in new memory if any tensor still refers to the old."""
        if not like.is_cpu:  # its allocator caches blocks, and knows which streams use them
            return like.new_empty(numel)
        if self._memory is None or storage_use_count(self._memory.untyped_storage()) != 2:  # it, and the storage
            self._memory = None
            with torch.inference_mode(False):  # a later call may come from outside it
                self._memory = like.new_empty(self.numel)
        return self._memory[:numel]


class FlatParameter:
    """A sharded flat buffer of the parameters that are gathered together and share an optimizer parameter group.

    - ``unit``: position in the order of the forward pass; parameters that are always kept come after all units
    - ``home``: memory of all elements, including this rank's, if it stays between gathers
    - ``held``: once gathered, it stays for the whole step
    - ``buffer``: where it is gathered if it has no ``home``
    - ``gradient_home``: memory of the whole gradient, if that is not reused by other units; it contains the shard

    Its parameters are either all trained or all frozen; frozen ones have no gradient.
    """

    def __init__(
        self,
        unit: int,
        parameters: Sequence[nn.Parameter],
        group: Communicator,
        *,
        home: Tensor | None,
        held: bool,
        buffer: GatherBuffer | None = None,
        gradient_home: Tensor | None = None,
    ) -> None:
        self.unit = unit
        self.held = held
        self.home = home
        self.gradient_home = gradient_home
        self.group = group
        self.numel = sum(p.numel() for p in parameters)
        self.lo, self.hi = compute_slice_bounds(self.numel, group.size)[group.rank]
        self._buffer = buffer or GatherBuffer()
        self._buffer.numel = max(self._buffer.numel, self.numel)
        first = parameters[0]
        self.dtype, self.device = first.dtype, first.device
        self.is_trained = first.requires_grad
        self.gathered: Tensor | None = None
        self.shard = first.data.new_empty(self.hi - self.lo) if home is None else home[self.lo : self.hi]
        if gradient_home is None:
            self.grad = self.shard.new_zeros(self.hi - self.lo if self.is_trained else 0)
        else:
            self.grad = gradient_home[self.lo : self.hi]
        self.members: list[ShardedParameter] = []
        for p in parameters:
            self.members.append(self._shard_parameter(p, self.members[-1].stop if self.members else 0))

    def _shard_parameter(self, p: nn.Parameter, offset: int) -> ShardedParameter:
        """Keep this rank's part of a whole parameter, and free the rest."""
        n = p.numel()
        strides = get_dense_strides(p)
        lo, hi = (min(max(bound - offset, 0), n) for bound in (self.lo, self.hi))
        block = Block.from_flat_range(p, lo, hi, axis="data")
        start = offset + lo - self.lo if lo < hi else 0
        part = block.take(p.data)
        shard = self.shard[start : start + hi - lo].view(part.shape)
        grad = self.grad[start : start + hi - lo].view(part.shape) if self.is_trained else None
        member = ShardedParameter(p, p.shape, strides, offset, offset + n, block, shard, grad)
        member.shard.copy_(part)
        member.use_shard()
        return member

    @property
    def nbytes(self) -> int:
        """The size in bytes of the whole, unsharded buffer."""
        return self.numel * self.dtype.itemsize

    def gather(self) -> None:
        """All-gather the parameters from their shards. Collective; sends nothing if they are already gathered."""
        if self.gathered is None:
            whole = self.home
            if whole is None:
                whole = self._buffer.take(self.numel, self.shard)
                whole[self.lo : self.hi].copy_(self.shard)
            with self.group.count_as("cut"):
                self.group.all_gather(whole).wait()
            self.gathered = whole
        for m in self.members:
            m.parameter.data = m.view(self.gathered)

    def release(self) -> None:
        """Free the gathered parameters, unless they are kept for the whole step or are in persistent memory."""
        if self.held:
            return
        self.keep_writes()
        self.gathered = None
        if self.home is None:
            for m in self.members:
                m.free()

    def keep_writes(self) -> None:
        """Copy to the shard what the model has written to the gathered buffer, as when it clamps its weights."""
        if self.gathered is not None and self.home is None and self.is_trained:
            self.shard.copy_(self.gathered[self.lo : self.hi])

    def accumulate_gradients_in(self, memory: Tensor) -> None:
        """Zero a full-size buffer and point the parameters' ``.grad`` into it, so that backward accumulates there."""
        if memory is self.gradient_home:  # its shard has the sum of earlier passes, which the reduction then includes
            memory[: self.lo].zero_()
            memory[self.hi :].zero_()
        else:
            memory.zero_()
        for m in self.members:
            m.parameter.grad = m.view(memory)

    def reduce_scatter_gradients(self, memory: Tensor) -> None:
        """Reduce-scatter the full gradient buffer and add the result to this rank's gradient shard. Collective."""
        with self.group.count_as("cut"):
            lo, hi = self.group.reduce_scatter(memory)
        if memory is not self.gradient_home:
            self.grad.add_(memory[lo:hi])
        for m in self.members:
            m.parameter.grad = None

    def begin(self) -> None:
        """Discard the gathered parameters, which are out of date, at the start of a step or an evaluation."""
        self.gathered = None
        for m in self.members:
            m.free()

    def end(self) -> None:
        """Drop the gathered buffer and point each parameter back to this rank's shard, as it is kept between steps."""
        self.gathered = None
        for m in self.members:
            m.use_shard()


class GradientMemory:
    """Buffers for the whole gradient of one unit at a time, which all ``units`` share.

    Peers may still read a buffer after its reduce-scatter, so without a collective in between, the next unit needs
    another one: ``count`` buffers are used in turn. ``allocate`` takes the number of elements, dtype and device.
    """

    def __init__(
        self,
        units: Sequence[Sequence[FlatParameter]],
        allocate: Callable[[int, torch.dtype, torch.device], Tensor],
        count: int,
    ) -> None:
        self._starts: dict[FlatParameter, int] = {}
        largest = Counter[tuple[torch.dtype, torch.device]]()
        for vectors in units:
            used = Counter[tuple[torch.dtype, torch.device]]()
            for v in vectors:
                if v.is_trained:
                    self._starts[v] = used[v.dtype, v.device]
                    used[v.dtype, v.device] += v.numel
            largest |= used
        self._buffers = deque({kind: allocate(numel, *kind) for kind, numel in largest.items()} for _ in range(count))

    def begin_unit(self, vectors: Sequence[FlatParameter]) -> None:
        """Let backward accumulate the gradients of a unit's parameters in the current buffer."""
        for v, memory in self._assign(vectors):
            v.accumulate_gradients_in(memory)

    def finish_unit(self, vectors: Sequence[FlatParameter]) -> None:
        """Reduce-scatter a unit's gradients, and switch to the next buffer. Collective."""
        for v, memory in self._assign(vectors):
            v.reduce_scatter_gradients(memory)
        self._buffers.rotate()

    def _assign(self, vectors: Sequence[FlatParameter]) -> Iterator[tuple[FlatParameter, Tensor]]:
        for v in vectors:
            if v.gradient_home is not None:
                yield v, v.gradient_home
            elif v.is_trained and v.numel:
                yield v, self._buffers[0][v.dtype, v.device].narrow(0, self._starts[v], v.numel)
