"""Preset clusters: common hardware as its vendors describe it, each value with its source.

Each is a TOML file in this folder, which you can copy and change, and here a function of that name without arguments. A
value that is not from a datasheet is marked as derived or assumed.
"""

import functools
from collections.abc import Callable
from pathlib import Path

from manyhands.planning.cluster.file import read
from manyhands.planning.cluster.hardware import Cluster


@functools.cache
def __getattr__(name: str) -> Callable[[], Cluster]:
    file = Path(__file__).parent / f"{name}.toml"
    if not file.is_file():
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    cluster = read(file)

    def get_preset() -> Cluster:
        return cluster

    get_preset.__name__ = name
    get_preset.__doc__ = cluster.about
    return get_preset
