"""Predicts how long a plan's step takes and how much memory it needs, before it is run.

step_cost       the cost of a step, from a profile (`prediction.profiles`) and a cluster
step            a prediction: that cost, its error bar, and memory
extrapolation   a prediction from short real runs, which needs no profile
"""

from manyhands.prediction.profiles.profile import SOURCES, Source
from manyhands.prediction.step_time.step import ERRORS, Prediction, memory_of, predicted, with_memory
from manyhands.prediction.step_time.step_cost import requested_operations

__all__ = ["ERRORS", "SOURCES", "Prediction", "Source", "memory_of", "predicted", "requested_operations", "with_memory"]
