"""Derives the profile of a step from profiles at other batch sizes, so that a search measures only a few steps.

    compute = passes × a straight line between the known shares

Everything else is taken from the profile with the nearest share. Approximation: half as many samples in two passes take
as long as two steps of that share, with update and rest once.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from manyhands.planning.prediction.profiles.profile import StepProfile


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
