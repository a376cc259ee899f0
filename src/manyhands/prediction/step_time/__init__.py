"""Predicts how long a plan's step takes and how much memory it needs, before it is run."""

from manyhands.prediction.step_time.compute_time import (
    SOURCES,
    Computed,
    Source,
    as_measured,
    computing,
    correct_for_now,
)
from manyhands.prediction.step_time.step import ERRORS, Prediction, memory_of, predicted, with_memory
from manyhands.prediction.step_time.virtual_run import requested_operations

__all__ = [
    "ERRORS",
    "SOURCES",
    "Computed",
    "Prediction",
    "Source",
    "as_measured",
    "computing",
    "correct_for_now",
    "memory_of",
    "predicted",
    "requested_operations",
    "with_memory",
]
