"""Seeded faults in a script with early stopping, a plateau schedule and gathered predictions: is any number wrong?

Every other fault comes during a validation, and any host may be hit. Each sum and gather that a worker receives has to
cover all rows, and to equal what that worker computes from the whole data. Every other run uses sums, and has to end
with the epoch, best loss and learning rate of an undisturbed process. No process may be left.

Hosts are network namespaces of this machine with an sshd each, so this needs root.

    python benchmarks/host_validation.py [--quick] [--json FILE] [--faults N] [--seed S] [--parallel N]
"""

from __future__ import annotations

import random
import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any

from _measure import Report, Spread, Target, arguments

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from tests.hosts.network import Network, NetworkUnavailable
from tests.hosts.validating_run import EPOCHS, KINDS, PlacedFault, ValidatingRun, end_undisturbed
from tests.hosts.validating_task import BATCHES

FAULTS_PER_RUN = 3


def draw_faults(count: int, seed: int) -> list[list[PlacedFault]]:
    """Return the faults of each run, in different epochs."""
    generator, runs = random.Random(seed), []
    for first in range(0, count, FAULTS_PER_RUN):
        epochs = sorted(generator.sample(range(EPOCHS), min(FAULTS_PER_RUN, count - first)))
        faults = []
        for number, epoch in enumerate(epochs, first):
            kind, phase = generator.choice(KINDS), ("validation", "training")[number % 2]
            faults.append(PlacedFault(kind, epoch, phase, generator.randrange(BATCHES), generator.randrange(12)))
        runs.append(faults)
    return runs


def run_with_faults(number: int, faults: list[PlacedFault], folder: Path, ending: list[float]) -> dict[str, Any]:
    """Inject faults into one run that has just enough hosts, check it, and return its row."""
    method = ("sum", "gather")[number % 2]
    row: dict[str, Any] = {"row": f"run {number}", "method": method, "faults": faults, "checked": 0, "problem": None}
    with Network(folder / str(number), hosts=len(faults) + 1, disk_B=16 * 2**20) as network:
        run = ValidatingRun(network, method, faults)
        try:
            for fault in faults:
                run.inject(fault)
            row["checked"] = run.finish(ending)
        except AssertionError as e:
            row["problem"] = str(e)
        row["output"] = run.output
    places = ", ".join(f"{fault.kind} in {fault.phase}" for fault in faults)
    print(f"  run {number:<3}{method:<7}{places}: {row['problem'] or 'right'}", flush=True)
    return row


def main() -> int:
    """Run the campaign; return 1 if a run has failed its checks."""
    args = arguments(
        __doc__,
        faults="how many faults in all (default: 50; with --quick: 2)",
        seed="of the faults (default: 0)",
        parallel="how many networks run side by side (default: 3)",
    )
    runs = draw_faults(int(args.faults or (2 if args.quick else 50)), int(args.seed or 0))
    with tempfile.TemporaryDirectory() as name, ThreadPoolExecutor(int(args.parallel or 3)) as pool:
        try:
            with Network(Path(name, "trial"), hosts=1):
                report = Report("host_validation")
        except NetworkUnavailable as e:
            print(f"host_validation is skipped: {e}")
            return 0
        report.heading(f"{sum(map(len, runs))} faults in {len(runs)} runs")
        run = partial(run_with_faults, folder=Path(name), ending=end_undisturbed(Path(name, "undisturbed")))
        report.rows += pool.map(run, range(len(runs)), runs)
    failed = sum(row["problem"] is not None for row in report.rows)
    print(f"  {sum(row['checked'] for row in report.rows)} sums and gathers were checked")
    report.ask("all runs", [Target("runs with a wrong number, hang or orphan", Spread.of([failed]), "≤", 0)])
    report.finish(args.json)
    return int(failed > 0)


if __name__ == "__main__":
    sys.exit(main())
