"""Large simulations, their time and their errors: ``python -m validation.scale [PART …] [--write]``.

    speed       processor seconds for 100,000 workers at four sites, late by chance and failing, under each strategy
    error       the approximations against the exact simulation, at sizes that it can do
    published   steps on several GPUs from the published step on one, as `manyhands scale` computes them

Nothing is fitted to the published rows. They are simulated as `synchronous`, which does not overlap exchanges with
computing, although most of those programs had parameter servers and did. They end at 256 GPUs on one site.
``--write`` puts the figures into docs/results.md.
"""

from __future__ import annotations

import argparse
import dataclasses
import functools
import logging
import os
import statistics
import sys
import time
from collections.abc import Sequence
from pathlib import Path

import torch

import manyhands as mh
from manyhands.parallel.strategies import strategies
from manyhands.planning.cluster import Cluster, Quantity, load
from manyhands.planning.simulation.costs.compute import ComputeCost
from manyhands.planning.simulation.faults.stragglers import Delays, parse_stragglers
from manyhands.planning.simulation.replica import FlatBufferSpec
from manyhands.planning.simulation.sized import large
from manyhands.planning.simulation.sized import run as sizes
from manyhands.training.plan import parse_strategy
from validation import networks, page, tables

Figures = dict[str, tuple[str, bool]]

CLAIMS = (
    "time to simulate 10,000 steps of 100,000 workers at four sites, with delays and failures (slowest strategy)",
    "time to simulate 1,000 steps of 1,024 workers under `ssp(staleness=3, servers=1)`, with random delays",
    "error of the approximations that these two use, against exact simulations",
    "`scale` against published steps on 2–256 GPUs",
)
MAX_SIMULATION_S, MAX_ERROR, MAX_PUBLISHED_ERROR = 60.0, 0.05, 0.15
#: sandblaster reads values, and hogwild needs one node.
SIZE_ONLY_STRATEGIES = [name for name in strategies if name not in ("sandblaster", "hogwild")]
LATE, RARELY, ALWAYS = "lognormal(sigma=0.3)", "pareto(alpha=2.5)", "slow(workers=1, factor=3)"
#: Strategy, workers, steps, seconds of computing, stragglers, sites. Servers are idle, about saturated, and overloaded.
CASES = (
    ("ssp(servers=1)", 1024, 30, 1.0, LATE, 1),
    ("ssp(servers=1)", 512, 30, 0.1, LATE, 1),
    ("ssp(servers=1)", 512, 30, 0.01, LATE, 1),
    ("ssp(staleness=1, servers=4)", 256, 30, 1.0, RARELY, 4),
    ("ssp(servers=96)", 96, 8, 0.01, LATE, 1),
    ("ssp(servers=96)", 96, 8, 0.5, LATE, 3),
    ("asynchronous(servers=32)", 128, 6, 0.002, LATE, 1),
    ("asynchronous_gossip(graph='ring')", 256, 30, 0.01, LATE, 4),
    ("asynchronous(servers=1)", 512, 30, 0.1, RARELY, 1),
    ("asynchronous(servers=4)", 256, 20, 0.1, LATE, 4),
    ("downpour(fetch=4, push=2, servers=2)", 256, 32, 0.01, ALWAYS, 1),
    ("backup_workers", 256, 20, 1.0, LATE, 1),
    ("backup_workers(backups=16)", 256, 20, 0.05, LATE, 1),
    ("elastic(mode='round_robin')", 512, 32, 0.02, LATE, 4),
    ("asynchronous_gossip", 256, 30, 0.01, LATE, 1),
    ("asynchronous_gossip", 256, 30, 0.1, LATE, 4),
    ("gossip(graph='random_regular')", 128, 30, 0.01, LATE, 4),
    ("gossip(graph='complete')", 48, 10, 0.01, LATE, 1),
    ("synchronous", 1024, 5000, 0.01, RARELY, 4),
    ("parallel_sgd", 1024, 5000, 0.01, LATE, 1),
)


def build_run(
    strategy: str, workers: int, steps: int, compute_s: float, late: str = "", numel: int = 100_000
) -> sizes.SizedRun:
    """Build a size-only run on a model of ``numel`` parameters."""
    buffer_spec = FlatBufferSpec("model", 0, numel, torch.float32, ((0, numel),), ((numel,),))
    run = sizes.build_probe_run(
        parse_strategy(strategy), workers, buffer_spec, steps, ComputeCost(compute_s, 0.0, 1, numel)
    )
    delays = Delays([parse_stragglers(late)] if late else [], workers, 0)
    return dataclasses.replace(run, delays=delays, shares_memory=False)


