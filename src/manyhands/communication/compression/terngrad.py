"""TernGrad: every value becomes −1, 0 or +1 at random, times one scale per tensor, unbiased (Wen et al. 2017).

    C(x)_i = s · sign(x_i) · b_i,   P(b_i = 1) = |x_i| / s,   s = max |x| over the tensor

If ``clip`` standard deviations of the tensor are less than max |x|, that is s instead (``clip=0``: never). Values
beyond s are then clipped to it, which makes C less noisy but biased.

The route with fewer bytes is taken. Either two bits per value and all scales are gathered, or all workers use the
largest scale and one all-reduce adds the ternary numbers up as integers of ⌈log₂(2P+1)⌉ bits.

Payload: n/4 bytes and one value per tensor; added up, 8 bytes for every ⌊63/⌈log₂(2P+1)⌉⌋ values.
Guarantee: unbiased for clip=0, E C(x) = x; E ‖x − C(x)‖² ≤ (√n − 1) ‖x‖² for a tensor of n values. No feedback by
default, because feedback is for schemes whose errors keep the same direction.

W. Wen, C. Xu, F. Yan, C. Wu, Y. Wang, Y. Chen & H. Li (2017), TernGrad: ternary gradients to reduce communication in
distributed deep learning, arXiv:1705.07878.
"""

import math
from dataclasses import dataclass, field

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from manyhands._internal.number_checks import is_int_at_least, is_positive
from manyhands.communication.communicator import Communicator, start_gather
from manyhands.communication.compression.common.bits import (
    as_payload,
    from_signed_planes,
    planes_B,
    split_into_chunks,
    to_signed_planes,
)
from manyhands.communication.compression.common.one_shot import OneShot
from manyhands.communication.compression.common.state import CompressorState, VectorLayout
from manyhands.communication.compression.compressor import CollectiveCall, ExchangeCost, Paper, SubtractSent
from manyhands.communication.counting import compute_reference_bytes


def count_sum_bits(workers: int) -> int:
    """Count the bits that hold the sum of one number from −1 to 1 per worker."""
    return math.ceil(math.log2(2 * workers + 1))


