"""Strom's scheme with an adaptive threshold τ, and a bitmap where many entries are sent (as in Deeplearning4j).

    τ ← τ / a  if more than ``most`` of the values were sent;   τ ← τ · a  if fewer than ``least``      a = ``adapt``

Each worker has its own τ and sends it along. It begins at ``threshold``. Without that, τ is not adapted but is chosen
anew in every step, as by `strom`; the fraction that may be sent then falls to ``most``, and nothing is clipped.

- Coding: a word of 4 bytes per entry, or two bits for every value of the vector, whichever is shorter. So a payload
  never exceeds n/4 + 8 bytes.
- Every ``clip_every`` steps the residual is clipped to ±``clip``·τ, so that old gradients do not disturb later steps.
  That *breaks* conservation; the state keeps the removed magnitude as ``clipped``.
- Every ``shake`` steps (0: never) the threshold is τ/3, to send values that never reach τ.

Payload: min(4k, n/4) + 8 bytes for k entries.
Guarantee: an approximation; what was sent, the residual and what was clipped add up to the gradients.

Between ``least`` and ``most`` τ does not change: early gradients are large and raise it, and later ones then hardly
reach it. So ``adapt`` is near 1, and a small network that learns in a few hundred steps needs a larger ``most``.

Strom 2015; Skymind, Deeplearning4j 1.0, distributed training: gradient sharing (its defaults: τ = 1e-3, density between
1e-4 and 1e-2, twice or half of τ in 20 steps, clip 5 every 5 steps).
"""

from dataclasses import dataclass

import numpy as np
import torch
from torch import Tensor

from manyhands._internal.number_checks import is_int_at_least, is_positive
from manyhands.communication.communicator import Communicator
from manyhands.communication.compression import strom
from manyhands.communication.compression.common.bits import as_payload, from_signed_planes, planes_B, to_signed_planes
from manyhands.communication.compression.common.one_shot import SparseEntries, check_length
from manyhands.communication.compression.common.sparse_entries import Sparsifier, check_ratio
from manyhands.communication.compression.common.state import CompressorState, VectorLayout
from manyhands.communication.compression.compressor import Paper
from manyhands.communication.compression.threshold import HEADER_B, choose_threshold, compute_density, read_threshold


@dataclass(frozen=True)
class StromAdaptive(Sparsifier):
    """Strom's scheme with a threshold that adapts, so that between ``least`` and ``most`` of the values are sent."""

    name = "strom_adaptive"
    paper = Paper(
        "Skymind",
        "Deeplearning4j: distributed training by gradient sharing, after Strom (2015)",
        2019,
        "deeplearning4j.org",
    )
    variable = True  # the number of entries depends on the values

    threshold: float | None = None
    least: float = 1e-4
    most: float = 1e-2
    adapt: float = 0.966  # 2^(−1/20)
    clip: float = 5.0
    clip_every: int = 5
    shake: int = 0

    def __post_init__(self) -> None:
        super().__post_init__()
        if not self.feedback:
            raise ValueError(
                "feedback=False: this scheme needs the residual, in which small gradients add up to the threshold"
            )
        if self.threshold is not None and not is_positive(self.threshold):
            raise ValueError(
                f"threshold={self.threshold!r}: the first threshold must be above 0, in units of the gradient"
            )
        check_ratio(self.least, "least")
        check_ratio(self.most, "most")
        if self.least > self.most:
            raise ValueError(f"least={self.least} and most={self.most}: least must not be above most")
        if not (is_positive(self.adapt) and self.adapt < 1):
            raise ValueError(
                f"adapt={self.adapt!r}: the factor by which the threshold shrinks must be above 0 and below 1"
            )
        self._require("clip", is_positive(self.clip) and self.clip >= 1, "at least 1, in units of the threshold")
        for name in ("clip_every", "shake"):
            self._require(name, is_int_at_least(getattr(self, name), 0), "an integer of steps, or 0 for never")

    def payload_B(self, layout: VectorLayout) -> int:
        """Return the maximum payload size in bytes: two bits per value, plus the threshold."""
        return HEADER_B + min(4 * layout.numel, planes_B(layout.numel, 2))

    def prepare(self, state: CompressorState) -> None:
        super().prepare(state)
        state.numbers.update(threshold=self.threshold or 1.0, clipped=0.0)

    def aggregate(self, gradient: Tensor, comm: Communicator, state: CompressorState) -> Tensor:
        """Average the compressed gradients, and clip the residual every ``clip_every`` steps."""
        result = super().aggregate(gradient, comm, state)
        if comm.size > 1:
            self.trim(state)
        return result

    def trim(self, state: CompressorState) -> None:
        """Clip the error-feedback residual every ``clip_every`` steps, if an initial ``threshold`` was given."""
        if self.threshold is not None and self.clip_every and state.numbers["step"] % self.clip_every == 0:
            residual = state.tensors["residual"]
            bound = self.clip * state.numbers["threshold"]
            before = float(residual.abs().sum(dtype=torch.float64))
            residual.clamp_(-bound, bound)
            state.numbers["clipped"] += before - float(residual.abs().sum(dtype=torch.float64))

    def encode(self, x: Tensor, state: CompressorState) -> Tensor:
        """Encode the entries of ``x`` that reach the threshold, then adapt the threshold to how many were sent."""
        step = state.count()
        values = x.numpy()
        if self.threshold is None:
            state.numbers["threshold"] = choose_threshold(values, compute_density(step, self.most)) or 1.0
        shaken = self.shake and step % self.shake == self.shake - 1
        # Rounded to the values' dtype, so that the threshold that is sent equals the one that is subtracted.
        tau = float(values.dtype.type(state.numbers["threshold"] / (3 if shaken else 1)))
        words = strom.encode(values, tau)
        if words.nbytes <= planes_B(x.numel(), 2):
            header = tau
            body = words.view(np.uint8)
        else:  # a threshold is positive, so its sign can say which coding follows
            header = -tau
            body = to_signed_planes(values >= tau, values <= -tau)
        if not shaken:
            if words.size > self.most * x.numel():
                state.numbers["threshold"] /= self.adapt
            elif words.size < self.least * x.numel():
                smallest = float(np.finfo(values.dtype).tiny)  # gradients that stay zero would shrink it to 0
                state.numbers["threshold"] = max(state.numbers["threshold"] * self.adapt, smallest)
        return as_payload(np.array([header]), body)

    def entries(self, payload: Tensor, state: CompressorState) -> SparseEntries | None:
        """Decode a sparse payload into indices and values; return None if the payload uses the dense bitmap format."""
        coded = payload.numpy()
        layout = state.layout
        header = read_threshold(payload, state.layout, self.name)
        if header < 0:
            return None
        return strom.decode_entries(coded, header, layout, self.name, head_B=HEADER_B)

    def add_(self, out: Tensor, payload: Tensor, state: CompressorState, sign: int = 1) -> None:
        header = read_threshold(payload, state.layout, self.name)
        values = out.numpy()
        if header > 0:
            super().add_(out, payload, state, sign)
            return
        coded = payload.numpy()[HEADER_B:]
        check_length(coded, planes_B(values.size, 2), "strom_adaptive")
        values += values.dtype.type(-sign * header) * from_signed_planes(coded, values.size)
