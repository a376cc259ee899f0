"""Measures the algorithms of one call of a layer. They take turns, so that a change of the host's speed hits all."""

from __future__ import annotations

import functools
import itertools
import logging
import math
import statistics
import time
from collections.abc import Callable, Collection, Mapping

import torch

from manyhands._internal.torch_compat import record_allocations_B
from manyhands.operators.common.layer_calls import LayerCall
from manyhands.operators.operator import TORCH
from manyhands.operators.tuning.knapsack import Cost

log = logging.getLogger(__name__)

#: Turns of each algorithm. After `FEWEST`, one that takes `HOPELESS` times as long as the fastest gets no more.
TURNS, FEWEST, HOPELESS = 9, 2, 2.0
#: A turn repeats a short call for about this long.
TURN_S = 1e-3
#: An algorithm that needs more is not tried: it could exhaust the memory, and it is far from any cache.
MOST_WORKSPACE_B = 2e9


def measure(call: LayerCall) -> dict[str, Cost]:
    """The cost of torch's algorithm, and of each of ours that takes the call and gives torch's results."""
    with torch.random.fork_rng(devices=[]):
        workspaces = {TORCH: max(temporary_B(functools.partial(call.run, TORCH, backward=b)) for b in (False, True))}
        for name, workspace_B in call.workspaces().items():
            if workspace_B > MOST_WORKSPACE_B:
                continue
            if name in call.operator.approximate or call.agrees(name):
                workspaces[name] = workspace_B
            else:
                log.warning("%s is not used for %s: its results differ from torch's", name, call.operator)
        seconds = by_turns({name: functools.partial(call.run, name) for name in workspaces}, call.operator.approximate)
    return {name: Cost(seconds[name], workspaces[name]) for name in workspaces}


def by_turns(candidates: Mapping[str, Callable[[], object]], approximate: Collection[str] = ()) -> dict[str, float]:
    """The median seconds of each candidate. Those that are ``approximate`` do not end the turns of others."""
    repeats = dict.fromkeys(candidates, 1)
    times: dict[str, list[float]] = {name: [] for name in candidates}
    names = list(candidates)
    for turn in range(1, TURNS + 1):
        for name in names if turn % 2 else names[::-1]:
            times[name].append(seconds_of(candidates[name], repeats[name]))
            repeats[name] = math.ceil(TURN_S / min(times[name]))
        if turn >= FEWEST:
            fastest_s = min(min(times[name]) for name in names if name not in approximate)
            names = [name for name in names if min(times[name]) < HOPELESS * fastest_s]
    return {name: statistics.median_low(seconds) for name, seconds in times.items()}


def seconds_of(work: Callable[[], object], repeats: int = 1) -> float:
    """The mean time of ``work``."""
    began = time.perf_counter()
    for _ in range(repeats):
        work()
    return (time.perf_counter() - began) / repeats


def temporary_B(work: Callable[[], object]) -> int:
    """The most memory that ``work`` holds from torch's allocator, beyond that of its results."""
    held_B = [0, *itertools.accumulate(record_allocations_B(work))]
    return max(held_B) - held_B[-1]
