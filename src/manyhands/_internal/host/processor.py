"""Query the name and cache size of this machine's processor."""

from __future__ import annotations

import functools
from pathlib import Path

from manyhands._internal.host import system

#: Assumed where the system does not report it: the second-level cache of most server cores since 2017.
DEFAULT_L2_CACHE_B = 2**20


@functools.cache
def get_processor_name() -> str:
    """Return the processor's name."""
    return system.read_processor_name()


@functools.cache
def get_l2_cache_B() -> int:
    """Return the size of a core's second-level cache."""
    try:
        return 1024 * int(Path("/sys/devices/system/cpu/cpu0/cache/index2/size").read_text().strip().removesuffix("K"))
    except (OSError, ValueError):
        return DEFAULT_L2_CACHE_B
