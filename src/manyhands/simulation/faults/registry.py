"""Registries of straggler and failure models. Listing the names imports none of the classes."""

from manyhands._internal.registry import Registry

stragglers = Registry(
    "stragglers",
    {
        "lognormal": "manyhands.simulation.faults.stragglers:Lognormal",
        "exponential": "manyhands.simulation.faults.stragglers:Exponential",
        "pareto": "manyhands.simulation.faults.stragglers:Pareto",
        "slow": "manyhands.simulation.faults.stragglers:Slow",
    },
)

failures = Registry("failures", {"failures": "manyhands.simulation.faults.failures:Failures"})
