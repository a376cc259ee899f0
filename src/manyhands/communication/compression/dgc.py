"""Deep gradient compression: top-k of the gradients after momentum was applied to them (Lin et al. 2018).

    u ← m u + g;   v ← v + u;   send the k largest of v, and where sent:  u_i ← 0,  v_i ← 0

g is this worker's gradient (scaled down if its norm exceeds ``clip``/√P), m = ``momentum``.

- Momentum correction: the residual v accumulates the *velocity* u, so what is sent late has the momentum it would have
  had.
- Momentum factor masking: where an entry was sent, its velocity starts again from 0.
- Warm-up: in the first ``warmup`` steps more is sent: ¼, 1/16, 1/64 … of the values, for a quarter of the warm-up each,
  down to ``ratio``. With neither ``ratio`` nor ``warmup`` the fraction follows the run's length down to the paper's
  0.001 (`threshold.compute_density`).

The momentum is applied here, so the optimizer must have none: plain SGD. One worker is SGD with momentum m.

Payload: 8 bytes per entry; more during a warm-up.
Guarantee: an approximation; what was sent and v add up to the sum of all velocities that were not masked.

Y. Lin, S. Han, H. Mao, Y. Wang & W. J. Dally (2018), Deep gradient compression: reducing the communication bandwidth
for distributed training, arXiv:1712.01887, algorithms 1 to 4.
"""

import math
from dataclasses import dataclass

import torch
from torch import Tensor

from manyhands._internal.number_checks import is_int_at_least, is_positive
from manyhands.communication.communicator import Communicator
from manyhands.communication.compression import threshold
from manyhands.communication.compression.common.one_shot import SparseEntries
from manyhands.communication.compression.common.sparse_entries import (
    Sparsifier,
    check_ratio,
    count_entries,
    find_top_k,
    pack,
    unpack,
)
from manyhands.communication.compression.common.state import CompressorState, VectorLayout
from manyhands.communication.compression.compressor import Paper

#: The fraction of values sent in the first quarter of a warm-up; each further quarter multiplies it by this again.
WARMUP_DENSITY_FACTOR = 0.25
#: The fraction that the paper sends after its warm-up.
FINAL_DENSITY = 0.001


@dataclass(frozen=True)
class DeepGradientCompression(Sparsifier):
    """Top-k of accumulated velocities: ``momentum`` is applied here, before anything is left out."""

    name = "dgc"
    paper = Paper(
        "Lin, Han, Mao, Wang & Dally",
        "Deep gradient compression: reducing the communication bandwidth for distributed training",
        2018,
        "ICLR, arXiv:1712.01887",
    )
    replaces_optimizer = True

    ratio: float | None = None
    momentum: float = 0.9
    warmup: int = 0
    clip: float | None = None

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.ratio is not None:
            check_ratio(self.ratio)
        if not self.feedback:
            raise ValueError(
                "feedback=False: this scheme always uses feedback, because it sends accumulated velocities"
            )
        self._require(
            "momentum",
            self.momentum == 0 or (is_positive(self.momentum) and self.momentum < 1),
            "at least 0 and below 1",
        )
        self._require("warmup", is_int_at_least(self.warmup, 0), "an integer of steps, or 0 for none")
        self._require("clip", self.clip is None or is_positive(self.clip), "a norm above 0, or None")

    @property
    def variable(self) -> bool:
        """Whether the payload size changes between steps: true with a warm-up or without a fixed ``ratio``."""
        return self.warmup > 0 or self.ratio is None

    def density(self, step: int) -> float:
        """Return the fraction of the values that is sent in step ``step``."""
        if self.ratio is None and not self.warmup:
            return threshold.compute_density(step, FINAL_DENSITY)
        ratio = self.ratio or FINAL_DENSITY
        return max(ratio, WARMUP_DENSITY_FACTOR ** (1 + 4 * step // self.warmup)) if step < self.warmup else ratio

    def payload_B(self, layout: VectorLayout) -> int:
        """Return the payload size of the first step, which is the largest: an index and a value per sent entry."""
        return count_entries(self.density(0), layout.numel) * (4 + layout.itemsize)

    def prepare(self, state: CompressorState) -> None:
        super().prepare(state)
        state.tensors["velocity"] = torch.zeros(state.layout.numel, dtype=state.layout.dtype)

    def aggregate(self, gradient: Tensor, comm: Communicator, state: CompressorState) -> Tensor:
        """Apply clipping and momentum locally, then compress the resulting velocity and average it over all ranks."""
        velocity = state.tensors["velocity"].mul_(self.momentum)
        scale = 1.0
        if self.clip is not None:
            norm = float(torch.linalg.vector_norm(gradient, dtype=torch.float64))
            scale = min(1.0, self.clip / math.sqrt(comm.size) / (norm + 1e-6))
        velocity.add_(gradient, alpha=scale)
        return super().aggregate(gradient.copy_(velocity), comm, state)

    def encode(self, x: Tensor, state: CompressorState) -> Tensor:
        values = x.numpy()
        indices = find_top_k(values, count_entries(self.density(state.count()), values.size))
        state.tensors["velocity"].numpy()[indices] = 0
        return pack(indices, values[indices])

    def entries(self, payload: Tensor, state: CompressorState) -> SparseEntries:
        return unpack(payload, state.layout, self.name)
