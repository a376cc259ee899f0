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
from manyhands._internal.host.processor import cache_B, processor
from manyhands._internal.number_checks import is_positive, is_whole
from manyhands.operators.bindings import library
from manyhands.operators.operator import TORCH
from manyhands.operators.tuning.knapsack import Cost
from manyhands.version import VERSION

#: The costs of a call's algorithms, by `versions`.
History = dict[str, dict[str, Cost]]


@functools.cache
def versions() -> str:
    """Return the versions of torch and manyhands, and a hash of the native library."""
    native = library.load()
    build = "no native library"
    if native is not None:
        build = f"{library.name()} {hashlib.sha256(Path(native._name).read_bytes()).hexdigest()[:8]}"
    return f"torch {torch.__version__}, manyhands {VERSION} ({build})"


def load(key: str) -> History:
    """Return the costs of a call under all versions that have measured it here, the newest last."""
    return _CACHE.load(_add_machine(key)) or {}


def store(key: str, costs: Mapping[str, Cost]) -> None:
    """Store the costs of a call under the current versions."""
    others = {version: earlier for version, earlier in load(key).items() if version != versions()}
    _CACHE.store(_add_machine(key), {**others, versions(): dict(costs)})


def _add_machine(key: str) -> str:
    # Virtual machines give one name to several generations of a processor.
    machine = processor(), cache_B(), torch.backends.cpu.get_cpu_capability()
    return repr((machine, key))


def _decode(table: Any) -> History:
    history = {version: {name: Cost(*cost) for name, cost in costs.items()} for version, costs in table.items()}
    return {version: costs for version, costs in history.items() if _is_valid(costs)}


def _is_valid(costs: Mapping[str, Cost]) -> bool:
    return TORCH in costs and all(is_positive(c.seconds) and is_whole(c.workspace_B, 0) for c in costs.values())


_CACHE = Cache[History]("operators", encode=dict, decode=_decode)
