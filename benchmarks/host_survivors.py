"""Seeded faults in a script without checkpoints, on hosts with an sshd each: do the other workers just go on?

A fault kills a worker or a host, cuts a host off (altogether, or from one other host), or lets the laptop sleep. The
first host is spared. Every other run has loader processes, and all exchange a file at a barrier after each epoch. A run
has to end with status 0, without a restart, with equal weights on all survivors and with no process left. A step counts
as affected unless the workers that finished it had exactly a whole batch.

Hosts are network namespaces of this machine, so this needs root. The seed fixes the faults but not their exact moments.

    python benchmarks/host_survivors.py [--quick] [--json FILE] [--faults N] [--seed S] [--parallel N]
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
from tests.hosts.surviving_run import KINDS, SurvivingRun

FAULTS_PER_RUN = 5


def run_with_faults(number: int, kinds: list[str], folder: Path, seed: int) -> dict[str, Any]:
    """Inject faults into one run that has just enough hosts, check it, and return its row."""
    generator = random.Random(f"{seed} {number}")
    row: dict[str, Any] = {"row": f"run {number}", "faults": [], "problem": None}
    hosts = 1 + sum(kind != "let the laptop sleep" for kind in kinds)
    with Network(folder / str(number), hosts=max(hosts, 3), disk_B=16 * 2**20) as network:
        run = SurvivingRun(network, loader_processes=number % 2)
        try:
            for kind in kinds:
                run.wait_for_steps(generator.randint(3, 12))
                training = run.list_training()
                host = generator.choice(training[1:] or training)
                other = generator.choice([other for other in training if other is not host] or training)
                row["faults"].append(seen := run.inject(kind, host, other))
                times = f", next step {seen['after_detection_s']:.1f} s after detection" if len(seen) > 2 else ""
                print(f"  run {number:<3}{kind:<22}{seen['affected']} affected{times}", flush=True)
            run.finish()
        except AssertionError as e:
            row["problem"] = str(e)
            print(f"  run {number:<3}FAILED after {len(row['faults'])} of {kinds}: {e}", flush=True)
        row["output"] = run.output
    return row


def main() -> int:
    """Run the campaign; return 1 if a run has failed its checks."""
    args = arguments(
        __doc__,
        faults="how many faults in all (default: 50; with --quick: 2)",
        seed="of the faults (default: 0)",
        parallel="how many networks run side by side (default: 3)",
    )
    seed = int(args.seed or 0)
    kinds = random.Random(seed).choices(KINDS, k=int(args.faults or (2 if args.quick else 50)))
    groups = [kinds[start : start + FAULTS_PER_RUN] for start in range(0, len(kinds), FAULTS_PER_RUN)]
    with tempfile.TemporaryDirectory() as name, ThreadPoolExecutor(int(args.parallel or 3)) as pool:
        try:
            with Network(Path(name, "trial"), hosts=1):
                report = Report("host_survivors")
        except NetworkUnavailable as e:
            print(f"host_survivors is skipped: {e}")
            return 0
        report.heading(f"{len(kinds)} faults in {len(groups)} runs")
        report.rows += pool.map(partial(run_with_faults, folder=Path(name), seed=seed), range(len(groups)), groups)
    seen = [fault for row in report.rows for fault in row["faults"]]
    failed = sum(row["problem"] is not None for row in report.rows)
    times = [fault["after_detection_s"] for fault in seen if "after_detection_s" in fault] or [0.0]
    targets = [
        Target("faults survived", Spread.of([len(seen)]), "≥", len(kinds)),
        Target("runs with a restart, hang or orphan", Spread.of([failed]), "≤", 0),
        Target("most steps affected by a fault", Spread.of([max((x["affected"] for x in seen), default=0)]), "≤", 1),
        Target("from detection to the next step", Spread.of(times), "≤", 5, "s"),
        Target("the slowest", Spread.of([max(times)]), "≤", 5, "s"),
    ]
    report.ask("all runs", targets)
    report.finish(args.json)
    return int(failed > 0)


if __name__ == "__main__":
    sys.exit(main())
