"""Flat buffers of parameters that are gathered together, of which each rank keeps one contiguous shard. There is one
buffer per unit (a few consecutive modules) and optimizer parameter group.

A parameter is in one of three states:

    freed      it has its shape but no memory; reading it gives NaN
    gathered   all of it is on this rank
    sharded    between steps: it is this rank's shard, with that shard's gradient
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

import torch
from torch import Tensor, nn

from manyhands.communication.communicator import Communicator
from manyhands.communication.reduction import compute_slice_bounds
from manyhands.interfaces import Block
from manyhands.replica.updates.slice_update import get_dense_strides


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
    grad: Tensor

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


class FlatParameter:
    """A sharded flat buffer of the parameters that are gathered together and share an optimizer parameter group.

    - ``unit``: position in the order of the forward pass; parameters that are always kept come after all units
    - ``home``: memory of all elements, including this rank's, if it stays between gathers
    - ``held``: once gathered, it stays for the whole step
    """

    def __init__(
        self, unit: int, parameters: Sequence[nn.Parameter], group: Communicator, *, home: Tensor | None, held: bool
    ) -> None:
        self.unit = unit
        self.held = held
        self.home = home
        self.group = group
        self.numel = sum(p.numel() for p in parameters)
        self.lo, self.hi = compute_slice_bounds(self.numel, group.size)[group.rank]
        first = parameters[0]
        self.dtype, self.device = first.dtype, first.device
        self.gathered: Tensor | None = None
        self.shard = self._empty(self.hi - self.lo) if home is None else home[self.lo : self.hi]
        self.grad = torch.zeros_like(self.shard)
        self.members: list[ShardedParameter] = []
        for p in parameters:
            self.members.append(self._shard_parameter(p, self.members[-1].stop if self.members else 0))

    def _empty(self, numel: int) -> Tensor:
        return torch.empty(numel, dtype=self.dtype, device=self.device)

    def _shard_parameter(self, p: nn.Parameter, offset: int) -> ShardedParameter:
        """Keep this rank's part of a whole parameter, and free the rest."""
        n = p.numel()
        strides = get_dense_strides(p)
        lo, hi = (min(max(bound - offset, 0), n) for bound in (self.lo, self.hi))
        block = Block.from_flat_range(p, lo, hi, axis="data")
        start = offset + lo - self.lo if lo < hi else 0
        part = block.take(p.data)
        part_and_grad = (flat[start : start + hi - lo].view(part.shape) for flat in (self.shard, self.grad))
        member = ShardedParameter(p, p.shape, strides, offset, offset + n, block, *part_and_grad)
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
                whole = self._empty(self.numel)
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
        self.gathered = None
        if self.home is None:
            for m in self.members:
                m.free()

    def accumulate_gradients_in(self, memory: Tensor) -> None:
        """Zero a full-size buffer and point the parameters' ``.grad`` into it, so that backward accumulates there."""
        memory.zero_()
        for m in self.members:
            m.parameter.grad = m.view(memory)

    def reduce_scatter_gradients(self, memory: Tensor) -> None:
        """Reduce-scatter the full gradient buffer and add the result to this rank's gradient shard. Collective."""
        with self.group.count_as("cut"):
            lo, hi = self.group.reduce_scatter(memory)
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
