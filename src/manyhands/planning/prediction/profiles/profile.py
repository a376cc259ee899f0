"""The profile of a training step: the seconds that a worker computes, and the exchanges that it requests.

A profile holds no cost of communication, so one profile serves every cluster and can be cached.
`prediction.step_time.step_cost` turns a profile and a cluster into the time of a step.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from typing import Literal

import numpy as np
from numpy.typing import NDArray

from manyhands.communication.transports.common.events import CommOperation
from manyhands.planning.cluster.measured import OperationCurve
from manyhands.planning.simulation.costs.compression import CodecCost
from manyhands.planning.simulation.costs.compute import ComputeCost

#: The sources of a profile that a user can choose.
Source = Literal["measured", "operators", "roofline"]
SOURCES: tuple[Source, ...] = ("measured", "operators", "roofline")


@dataclass(frozen=True)
class StepProfile:
    """The compute times and communication operations of one worker's training step, without the time to communicate.
    The fields from ``steps`` on are known only if the step was measured.
    """

    compute_s: float  # forward and backward over ``samples``
    update_s: float  # the optimizer over ``elements``
    rest_s: float  # everything else, such as fetching the batch and the strategy's own arithmetic
    samples: float  # in the largest share of a batch
    elements: float  # updated by the optimizer in a step
    #: ``(samples, compute_s)`` in ascending order, if the time is known at several shares.
    points: tuple[tuple[float, float], ...] = ()
    #: ``grid``: interpolated between measured shares.
    source: Source | Literal["grid"] = "measured"
    #: Relative error beyond that of the source. If measured: between the first and the second half of the steps.
    spread: float = 0.0
    #: Describes a plain synchronous step, not the plan's own: the strategy's exchanges and compression are missing.
    plain: bool = False
    notes: tuple[str, ...] = ()

    steps: int = 0  # that were measured
    when: float = 0.0  # they were measured, in seconds since the epoch
    #: Each step's computing time over the median; (steps × ranks).
    factors: NDArray[np.float64] = field(default_factory=lambda: np.empty((0, 0)))
    #: Operations of rank 0 in an average step and how often each occurs, including those inside the model (``cut``).
    exchanges: tuple[tuple[CommOperation, float], ...] = ()
    #: Operations inside the model, and how often each occurs in a step, averaged over ranks: pipeline stages differ.
    cut_exchanges: tuple[tuple[CommOperation, float], ...] = ()
    #: In a pipeline: (kind, stage, seconds) of its actions without exchanges, see `prediction.profiles.pipeline_stage`.
    actions: tuple[tuple[str, int, float], ...] = ()
    #: In a pipeline: (boundary, bytes) that a micro-batch sends to the next stage.
    hops: tuple[tuple[int, int], ...] = ()
    #: This machine's transport, timed at the sizes of the exchanges. Ignored for any other cluster.
    curves: tuple[OperationCurve, ...] = ()

    @property
    def cost(self) -> ComputeCost:
        """The profile's compute times as a `ComputeCost`, which the simulator uses to advance a worker's clock."""
        return ComputeCost(
            compute_s=self.compute_s,
            update_s=self.update_s,
            samples=self.samples,
            elements=max(round(self.elements), 1),
            rest_s=self.rest_s,
            points=self.points,
            # If the plan's own steps compressed, that time is already in ``rest_s``.
            coding=CodecCost() if self.plain else CodecCost(0.0, 0.0),
        )

    @property
    def sent_here_B(self) -> int:
        """In a pipeline: bytes that rank 0 sends to the next stage for a micro-batch."""
        return next((size_B for boundary, size_B in self.hops if boundary == 0), 0)


# -- grid --------------------------------------------------------------------------------------------------------------
# Derives the profile of a step from profiles at other batch sizes, so that a search measures only a few steps.
#
#     compute = passes × a straight line between the known shares
#
# Everything else is taken from the profile with the nearest share. Approximation: half as many samples in two passes
# take as long as two steps of that share, with update and rest once.


def interpolate_profiles(known: Sequence[StepProfile], share: int, passes: int) -> StepProfile:
    """Derive a step profile for ``passes`` micro-batches of ``share`` samples from profiles at other batch sizes."""
    seconds_at: dict[float, float] = {}
    profile_at: dict[float, StepProfile] = {}
    for profile in known:
        for samples, seconds in profile.points or ((float(profile.samples), profile.compute_s),):
            seconds_at[samples] = seconds
            profile_at[samples] = profile
    shares = sorted(seconds_at)
    nearest_share = min(shares, key=lambda samples: abs(samples - share))
    nearest = profile_at[nearest_share]
    is_interpolated = passes > 1 or abs(nearest_share - share) > 0.5
    return replace(
        nearest,
        compute_s=seconds_at[nearest_share] * passes,
        samples=nearest_share * passes,
        points=tuple((samples * passes, seconds_at[samples] * passes) for samples in shares),
        source="grid" if is_interpolated and nearest.source == "measured" else nearest.source,
        plain=True,
        exchanges=(),
    )
