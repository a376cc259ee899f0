"""Every worker computes the whole gradient and updates only its slice (Ma 2018, family member U2).

    g = ∇ over the whole batch, on every worker;   θ_p ← u(θ_p, g_p) on slice p;   all-gather θ

This takes the course project's title literally: the *update* is parallel, the gradient is not. It saves update time and
optimizer memory (1/P each), but all P workers compute the same gradient; useful where the update dominates.

Payload per rank and step: (P−1)/P · n elements.
Guarantee: identical to one worker bit for bit, for element-by-element optimizers; replicas bit-identical.
"""

from dataclasses import dataclass
from typing import ClassVar

from manyhands.parallel.strategies.common.sliced_update import SlicedUpdateStrategy


@dataclass(frozen=True)
class SliceUpdate(SlicedUpdateStrategy):
    """Each worker computes the whole batch and updates its slice of the parameters."""

    name: ClassVar[str] = "slice_update"
    supports_model_parallel: ClassVar[bool] = True
    uses_whole_batch: ClassVar[bool] = True
