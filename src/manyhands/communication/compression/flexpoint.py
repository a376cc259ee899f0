"""Flexpoint flex16+5: 16-bit mantissas and one predicted exponent per tensor (Köster et al. 2017).

    value = m · κ,   κ = 2^−e,   |m| ≤ 32767,   e from 0 to 31 for each tensor

The Autoflex algorithm chooses e. Φ = Γκ is the largest magnitude of a write (Γ the largest |m|); from the last
``history`` of them

    χ = α · [mean Φ + max(β · std Φ, γ · κ)]             and e is the largest with χ ≤ 32767 · 2^−e

On overflow (some |x| does not fit and is clipped) the history is cleared and Γ counts double, so that the next write
has room. Before the first write, e is computed from the tensor itself, as if it had been written before.

Payload: 2n bytes and one per tensor. With more than two workers each slice is encoded for its owner, and the mean is
encoded again.
Guarantee: |x_i − C(x)_i| ≤ 2^−(e+1) where nothing overflows; exact for integer multiples of 2^−e. With feedback, sent
values and residuals add up to the gradients.

U. Köster et al. (2017), Flexpoint: an adaptive numerical format for efficient training of deep neural networks,
arXiv:1711.02213. The paper's text that we have does not give α; history, β and γ are those of the public simulator.
"""

from dataclasses import dataclass, field

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from manyhands._internal.number_checks import is_int_at_least, is_positive
from manyhands.communication.compression.common.bits import as_payload
from manyhands.communication.compression.common.one_shot import OneShot, check_length
from manyhands.communication.compression.common.state import CompressorState, VectorLayout
from manyhands.communication.compression.compressor import Paper
from manyhands.errors import DamagedPayload

MAX_MANTISSA = 32767
MAX_EXPONENT = 31


def compute_exponent(largest: NDArray[np.float64]) -> NDArray[np.int64]:
    """Return, for each magnitude, the largest exponent e in 0..31 at which magnitude · 2^e fits a 16-bit mantissa."""
    with np.errstate(divide="ignore"):
        fitting = np.floor(np.log2(MAX_MANTISSA / largest))
    return np.clip(fitting, 0, MAX_EXPONENT).astype(np.int64)


@dataclass(frozen=True)
class Flexpoint(OneShot):
    """Integers of 16 bits with one exponent per tensor, predicted from the last ``history`` writes."""

    name = "flexpoint"
    paper = Paper(
        "Köster et al.",
        "Flexpoint: an adaptive numerical format for efficient training of deep neural networks",
        2017,
        "NeurIPS, arXiv:1711.02213",
    )
    scatters = True

    history: int = 16
    alpha: float = 2.0
    beta: float = 3.0
    gamma: float = 100.0
    feedback: bool = field(default=False, kw_only=True)

    def __post_init__(self) -> None:
        super().__post_init__()
        self._require("history", is_int_at_least(self.history, 1), "an integer of writes from 1")
        for name in ("alpha", "beta", "gamma"):
            self._require(name, is_positive(getattr(self, name)), "a number above 0")

    def payload_B(self, layout: VectorLayout) -> int:
        """Return the payload size: two bytes per value and one exponent byte per tensor."""
        return 2 * layout.numel + len(layout.tensors)

    def prepare(self, state: CompressorState) -> None:
        super().prepare(state)
        count = len(state.layout.tensors)
        state.tensors["exponents"] = torch.full((count,), -1)  # for the next write; -1: nothing was written yet
        state.tensors["phi"] = torch.zeros(self.history, count, dtype=torch.float64)  # newest first
        state.tensors["writes"] = torch.zeros(count, dtype=torch.int64)  # how many writes phi holds
        state.numbers["overflows"] = 0

    def encode(self, x: Tensor, state: CompressorState) -> Tensor:
        """Quantize ``x`` to 16-bit mantissas with one exponent per tensor, and predict the
        exponents of the next call.
        """
        values = x.numpy()
        starts = state.layout.tensors
        exponents = state.tensors["exponents"].numpy()
        fresh = exponents < 0
        if fresh.any():
            first = self.alpha * np.maximum.reduceat(np.abs(values), starts).astype(np.float64)
            exponents[fresh] = compute_exponent(first)[fresh]
        used = exponents.copy()
        # Multiplying by a power of two is exact, and ten times as fast as `numpy.ldexp` of every value.
        mantissas = values * np.repeat(np.ldexp(values.dtype.type(1), used), state.layout.lengths(starts))
        np.rint(mantissas, out=mantissas)
        largest = np.maximum.reduceat(np.abs(mantissas), starts).astype(np.float64)
        self._predict_exponents(largest, state)
        np.clip(mantissas, -MAX_MANTISSA, MAX_MANTISSA, out=mantissas)
        return as_payload(mantissas.astype(np.int16), used.astype(np.uint8))

    def _predict_exponents(self, largest: NDArray[np.float64], state: CompressorState) -> None:
        """Predict each tensor's exponent for the next encoding from its recent largest magnitudes (Autoflex)."""
        exponents, phi, writes = (state.tensors[n].numpy() for n in ("exponents", "phi", "writes"))
        kappa = np.ldexp(1.0, -exponents)
        over = largest > MAX_MANTISSA
        state.numbers["overflows"] += int(over.sum())
        writes[over] = 0
        phi[1:] = phi[:-1].copy()
        phi[0] = np.where(over, 2 * MAX_MANTISSA, largest) * kappa
        writes += 1
        np.minimum(writes, self.history, out=writes)
        known = np.arange(self.history)[:, None] < writes
        mean = np.where(known, phi, 0).sum(0) / writes
        deviation = np.sqrt((np.where(known, phi - mean, 0) ** 2).sum(0) / writes)
        exponents[:] = compute_exponent(self.alpha * (mean + np.maximum(self.beta * deviation, self.gamma * kappa)))

    def add_(self, out: Tensor, payload: Tensor, state: CompressorState, sign: int = 1) -> None:
        layout = state.layout
        values = out.numpy()
        coded = payload.numpy()
        check_length(coded, self.payload_B(layout), self.name)
        exponents = coded[2 * layout.numel :].astype(np.int64)
        if exponents.max(initial=0) > MAX_EXPONENT:
            raise DamagedPayload(
                f"flexpoint: the payload has an exponent of {exponents.max()}; the highest is {MAX_EXPONENT}"
            )
        decoded = np.repeat(np.ldexp(values.dtype.type(sign), -exponents), layout.lengths(layout.tensors))
        decoded *= coded[: 2 * layout.numel].view(np.int16).astype(values.dtype)
        values += decoded
