"""The parameters of one unit and parameter group as a flat buffer, of which each rank keeps one contiguous shard.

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
from manyhands.communication.reduction import slices
from manyhands.interfaces import Block
from manyhands.replica.updates.slice_update import strides_of


@dataclass(eq=False)
class Member:
    """One parameter of a `Vector`: when gathered, it is elements ``[start, stop)`` in memory order."""

    parameter: nn.Parameter
    shape: torch.Size
    strides: tuple[int, ...]
    start: int
    stop: int
    block: Block  # what is kept here
    part: Tensor
    grad: Tensor

    def view(self, vector: Tensor) -> Tensor:
        """Return this parameter's view into the gathered flat buffer."""
        return vector.as_strided(self.shape, self.strides, vector.storage_offset() + self.start)

    def away(self) -> None:
        """Free its memory; reading it without a gather gives NaN."""
        p = self.parameter
        p.grad = None
        p.data = torch.full((), torch.nan, dtype=p.dtype, device=p.device).expand(self.shape)

    def apart(self) -> None:
        """Point the parameter and its gradient to this rank's shard, for the optimizer, checkpoints and strategies."""
        self.parameter.grad = None  # has another shape
        self.parameter.data = self.part
        self.parameter.grad = self.grad


class Vector:
    """The parameters of one unit and parameter group as one sharded flat buffer; see the module docstring.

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
        self.lo, self.hi = slices(self.numel, group.size)[group.rank]
        first = parameters[0]
        self.dtype, self.device = first.dtype, first.device
        self.whole: Tensor | None = None
        self.part = self._empty(self.hi - self.lo) if home is None else home[self.lo : self.hi]
        self.grad = torch.zeros_like(self.part)
        self.members: list[Member] = []
        for p in parameters:
            self.members.append(self._keep(p, self.members[-1].stop if self.members else 0))

    def _empty(self, numel: int) -> Tensor:
        return torch.empty(numel, dtype=self.dtype, device=self.device)

    def _keep(self, p: nn.Parameter, offset: int) -> Member:
        """Keep this rank's part of a whole parameter, and free the rest."""
        n = p.numel()
        strides = strides_of(p)
        lo, hi = (min(max(bound - offset, 0), n) for bound in (self.lo, self.hi))
        block = Block.run(p, lo, hi, axis="data")
        start = offset + lo - self.lo if lo < hi else 0
        part = block.take(p.data)
        part_and_grad = (flat[start : start + hi - lo].view(part.shape) for flat in (self.part, self.grad))
        member = Member(p, p.shape, strides, offset, offset + n, block, *part_and_grad)
        member.part.copy_(part)
        member.apart()
        return member

    @property
    def nbytes(self) -> int:
        """The size of all elements in bytes."""
        return self.numel * self.dtype.itemsize

    def gather(self) -> None:
        """All-gather the parameters. Collective; sends nothing if they are held and already gathered."""
        if self.whole is None:
            whole = self.home
            if whole is None:
                whole = self._empty(self.numel)
                whole[self.lo : self.hi].copy_(self.part)
            with self.group.counting("cut"):
                self.group.all_gather(whole).wait()
            self.whole = whole
        for m in self.members:
            m.parameter.data = m.view(self.whole)

    def let_go(self) -> None:
        """Free the parameters, unless they are held or lie in memory that stays (``home``)."""
        if self.held:
            return
        self.whole = None
        if self.home is None:
            for m in self.members:
                m.away()

    def receive(self, memory: Tensor) -> None:
        """Let backward accumulate the gradients of all elements in ``memory``."""
        memory.zero_()
        for m in self.members:
            m.parameter.grad = m.view(memory)

    def scatter(self, memory: Tensor) -> None:
        """Add the sum of all ranks' gradients of this rank's elements to its own gradient. Collective."""
        with self.group.counting("cut"):
            lo, hi = self.group.reduce_scatter(memory)
        self.grad.add_(memory[lo:hi])
        for m in self.members:
            m.parameter.grad = None

    def begin(self) -> None:
        """Start a step or an evaluation; what was gathered before is out of date."""
        self.whole = None
        for m in self.members:
            m.away()

    def end(self) -> None:
        """Keep nothing but this rank's elements between steps."""
        self.whole = None
        for m in self.members:
            m.apart()
