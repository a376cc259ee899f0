"""Times the steps of five models on 1, 2, 4 and up to all cores of this machine, in plain PyTorch and with the engine.

Beside each time stands an estimate by `benchmarks.engine.traces`, which also exists for cores that the machine lacks.
PyTorch's needs Linux and a C compiler.

Last, a loop occupies one of two cores, and four threads share one core. Each figure is a mean, since stalls count.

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

import torch
from torch import nn

import manyhands as mh
from benchmarks.engine.traces import Tracer, compile_region_tracer
from benchmarks.harness.reporting import ROOT, Report, parse_names, print_table
from benchmarks.models.families import ADAM, FAMILIES, SGD, Family, draw_labeled
from benchmarks.models.image_networks import resnet
from manyhands._internal.host import cpus, placement
from manyhands.engine.operators.bindings import library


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
WARM_UP_STEPS, MIN_STEPS, TIMED_S = 4, 4, 1.0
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


def run_cell(model: str, kind: str, speeds: Sequence[float]) -> list[float]:
    """Return a step's seconds in this process, with a thread for each of the ``speeds``; of an estimate, also those of
    its phases. Steps that torch repeats as a check become rare, and do not count.
    """
    tracer = None
    if kind == "estimate":
        cpus.describe_machine = lambda pid=0: cpus.Machine(tuple(speeds))
        cpus.count_tasks.cache_clear()
        tracer = Tracer(library.load(), "mh_trace_tasks")
    elif kind == "plain estimate":
        tracer = Tracer(ctypes.CDLL(os.environ["LD_PRELOAD"]), "trace_regions", has_threads=True)
    torch.set_num_threads(len(speeds))
    with contextlib.nullcontext() if kind.startswith("plain") else mh.accelerate() as handle:
        step, results = make_step(MODELS[model]), []

        def count_checks() -> int:
            return handle._follower.statistics.checks if handle else 0

        timeit.timeit(step, number=WARM_UP_STEPS if handle else 2)
        began_s = time.perf_counter()
        while len(results) < MIN_STEPS or time.perf_counter() - began_s < TIMED_S:
            checks = count_checks()
            result = tracer.take(step) if tracer else (timeit.timeit(step, number=1), None)
            results += [result] * (checks == count_checks())
    if tracer is None:
        return [statistics.fmean(step_s for step_s, _ in results)]
    trace = tracer.combine(results)
    return [trace.serial_s + (phases_s := trace.lay_out(speeds)), phases_s]


def measure(
    model: str, cells: Sequence[tuple[str, Sequence[float]]], allowed: Sequence[int] = (), preload: Path | None = None
) -> list[list[float]]:
    """Return `run_cell` for each kind and its speeds, from one new process that may be bound to some CPUs."""
    words = sys.executable, "-m", "benchmarks.engine.cores", "--cells", json.dumps([[model, *x] for x in cells])
    is_traced = "estimate" in cells[0][0]
    variables = os.environ | ({"OMP_WAIT_POLICY": "passive", "MKL_DYNAMIC": "false"} if is_traced else {})
    variables |= {"LD_PRELOAD": str(preload)} if preload else {}
    bind = partial(os.sched_setaffinity, 0, allowed) if allowed else None
    output = subprocess.check_output(words, cwd=ROOT, env=variables, preexec_fn=bind, timeout=600)
    return list(json.loads(output.splitlines()[-1]))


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
    cells = [(kind, [1] * count) for count in counts for kind in ("plain", "ours")]
    times = measure(model, cells)
    if preload:
        cells += (traced := [("plain estimate", [1] * count) for count in sorted({counts[-1], ESTIMATED_CORES})])
        times += measure(model, traced, preload=preload)
    cells += (traced := [("estimate", [1] * count) for count in sorted({*counts, ESTIMATED_CORES})])
    *estimates, unequal = measure(model, [*traced, ("estimate", UNEQUAL_SPEEDS)])
    results = {f"{kind} {len(speeds)}": x for (kind, speeds), x in zip(cells, times + estimates, strict=True)}
    row, one, many = {name: x[0] for name, x in results.items()}, estimates[0], results[f"estimate {ESTIMATED_CORES}"]
    row |= {"estimated gain": one[0] / many[0], "kernels' gain": one[1] / many[1], "unequal cores": one[1] / unequal[1]}
    if sys.platform == "linux" and len(pair := sorted(placement.read_allowed_cpus())[:2]) == 2:
        with occupy(pair[1]):
            busy_s = [step_s for (step_s,) in measure(model, [("ours", [1] * n) for n in (1, 2, 2, 1)], pair)]
        (plain_s,), (ours_s,) = measure(model, [("plain", [1] * 4), ("ours", [1] * 4)], pair[:1])
        row |= {"busy": (busy_s[0] + busy_s[3]) / (busy_s[1] + busy_s[2]), "crowded": plain_s / ours_s}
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
    parser.add_argument("--cells", type=json.loads, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.cells:
        return print(json.dumps([run_cell(*cell) for cell in options.cells]))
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