@dataclass(frozen=True)
class TernGrad(OneShot):
    """Random signs whose mean is the gradient, times the largest value of each tensor."""

    name = "terngrad"
    paper = Paper(
        "Wen, Xu, Yan, Wu, Wang, Chen & Li",
        "TernGrad: ternary gradients to reduce communication in distributed deep learning",
        2017,
        "NeurIPS, arXiv:1705.07878",
    )
    summable = True
    is_separable = True
    is_contractive = False  # a random C(x) is usually farther from x than 0 is

    clip: float = 2.5
    seed: int = 0
    feedback: bool = field(default=False, kw_only=True)

    def __post_init__(self) -> None:
        super().__post_init__()
        self._require(
            "clip", self.clip == 0 or is_positive(self.clip), "a number of standard deviations, or 0 for no clipping"
        )
        self._require("seed", is_int_at_least(self.seed, 0), "an integer from 0")

    @property
    def unbiased(self) -> bool:  # type: ignore[override]
        """Whether the quantization is unbiased, which it is when clipping is disabled."""
        return not self.clip

    def variance(self, numel: int) -> float:
        """Return the bound √numel − 1 on the relative quantization variance, or inf if clipping is enabled."""
        return math.inf if self.clip else math.sqrt(numel) - 1

    def payload_B(self, layout: VectorLayout) -> int:
        """Return the payload size in bytes: two bits per value and one scale per tensor."""
        return layout.itemsize * len(layout.tensors) + planes_B(layout.numel, 2)

    def cost(self, layout: VectorLayout, size: int) -> ExchangeCost:
        """Return the bytes and messages per rank of the cheaper exchange: `OneShot`'s, or summing packed ternary
        values.
        """
        gathered = super().cost(layout, size)
        sent_B = sum(
            compute_reference_bytes(operation, n_B, size) for operation, n_B in _list_sum_collectives(layout, size)
        )
        added = ExchangeCost(sent_B, 3 * (size - 1), "sum")
        return min(gathered, added, key=lambda cost: cost[:2])

    def rounds(self, layout: VectorLayout, size: int, payload_B: int) -> list[CollectiveCall]:
        if self.cost(layout, size).route != "sum":
            return super().rounds(layout, size, payload_B)
        return _list_sum_collectives(layout, size)

    def scales(self, x: Tensor, layout: VectorLayout) -> Tensor:
        """Return the scale of every tensor: its largest value, or ``clip`` standard deviations if that is less."""
        result = torch.empty(len(layout.tensors), dtype=layout.dtype)
        for i, part in enumerate(torch.split(x, layout.lengths(layout.tensors).tolist())):
            least, most = part.aminmax()
            largest = max(-least, most)
            mean = part.mean()
            square = part.dot(part) / part.numel()
            variance = square - mean * mean
            # A tensor of one value, or of equal values, has no usable deviation.
            known = self.clip and torch.isfinite(variance) and variance > 1e-5 * square
            result[i] = min(largest, self.clip * variance.sqrt()) if known else largest
        return result

    def draw(self, x: Tensor, scales: Tensor, state: CompressorState) -> tuple[NDArray[np.bool_], NDArray[np.bool_]]:
        """Randomly round ``x`` to ternary values, and return masks of the +1 and the −1 entries. Values beyond their
        tensor's scale never become 0.
        """
        layout = state.layout
        values = x.numpy()
        uniform = state.uniform(self.seed)
        bounds = np.repeat(scales.numpy(), layout.lengths(layout.tensors))
        plus, minus = np.empty(values.size, bool), np.empty(values.size, bool)
        for part in split_into_chunks(values.size):
            bound = bounds[part]
            bound *= uniform(bound.size)
            np.greater(values[part], bound, out=plus[part])
            np.less(values[part], np.negative(bound, out=bound), out=minus[part])
        return plus, minus

    def encode(self, x: Tensor, state: CompressorState) -> Tensor:
        scales = self.scales(x, state.layout)
        planes = to_signed_planes(*self.draw(x, scales, state))
        return as_payload(scales.numpy(), planes)

    def add_(self, out: Tensor, payload: Tensor, state: CompressorState, sign: int = 1) -> None:
        layout = state.layout
        values = out.numpy()
        scales, codes = self._scales_and_codes(payload, layout, len(layout.tensors))
        decoded = np.repeat(values.dtype.type(sign) * scales, layout.lengths(layout.tensors))
        decoded *= from_signed_planes(codes, layout.numel).astype(values.dtype)
        values += decoded

    def exchange(self, x: Tensor, out: Tensor, comm: Communicator, state: CompressorState) -> SubtractSent:
        """Average the ranks' ternary gradients into ``out``: by an all-reduce of packed integers if that is cheaper,
        else as `OneShot` does.
        """
        layout = state.layout
        size = comm.size
        if self.cost(layout, size).route != "sum":
            return super().exchange(x, out, comm, state)
        all_scales = torch.empty(size, len(layout.tensors), dtype=layout.dtype)
        all_scales[comm.rank] = self.scales(x, layout)
        start_gather(all_scales, comm).wait()
        scales = all_scales.amax(0)
        plus, minus = self.draw(x, scales, state)
        signs = plus.view(np.int8) - minus.view(np.int8)
        total = _sum_signs(signs, comm)
        scale_of_value = np.repeat(scales.numpy(), layout.lengths(layout.tensors))
        np.multiply(scale_of_value, total, out=out.numpy())
        out.mul_(1 / size)

        def subtract(residual: Tensor) -> None:
            residual.sub_(torch.from_numpy(scale_of_value * signs))

        return subtract


def _list_sum_collectives(layout: VectorLayout, size: int) -> list[CollectiveCall]:
    words = -(-layout.numel // (63 // count_sum_bits(size)))
    return [("all_gather", size * layout.itemsize * len(layout.tensors)), ("all_reduce", 8 * words)]


def _sum_signs(signs: NDArray[np.int8], comm: Communicator) -> NDArray[np.int64]:
    """Sum numbers from −1 to 1 over the ranks, in bit fields of an int64 that are wide enough not to overflow."""
    bits = count_sum_bits(comm.size)
    fields = 63 // bits
    padded = np.zeros((-(-signs.size // fields), fields), np.int64)
    padded.ravel()[: signs.size] = signs
    padded.ravel()[: signs.size] += 1
    shifts = np.arange(fields, dtype=np.int64) * bits
    words = torch.from_numpy(np.bitwise_or.reduce(padded << shifts, axis=1))
    comm.all_reduce(words).wait()
    sums: NDArray[np.int64] = (words.numpy()[:, None] >> shifts) & ((1 << bits) - 1)
    total: NDArray[np.int64] = sums.ravel()[: signs.size] - comm.size
    return total
