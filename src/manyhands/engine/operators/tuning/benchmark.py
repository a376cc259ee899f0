"""Benchmark the algorithms of one layer call, interleaved so that changes in machine speed affect all alike."""

from __future__ import annotations

import functools
import itertools
import logging
from collections.abc import Callable

import torch

from manyhands._internal import timing
from manyhands._internal.torch_compat.profilers import record_allocations_B
from manyhands.engine.operators.common.layer_calls import LayerCall
from manyhands.engine.operators.operator import TORCH
from manyhands.engine.operators.tuning.knapsack import AlgorithmCost

log = logging.getLogger(__name__)

#: The most rounds in which an algorithm is timed.
MAX_ROUNDS = 9
#: An algorithm that needs more is not tried: it could exhaust the memory, and it is far from any cache.
MAX_WORKSPACE_B = 2e9


def measure(call: LayerCall) -> dict[str, AlgorithmCost]:
    """Measure time and workspace of torch's algorithm and of each manyhands algorithm that supports the layer call.

    An exact algorithm that does not reproduce torch's results is left out.
    """
    with torch.random.fork_rng(devices=[]):
        workspaces = {
            TORCH: max(measure_temporary_B(functools.partial(call.run, TORCH, backward=b)) for b in (False, True))
        }
        for name, workspace_B in call.workspaces().items():
            if workspace_B > MAX_WORKSPACE_B:
                continue
            if name in call.operator.approximate or call.matches_torch(name):
                workspaces[name] = workspace_B
            else:
                log.warning("%s is not used for %s: its results differ from torch's", name, call.operator)
        candidates = {name: functools.partial(call.run, name) for name in workspaces}
        seconds = timing.time_candidates(candidates, rounds=MAX_ROUNDS, optional=call.operator.approximate)
    return {name: AlgorithmCost(seconds[name], workspaces[name]) for name in workspaces}


def measure_temporary_B(work: Callable[[], object]) -> int:
    """Measure the peak memory that ``work`` holds from torch's allocator, beyond that of its results."""
    held_B = [0, *itertools.accumulate(record_allocations_B(work))]
    return max(held_B) - held_B[-1]
