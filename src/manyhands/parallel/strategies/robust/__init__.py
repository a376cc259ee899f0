"""Robust aggregation: rules that combine the workers' vectors into one even if some of them hold arbitrary values.

A mean follows whoever sends the largest number. The rules here tolerate up to f *arbitrary* (Byzantine) vectors among
n, whether they come from broken memory, bad data or malice; each rule says how many, and how many vectors it needs for
that. `aggregations` lists them. A rule is an option of a strategy: ``synchronous(aggregate=krum(f=1))``, whose payload
is given in the rule's file, or ``backup_workers(aggregate=krum(f=1))``, whose server has all vectors anyway, with a
payload of 2n.
"""

from manyhands._internal.registry import Registry

aggregations = Registry(
    "aggregation",
    {
        "mean": "manyhands.parallel.strategies.robust.mean:Mean",
        "median": "manyhands.parallel.strategies.robust.median:Median",
        "trimmed_mean": "manyhands.parallel.strategies.robust.trimmed_mean:TrimmedMean",
        "krum": "manyhands.parallel.strategies.robust.krum:Krum",
        "multi_krum": "manyhands.parallel.strategies.robust.krum:MultiKrum",
    },
)
