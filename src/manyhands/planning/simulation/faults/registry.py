"""Registries of straggler and failure models. Listing the names imports none of the classes."""

from manyhands._internal.registry import Registry

stragglers = Registry(
    "stragglers",
    {
        "lognormal": "manyhands.planning.simulation.faults.stragglers:Lognormal",
        "exponential": "manyhands.planning.simulation.faults.stragglers:Exponential",
        "pareto": "manyhands.planning.simulation.faults.stragglers:Pareto",
        "slow": "manyhands.planning.simulation.faults.stragglers:Slow",
    },
)

failures = Registry("failures", {"failures": "manyhands.planning.simulation.faults.failures:Failures"})
