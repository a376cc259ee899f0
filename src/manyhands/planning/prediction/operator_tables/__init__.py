"""Predicts the time of a training step without running it here, from tables of measured torch operator times.

`measure_operator_table` fills a table from real steps of various networks (`networks`); `estimate_step` looks up the
time of any traced step. For each operator, it uses the first of these that is available:

    hit             the same operator was measured on the same shapes
    interpolation   the operator was measured on other shapes: its roofline, corrected by its nearest neighbors
    fallback        the operator was not measured: a roofline of all that were, or else the device's data sheet

The host's overhead of running operators is added (`step_estimate`), and the sum is multiplied by how much slower this
machine is now than when the table was filled (`host_slowdown`). Tables are not converted between numbers of threads or
co-runners: an operator takes a different time beside three busy cores.
"""

from manyhands.planning.prediction.operator_tables.collection import measure_operator_table
from manyhands.planning.prediction.operator_tables.host_slowdown import measure_slowdown
from manyhands.planning.prediction.operator_tables.step_estimate import OperatorEstimate, estimate_step

__all__ = ["OperatorEstimate", "estimate_step", "measure_operator_table", "measure_slowdown"]
