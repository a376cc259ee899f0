"""Model replicas whose computation advances a virtual clock: one computes real gradients, the other only tracks sizes.

Strategies use both like the replica of real training. `TimedReplica` computes, and then advances the virtual clock as
its `ComputeClock` says. Gradients are taken at the parameters of the beginning of that time and arrive at its end, so
races happen at their virtual times. `SizeOnlyReplica` computes nothing: its flat buffers have a size but no values
(`sized.tensors`), and its loss is 0.

Compressing and decompressing take time, too (`CodecCost`). Not counted: clipping and averaging (a strategy's own
arithmetic), and what a server in shared memory does with what is pushed.
"""

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor

from manyhands.communication.communicator import Communicator
from manyhands.communication.compression.common.state import VectorLayout
from manyhands.communication.compression.compressor import Compressor
from manyhands.errors import BadInput
from manyhands.parallel.interfaces import Batch, Block, BufferRef, GradientReadyHook, Piece, StateSlice
from manyhands.parallel.replica.data_replica import DataReplica
from manyhands.planning.simulation.batched import BatchedGradients
from manyhands.planning.simulation.costs.compute import ComputeClock
from manyhands.planning.simulation.sized.folded import Vector


class TimedReplica(DataReplica):
    """A model replica that computes real gradients and updates, and advances the virtual clock by their cost."""

    pace: ComputeClock
    #: Computes the gradients of all workers at once, where the result is the same; see `batched`.
    batched: BatchedGradients | None = None

    def gradients(self, batch: Batch, ready: GradientReadyHook | None = None) -> tuple[Tensor, float]:
        spent_before = self.compute_s
        result = None if self.batched is None else self.batched.load_gradients(self, batch)
        if result is None:
            result = super().gradients(batch, ready)
        else:
            _, self.count = result
            self._has_added_l2 = False
            for piece in self.pieces:
                piece.entries = None
        self.compute_s = spent_before + self.pace.compute(batch.count)
        return result

    def apply(self, piece: Piece, lo: int, hi: int) -> None:
        spent_before = self.update_s
        super().apply(piece, lo, hi)
        self.update_s = spent_before + self.pace.update(lo, hi)

    def coded(self, compressor: Compressor, layout: VectorLayout, encoded: float, decoded: float) -> None:
        self.pace.code(compressor, layout.numel, encoded, decoded)


@dataclass(frozen=True)
class FlatBufferSpec:
    """The size, dtype and layout of a flat buffer, without its values."""

    name: str
    group: int
    numel: int
    dtype: torch.dtype
    spans: tuple[tuple[int, int], ...]
    shapes: tuple[tuple[int, ...], ...] = ()


def describe_flat_buffers(
    model: torch.nn.Module, optimizer: torch.optim.Optimizer, *, numbers: bool = False
) -> list[FlatBufferSpec]:
    """Describe the flat buffers of a whole model: one per parameter group and dtype. Tables count as dense.

    Without ``numbers``, a model in float64 is rejected.
    """
    names = {id(p) for p in model.parameters()}
    chunks: dict[tuple[int, torch.dtype], list[tuple[int, ...]]] = {}
    for g, group in enumerate(optimizer.param_groups):
        for p in group["params"]:
            if p.requires_grad and id(p) in names:
                chunks.setdefault((g, p.dtype), []).append(tuple(p.shape))
    sizes = []
    for (g, dtype), shapes in chunks.items():
        if dtype is torch.float64 and not numbers:
            raise BadInput(
                "a simulation with sizes only, of a model in float64: this type is reserved for the numbers that "
                "workers agree on. Use float32, or simulate the model with values."
            )
        ends = torch.tensor([math.prod(shape) for shape in shapes]).cumsum(0).tolist()
        spans = tuple(zip([0, *ends[:-1]], ends, strict=True))
        sizes.append(FlatBufferSpec(f"group{g}.{str(dtype)[6:]}", g, ends[-1], dtype, spans, tuple(shapes)))
    return sizes


#: The loss and every norm. All ranks share one tensor, which stays in the cache while thousands take turns.
_ZERO = torch.zeros(())


class SizeOnlyReplica:
    """A model replica without tensor values or state, whose computations only advance the virtual clock."""

    def __init__(
        self,
        sizes: Sequence[FlatBufferSpec],
        optimizer: torch.optim.Optimizer,
        comm: Communicator,
        *,
        pace: ComputeClock,
        common: bool,
        clip: float | None = None,
        shares: int = 1,
    ) -> None:
        self.optimizer, self.clip = optimizer, clip
        self.blocks: dict[str, Block] = {}
        self.buffers: list[Tensor] = []
        self.places: list[BufferRef] = []
        self.watching = False
        self.runs = 1  # time passes at once
        self.compute_s = self.update_s = self.count = 0.0
        self._pace, self._comm, self._shares = pace, comm, shares
        #: Returns every rank's share of a number of samples; set if this replica stands for all ranks at once.
        self.samples_of_all: Callable[[int], Vector] | None = None
        self.pieces = [
            Piece(
                comm.allocate(s.numel, s.dtype, common=common),
                comm.allocate(s.numel, s.dtype),
                frozenset({"data"}),
                name=s.name,
                group=s.group,
                spans=s.spans,
                shapes=s.shapes,
            )
            for s in sizes
        ]

    def gradients(self, batch: Batch, ready: GradientReadyHook | None = None) -> tuple[Tensor, float]:
        count = batch.count if self.samples_of_all is None else self.samples_of_all(batch.total or 0)
        self.compute_s = self.compute_s + self._pace.compute(count)
        self.count = float(batch.count)
        return _ZERO, self.count

    def apply(self, piece: Piece, lo: int, hi: int) -> None:
        self.update_s += self._pace.update(lo, hi)

    def coded(self, compressor: Compressor, layout: VectorLayout, encoded: float, decoded: float) -> None:
        self._comm.counters.compression.coding_s += self._pace.code(compressor, layout.numel, encoded, decoded)

    def share(self, batch: Batch) -> float:
        return 1 / self._shares if not batch.total else batch.count / batch.total

    def reached(self) -> dict[int, Tensor]:
        """Return no masks: all parameters count as used."""
        return {}

    def settle(self, reached: Mapping[int, Tensor]) -> None:
        """Ignore the masks of used parameters: all parameters count as used."""

    def regroup(self, comm: Communicator) -> None:
        """Do nothing: no worker is lost in a simulation."""

    def before_lookup(self, piece: int, tell: Callable[[Tensor], None]) -> None:
        """Do nothing: no flat buffer is sparse."""

    def add_l2(self, bounds: Sequence[tuple[int, int]]) -> None:
        """Skip the L2 penalty: there are no gradient values to add it to."""

    def norm(self, bounds: Sequence[tuple[int, int]]) -> Tensor:
        return _ZERO

    def own_norm(self) -> Tensor:
        return _ZERO

    def any_of_us(self, flag: bool) -> bool:
        """Return ``flag`` unchanged: the whole model is on one rank."""
        return flag

    def optimizer_state(self) -> list[StateSlice]:
        return []

    def load_optimizer_state(self, state: Sequence[StateSlice]) -> None:
        """Ignore the given optimizer state: this replica keeps none."""

    def format_state(self) -> dict[str, Any]:
        return {}

    def watch_every_step(self) -> None:
        """Do nothing: this replica does not track which parameters receive gradients."""

    def rest(self) -> None:
        """Do nothing: this replica has no evaluation parameters to switch to."""

    def load_format_state(self, state: Mapping[str, Any]) -> None:
        """Ignore the given state: `format_state` saves nothing for this replica."""
