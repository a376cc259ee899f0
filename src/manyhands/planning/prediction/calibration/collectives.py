"""Measures the time of one communication pattern as a function of message size, inside a transport's workers.

Every rank gathers the timestamps of all ranks, so all make the same decisions (the next size, its number of rounds,
when to stop) without further messages.
"""

import time
from collections.abc import Sequence
from typing import Any

import numpy as np
import torch

from manyhands._internal.host import cpus
from manyhands.communication.communicator import Communicator
from manyhands.launch.worker_process import WorkerContext
from manyhands.planning.cluster.measured import REREAD
from manyhands.planning.prediction.calibration import timestamps
from manyhands.planning.prediction.calibration.knots import (
    MAX_KNOTS,
    MIN_KNOTS,
    choose_next_size,
    estimate_round_s,
    list_initial_sizes,
)
from manyhands.planning.prediction.calibration.patterns import OWN_READ, PATTERNS, RoundFn, make_compute_fn
from manyhands.planning.prediction.profiles.measure import gather_values, max_over_ranks

#: Minimum and maximum rounds per size, and the warm-up rounds that touch new memory and wake sleeping ranks.
MIN_ROUNDS, MAX_ROUNDS, WARMUP_ROUNDS = 5, 60, 2
#: Rounds before the first knot, while processes load their code.
INITIAL_WARMUP_ROUNDS = 10
#: Seconds that a round is assumed to take before one is measured.
INITIAL_ROUND_S = 0.001
#: Sizes up to this one are always measured, since models need them.
ALWAYS_MEASURED_B = 2**18
#: A larger size is skipped if its minimum rounds would take more than this fraction of the remaining time.
MAX_BUDGET_FRACTION = 0.5
ITEM_B = 4


