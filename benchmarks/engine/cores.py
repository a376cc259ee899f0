"""Times the steps of five models on 1, 2, 4 and up to all cores of this machine, in plain PyTorch and with the engine.

Beside each time stands an estimate from a trace, which also exists for cores that the machine lacks: one thread runs
all tasks of a step that was recorded for so many threads, and their processor times are laid out on as many cores. The
rest of the step counts as serial. That leaves out memory bandwidth and the traffic between caches.

Last, a loop occupies one of two cores, and four threads share one core. Each figure is a mean, since stalls count.

    python -m benchmarks.engine.cores [--quick] [--json FILE] [--models NAME,…] [--out FOLDER]
"""

from __future__ import annotations

import argparse
import contextlib
import json
import os
import statistics
import subprocess
import sys
import time
import timeit
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from pathlib import Path

import torch
from torch import nn

import manyhands as mh
from benchmarks.harness.reporting import ROOT, Report, parse_names, print_table
from benchmarks.models.families import ADAM, FAMILIES, SGD, Family, draw_labeled
from benchmarks.models.image_networks import resnet
from manyhands._internal.host import cpus, placement
from manyhands.operators.bindings.kernels import load_kernel, point_to


def build_perceptron() -> nn.Module:
    """Return a perceptron for MNIST."""
    return nn.Sequential(nn.Linear(784, 512), nn.ReLU(), nn.Linear(512, 256), nn.ReLU(), nn.Linear(256, 10))


MODELS = {
    "perceptron": Family(
        title="perceptron",
        model=build_perceptron,
        draw=partial(draw_labeled, shape=(784,), classes=10),
        batch_size=256,
        optimizer=ADAM,
    ),
    "cnn": FAMILIES["cnn"],
    "resnet": Family(
        title="ResNet-18, 64 pixels",
        model=partial(resnet, (2, 2, 2, 2), 1),
        draw=partial(draw_labeled, shape=(3, 64, 64), classes=10),
        batch_size=32,
        optimizer=SGD,
    ),
    "gpt": FAMILIES["gpt"],
    "minilm": FAMILIES["minilm"],
}
ESTIMATED_CORES = 16
#: Assumed for the end of a phase on many cores.
PHASE_S = 3e-6
WARM_UP_STEPS, MIN_STEPS, TIMED_S, MAX_TASKS = 4, 4, 1.0, 2**18
#: It ends with its parent.
BUSY_LOOP = "import os\nparent = os.getppid()\nwhile os.getppid() == parent: sum(range(10**5))"


def make_step(family: Family) -> Callable[[], None]:
    """Return a function that trains a new model on one batch."""
    model, (batch,) = family.build_model(), family.draw_batches(1)
    optimizer = family.optimizer(model.parameters(), lr=1e-6)

    def step() -> None:
        optimizer.zero_grad()
        family.loss(model, *batch).backward()
        if family.max_grad_norm:
            nn.utils.clip_grad_norm_(model.parameters(), family.max_grad_norm)
        optimizer.step()

    return step


