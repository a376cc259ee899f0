"""1-bit SGD: a sign for every value, and two means per column that replace the values (Seide et al. 2014).

    q_i = mean of the x_j ≥ 0 of its column  if x_i ≥ 0,  else mean of the x_j < 0

A column holds the weights into one unit of a layer; a vector (a bias) is one column. With more than two workers each
slice is quantized for its owner, and the owner quantizes the mean again, each with its own residual (the paper's two
feedback loops). Two workers gather, which takes as many bytes and quantizes only once.

Payload: n/8 bytes and two values per column, each way.
Guarantee: a contraction (q is a projection of x), though a weak one; with feedback, sent values and residuals add up to
the gradients.

F. Seide, H. Fu, J. Droppo, G. Li & D. Yu (2014), 1-bit stochastic gradient descent and its application to data-parallel
distributed training of speech DNNs, Interspeech.
"""

from dataclasses import dataclass
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from manyhands.communication.compression.common.bits import add_where_, as_payload
from manyhands.communication.compression.common.one_shot import OneShot
from manyhands.communication.compression.common.state import CompressorState, VectorLayout
from manyhands.communication.compression.compressor import Paper


def compute_levels(x: NDArray[Any], positive: NDArray[np.bool_], starts: NDArray[np.int64]) -> NDArray[Any]:
    """Compute the two quantization levels of each segment of ``x``: the mean of its non-negative values and the mean of
    its negative values. Segments begin at ``starts``; the result has shape ``(2, segments)``.
    """
    counts: Any = np.add.reduceat(positive.view(np.uint8), starts, dtype=np.int32 if x.size < 2**31 else np.int64)
    others = np.diff(starts, append=x.size) - counts
    part = torch.from_numpy(x).clamp(min=0).numpy()  # `numpy.maximum` takes twice as long
    above = _sum_runs(part, starts)
    below = _sum_runs(np.subtract(x, part, out=part), starts)
    return np.stack([above / np.maximum(counts, 1), below / np.maximum(others, 1)]).astype(x.dtype)


def _sum_runs(x: NDArray[Any], starts: NDArray[np.int64]) -> NDArray[np.float64]:
    with np.errstate(over="ignore"):
        sums = np.add.reduceat(x, starts)  # sums pairwise: the rounding error hardly grows with the length
    if not np.isfinite(sums).all():
        sums = np.add.reduceat(x, starts, dtype=np.float64)
    return sums.astype(np.float64)


@dataclass(frozen=True)
class OneBit(OneShot):
    """Signs, and for each column of weights the means of its positive and of its negative values."""

    name = "one_bit"
    paper = Paper(
        "Seide, Fu, Droppo, Li & Yu",
        "1-bit stochastic gradient descent and its application to data-parallel distributed training of speech DNNs",
        2014,
        "Interspeech",
    )
    scatters = True
    is_separable = True

    def contraction(self, numel: int) -> float:
        """Return the worst-case contraction factor 1/numel, which a vector with a single large value attains."""
        return 1 / numel

    def payload_B(self, layout: VectorLayout) -> int:
        """Return the payload size in bytes: one sign bit per value and two means per column of weights."""
        return 2 * layout.itemsize * len(layout.columns) + -(-layout.numel // 8)

    def encode(self, x: Tensor, state: CompressorState) -> Tensor:
        values = x.numpy()
        positive = values >= 0
        means = compute_levels(values, positive, state.layout.columns)
        return as_payload(means.ravel(), np.packbits(positive))

    def add_(self, out: Tensor, payload: Tensor, state: CompressorState, sign: int = 1) -> None:
        layout = state.layout
        means, codes = self._scales_and_codes(payload, layout, 2 * len(layout.columns))
        above, below = (sign * means).reshape(2, -1)
        positive = np.unpackbits(codes, count=layout.numel)
        add_where_(out.numpy(), positive, above, below, layout.lengths(layout.columns))
