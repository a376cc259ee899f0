"""Times the steps of five models on 1, 2, 4 and up to all cores of this machine, in plain PyTorch and with the engine.

Beside each time stands an estimate by `benchmarks.engine.traces`, which also exists for cores that the machine lacks.
PyTorch's needs Linux and a C compiler.

Last, a loop occupies one of two cores, and four threads share one core. Each figure is a mean, since stalls count.
The numbers of threads take turns; PyTorch, the engine and the estimates run one after the other.

    python -m benchmarks.engine.cores [--quick] [--json FILE] [--models NAME,…] [--out FOLDER]
"""

from __future__ import annotations

import argparse
import contextlib
import ctypes
import json
import os
import statistics
import subprocess
import sys
import tempfile
import time
import timeit
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any

import torch
from torch import nn

import manyhands as mh
from benchmarks.engine.traces import Tracer, compile_region_tracer
from benchmarks.harness.reporting import ROOT, Report, parse_names, print_table
from benchmarks.models.families import ADAM, FAMILIES, SGD, Family, draw_labeled
from benchmarks.models.image_networks import resnet
from manyhands._internal.host import cpus, placement
from manyhands.engine.kernels.bindings import library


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
#: A laptop's performance and efficiency cores.
UNEQUAL_SPEEDS = [1.0] * 6 + [0.4] * 8
KINDS = "plain", "ours"
WARM_UP_STEPS, MIN_TRACED_STEPS, TRACED_S = 4, 4, 1.0
#: In a round, each number of threads has two turns. A machine's speed can change by half within seconds.
ROUNDS, TURN_S = 4, 0.5
TRACING = {"OMP_WAIT_POLICY": "passive", "MKL_DYNAMIC": "false"}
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


def repeat[Result](measure_step: Callable[[], Result], handle: Any, seconds: float, least: int) -> list[Result]:
    """Measure steps for some seconds. Steps that torch repeats as a check become rare, and do not count."""

    def count_checks() -> int:
        return handle._follower.statistics.checks if handle else 0

    results, began_s = [], time.perf_counter()
    while len(results) < least or time.perf_counter() - began_s < seconds:
        checks, result = count_checks(), measure_step()
        results += [result] * (checks == count_checks())
    return results


def time_in_turns(model: str, kind: str, counts: Sequence[int]) -> list[float]:
    """Return the seconds of a step in this process, for each number of threads. The numbers take turns."""
    steps, times_s = {}, {count: [] for count in counts}
    with contextlib.nullcontext() if kind == "plain" else mh.accelerate() as handle:
        for count in counts:
            torch.set_num_threads(count)
            steps[count] = make_step(MODELS[model])
            timeit.timeit(steps[count], number=WARM_UP_STEPS if handle else 2)
        for count in [*counts, *reversed(counts)] * (ROUNDS if handle and len(counts) > 1 else 1):
            torch.set_num_threads(count)
            times_s[count] += repeat(partial(timeit.timeit, steps[count], number=1), handle, TURN_S, 2)
    return [statistics.fmean(times_s[count]) for count in counts]


def estimate(model: str, kind: str, speeds: Sequence[float]) -> tuple[float, float]:
    """Return the estimated seconds of a step and of its phases, with a thread for each of the ``speeds``."""
    if kind == "ours":
        cpus.describe_machine = lambda pid=0: cpus.Machine(tuple(speeds))
        cpus.count_tasks.cache_clear()
        tracer = Tracer(library.load(), "mh_trace_tasks")
    else:
        tracer = Tracer(ctypes.CDLL(os.environ["LD_PRELOAD"]), "trace_regions", has_threads=True)
    torch.set_num_threads(len(speeds))
    with contextlib.nullcontext() if kind == "plain" else mh.accelerate() as handle:
        timeit.timeit(step := make_step(MODELS[model]), number=WARM_UP_STEPS if handle else 2)
        trace = tracer.combine(repeat(partial(tracer.take, step), handle, TRACED_S, MIN_TRACED_STEPS))
    return trace.serial_s + (phases_s := trace.lay_out(speeds)), phases_s


