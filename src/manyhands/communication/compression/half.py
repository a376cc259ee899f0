"""Two bytes per value: float16 (11 bits of precision, up to 65504) and bfloat16 (8 bits, float32's range).

    C(x) = x rounded to the nearest value of the format; float16 clamps larger magnitudes to 65504

Payload: 2n bytes, all-reduced. The sum is rounded once more, and no residual keeps that error (transports that add by
themselves add in float32).
Guarantee: ‖x − C(x)‖ ≤ 2⁻¹¹ ‖x‖ (float16, except that values under 6·10⁻⁵ lose up to 3·10⁻⁸ each) or 2⁻⁸ ‖x‖
(bfloat16). No feedback by default, because the rounding errors of single steps cancel.

P. Micikevicius et al. (2018), Mixed precision training, arXiv:1710.03740; D. Kalamkar et al. (2019), A study of
BFLOAT16 for deep learning training, arXiv:1905.12322.
"""

import math
from dataclasses import dataclass, field
from typing import ClassVar

import torch
from torch import Tensor

from manyhands.communication.communicator import Communicator
from manyhands.communication.compression.common.one_shot import OneShot, check_length
from manyhands.communication.compression.common.state import CompressorState, VectorLayout
from manyhands.communication.compression.compressor import Compressor, Paper, SubtractSent
from manyhands.errors import DamagedPayload


@dataclass(frozen=True)
class Half(OneShot):
    """Base class of compressors that cast gradients to a 16-bit floating-point format and all-reduce them."""

    summable = True
    is_separable = True
    format: ClassVar[torch.dtype]

    feedback: bool = field(default=False, kw_only=True)

    def payload_B(self, layout: VectorLayout) -> int:
        """Return the payload size: two bytes per value."""
        return 2 * layout.numel

    # Always one all-reduce, not the cheapest route.
    cost = Compressor.cost
    rounds = Compressor.rounds

    def round_to_format(self, x: Tensor) -> Tensor:
        """Round ``x`` to the 16-bit format."""
        return x.to(self.format)

    def encode(self, x: Tensor, state: CompressorState) -> Tensor:
        """Encode ``x`` as bytes, for exchanges that do not all-reduce the payloads."""
        return self.round_to_format(x).view(torch.uint8)

    def add_(self, out: Tensor, payload: Tensor, state: CompressorState, sign: int = 1) -> None:
        out.add_(self.decode(payload, state), alpha=sign)

    def decode(self, payload: Tensor, state: CompressorState) -> Tensor:
        check_length(payload, self.payload_B(state.layout), self.name)
        values = payload.view(self.format).to(state.layout.dtype)
        # Summing takes a tenth of the time of checking each value; a sum that is not finite may have overflowed.
        if not math.isfinite(values.sum().item()) and not bool(values.isfinite().all()):
            raise DamagedPayload(f"{self.name}: the payload has a value that is not finite")
        return values

    def exchange(self, x: Tensor, out: Tensor, comm: Communicator, state: CompressorState) -> SubtractSent:
        payload = self.round_to_format(x)
        sent = payload.clone() if self.feedback else None
        comm.all_reduce(payload, weight=1.0).wait()
        out.copy_(payload)

        def subtract(residual: Tensor) -> None:
            residual.sub_(self.round_to_format(residual) if sent is None else sent)

        return subtract


@dataclass(frozen=True)
class Float16(Half):
    """Values in float16, the 16-bit IEEE format."""

    name = "float16"
    paper = Paper("Micikevicius et al.", "Mixed precision training", 2018, "ICLR, arXiv:1710.03740")
    format = torch.float16

    def round_to_format(self, x: Tensor) -> Tensor:
        """Clamp ``x`` to the range of float16, and round it."""
        largest = torch.finfo(torch.float16).max
        return x.clamp(-largest, largest).to(torch.float16)


@dataclass(frozen=True)
class BFloat16(Half):
    """Values in bfloat16: the upper half of a float32."""

    name = "bfloat16"
    paper = Paper("Kalamkar et al.", "A study of BFLOAT16 for deep learning training", 2019, "arXiv:1905.12322")
    format = torch.bfloat16
