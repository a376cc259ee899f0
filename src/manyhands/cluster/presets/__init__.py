"""Ready clusters: common hardware as its makers describe it, each figure with its source.

Each is a TOML file in this folder, which you can copy and change, and here a function of that name without arguments. A
figure that is not from a datasheet is marked as derived or assumed.
"""

from __future__ import annotations

import functools
from collections.abc import Callable
from pathlib import Path

from manyhands.cluster.file import read
from manyhands.cluster.hardware import Cluster


@functools.cache
def __getattr__(name: str) -> Callable[[], Cluster]:
    file = Path(__file__).parent / f"{name}.toml"
    if not file.is_file():
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    cluster = read(file)

    def ready() -> Cluster:
        return cluster

    ready.__name__, ready.__doc__ = name, cluster.about
    return ready
