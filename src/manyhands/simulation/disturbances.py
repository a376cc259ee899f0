"""Catalogues of what may disturb a simulated run. Listing the names imports none of the classes."""

from manyhands.catalogue import Catalogue

stragglers = Catalogue(
    "stragglers",
    {
        "lognormal": "manyhands.simulation.stragglers:Lognormal",
        "exponential": "manyhands.simulation.stragglers:Exponential",
        "pareto": "manyhands.simulation.stragglers:Pareto",
        "slow": "manyhands.simulation.stragglers:Slow",
    },
)

failures = Catalogue("failures", {"failures": "manyhands.simulation.failures:Failures"})
