"""Top-k: only the largest ``ratio`` of the gradient's values are sent (Aji & Heafield 2017; Stich et al. 2018).

    C(x)_i = x_i  if |x_i| is among the k largest,  else 0          k = ⌈ratio · n⌉

Payload: 8 bytes per entry (index and value; 12 in float64). Gathered, it is smaller than a dense exchange while k/n <
1/P.
Guarantee: a contraction, ‖x − C(x)‖² ≤ (1 − k/n) ‖x‖²; with feedback, sent values and residual add up to the gradients.

A. F. Aji & K. Heafield (2017), Sparse communication for distributed gradient descent, arXiv:1704.05021; S. U. Stich,
J.-B. Cordonnier & M. Jaggi (2018), Sparsified SGD with memory, arXiv:1809.07599.
"""

from dataclasses import dataclass

from torch import Tensor

from manyhands.communication.compression.common.one_shot import SparseEntries, check_length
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


@dataclass(frozen=True)
class TopK(Sparsifier):
    """The ``ratio`` of the values with the largest magnitude, sent as index and value."""

    name = "top_k"
    paper = Paper(
        "Aji & Heafield", "Sparse communication for distributed gradient descent", 2017, "EMNLP, arXiv:1704.05021"
    )

    ratio: float = 0.01

    def __post_init__(self) -> None:
        super().__post_init__()
        check_ratio(self.ratio)

    def contraction(self, numel: int) -> float:
        """Return the contraction factor of top-k sparsification, which is the fraction of the values that is sent."""
        return count_entries(self.ratio, numel) / numel

    def payload_B(self, layout: VectorLayout) -> int:
        """Return the payload size in bytes: a 4-byte index and a value for each selected entry."""
        return count_entries(self.ratio, layout.numel) * (4 + layout.itemsize)

    def encode(self, x: Tensor, state: CompressorState) -> Tensor:
        values = x.numpy()
        indices = find_top_k(values, count_entries(self.ratio, values.size))
        return pack(indices, values[indices])

    def entries(self, payload: Tensor, state: CompressorState) -> SparseEntries:
        check_length(payload, self.payload_B(state.layout), self.name)
        return unpack(payload, state.layout, self.name)
