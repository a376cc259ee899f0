"""Measures this machine: `manyhands calibrate` writes a cluster file with timing tables, which predictions read.

Start at ``procedure.py``, which runs all measurements within the time limit. ``cache.py`` stores the file and checks
whether it is still valid.
"""

import importlib
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from manyhands.planning.prediction.calibration.cache import CachedCalibration as CachedCalibration
    from manyhands.planning.prediction.calibration.cache import find_stale_reason as find_stale_reason
    from manyhands.planning.prediction.calibration.cache import load_cached_cluster as load_cached_cluster
    from manyhands.planning.prediction.calibration.cache import look_up_calibration as look_up_calibration
    from manyhands.planning.prediction.calibration.procedure import Calibration as Calibration
    from manyhands.planning.prediction.calibration.procedure import calibrate as calibrate

__all__ = [
    "CachedCalibration",
    "Calibration",
    "calibrate",
    "find_stale_reason",
    "load_cached_cluster",
    "look_up_calibration",
]


def __getattr__(name: str) -> Any:  # so that workers import only their job
    if name not in __all__:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    where = "procedure" if name.lower().startswith("calibrat") else "cache"
    return getattr(importlib.import_module(f"{__name__}.{where}"), name)
