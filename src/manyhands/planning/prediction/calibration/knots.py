"""Chooses the message sizes (knots) at which to time a communication operation: a few at first, then more where log-log
interpolation is inaccurate.

    misfit of a knot = |ln (measured / interpolated between its two neighbors)|

Transports change their algorithms with the size, so no formula is assumed. Fitted to fourteen published curves, a
ring's α + βn is off by up to 21 %. Straight lines between six knots are off by up to 24 %, but only where algorithms
change, and further knots go there.

These are pure functions: every rank computes the same next size without communication.
"""

import bisect
import itertools
import math
from collections.abc import Collection, Mapping, Sequence

#: The smallest and the largest size in bytes. Sizes are multiples of the smallest: whole floats for any usual number of
#: ranks.
MIN_SIZE_B, MAX_SIZE_B = 64, 64 * 2**20
#: A knot whose misfit is larger gets another knot beside it.
TOLERANCE = 0.05
#: No knot is added between sizes whose ratio is smaller.
MIN_SIZE_RATIO = 1.5
#: Limits for extrapolating to sizes not measured yet: a transport within a host moves at least 50 MB/s and at most 5
#: GB/s.
SLOW_S_PER_B, FAST_S_PER_B = 2e-8, 2e-10
#: Minimum and maximum number of knots of a curve.
MIN_KNOTS, MAX_KNOTS = 16, 24


def list_initial_sizes(most_B: int, *, few: bool = False) -> list[int]:
    """List the first message sizes to time, from `MIN_SIZE_B` to ``most_B``, growing 16-fold (64-fold with ``few``)."""
    factor = 64 if few else 16
    sizes = list(itertools.takewhile(lambda n: n < most_B, (MIN_SIZE_B * factor**i for i in itertools.count())))
    return [*sizes, most_B]


def compute_misfit(sizes: Sequence[int], seconds: Sequence[float], i: int) -> float:
    """Compute how far measurement ``i`` lies from the log-log line through its two neighbors (for the first
    measurement, through the next two).
    """
    left, right = (1, 2) if i == 0 else (i - 1, i + 1)
    a, x, b = (math.log(sizes[j]) for j in (left, i, right))
    low, measured, high = (math.log(max(seconds[j], 1e-12)) for j in (left, i, right))
    return abs(measured - (low + (x - a) / (b - a) * (high - low)))


def choose_next_size(
    knots: Mapping[int, tuple[float, float]],
    confirmed: Collection[int] = (),
    *,
    fewest: int = MIN_KNOTS,
    most: int = MAX_KNOTS,
) -> int | None:
    """Return the message size to time next, or None if the timing curve is accurate enough.

    ``knots``: seconds and their relative spread, by size. Misfits within the spread are ignored. A knot with a larger
    one is measured a second time before more knots are added beside it (``confirmed``: those that were).
    """
    sizes = sorted(knots)
    if len(sizes) < 3:
        return None
    seconds = [knots[n][0] for n in sizes]
    misfits = sorted(((compute_misfit(sizes, seconds, i), i) for i in range(1, len(sizes) - 1)), reverse=True)
    # The first knot comes last, since its line depends on both next ones.
    misfits.append((compute_misfit(sizes, seconds, 0), 0))
    misfitting = [i for knot_misfit, i in misfits if knot_misfit > TOLERANCE + 2 * knots[sizes[i]][1]]
    if (unconfirmed := next((sizes[i] for i in misfitting if sizes[i] not in confirmed), None)) is not None:
        return unconfirmed  # a disturbed knot increases its neighbors' misfits, too
    for i in misfitting if len(sizes) < most else ():
        if (new_size := _split_widest_gap(sizes[max(i - 1, 0) : i + 2])) is not None:
            return new_size
    return _split_widest_gap(sizes) if len(sizes) < fewest else None


def _split_widest_gap(sizes: Sequence[int]) -> int | None:
    """Return the geometric middle of the widest gap between sizes, or None if no gap is wide enough."""
    a, b = max(itertools.pairwise(sizes), key=lambda gap: gap[1] / gap[0])
    middle = round(math.sqrt(a * b) / MIN_SIZE_B) * MIN_SIZE_B
    return middle if b > MIN_SIZE_RATIO * a and a < middle < b else None


def estimate_round_s(rounds: Mapping[int, float], size_B: int) -> float:
    """Estimate an upper bound on one benchmark round's time at a message size, from the nearest smaller measured size.

    Additional bytes cost twice as much as between the last two sizes, but at most in proportion to the size.
    """
    sizes = sorted(rounds)
    if not sizes:
        return 0.0
    i = max(bisect.bisect_right(sizes, size_B) - 1, 0)
    nearest = sizes[i]
    slope = SLOW_S_PER_B
    if i:
        slope = max(2 * (rounds[nearest] - rounds[sizes[i - 1]]) / (nearest - sizes[i - 1]), FAST_S_PER_B)
    if not nearest:  # a pattern without sizes
        return rounds[nearest]
    return rounds[nearest] + max(size_B - nearest, 0) * min(rounds[nearest] / nearest, slope, SLOW_S_PER_B)
