"""Whole trainings of a GPT on two workers under each partition: the eager engine against the native one.

The model is the default gpt (4 blocks of width 128), on batches of 32 windows of the markov data, with AdamW. The clock
runs around `mh.train`, so it includes planning, starting the workers, recording, and the evaluation at the end. The
engines run in alternating slices (see `harness.stopwatch`). Times are medians.

    python -m benchmarks.workers.partitions [--quick] [--json FILE] [--rounds N] [--only pipeline|tensor|shard]
        [--steps N]
"""

from __future__ import annotations

import json
import statistics
import sys
from typing import Any, NamedTuple

import manyhands as mh
from benchmarks.harness.reporting import Report, arguments, parse_names, print_table
from benchmarks.harness.stopwatch import Command, alternate, read_clock, wait_for_rivals

PLANS: dict[str, dict[str, Any]] = {
    "pipeline": {"mesh": "pipeline=2", "pipeline": "one_f_one_b(cut='block3')"},
    "tensor": {"mesh": "tensor=2"},
    "shard": {"mesh": "data=2", "shard": 3},
}
ENGINES = ("eager", "native")


class Run(NamedTuple):
    """The time of a training, and its result."""

    whole_s: float
    test_loss: float


def train(name: str, engine: str, steps: int) -> Run:
    """Time one training in this process."""
    task = mh.Task("gpt", "markov", steps=steps, batch_size=32, optimizer="adamw(lr=0.001)")
    plan = mh.Plan(threads=1, engine=engine, **PLANS[name])
    wait_for_rivals()
    began_s = read_clock()
    result = mh.train(task, plan, progress=False, evaluate="end")
    return Run(read_clock() - began_s, result.history[-1]["test_loss"])


def train_in_turns(name: str, steps: int) -> dict[str, Run]:
    """Time one training with each engine."""
    words = [sys.executable, "-m", "benchmarks.workers.partitions", "--run", name]
    timings = alternate({engine: Command([*words, engine, str(steps)]) for engine in ENGINES})
    if failed := [timing.output for timing in timings.values() if timing.status]:
        sys.exit(failed[0])
    return {engine: Run(*json.loads(timing.output.splitlines()[-1])) for engine, timing in timings.items()}


def main() -> None:
    """Run the benchmark."""
    options = arguments(__doc__, only="pipeline, tensor or shard", steps="of each training")
    steps = int(options.steps or (2 if options.quick else 150))
    rounds = options.rounds or (1 if options.quick else 2)
    names = parse_names(PLANS, options.only) if options.only else list(PLANS)
    runs: dict[str, dict[str, list[Run]]] = {name: {engine: [] for engine in ENGINES} for name in names}
    report = Report("partitions")
    lines = [["partition", "eager", "native", "eager / native", "test losses"]]
    for name, own in runs.items():
        for _ in range(rounds):
            for engine, run in train_in_turns(name, steps).items():
                own[engine].append(run)
        eager, native = (Run(*map(statistics.median, zip(*own[engine], strict=True))) for engine in ENGINES)
        report.record(name, {"eager": eager.whole_s, "native": native.whole_s})
        times = f"{eager.whole_s:.1f} s", f"{native.whole_s:.1f} s"
        ratio = f"{eager.whole_s / native.whole_s:.2f}"
        lines.append([name, *times, ratio, f"{eager.test_loss:.5f}, {native.test_loss:.5f}"])
    print_table(lines)
    report.finish(options.json)


if __name__ == "__main__":
    if sys.argv[1:2] == ["--run"]:
        print(json.dumps(train(sys.argv[2], sys.argv[3], int(sys.argv[4]))))
    else:
        main()
