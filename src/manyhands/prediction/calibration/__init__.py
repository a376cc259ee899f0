"""Measures this machine: `manyhands calibrate` writes a cluster file with tables, which predictions read.

knots         chooses the sizes at which a curve is measured
stamps        computes the time of an operation from the clock stamps of all ranks
patterns      runs one round of an operation as a training step does
collectives   measures the curves of a transport, inside its workers
probe         measures the host's state: how long a cache line takes between two cores
repeating     repeats disturbed measurements, and widens their spread if that does not help
host          memory, arithmetic, dispatch, jitter, and the figures of a cluster file
calibrating   runs all of it within the time limit

`calibration_cache` stores the file and checks whether it is still valid.
"""

import importlib
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from manyhands.prediction.calibration.cache import Cached as Cached
    from manyhands.prediction.calibration.cache import cached as cached
    from manyhands.prediction.calibration.cache import look as look
    from manyhands.prediction.calibration.cache import stale as stale
    from manyhands.prediction.calibration.procedure import Calibration as Calibration
    from manyhands.prediction.calibration.procedure import calibrate as calibrate

__all__ = ["Cached", "Calibration", "cached", "calibrate", "look", "stale"]


def __getattr__(name: str) -> Any:  # so that workers import only their job
    if name not in __all__:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    where = "procedure" if name.lower().startswith("calibrat") else "cache"
    return getattr(importlib.import_module(f"{__name__}.{where}"), name)
