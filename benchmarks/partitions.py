"""Whole trainings of a GPT on two workers under each partition: the eager engine against the native one.

The model is the default gpt (4 blocks of width 128), on batches of 32 windows of the markov data, with AdamW. The clock
runs around `mh.train`, so it includes planning, starting the workers, recording, and the evaluation at the end. The
engines alternate, after a short run that warms the caches. Times are medians.

    python benchmarks/partitions.py [--quick] [--json FILE] [--rounds N] [--only pipeline|tensor|shard] [--steps N]
"""

from __future__ import annotations

import json
import statistics
import time
from typing import Any, NamedTuple

import _measure as measure

import manyhands as mh

PLANS: dict[str, dict[str, Any]] = {
    "pipeline": {"mesh": "pipeline=2", "pipeline": "one_f_one_b(cut='block3')"},
    "tensor": {"mesh": "tensor=2"},
    "shard": {"mesh": "data=2", "shard": 3},
}
ENGINES = ("eager", "native")


class Run(NamedTuple):
    """The time of a training, that of its steps alone, and its result."""

    whole_s: float
    steps_s: float
    test_loss: float


def train(name: str, engine: str, steps: int) -> Run:
    """Time one training."""
    task = mh.Task("gpt", "markov", steps=steps, batch_size=32, optimizer="adamw(lr=0.001)")
    began = time.perf_counter()
    result = mh.train(task, mh.Plan(threads=1, engine=engine, **PLANS[name]), progress=False, evaluate="end")
    return Run(time.perf_counter() - began, result.history[-1]["train_s"], result.history[-1]["test_loss"])


def main() -> None:
    """Run the benchmark."""
    options = measure.arguments(__doc__, only="pipeline, tensor or shard", steps="of each training")
    steps = int(options.steps or (2 if options.quick else 100))
    rounds = options.rounds or (1 if options.quick else 2)
    names = measure.parse_names(PLANS, options.only) if options.only else list(PLANS)
    train(names[0], "native", 1)
    runs: dict[str, dict[str, list[Run]]] = {name: {engine: [] for engine in ENGINES} for name in names}
    lines = [["partition", "eager", "native", "eager / native", "steps alone", "test losses"]]
    for name, own in runs.items():
        for k in range(rounds):
            for engine in reversed(ENGINES) if k % 2 else ENGINES:
                own[engine].append(train(name, engine, steps))
        eager, native = (Run(*map(statistics.median, zip(*own[engine], strict=True))) for engine in ENGINES)
        times = f"{eager.whole_s:.1f} s", f"{native.whole_s:.1f} s"
        ratios = f"{eager.whole_s / native.whole_s:.2f}", f"{eager.steps_s / native.steps_s:.2f}"
        lines.append([name, *times, *ratios, f"{eager.test_loss:.5f}, {native.test_loss:.5f}"])
    measure.print_table(lines)
    if options.json is not None:
        path = options.json / "partitions.json" if options.json.is_dir() else options.json
        path.write_text(json.dumps({"steps": steps, "fields": Run._fields, "runs": runs}))


if __name__ == "__main__":
    main()
