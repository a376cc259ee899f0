"""Strom's threshold: a value is sent once it has accumulated to τ, as one index and one sign (Strom 2015).

    r ← r + g;   for every i with |r_i| ≥ τ:  send (i, sign r_i);   r_i ← r_i − τ · sign r_i

g is the gradient, r the residual, τ = ``threshold``. Each entry sends one τ per step; what exceeds it stays for the
next steps. τ is *subtracted*. Public descriptions clear r_i instead, which loses the excess.

Without ``threshold`` each worker chooses τ in every step and sends it along (`threshold.choose_threshold`): at most an
eighth of the values reach it at first, and `MIN_DENSITY` of them after 8,000 steps.

Payload: 4 bytes per entry, 31 bits of index and one of sign; so a vector has at most 2³¹ values. Gathered, it is
smaller than a dense exchange while fewer than 2/P of the values exceed τ; above that the decoded vector is all-reduced.
Guarantee: an approximation; what was sent and the residual add up to the gradients. Nothing is guaranteed of a single
step, because entries below τ are not sent.

Strom's gradient includes the learning rate; here τ is in units of the gradient, and the optimizer comes afterwards.

N. Strom (2015), Scalable distributed DNN training using commodity GPU cloud computing, Interspeech.
"""

from dataclasses import dataclass
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from manyhands._internal.number_checks import is_positive
from manyhands.communication.compression.common.bits import as_payload
from manyhands.communication.compression.common.one_shot import SparseEntries
from manyhands.communication.compression.common.sparse_entries import Sparsifier, check_indices, find_above_threshold
from manyhands.communication.compression.common.state import CompressorState, VectorLayout
from manyhands.communication.compression.compressor import Paper
from manyhands.communication.compression.threshold import HEADER_B, choose_threshold, compute_density, read_threshold
from manyhands.errors import DamagedPayload

SIGN_BIT = np.uint32(1 << 31)
#: The fraction of the values that a chosen threshold lets through late in a run.
MIN_DENSITY = 1e-3


def encode(x: NDArray[Any], threshold: float) -> NDArray[np.uint32]:
    """Encode each entry with |x| ≥ threshold as a 32-bit word: its index, with the top bit set if it is negative."""
    indices = find_above_threshold(x, threshold)
    words: NDArray[np.uint32] = indices.astype(np.uint32)
    words |= np.signbit(x[indices]).astype(np.uint32) << np.uint32(31)
    return words


def decode(words: NDArray[np.uint32], numel: int) -> tuple[NDArray[np.int64], NDArray[np.int8]]:
    """Decode the 32-bit words made by `encode` into gradient indices and signs (±1)."""
    indices = (words & ~SIGN_BIT).astype(np.int64)
    check_indices(indices, numel, "strom")
    return indices, 1 - 2 * (words >> np.uint32(31)).astype(np.int8)


def decode_entries(
    coded: NDArray[np.uint8], threshold: float, layout: VectorLayout, name: str, *, head_B: int = 0
) -> SparseEntries:
    """Decode a Strom payload into indices and values of ±threshold, skipping a header of ``head_B`` bytes."""
    if coded.size % 4:
        raise DamagedPayload(f"{name}: the payload has {coded.size} bytes, which is not a multiple of 4")
    indices, signs = decode(coded[head_B:].view(np.uint32), layout.numel)
    return SparseEntries(indices, layout.scalar(threshold) * signs)


@dataclass(frozen=True)
class Strom(Sparsifier):
    """Send ``threshold`` wherever that much has accumulated: an index and a sign, 4 bytes per entry."""

    name = "strom"
    paper = Paper("Strom", "Scalable distributed DNN training using commodity GPU cloud computing", 2015, "Interspeech")
    variable = True  # the number of entries depends on the values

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
        """Return the maximum payload size: 4 bytes per value, plus the threshold if it is chosen automatically."""
        return self.head_B + 4 * layout.numel

    def encode(self, x: Tensor, state: CompressorState) -> Tensor:
        if self.threshold is not None:
            return torch.from_numpy(encode(x.numpy(), self.threshold).view(np.uint8))
        tau = choose_threshold(x.numpy(), compute_density(state.count(), MIN_DENSITY)) or 1.0
        return as_payload(np.array([tau]), encode(x.numpy(), tau))

    def entries(self, payload: Tensor, state: CompressorState) -> SparseEntries:
        tau = self.threshold or read_threshold(payload, state.layout, self.name)
        return decode_entries(payload.numpy(), tau, state.layout, self.name, head_B=self.head_B)