def build_cluster(workers: int, sites: int) -> Cluster:
    """Build a cluster on 100 Gigabit Ethernet in which ``workers`` fill ``sites`` sites."""
    nodes = load("ethernet_100g")
    per_site = Quantity(-(-nodes.count_nodes(workers) // sites), "count", "assumed")
    links = {**nodes.links, "sites": load("h100_sites").get_link("sites")}
    return dataclasses.replace(nodes, links=links, nodes_per_site=per_site)


def compute_error(strategy: str, workers: int, steps: int, compute_s: float, late: str, sites: int) -> float:
    """Compute the relative error of the approximated run's duration."""
    run, cluster = build_run(strategy, workers, steps, compute_s, late), build_cluster(workers, sites)
    exact = sizes.run(run, lambda: large.build_exchange_costs(run.strategy, cluster, workers))
    return max(large.run(run, cluster).clocks.last) / max(exact.clocks.last) - 1


def error() -> Figures:
    """Measure the approximation error over all `CASES`."""
    errors = []
    for case in CASES:
        errors.append(compute_error(*case))
        print(f"{100 * errors[-1]:+6.1f} %  {case}", flush=True)
    mean, worst = statistics.mean(map(abs, errors)), max(map(abs, errors))
    return {CLAIMS[2]: (f"{100 * mean:.1f} %, worst {100 * worst:.0f} %", mean <= MAX_ERROR)}


def _processor_s(strategy: str, workers: int, steps: int, cluster: str, compute_s: float) -> float:
    task = mh.Task(model="perceptron(hidden=50)", data="digits", batch_size=8 * workers, steps=steps)
    plan, start = mh.Plan(strategy=strategy, workers=workers), time.process_time()
    result = mh.simulate(task, plan, cluster, sizes=True, compute_s=compute_s, stragglers=LATE, failures="failures")
    took_s = time.process_time() - start
    print(f"{took_s:6.1f} s  {strategy}, {workers:,} × {steps:,}, {result.how}", flush=True)
    return took_s


def speed() -> Figures:
    """Time the simulation of every strategy that runs without values."""
    slowest_s = max(_processor_s(name, 100_000, 10_000, "h100_sites", 0.5) for name in SIZE_ONLY_STRATEGIES)
    stale_s = _processor_s("ssp(staleness=3, servers=1)", 1024, 1000, "ethernet_10g", 0.01)
    return {
        claim: (f"{s:.1f} s", s <= MAX_SIMULATION_S) for claim, s in zip(CLAIMS, (slowest_s, stale_s), strict=False)
    }


@functools.cache
def _parameters(program: str, model: str) -> int:
    return sum(p.numel() for p in networks.build(program, model).parameters())


def published(folder: Path) -> Figures:
    """Compare with every multi-device row whose series has a single-device row."""
    rows = tables.images(folder)
    alone_s = {row.series: row.step_s for row in rows if row.devices == 1}
    errors: dict[int, list[tuple[float, float]]] = {}
    for row in rows:
        if row.devices > 1 and row.series in alone_s:
            run = build_run(
                "synchronous", row.devices, 1, alone_s[row.series], numel=_parameters(row.program, row.model)
            )
            step_s = max(large.run(run, load(tables.CLUSTERS[row.platform])).clocks.last)
            errors.setdefault(row.devices, []).append((step_s / row.step_s - 1, alone_s[row.series] / row.step_s - 1))

    def means(pairs: Sequence[tuple[float, float]]) -> tuple[str, bool]:
        ours, perfect = (statistics.mean(map(abs, column)) for column in zip(*pairs, strict=True))
        return f"{100 * ours:.1f} % (perfect scaling: {100 * perfect:.1f} %)", ours <= MAX_PUBLISHED_ERROR

    for devices, pairs in sorted(errors.items()):
        print(f"{devices:4} GPUs, {len(pairs):3} rows: {means(pairs)[0]}")
    return {CLAIMS[3]: means([pair for pairs in errors.values() for pair in pairs])}


def main(arguments: Sequence[str] | None = None) -> int:
    """Measure and print the results."""
    parser = argparse.ArgumentParser(prog="python -m validation.scale", description=__doc__)
    parser.add_argument("parts", nargs="*", metavar="PART", help="speed, error or published (default: all)")
    parser.add_argument("--folder", type=Path, default=os.environ.get("MANYHANDS_MEASURED", "."), help="of the tables")
    parser.add_argument("--write", action="store_true", help="put the figures into docs/results.md")
    args = parser.parse_args(arguments)
    parts = {"speed": speed, "error": error, "published": lambda: published(args.folder)}
    chosen = args.parts or list(parts)
    if not set(chosen) <= set(parts):
        parser.error(f"the parts are {', '.join(parts)}")
    if "published" in chosen and not (args.folder / tables.TENSORFLOW).is_file():
        parser.error(f"no tables in {args.folder}: give --folder, or set MANYHANDS_MEASURED")
    logging.getLogger("manyhands").setLevel(logging.ERROR)
    results = {claim: value for name in chosen for claim, value in parts[name]().items()}
    for claim, (value, reached) in results.items():
        print(f"{claim}: {value}{'' if reached else ', missed'}")
    if args.write:
        page.write("scale", results)
    return 0


if __name__ == "__main__":
    sys.exit(main())
