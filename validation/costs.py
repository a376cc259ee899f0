"""Measure how long predictions, searches and simulations take: ``python -m validation.costs [--write]``.

Times are wall seconds of one process, so a busy machine overstates them. Except in the first row, steps and exchanges
are profiled before the timing starts. Larger simulations are in `validation.scale`. ``--write`` puts the results into
docs/results.md.
"""

from __future__ import annotations

import argparse
import logging
import resource
import statistics
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence

import manyhands as mh
from manyhands.planning.prediction.search.ranking import Ranking
from validation import page, scores

TASK = mh.Task(model="perceptron(hidden=50)", data="digits", batch_size=256)
#: What is searched: 1,000 plans and more.
WORKERS = (1, 2, 3, 4, 6, 8, 12, 16, 24, 32, 48, 64, 96, 128)
COMPRESSORS = ("none", "bfloat16", "top_k", "powersgd")
STRATEGIES = (
    "synchronous",
    "synchronous(update='replicated')",
    "local",
    "local(every=4)",
    "diloco",
    "elastic",
    "ssp(servers=1)",
    "gossip",
)
LATE = "lognormal(sigma=0.3)"
#: What is measured, and what it may take.
CLAIMS: Mapping[str, str] = {
    "a model's first prediction, with its measuring": "15 s",
    "predict one plan, the median of five": "0.5 s",
    "search, for 1,000 plans": "10 s",
    "simulate 1,000 steps of 1,024 workers, without computing values": "2 s",
    "the same for 100 steps of 10,000 workers": "2 s",
    "the same for 1,000 steps of 1,024 workers with random delays": "60 s",
    "64 virtual workers with values, an epoch of MNIST, beside one real process": "2 times",
}
#: What, seconds or times, the target.
Row = tuple[str, float, str]


def rows() -> Iterator[Row]:
    """Measure the rows in the order of `CLAIMS`."""
    for (what, target), value in zip(CLAIMS.items(), _measure_all(), strict=True):
        yield what, value, target


def _measure_all() -> Iterator[float]:
    plan = mh.Plan(workers=2, transport="shared", threads=1)
    yield _time_call(lambda: mh.predict(TASK, plan, fresh=True))
    yield statistics.median(_time_call(lambda: mh.predict(TASK, plan)) for _ in range(5))
    _search()
    result = _search()
    yield 1000 * result.took_s / result.looked_at
    yield _time_sized_run("synchronous", 1024, 1000)
    yield _time_sized_run("synchronous", 10_000, 100)
    yield _time_sized_run("synchronous", 1024, 1000, LATE)
    yield _measure_simulation_overhead()


def _time_call(do: Callable[[], object]) -> float:
    start = time.perf_counter()
    do()
    return time.perf_counter() - start


def _search() -> Ranking:
    return mh.search(
        TASK,
        "ethernet_10g",
        workers=WORKERS,
        meshes=("data",),
        micro_batches=(1, 2),
        compressors=COMPRESSORS,
        strategies=STRATEGIES,
        limit=2000,
    )


def _time_sized_run(strategy: str, workers: int, steps: int, late: str | None = None) -> float:
    task = mh.Task(model="perceptron(hidden=50)", data="digits", batch_size=8 * workers, steps=steps)
    plan = mh.Plan(strategy=strategy, workers=workers)
    return _time_call(
        lambda: mh.simulate(task, plan, "ethernet_10g", sizes=True, compute_s=0.01, update_s=0.0, stragglers=late)
    )


def _measure_simulation_overhead() -> float:
    """Time 64 virtual workers relative to one process that computes the same gradients in 64 times the steps."""
    many = mh.Task(model="perceptron(hidden=50)", data="mnist", batch_size=64 * 50, epochs=1)
    one = mh.Task(model="perceptron(hidden=50)", data="mnist", batch_size=50, epochs=1)
    plan, alone = mh.Plan(workers=64), mh.Plan(workers=1, transport="single", threads=1)
    ratios = []
    for _ in range(3):
        virtual_s = _time_call(lambda: mh.simulate(many, plan, "ethernet_10g", compute_s=0.01, evaluate="never"))
        real_s = _time_call(lambda: mh.train(one, alone, evaluate="never", progress=False))
        ratios.append(virtual_s / real_s)
    return statistics.median(ratios)


def report(result: Sequence[Row]) -> list[str]:
    """Format the report as Markdown."""
    targets = {what: target for what, _, target in result}
    lines = [
        [what, value, targets[what], "" if reached else "missed"]
        for what, (value, reached) in compute_results(result).items()
    ]
    peak_GB = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 1024 / 1e9
    return [*scores.table(("what", "measured", "at most", ""), lines), "", f"Largest resident set: {peak_GB:.1f} GB."]


def compute_results(result: Sequence[Row]) -> dict[str, tuple[str, bool]]:
    """Return, for each claim, the value with its unit and whether it reaches the target."""
    return {
        what: (f"{value:.2f} {target.split()[1]}", value <= float(target.split()[0])) for what, value, target in result
    }


def main(arguments: Sequence[str] | None = None) -> int:
    """Measure and print the report."""
    parser = argparse.ArgumentParser(prog="python -m validation.costs", description=__doc__)
    parser.add_argument("--write", action="store_true", help="put the main figures into docs/results.md")
    args = parser.parse_args(arguments)
    logging.getLogger("manyhands").setLevel(logging.ERROR)
    result = []
    for row in rows():
        print(f"{row[0]}: {row[1]:.2f}", file=sys.stderr, flush=True)
        result.append(row)
    lines = report(result)
    print("\n".join(lines))
    if args.write:
        page.write("costs", compute_results(result))
    return 0


if __name__ == "__main__":
    sys.exit(main())
