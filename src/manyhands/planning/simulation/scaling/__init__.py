"""Analyzes how the time to reach a training result changes with the number of workers.

target   when a learning curve reaches a target
sweep    times over numbers of workers: which numbers to try, the knee, the fastest and the cheapest
result   the result of `api.scale`, and the steps that a larger batch needs
"""

from manyhands.planning.simulation.scaling.result import Scaling, ScalingCurve, ScalingPoint

__all__ = ["Scaling", "ScalingCurve", "ScalingPoint"]
