"""signSGD: every worker votes with the sign of each value, and the majority decides (Bernstein et al. 2018, 2019).

With feedback, scaled signs are averaged instead (Karimireddy et al. 2019).

    feedback=False    x̄_i = sign Σ_p sign(g_p,i)                       so every step moves all parameters by the same
    feedback=True     C(x) = (‖x‖₁/d) · sign x  of each tensor of d values

A vote has no magnitude, so learning rates must be those for signs (1e-3 rather than 0.1). The sign of a small value is
random in a single batch, so an optimizer with momentum, which averages votes, learns faster than one without. One bit
cannot express zero or a tie: zeros alternate their vote (by index, step and worker), so that unused parameters do
not drift. If two workers see each other's votes and disagree, the value is 0.

Payload: n/8 bytes, each way where slices have owners that count the votes; with feedback, 4 more bytes per tensor.
Guarantee: votes are an approximation. With feedback: a contraction with δ = ‖x‖₁²/(d ‖x‖²) ≥ 1/d; sent values and
residual add up to the gradients.

J. Bernstein, Y.-X. Wang, K. Azizzadenesheli & A. Anandkumar (2018), signSGD: compressed optimisation for non-convex
problems, arXiv:1802.04434; S. P. Karimireddy, Q. Rebjock, S. U. Stich & M. Jaggi (2019), arXiv:1901.09847.
"""

from dataclasses import dataclass, field

import numpy as np
from torch import Tensor

from manyhands.communication.communicator import Communicator
from manyhands.communication.compression.common.bits import as_payload
from manyhands.communication.compression.common.one_shot import OneShot
from manyhands.communication.compression.common.state import CompressorState, VectorLayout
from manyhands.communication.compression.compressor import Paper, SubtractSent


@dataclass(frozen=True)
class SignSGD(OneShot):
    """The sign that most workers have for each value; with ``feedback``, the mean of scaled signs."""

    name = "sign_sgd"
    paper = Paper(
        "Bernstein, Wang, Azizzadenesheli & Anandkumar",
        "signSGD: compressed optimisation for non-convex problems",
        2018,
        "ICML, arXiv:1802.04434",
    )
    scatters = True

    feedback: bool = field(default=False, kw_only=True)

    @property
    def is_sign_vote(self) -> bool:
        """Whether the result is a majority vote of signs, which it is without error feedback."""
        return not self.feedback

    def contraction(self, numel: int) -> float:
        """Return the contraction factor: 1/numel with error feedback, else 0 (no bound)."""
        return 1 / numel if self.feedback else 0.0

    @property
    def is_contractive(self) -> bool:
        """Whether the compression error is bounded by the input's norm: only with error feedback, which scales the
        signs.
        """
        return self.feedback

    def payload_B(self, layout: VectorLayout) -> int:
        """Return the payload size in bytes: one bit per value and, with error feedback, one scale per tensor."""
        return (layout.itemsize * len(layout.tensors) if self.feedback else 0) + -(-layout.numel // 8)

    def encode(self, x: Tensor, state: CompressorState) -> Tensor:
        values = x.numpy()
        layout = state.layout
        step = state.count()
        up = values > 0
        zero = np.flatnonzero(values == 0)
        up[zero] = (zero + step + state.rank) % 2 == 0
        if not self.feedback:
            return as_payload(np.packbits(up))
        sums = np.add.reduceat(np.abs(values), layout.tensors, dtype=np.float64)
        return as_payload((sums / layout.lengths(layout.tensors)).astype(values.dtype), np.packbits(up))

    def add_(self, out: Tensor, payload: Tensor, state: CompressorState, sign: int = 1) -> None:
        layout = state.layout
        values = out.numpy()
        scales, codes = self._scales_and_codes(payload, layout, len(layout.tensors) if self.feedback else 0)
        signs = np.unpackbits(codes, count=layout.numel).view(np.int8) * np.int8(2 * sign) - np.int8(sign)
        if self.feedback:
            values += signs * np.repeat(scales, layout.lengths(layout.tensors))
        else:
            values += signs

    def exchange(self, x: Tensor, out: Tensor, comm: Communicator, state: CompressorState) -> SubtractSent:
        """Average the ranks' sign-compressed vectors into ``out``; without error feedback, keep the majority sign."""
        sent = super().exchange(x, out, comm, state)
        if not self.feedback:
            out.sign_()
        return sent
