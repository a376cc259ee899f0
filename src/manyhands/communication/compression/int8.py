"""Eight bits per value: integers from −127 to 127, with one scale per ``block`` of values (Dettmers 2016).

    C(x)_i = s · round(x_i / s),   s = max |x| / 127 over the block

Payload: n bytes and one value per block. With more than two workers each slice is quantized for its owner, and the mean
is quantized again, each with its own residual.
Guarantee: a contraction, ‖x − C(x)‖² ≤ (b / (4 · 127²)) ‖x‖² for blocks of b; with feedback, sent values and residuals
add up to the gradients.

T. Dettmers (2016), 8-bit approximations for parallelism in deep learning, arXiv:1511.04561.
"""

from dataclasses import dataclass

import numpy as np
from torch import Tensor

from manyhands._internal.number_checks import is_int_at_least
from manyhands.communication.compression.common.bits import as_payload
from manyhands.communication.compression.common.one_shot import OneShot
from manyhands.communication.compression.common.state import CompressorState, VectorLayout
from manyhands.communication.compression.compressor import Paper

MAX_LEVEL = 127


@dataclass(frozen=True)
class Int8(OneShot):
    """Values rounded to 8-bit integers, with one scale per ``block``."""

    name = "int8"
    paper = Paper("Dettmers", "8-bit approximations for parallelism in deep learning", 2016, "ICLR, arXiv:1511.04561")
    scatters = True
    is_separable = True

    block: int = 256

    def __post_init__(self) -> None:
        super().__post_init__()
        self._require("block", is_int_at_least(self.block, 1), "an integer of values from 1")

    def contraction(self, numel: int) -> float:
        """Return the contraction factor for blocks of b values, max(0, 1 − b/(4·127²)), with a 0.1 % margin for
        rounding.
        """
        return max(0.0, 1 - 1.001 * min(self.block, numel) / (4 * MAX_LEVEL**2))

    def payload_B(self, layout: VectorLayout) -> int:
        """Return the payload size in bytes: one byte per value and one scale per block."""
        return layout.numel + layout.itemsize * len(layout.blocks(self.block))

    def encode(self, x: Tensor, state: CompressorState) -> Tensor:
        values = x.numpy()
        starts = state.layout.blocks(self.block)
        magnitude = np.abs(values)
        scales = np.maximum.reduceat(magnitude, starts) / MAX_LEVEL
        # The reciprocal of a denormal scale is infinite; such a block is not sent and stays in the residual.
        tiny = np.finfo(values.dtype).tiny
        scales[scales < tiny] = 0
        reciprocals = np.where(scales > 0, 1 / np.maximum(scales, tiny), 0).astype(values.dtype)
        scaled = np.multiply(values, np.repeat(reciprocals, state.layout.lengths(starts)), out=magnitude)
        rounded = np.rint(scaled, out=scaled).astype(np.int8)
        return as_payload(scales, rounded)

    def add_(self, out: Tensor, payload: Tensor, state: CompressorState, sign: int = 1) -> None:
        layout = state.layout
        values = out.numpy()
        starts = state.layout.blocks(self.block)
        scales, codes = self._scales_and_codes(payload, layout, len(starts), 128)
        decoded = np.repeat(scales * values.dtype.type(sign), layout.lengths(starts))
        decoded *= codes.view(np.int8).astype(values.dtype)
        values += decoded
