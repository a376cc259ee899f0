"""Keep the measured costs of a layer's call in the user's cache, so that the same choice is made next time.

There is one JSON file for each machine and call. It maps versions to their costs, the newest last:

    {"torch 2.13.0, manyhands 0.1.0 (avx2 1f3a9c2e)": {"torch": [seconds, workspace_B], "direct": […]}}
"""

from __future__ import annotations

import functools
import hashlib
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import torch

from manyhands._internal.cache import Cache
from manyhands._internal.host.processor import get_l2_cache_B, get_processor_name
from manyhands._internal.number_checks import is_int_at_least, is_positive
from manyhands.engine.operators.bindings import library
from manyhands.engine.operators.operator import TORCH
from manyhands.engine.operators.tuning.knapsack import AlgorithmCost
from manyhands.version import VERSION

#: The costs of a call's algorithms, by `format_versions`.
CostHistory = dict[str, dict[str, AlgorithmCost]]


@functools.cache
def format_versions() -> str:
    """Return the versions of torch and manyhands, and a hash of the native library."""
    native = library.load()
    build = "no native library"
    if native is not None:
        build = f"{library.get_instruction_set()} {hashlib.sha256(Path(native._name).read_bytes()).hexdigest()[:8]}"
    return f"torch {torch.__version__}, manyhands {VERSION} ({build})"


def load(key: str) -> CostHistory:
    """Return a layer call's cached algorithm costs on this machine, by software version, the newest last."""
    return _CACHE.load(_add_machine(key)) or {}


def store(key: str, costs: Mapping[str, AlgorithmCost]) -> None:
    """Cache a layer call's algorithm costs under the current versions of torch and manyhands."""
    others = {version: earlier for version, earlier in load(key).items() if version != format_versions()}
    _CACHE.store(_add_machine(key), {**others, format_versions(): dict(costs)})


def _add_machine(key: str) -> str:
    # Virtual machines give one name to several generations of a processor.
    machine = get_processor_name(), get_l2_cache_B(), torch.backends.cpu.get_cpu_capability()
    return repr((machine, key))


def _decode(table: Any) -> CostHistory:
    history = {
        version: {name: AlgorithmCost(*cost) for name, cost in costs.items()} for version, costs in table.items()
    }
    return {version: costs for version, costs in history.items() if _is_valid(costs)}


def _is_valid(costs: Mapping[str, AlgorithmCost]) -> bool:
    return TORCH in costs and all(is_positive(c.seconds) and is_int_at_least(c.workspace_B, 0) for c in costs.values())


_CACHE = Cache[CostHistory]("operators", encode=dict, decode=_decode)
