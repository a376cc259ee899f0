"""Measures the links between the hosts of a launcher's ranks, by all-reduces between two ranks on their own transport.

An all-reduce of n bytes between two ranks sends n bytes each way at once, and ends only when they have arrived. So
socket buffers hide nothing, and headers, acknowledgments and the copying on both hosts count as they do in training.

    latency      a quarter of a tiny all-reduce (`simulation.costs.host_links`), so it includes the transport's own work
    bandwidth    from the difference between two sizes in an unbroken series, when a rate limiter has no burst left
    burst        the bytes that an all-reduce gains after a pause

Each all-reduce is sized by the one before, so a link takes two seconds at any rate, or some 120 round trips.
Only durations are compared between ranks, since the clocks of hosts differ.
"""

from __future__ import annotations

import contextlib
import itertools
import statistics
import time
from collections.abc import Callable, Sequence
from typing import NamedTuple

import torch

from manyhands.communication.communicator import Communicator
from manyhands.parallel.strategies.common.step_sync import all_gather_json
from manyhands.planning.cluster import Link, Quantity
from manyhands.planning.prediction.calibration.retries import MAX_SPREAD, round_significant
from manyhands.planning.prediction.profiles.measure import gather_values

#: The sizes of all-reduces: for the latency, and the bounds for the bandwidth. The largest takes 1.7 s at 20 Mbit/s.
TINY_B, MIN_SIZE_B, MAX_SIZE_B = 64, 2**12, 2**22
#: A size is at most this many times the one before.
MAX_GROWTH = 4
#: The seconds that the bytes of one all-reduce should take, and the least of the warm-up and of the series.
TRANSFER_S, SERIES_S = 0.1, 0.5
#: The fewest all-reduces of the warm-up, of which six reach the largest size, and the fewest samples of a median.
MIN_WARM_UP, MIN_SAMPLES = 8, 4
#: The most all-reduces for the latency.
MAX_TINY_SAMPLES = 40
#: The pause in which a rate limiter regains its burst.
PAUSE_S = 0.05
#: A smaller fraction of an all-reduce is noise, not a burst.
MIN_BURST = 0.02
#: Hosts are measured in pairs, each with at most this many others; other pairs count as the slowest.
MAX_PARTNERS = 8


class LinkSpeed(NamedTuple):
    """The measured properties of a link; ``spread`` is that of the bandwidth."""

    latency_s: float
    bandwidth_Bps: float
    burst_B: float
    spread: float


def measure_link(all_reduce: Callable[[int], float], pause: Callable[[float], None] = time.sleep) -> LinkSpeed:
    """Measure a link with ``all_reduce(size_B)``, which returns the seconds that it took, equal on both ranks."""
    tiny = [all_reduce(TINY_B) for _ in range(MIN_SAMPLES)]
    while len(tiny) < MAX_TINY_SAMPLES and sum(tiny) < TRANSFER_S:
        tiny.append(all_reduce(TINY_B))
    tiny_s = statistics.median(tiny)

    # Find a size whose bytes take the target's time. This also uses up a burst, and opens TCP's window.
    target_s = max(TRANSFER_S, 2 * tiny_s)
    size_B, warm_up = MIN_SIZE_B, list[float]()
    while len(warm_up) < MIN_WARM_UP or sum(warm_up) < SERIES_S:
        warm_up.append(seconds := all_reduce(size_B))
        growth = target_s / max(seconds - tiny_s, target_s / MAX_GROWTH)
        size_B = max(min(int(size_B * growth), MAX_SIZE_B), MIN_SIZE_B)

    pairs = list[tuple[float, float]]()
    while len(pairs) < MIN_SAMPLES or sum(map(sum, pairs)) < SERIES_S:
        pairs.append((all_reduce(size_B), all_reduce(size_B // 4)))
    large_s, small_s = map(statistics.median, zip(*pairs, strict=True))
    extra_s = max(large_s - small_s, large_s / 4)  # noise must not pass for an endless bandwidth
    rate = (size_B - size_B // 4) / extra_s
    spread = statistics.median(abs((large - small) / extra_s - 1) for large, small in pairs)

    rested = []
    for _ in range(MIN_SAMPLES - 1):
        pause(PAUSE_S)
        rested.append(all_reduce(size_B))
    burst_B = size_B - max(statistics.median(rested) - tiny_s, 0.0) * rate
    return LinkSpeed(tiny_s / 4, rate, burst_B if burst_B > max(2 * spread, MIN_BURST) * size_B else 0.0, spread)


def list_pairings(hosts: Sequence[str]) -> list[list[tuple[int, int]]]:
    """List rounds of pairs of ranks, given each rank's host. No host is in two pairs of a round.

    >>> list_pairings(["a", "a", "b", "c"])
    [[(0, 2)], [(0, 3)], [(2, 3)], [(0, 1)]]
    """
    ranks = [[rank for rank, host in enumerate(hosts) if host == name] for name in dict.fromkeys(hosts)]
    rounds: dict[int, list[tuple[int, int]]] = {}
    for i, j in itertools.combinations(range(len(ranks)), 2):
        rounds.setdefault((i + j) % len(ranks), []).append((ranks[i][0], ranks[j][0]))
    within = [(own[0], own[1]) for own in ranks if len(own) > 1]
    return [*list(rounds.values())[:MAX_PARTNERS], *([within] if within else [])]


def measure_links(comm: Communicator, hosts: Sequence[str], source: str) -> dict[tuple[str, str], Link]:
    """Measure the links between hosts, and within those with several ranks; all ranks get the result. Collective.

    ``hosts`` names each rank's host. ``source`` is that of the quantities.
    """
    own = []
    for pairs in list_pairings(hosts):
        pair = next((pair for pair in pairs if comm.rank in pair), (comm.rank,))
        with contextlib.closing(comm.split(pair[0])) as group:
            speed = measure_link(_make_timed_all_reduce(group)) if group.size > 1 else None
            comm.barrier()
        if speed is not None and comm.rank == pair[0]:
            own.append([[hosts[rank] for rank in pair], speed])
    measured = itertools.chain.from_iterable(all_gather_json(own, comm))
    return {(a, b): _describe_link(LinkSpeed(*speed), comm.transport, source) for (a, b), speed in measured}


def _make_timed_all_reduce(pair: Communicator) -> Callable[[int], float]:
    memory = torch.zeros(MAX_SIZE_B // 4)

    def all_reduce(size_B: int) -> float:
        began = time.perf_counter()
        pair.all_reduce(memory[: size_B // 4], weight=1.0).wait()
        # The mean, since the rank that ends first also begins first.
        return float(gather_values(pair, [time.perf_counter() - began]).mean())

    return all_reduce


def _describe_link(speed: LinkSpeed, transport: str, source: str) -> Link:
    spread = round(min(speed.spread, MAX_SPREAD), 3)
    return Link(
        kind=f"transport {transport}",
        latency=Quantity(round_significant(speed.latency_s * 1e3), "ms", source),
        bandwidth=Quantity(round_significant(speed.bandwidth_Bps / 0.125e6), "Mbit/s", source, spread),
        burst=Quantity(round_significant(speed.burst_B / 1e3), "kB", source) if speed.burst_B else None,
    )
