"""Random-k: all workers send the same randomly chosen entries, drawn anew in every step.

Only values are sent, no indices, and an all-reduce adds them up (Wangni et al. 2018; Stich et al. 2018; Konečný &
Richtárik 2018):

    C(x)_i = s · x_i  if i is drawn,  else 0          k = ⌈ratio · n⌉ of n, the same on all workers, from ``seed``

With feedback s = 1. Without it s = n/k, which makes C unbiased but gives it a variance of (n/k − 1) ‖x‖².

With feedback a value waits 1/ratio steps on average, however large it is. At learning rates that suit dense exchange a
wait of 100 steps diverges, in a run of any length; hence the default of a tenth.

Payload: 4 bytes per entry (8 in float64) and no indices, all-reduced: 2(P−1)/P · 4k.
Guarantee: E ‖x − C(x)‖² = (1 − k/n) ‖x‖² with feedback; sent values and residual add up to the gradients.

J. Wangni, J. Wang, J. Liu & T. Zhang (2018), Gradient sparsification for communication-efficient distributed
optimization, arXiv:1710.09854.
"""

import math
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from manyhands._internal.number_checks import is_int_at_least
from manyhands.communication.communicator import Communicator
from manyhands.communication.compression.common.sparse_entries import check_ratio, count_entries
from manyhands.communication.compression.common.state import CompressorState, VectorLayout
from manyhands.communication.compression.compressor import Compressor, Paper, SubtractSent


@dataclass(frozen=True)
class RandomK(Compressor):
    """The same random ``ratio`` of the values on every worker, drawn anew in every step; only values are sent."""

    name = "random_k"
    paper = Paper(
        "Wangni, Wang, Liu & Zhang",
        "Gradient sparsification for communication-efficient distributed optimization",
        2018,
        "NeurIPS, arXiv:1710.09854",
    )
    summable = True
    unbiased = True

    ratio: float = 0.1
    seed: int = 0

    def __post_init__(self) -> None:
        super().__post_init__()
        check_ratio(self.ratio)
        self._require("seed", is_int_at_least(self.seed, 0), "an integer from 0")

    def contraction(self, numel: int) -> float:
        """Return the expected contraction factor: the fraction of values sent with error feedback, else 0."""
        return count_entries(self.ratio, numel) / numel if self.feedback else 0.0

    def variance(self, numel: int) -> float:
        """Return the relative variance n/k − 1 of sending k of n values, or inf (no bound) with error feedback."""
        return math.inf if self.feedback else numel / count_entries(self.ratio, numel) - 1

    def payload_B(self, layout: VectorLayout) -> int:
        """Return the payload size in bytes: one value per selected entry, and no indices."""
        return count_entries(self.ratio, layout.numel) * layout.itemsize

    def indices(self, state: CompressorState) -> NDArray[np.int64]:
        """Draw the indices that this step sends; each call advances to the next step."""
        n = state.layout.numel
        draw = state.random(self.seed, alike=True)
        return draw.choice(n, count_entries(self.ratio, n), replace=False, shuffle=False)

    def encode(self, x: Tensor, indices: NDArray[Any]) -> Tensor:
        """Return the entries of ``x`` at ``indices`` in their own dtype, rescaled to be unbiased if feedback is off."""
        chosen = torch.from_numpy(x.numpy()[indices])
        return chosen if self.feedback else chosen.mul_(x.numel() / len(indices))

    def decode(self, values: Tensor, indices: NDArray[Any], numel: int) -> Tensor:
        """Return the vector with ``values`` at ``indices`` and zero elsewhere."""
        out = torch.zeros(numel, dtype=values.dtype)
        out.numpy()[indices] = values.numpy()
        return out

    def exchange(self, x: Tensor, out: Tensor, comm: Communicator, state: CompressorState) -> SubtractSent:
        if not x.numel():
            return lambda _: None
        indices = self.indices(state)
        values = self.encode(x, indices)
        comm.all_reduce(values, weight=1.0).wait()
        out.zero_()
        out.numpy()[indices] = values.numpy()

        def subtract(residual: Tensor) -> None:
            residual.numpy()[indices] *= 0 if self.feedback else 1 - x.numel() / len(indices)

        return subtract
