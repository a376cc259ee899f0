"""No compression: the dense gradients are averaged by one all-reduce. The baseline for all other schemes.

Payload: n values, all-reduced. Guarantee: exact.

P. Patarasuk & X. Yuan (2009), Bandwidth optimal all-reduce algorithms for clusters of workstations.
"""

from dataclasses import dataclass, field

import torch
from torch import Tensor

from manyhands.communication.compression.common.one_shot import OneShot, check_finite, check_length
from manyhands.communication.compression.common.state import CompressorState, VectorLayout
from manyhands.communication.compression.compressor import (
    ZERO_COST,
    Compressor,
    ExchangeCost,
    Paper,
    compute_all_reduce_cost,
)


@dataclass(frozen=True)
class Uncompressed(OneShot):
    """The whole gradient, uncompressed."""

    name = "none"
    paper = Paper(
        "Patarasuk & Yuan",
        "Bandwidth optimal all-reduce algorithms for clusters of workstations",
        2009,
        "J. Parallel Distrib. Comput. 69",
    )
    summable = True
    unbiased = True
    lossless = True

    feedback: bool = field(default=False, kw_only=True)

    def contraction(self, numel: int) -> float:
        """Return a contraction factor of 1, since there is no compression error."""
        return 1.0

    def variance(self, numel: int) -> float:
        return 0.0

    def payload_B(self, layout: VectorLayout) -> int:
        """Return the bytes of the dense vector."""
        return layout.numel * layout.itemsize

    def cost(self, layout: VectorLayout, size: int) -> ExchangeCost:
        """Return the cost of one all-reduce."""
        return (
            compute_all_reduce_cost("dense", size, self.payload_B(layout)) if size > 1 and layout.numel else ZERO_COST
        )

    rounds = Compressor.rounds

    def encode(self, x: Tensor, state: CompressorState) -> Tensor:
        return x.clone().view(torch.uint8)

    def add_(self, out: Tensor, payload: Tensor, state: CompressorState, sign: int = 1) -> None:
        check_length(payload, self.payload_B(state.layout), self.name)
        values = out.numpy()
        received = payload.numpy().view(values.dtype)
        check_finite(received, self.name)
        values += sign * received
