"""Keeps the measured costs of a layer's call in the user's cache, so that the same choice is made next time.

There is one JSON file for each machine and call. It maps versions to their costs, the newest last:

    {"torch 2.13.0, manyhands 0.1.0 (avx2 1f3a9c2e)": {"torch": [seconds, workspace_B], "direct": […]}}

A file that cannot be read or written only means that the call is measured again.
"""

from __future__ import annotations

import contextlib
import functools
import hashlib
import json
from collections.abc import Mapping
from pathlib import Path

import torch

from manyhands._internal import files
from manyhands._internal.host.processor import cache_B, processor
from manyhands._internal.number_checks import is_positive, is_whole
from manyhands.data.files.paths import cache
from manyhands.operators.bindings import library
from manyhands.operators.operator import TORCH
from manyhands.operators.tuning.knapsack import Cost
from manyhands.version import VERSION


@functools.cache
def versions() -> str:
    """The versions of torch and manyhands, and a hash of the native library."""
    native, build = library.load(), "no native library"
    if native is not None:
        build = f"{library.name()} {hashlib.sha256(Path(native._name).read_bytes()).hexdigest()[:8]}"
    return f"torch {torch.__version__}, manyhands {VERSION} ({build})"


def load(key: str) -> dict[str, dict[str, Cost]]:
    """The costs of a call under all versions that have measured it here, the newest last."""
    try:
        table = files.parse_json(files.read(_file(key)))
        history = {version: {name: Cost(*cost) for name, cost in costs.items()} for version, costs in table.items()}
    except (OSError, ValueError, TypeError, AttributeError):
        return {}
    return {version: costs for version, costs in history.items() if _is_sound(costs)}


def store(key: str, costs: Mapping[str, Cost]) -> None:
    """Keep the costs of a call under today's versions."""
    others = {version: earlier for version, earlier in load(key).items() if version != versions()}
    with contextlib.suppress(OSError):
        _file(key).parent.mkdir(parents=True, exist_ok=True)
        with files.replacing(_file(key)) as file:
            json.dump({**others, versions(): costs}, file)


def _is_sound(costs: Mapping[str, Cost]) -> bool:
    return TORCH in costs and all(is_positive(c.seconds) and is_whole(c.workspace_B, 0) for c in costs.values())


def _file(key: str) -> Path:
    # Virtual machines give one name to several generations of a processor.
    machine = processor(), cache_B(), torch.backends.cpu.get_cpu_capability()
    return cache("operators") / f"{hashlib.sha256(repr((machine, key)).encode()).hexdigest()[:32]}.json"