def measure_pattern(member: WorkerContext, ranks: int, name: str, budget_s: float, most_B: int, few: bool) -> Any:
    """Time a communication pattern over a range of message sizes on the first ``ranks`` workers; only rank 0 returns
    the result, the others None.

    The result has ``sizes_B``; for each series ``seconds`` and ``spread``; and ``noise``, the mean spread.
    """
    comm = member.comm
    torch.set_num_threads(max(1, cpus.count_usable_cores() // ranks))
    group = comm if ranks == comm.size else comm.split(int(comm.rank < ranks))
    comm.barrier()  # wait until all have joined: the first to leave closes its connections
    try:
        if comm.rank >= ranks:
            return None
        measured = CurveMeter(group, name, budget_s, most_B).measure_curve(few=few)
        return measured if comm.rank == 0 else None
    finally:
        if group is not comm:
            group.close()


class CurveMeter:
    """Measures a communication pattern's time as a function of message size, in the format of `measure_pattern`.

    Creating it and measuring are collective. Ranks compute for ``compute_s`` before each round.
    """

    def __init__(self, comm: Communicator, name: str, budget_s: float, most_B: int, compute_s: float = 0.0) -> None:
        pattern = PATTERNS[name]
        self._comm = comm
        self._pattern = pattern
        self._budget_s = budget_s
        self._most_B = most_B if pattern.sized else 0
        floats = -(-most_B // ITEM_B // comm.size) * comm.size  # equal chunks for all ranks
        self._round: RoundFn = pattern.make(comm, floats if pattern.sized else 0, make_compute_fn(compute_s))
        self._rounds_s: dict[int, float] = {}
        self._medians: dict[int, list[tuple[float, float]]] = {}  # by size: median and spread of each series
        self._confirmed: set[int] = set()
        self._began = self._ended = max_over_ranks(comm, time.perf_counter())

    @property
    def _left_s(self) -> float:
        return self._budget_s - (self._ended - self._began)

    def measure_curve(self, *, few: bool) -> dict[str, Any]:
        """Time the pattern at adaptively chosen message sizes, until the curve is accurate or time runs out."""
        if not self._pattern.sized:
            self._measure_knot(0, rounds=MAX_ROUNDS)
            return self._summarize()
        min_knots, max_knots = (4, 8) if few else (MIN_KNOTS, MAX_KNOTS)
        for size in list_initial_sizes(self._most_B, few=few):
            if size > ALWAYS_MEASURED_B:
                fitting = [
                    n for n in (size, size // 4) if self._estimate_min_time_s(n) <= MAX_BUDGET_FRACTION * self._left_s
                ]
                if size not in fitting:
                    for smaller in fitting:
                        self._measure_knot(smaller, fewest=min_knots)
                    break
            self._measure_knot(size, fewest=min_knots)
        while self._left_s > 0:
            knots = {
                n: (sum(m for m, _ in medians), max(s for _, s in medians)) for n, medians in self._medians.items()
            }
            next_B = choose_next_size(knots, self._confirmed, fewest=min_knots, most=max_knots)
            if next_B is None or self._estimate_min_time_s(next_B) > self._left_s:
                break
            self._measure_knot(next_B, fewest=min_knots)
        return self._summarize()

    def measure_sizes(self, sizes: Sequence[int]) -> dict[str, Any]:
        """Time the pattern at exactly the given message sizes, discarding earlier results."""
        self._medians.clear()
        self._began = self._ended = max_over_ranks(self._comm, time.perf_counter())
        for size in sizes:
            self._measure_knot(size, fewest=len(sizes))
        return self._summarize()

    def _estimate_min_time_s(self, size_B: int) -> float:
        return estimate_round_s(self._rounds_s, size_B) * (MIN_ROUNDS + WARMUP_ROUNDS)

    def _measure_knot(self, size_B: int, *, fewest: int = MIN_KNOTS, rounds: int | None = None) -> None:
        floats = -(-size_B // ITEM_B // self._comm.size) * self._comm.size
        if rounds is None:
            share_s = self._left_s / max(fewest - len(self._medians), 2)
            round_s = estimate_round_s(self._rounds_s, size_B) or INITIAL_ROUND_S
            rounds = min(max(int(share_s / round_s) - WARMUP_ROUNDS, MIN_ROUNDS), MAX_ROUNDS)
        warm = WARMUP_ROUNDS if self._medians else INITIAL_WARMUP_ROUNDS
        rounds_stamps = [self._round(floats) for _ in range(warm + rounds)][warm:]
        all_stamps = gather_values(self._comm, [stamp for round_stamps in rounds_stamps for stamp in round_stamps])
        by_rank = all_stamps.reshape(self._comm.size, rounds, -1)
        self._ended = float(np.nanmax(by_rank))
        self._rounds_s[size_B] = (self._ended - float(np.nanmin(by_rank))) / rounds
        medians = [
            timestamps.compute_median_and_spread(
                self._get_duration_fn(series)(by_rank[:, :, 2 * i], by_rank[:, :, 2 * i + 1])
            )
            for i, series in enumerate(self._pattern.series)
        ]
        if size_B in self._medians:  # measured before: keep the faster, since disturbances only slow it down
            medians = [_pick_lower_median(*pair) for pair in zip(self._medians[size_B], medians, strict=True)]
            self._confirmed.add(size_B)
        self._medians[size_B] = medians

    def _get_duration_fn(self, series: str) -> Any:
        return timestamps.time_local_operation if series in self._pattern.alone else self._pattern.times

    def _summarize(self) -> dict[str, Any]:
        sizes = sorted(self._medians)
        series = {
            name: {
                "seconds": [self._medians[n][i][0] for n in sizes],
                "spread": [self._medians[n][i][1] for n in sizes],
            }
            for i, name in enumerate(self._pattern.series)
        }
        noise = float(np.mean([medians[0][1] for medians in self._medians.values()]))
        if OWN_READ in series:
            reread = series[REREAD]
            own_read = series.pop(OWN_READ)
            extra_s = [max(a - b, 0.0) for a, b in zip(reread["seconds"], own_read["seconds"], strict=True)]
            # A small difference between two medians is as uncertain as the medians themselves.
            reread["spread"] = [
                (s * a + t * b) / m if m else 0.0
                for m, a, s, b, t in zip(
                    extra_s, reread["seconds"], reread["spread"], own_read["seconds"], own_read["spread"], strict=True
                )
            ]
            reread["seconds"] = extra_s
        return {"sizes_B": sizes, "series": series, "noise": noise}


def _pick_lower_median(a: tuple[float, float], b: tuple[float, float]) -> tuple[float, float]:
    """Return the lower of two (median, relative spread) pairs, widening its spread to at least half the gap between
    them.
    """
    (low, spread), (high, _) = sorted((a, b))
    return low, max(spread, (high - low) / 2 / low) if low else spread