def estimate_step(step: Callable[[], None]) -> float:
    """Take a step, and return how long it would last with a core for each task."""
    records, trace = torch.zeros(MAX_TASKS, 3, dtype=torch.int64), load_kernel("mh_trace_tasks", "pl", "l")
    trace(point_to(records), MAX_TASKS)
    spent_s = timeit.timeit(step, number=1, timer=time.thread_time)
    tasks = records[: (trace(None, 0) - records.data_ptr()) // records[0].nbytes].tolist()
    clock_s = min(timeit.repeat(time.thread_time, number=100)) / 100
    longest_s = 0.0
    for index, count, task_ns in tasks:
        longest_s = max(longest_s * bool(index), task_ns / 1e9 - clock_s)
        spent_s += (longest_s + PHASE_S * (count > 1)) * (index == count - 1) - task_ns / 1e9 - clock_s
    return spent_s


def run_cell(model: str, kind: str, threads: int) -> float:
    """Return a step's seconds in this process. Steps that torch repeats as a check become rare, and do not count."""
    if kind == "estimate":
        cpus.describe_machine = lambda pid=0: cpus.Machine((1.0,) * threads)
    torch.set_num_threads(threads)
    handle = None if kind == "plain" else mh.accelerate()
    step, times_s = make_step(MODELS[model]), []

    def count_checks() -> int:
        return handle._follower.statistics.checks if handle else 0

    timeit.timeit(step, number=WARM_UP_STEPS if handle else 2)
    while len(times_s) < MIN_STEPS or (sum(times_s) < TIMED_S and kind != "estimate"):
        checks = count_checks()
        step_s = estimate_step(step) if kind == "estimate" else timeit.timeit(step, number=1)
        times_s += [step_s] * (checks == count_checks())
    return min(times_s) if kind == "estimate" else statistics.fmean(times_s)


def measure(model: str, kind: str, threads: int, allowed: list[int] | None = None) -> float:
    """Return `run_cell` of a new process, which may be bound to some CPUs."""
    words = sys.executable, "-m", "benchmarks.engine.cores", "--cell", json.dumps([model, kind, threads])
    variables = os.environ | ({"OMP_WAIT_POLICY": "passive"} if kind == "estimate" else {})
    bind = allowed and partial(os.sched_setaffinity, 0, allowed)
    return float(subprocess.check_output(words, cwd=ROOT, env=variables, preexec_fn=bind, timeout=600))


@contextlib.contextmanager
def occupy(cpu: int) -> Iterator[None]:
    """Keep one CPU busy."""
    with subprocess.Popen([sys.executable, "-c", BUSY_LOOP]) as loop:
        try:
            os.sched_setaffinity(loop.pid, [cpu])
            yield
        finally:
            loop.kill()


def measure_model(model: str, counts: list[int]) -> dict[str, float]:
    """Return a model's times, and their ratios."""
    row = {f"{kind} {count}": measure(model, kind, count) for count in counts for kind in ("plain", "ours")}
    row |= {f"estimate {count}": measure(model, "estimate", count) for count in sorted({*counts, ESTIMATED_CORES})}
    row["estimated gain"] = row["estimate 1"] / row[f"estimate {ESTIMATED_CORES}"]
    if sys.platform == "linux" and len(pair := sorted(placement.read_allowed_cpus())[:2]) == 2:
        with occupy(pair[1]):
            row["busy"] = measure(model, "ours", 1, pair) / measure(model, "ours", 2, pair)
        row["crowded"] = measure(model, "plain", 4, pair[:1]) / measure(model, "ours", 4, pair[:1])
    return row


def draw(figures: Mapping[str, Mapping[str, float]], path: Path) -> None:
    """Plot each model's gain over one core of plain PyTorch."""
    from matplotlib.figure import Figure

    figure = Figure(figsize=(3 * len(figures), 3), layout="constrained")
    for axes, (title, row) in zip(figure.subplots(1, len(figures), squeeze=False)[0], figures.items(), strict=True):
        for kind, style in ("plain", "o-"), ("ours", "o-"), ("estimate", "x:"):
            times_s = {int(name.split()[1]): x for name, x in row.items() if name.startswith(f"{kind} ")}
            axes.plot(list(times_s), [row["plain 1"] / x for x in times_s.values()], style, label=kind)
        axes.set(title=title, xlabel="cores", ylabel="speed over PyTorch on one core", ylim=(0, None))
        axes.legend()
    figure.savefig(path)


def main() -> None:
    """Measure and print."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--models", type=partial(parse_names, MODELS), default=list(MODELS), help=", ".join(MODELS))
    parser.add_argument("--quick", dest="models", action="store_const", const=["perceptron"], help="one small model")
    parser.add_argument("--json", type=Path, metavar="FILE", help="write all measurements there")
    parser.add_argument("--out", type=Path, metavar="FOLDER", help="write the table and a plot there")
    parser.add_argument("--cell", type=json.loads, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.cell:
        return print(run_cell(*options.cell))
    report, cores = Report("cores"), cpus.count_physical_cores()
    counts = sorted({cores, *(2**power for power in range(cores.bit_length()))})
    table = [["model", "cores", "PyTorch, ms", "ours, ms", "estimate, ms"]]
    for model in options.models:
        report.record(title := MODELS[model].title, row := measure_model(model, counts))
        for count in sorted({*counts, ESTIMATED_CORES}):
            times_s = (row.get(f"{kind} {count}") for kind in ("plain", "ours", "estimate"))
            table.append([title, str(count), *(f"{1e3 * x:.3g}" if x else "" for x in times_s)])
        print(title, *(f"{name}: {x:.2f}" for name, x in row.items() if not name[-1].isdigit()), sep="; ", flush=True)
    print_table(table)
    if options.out:
        options.out.mkdir(parents=True, exist_ok=True)
        lines = (f"| {' | '.join(cells)} |\n" for cells in (table[0], ["---"] * len(table[0]), *table[1:]))
        (options.out / "cores.md").write_text("".join(lines), encoding="utf-8")
        draw(report.figures, options.out / "cores.svg")
    return report.finish(options.json)


if __name__ == "__main__":
    main()
