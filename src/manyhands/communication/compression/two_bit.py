"""Two bits per value: −t, 0 or +t; the residual keeps the rest (MXNet's gradient compression).

    C(x)_i = t  if x_i ≥ t,   −t  if x_i ≤ −t,   else 0          t = ``threshold``

The dense form of `strom`: always n/4 bytes, however many values exceed t. MXNet's default, t = 0.5, is meant for
gradients that are sums over a batch. Without ``threshold`` each payload has the t that suits its values best
(`threshold.choose_threshold`), in 8 bytes more.

Payload: n/4 bytes. With more than two workers each slice is quantized for its owner, and the mean is quantized again,
each with its own residual.
Guarantee: an approximation; with feedback, sent values and residuals add up to the gradients.

Apache MXNet 1.x, Gradient compression (faq).
"""

from dataclasses import dataclass

import numpy as np
import torch
from torch import Tensor

from manyhands._internal.number_checks import is_positive
from manyhands.communication.compression.common.bits import as_payload, from_signed_planes, planes_B, to_signed_planes
from manyhands.communication.compression.common.one_shot import OneShot, check_length
from manyhands.communication.compression.common.state import CompressorState, VectorLayout
from manyhands.communication.compression.compressor import Paper
from manyhands.communication.compression.threshold import HEADER_B, choose_threshold, read_threshold


@dataclass(frozen=True)
class TwoBit(OneShot):
    """Every value as −``threshold``, 0 or +``threshold``, whichever it reaches."""

    name = "two_bit"
    paper = Paper("Apache MXNet", "Gradient compression", 2017, "mxnet.apache.org, faq")
    scatters = True

    threshold: float | None = None

    def __post_init__(self) -> None:
        super().__post_init__()
        valid = self.threshold is None or is_positive(self.threshold)
        self._require("threshold", valid, "above 0, in units of the gradient, or left out")

    @property
    def head_B(self) -> int:
        """The size in bytes of the payload header, which holds the threshold if it is chosen automatically; else 0."""
        return HEADER_B if self.threshold is None else 0

    def payload_B(self, layout: VectorLayout) -> int:
        """Return the payload size in bytes: two bits per value, plus the threshold if it is chosen automatically."""
        return self.head_B + planes_B(layout.numel, 2)

    def encode(self, x: Tensor, state: CompressorState) -> Tensor:
        values = x.numpy()
        t = self.threshold or choose_threshold(values) or 1.0
        planes = to_signed_planes(values >= t, values <= -t)
        return as_payload(np.array([t]), planes) if self.head_B else torch.from_numpy(planes)

    def add_(self, out: Tensor, payload: Tensor, state: CompressorState, sign: int = 1) -> None:
        values = out.numpy()
        check_length(payload, self.payload_B(state.layout), self.name)
        t = self.threshold or read_threshold(payload, state.layout, self.name)
        values += values.dtype.type(sign * t) * from_signed_planes(payload.numpy()[self.head_B :], values.size)
