"""Every worker updates its slice of the parameters from its own share of the batch only (Ma 2018, family member U2b).

    g_p = ∇ over share p;   θ_p ← u(θ_p, (g_p) restricted to slice p);   all-gather θ

This is parallel block-coordinate SGD: each slice sees different data, and gradients are never exchanged. The noise of
different slices is uncorrelated, but for each coordinate it is that of batch size B/P, not B.

Payload per rank and step: (P−1)/P · n elements, half of `synchronous`.
Approximation for P > 1, with replicas bit-identical. A worker without samples does not change its slice. A loss that is
a sum is multiplied by P, so that a share stands for the whole batch.
"""

from dataclasses import dataclass
from typing import ClassVar

from manyhands.parallel.strategies.common.sliced_update import SlicedUpdateStrategy


@dataclass(frozen=True)
class SliceOwnBatch(SlicedUpdateStrategy):
    """Each worker updates its slice by the gradient of its own share of the batch."""

    name: ClassVar[str] = "slice_own_batch"
