"""Predicts how long a plan's step takes and how much memory it needs, before it is run.

step_cost       the cost of a step, from a profile (`prediction.profiles`) and a cluster
step            a prediction from that cost or from short real runs, with its error bar and memory
"""

from manyhands.planning.prediction.profiles.profile import SOURCES, Source
from manyhands.planning.prediction.step_time.step import (
    ERRORS_BY_SOURCE,
    Prediction,
    predict_plan_memory,
    predict_step,
    with_memory,
)
from manyhands.planning.prediction.step_time.step_cost import list_requested_operations

__all__ = [
    "ERRORS_BY_SOURCE",
    "SOURCES",
    "Prediction",
    "Source",
    "list_requested_operations",
    "predict_plan_memory",
    "predict_step",
    "with_memory",
]