def run_jobs(jobs: Sequence[Sequence[Any]], allowed: Sequence[int] = (), **variables: str) -> list[list[float]]:
    """Return the results of some `JOBS`, each a name and its arguments, from one new process on the allowed CPUs."""
    words = sys.executable, "-m", "benchmarks.engine.cores", "--jobs", json.dumps(jobs)
    bind = partial(os.sched_setaffinity, 0, allowed) if allowed else None
    output = subprocess.check_output(words, cwd=ROOT, env=os.environ | variables, preexec_fn=bind, timeout=900)
    return list(json.loads(output.splitlines()[-1]))


JOBS = {"time": time_in_turns, "estimate": estimate}


@contextlib.contextmanager
def occupy(cpu: int) -> Iterator[None]:
    """Keep one CPU busy."""
    with subprocess.Popen([sys.executable, "-c", BUSY_LOOP]) as loop:
        try:
            os.sched_setaffinity(loop.pid, [cpu])
            yield
        finally:
            loop.kill()


def measure_model(model: str, counts: list[int], preload: Path | None) -> dict[str, float]:
    """Return a model's times, and their ratios."""
    row = {}
    for kind, times_s in zip(KINDS, run_jobs([("time", model, kind, counts) for kind in KINDS]), strict=True):
        row |= {f"{kind} {count}": step_s for count, step_s in zip(counts, times_s, strict=True)}
    if preload:
        traced = sorted({counts[-1], ESTIMATED_CORES})
        results = run_jobs([("estimate", model, "plain", [1] * n) for n in traced], LD_PRELOAD=str(preload), **TRACING)
        row |= {f"plain estimate {count}": x[0] for count, x in zip(traced, results, strict=True)}
    traced = sorted({*counts, ESTIMATED_CORES})
    machines = [*([1] * count for count in traced), UNEQUAL_SPEEDS]
    *results, unequal = run_jobs([("estimate", model, "ours", speeds) for speeds in machines], **TRACING)
    row |= {f"estimate {count}": x[0] for count, x in zip(traced, results, strict=True)}
    one, many = results[0], results[traced.index(ESTIMATED_CORES)]
    row |= {"estimated gain": one[0] / many[0], "kernels' gain": one[1] / many[1], "unequal cores": one[1] / unequal[1]}
    if sys.platform == "linux" and len(pair := sorted(placement.read_allowed_cpus())[:2]) == 2:
        with occupy(pair[1]):
            ((one_s, two_s),) = run_jobs([("time", model, "ours", [1, 2])], pair)
        (plain_s,), (ours_s,) = run_jobs([("time", model, kind, [4]) for kind in KINDS], pair[:1])
        row |= {"busy": one_s / two_s, "crowded": plain_s / ours_s}
    return row


def draw(figures: Mapping[str, Mapping[str, float]], path: Path) -> None:
    """Plot each model's gain over one core of plain PyTorch."""
    from matplotlib.figure import Figure

    figure = Figure(figsize=(3 * len(figures), 3), layout="constrained")
    for axes, (title, row) in zip(figure.subplots(1, len(figures), squeeze=False)[0], figures.items(), strict=True):
        for kind, style in ("plain", "o-"), ("ours", "o-"), ("plain estimate", "x:"), ("estimate", "x:"):
            times_s = {int(name.split()[-1]): x for name, x in row.items() if name.rpartition(" ")[0] == kind}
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
    parser.add_argument("--jobs", type=json.loads, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.jobs:
        return print(json.dumps([JOBS[name](*arguments) for name, *arguments in options.jobs]))
    report, cores = Report("cores"), cpus.count_physical_cores()
    counts = sorted({cores, *(2**power for power in range(cores.bit_length()))})
    table = [["model", "cores", "PyTorch, ms", "its estimate", "ours, ms", "our estimate"]]
    for model in options.models:
        with tempfile.TemporaryDirectory() as folder:
            preload = compile_region_tracer(Path(folder)) if sys.platform == "linux" else None
            report.record(title := MODELS[model].title, row := measure_model(model, counts, preload))
        for count in sorted({*counts, ESTIMATED_CORES}):
            times_s = (row.get(f"{kind} {count}") for kind in ("plain", "plain estimate", "ours", "estimate"))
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
