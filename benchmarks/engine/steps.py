"""Whole training steps of many model families on two cores: manyhands against PyTorch at its best.

A step is zero_grad, forward, loss, backward, clipping and update, on the same model and batches (see
`models.families`).

    loop        the plain loop with `mh.join` and `prepare`, on two workers
    gloo        the same loop over gloo, as on Arm, macOS and under torchrun; only if --candidates names it
    exchange    the same loop on the eager engine, so that only the exchange differs from DDP; likewise
    replace     PyTorch's best loop with the layers of `mh.operators.replace`; likewise
    train       `mh.train` on two workers; its steps include a callback that times them
    accelerate  the plain loop after `mh.accelerate`, in one process with two threads
    eager       PyTorch with two threads, and for short steps also with one
    ddp         DistributedDataParallel on two processes, and for short steps also with a static graph
    compile     `torch.compile` of the model and its loss; torch caches the result in TORCHINDUCTOR_CACHE_DIR
    jax         one jitted function, for the two smallest families; it does not count as the best rival

PyTorch gets the fused optimizer, clipping by foreach, our malloc settings, flushed denormals, and the memory layout
that is faster in eager mode. Every candidate has its own processes, which sleep while another is timed.

Each round gives one ratio: the best rival's median step over ours. A speed-up is the median of these ratios, with their
p10 – p90. The engine checks a recorded step against PyTorch at growing intervals; medians ignore these slower steps.
The first step and the peak memory (resident, of the largest process) cover the first five steps, checks included. The
share of matrix products and convolutions is that of ``accelerate``; their rate counts operations by definition, so
Winograd can exceed the peak.

    python -m benchmarks.engine.steps [--families ppo,gpt] [--candidates loop,eager] [--seconds 10] [--json FILE]
"""

from __future__ import annotations

import argparse
import contextlib
import importlib.util
import math
import multiprocessing.forkserver
import os
import statistics
import tempfile
from collections.abc import Collection, Sequence
from dataclasses import asdict, dataclass, field
from functools import partial
from pathlib import Path
from typing import Any

from benchmarks.engine import _jax_steps as _family_jax
from benchmarks.engine import _step_candidates as steps
from benchmarks.harness import measure, rivals
from benchmarks.harness.measure import Group, Rounds, Spread
from benchmarks.harness.reporting import Report, describe_machine, parse_names, print_table
from benchmarks.models.families import FAMILIES, pretrained_loss
from manyhands.engine.tape.lower.rules.products import measure_peak_flops
from manyhands.launch.groups import fork_server

#: Our candidates, and their columns in the table.
OURS = {
    "loop": "own loop, 2 workers",
    "gloo": "own loop over gloo",
    "exchange": "own loop on the eager engine",
    "replace": "`mh.operators.replace`",
    "train": "`mh.train`, 2 workers",
    "accelerate": "`mh.accelerate`",
}
CANDIDATES = (*OURS, "eager", "ddp", "compile", "jax")
BURST_S = 0.06
MIN_ROUNDS = 5
#: Rounds that choose between layouts, or among the rivals of a large model.
SELECTION_ROUNDS = 3
#: One thread or a static graph can win only where overhead dominates.
MAX_SHORT_STEP_S = 0.02

Startups = dict[str, list[steps.Startup]]


@dataclass
class Row:
    """The results of one family."""

    name: str
    #: The fastest of PyTorch's candidates, and its median step.
    rival: str = ""
    rival_s: float = math.nan
    speedups: dict[str, Spread] = field(default_factory=dict)
    details: dict[str, float] = field(default_factory=dict)


def estimate_step_s(candidate: measure.Candidate) -> float:
    """Time a few steps, or a single one if it fills a burst."""
    step_s = measure.slowest_median(candidate(1, 0))
    return step_s if step_s > BURST_S else measure.slowest_median(candidate(9, 2))


def time_burst(candidate: measure.Candidate, count: int) -> float:
    """Return the median of ``count`` steps. Short steps are preceded by some that warm the caches."""
    return measure.slowest_median(candidate(count, math.ceil((count - 1) / 10)))


def compare(candidates: dict[str, Any], probe: measure.PingPong, *, seconds: float, rounds: int | None) -> Rounds:
    """Alternate the candidates for about ``seconds``, or for that many ``rounds``."""
    bursts = {}
    round_s = 0.0
    for label, candidate in candidates.items():
        step_s = estimate_step_s(candidate)
        count = int(BURST_S / step_s) | 1  # the median of an odd number ignores a single slow step
        bursts[label] = partial(time_burst, candidate, count)
        round_s += 1.1 * count * step_s + measure.PAUSE_S
    return measure.time_in_rounds(bursts, probe, rounds=rounds or max(MIN_ROUNDS, round(seconds / round_s)))


def start_rivals(name: str, selected: Collection[str], stack: contextlib.ExitStack, report: Report) -> dict[str, Any]:
    """Start the selected rivals one after the other; ``stack`` ends them."""
    cores = sorted(os.sched_getaffinity(0))
    has_images = FAMILIES[name].draw(1)[0].dim() == 4
    candidates: dict[str, Any] = {}

    def add(label: str, candidate: Any) -> None:
        candidates[label] = stack.enter_context(contextlib.closing(candidate))

    channels_last = is_short = False
    if {"eager", "ddp", "jax"} & set(selected):
        layouts = {last: Group(1, steps.start_eager, name, cores, last) for last in {False, has_images}}
        trials = [
            {last: estimate_step_s(group) for last, group in layouts.items()}
            for _ in range(SELECTION_ROUNDS if has_images else 1)
        ]
        steps_s = {last: min(trial[last] for trial in trials) for last in layouts}
        channels_last = min(layouts, key=steps_s.__getitem__)
        is_short = steps_s[channels_last] < MAX_SHORT_STEP_S
        add("eager", layouts.pop(channels_last))
        for slower in layouts.values():
            slower.close()
        if has_images:
            report.note(f"eager PyTorch runs {name} faster with channels {'last' if channels_last else 'first'}")
    if "eager" in selected and is_short:
        add("eager, 1 thread", Group(1, steps.start_eager, name, cores[:1], channels_last))
    if "ddp" in selected:
        folder = stack.enter_context(tempfile.TemporaryDirectory())
        for static_graph in {False, is_short}:
            group = Group(
                2, steps.start_distributed, name, cores, channels_last, static_graph, f"{folder}/{static_graph}"
            )
            add("DDP, static graph" if static_graph else "DDP", group)
    if "compile" in selected:
        try:
            add("torch.compile", Group(1, steps.start_compiled, name, cores, has_images))
        except RuntimeError as error:
            report.note(f"torch.compile fails on {name}: {str(error).splitlines()[0]}")
    if "jax" in selected and name in _family_jax.LOSSES:
        for label, used in (("JAX", cores), ("JAX, 1 thread", cores[:1])):
            add(label, Group(1, _family_jax.start_jax, name, used))
            rivals.check_same_losses({key: candidates[key].facts[0].losses for key in ("eager", label)})
    return candidates


def start_ours(name: str, label: str) -> Any:
    """Start one of our candidates."""
    if label == "accelerate":
        return Group(1, steps.start_accelerated, name, sorted(os.sched_getaffinity(0)))
    if label == "replace":
        return Group(1, steps.start_replaced, name, sorted(os.sched_getaffinity(0)))
    if label == "train":
        return steps.Trainer(name)
    return steps.OwnLoop(name, "gloo" if label == "gloo" else "shared", "eager" if label == "exchange" else "auto")


def compute_details(label: str, startups: Startups, step_s: float, peak_flops: float) -> dict[str, float]:
    """Return our candidate's first step, its peak memory over eager's, and the share and rate of its products."""
    details = {}
    ranks = startups[label]
    if first_steps_s := [rank.first_step_s for rank in ranks if rank.first_step_s is not None]:
        details[f"first step of {label}, s"] = max(first_steps_s)
    if "eager" in startups:
        details[f"peak memory, {label} / eager"] = max(rank.peak_B for rank in ranks) / startups["eager"][0].peak_B
    if product_s := ranks[0].engine.get("product_s"):
        details["products / step"] = product_s / step_s
        details["their rate / peak"] = ranks[0].engine["product_flops"] / product_s / peak_flops
    return details


def report_rounds(row: Row, rounds: Rounds, startups: Startups, report: Report) -> None:
    """Print one comparison, and add its results to ``row``."""
    labels = [label for label in startups if label in rounds.every[0].seconds]
    jax = [label for label in labels if label.startswith("JAX")]
    if pytorch := [label for label in labels if label not in (*OURS, *jax)]:
        row.rival = rounds.fastest(pytorch)
        row.rival_s = rounds.seconds(row.rival).median
    ratios = {}
    details = {}
    for label in (label for label in labels if label in OURS):
        if pytorch:
            row.speedups[label] = ratios[f"{row.rival} / {label}"] = rounds.ratio(row.rival, label)
        if jax:
            ratios[f"JAX / {label}"] = rounds.ratio(rounds.fastest(jax), label)
        details |= compute_details(label, startups, rounds.seconds(label).median, report.machine["peak_flops"])
    title = f"{FAMILIES[row.name].title}, batch {FAMILIES[row.name].batch_size}"
    report.row(
        title,
        rounds,
        figures=ratios,
        family=row.name,
        details=details,
        startups={label: list(map(asdict, startups[label])) for label in labels},
    )
    report.record(title, details | {"rival": row.rival} | {f"speed-up, {k}": x for k, x in row.speedups.items()})
    for label, value in details.items():
        print(f"  {label:<52}{value:>9.2f}", flush=True)
    row.details |= details


def measure_family(name: str, options: argparse.Namespace, report: Report, probe: measure.PingPong) -> Row:
    """Measure and print one family."""
    row = Row(name)
    ours = [label for label in OURS if label in options.candidates]
    groups = [ours]
    with contextlib.ExitStack() as stack:
        others = start_rivals(name, options.candidates, stack, report)
        startups = {label: candidate.facts for label, candidate in others.items()}
        if ours and FAMILIES[name].loss is pretrained_loss:
            # All candidates together would need over 20 GB, so each of ours alternates with the best rival alone.
            groups = [[label] for label in ours]
            if len(others) > 1:
                rounds = compare(others, probe, seconds=0, rounds=options.rounds or SELECTION_ROUNDS)
                report_rounds(row, rounds, startups, report)
                for slower in set(others) - {row.rival}:
                    others.pop(slower).close()
        for group in groups if others or ours else ():
            with contextlib.ExitStack() as inner:
                started = {label: inner.enter_context(contextlib.closing(start_ours(name, label))) for label in group}
                seconds = options.seconds / len(groups)
                rounds = compare(others | started, probe, seconds=seconds, rounds=options.rounds)
            startups |= {label: candidate.facts for label, candidate in started.items()}
            report_rounds(row, rounds, startups, report)
    if options.verbose and "accelerate" in startups:
        print(startups["accelerate"][0].engine["report"])
    return row


def print_speedups(rows: Sequence[Row]) -> dict[str, float]:
    """Print the table of speed-ups; return their geometric means."""
    ours = list(rows[0].speedups)
    lines = [["model", "batch", "PyTorch at its best", *(OURS[label] for label in ours)]]
    for row in rows:
        family = FAMILIES[row.name]
        best = f"{1e3 * row.rival_s:.4g} ms ({row.rival})"
        cells = [f"{x.median:.2f}× ({x.p10:.2f} – {x.p90:.2f})" for x in row.speedups.values()]
        lines.append([family.title + ("" if family.in_mean else " †"), str(family.batch_size), best, *cells])
    means = {}
    if counted := [row for row in rows if FAMILIES[row.name].in_mean]:
        means = {label: statistics.geometric_mean(row.speedups[label].median for row in counted) for label in ours}
        lines.append([f"geometric mean of {len(counted)}, without †", "", "", *(f"{x:.2f}×" for x in means.values())])
    print_table(lines)
    return means


def print_details(rows: Sequence[Row]) -> None:
    """Print the table of first steps, memory and matrix products."""
    columns = list(dict.fromkeys(label for row in rows for label in row.details))
    lines = [["model", *columns]]
    for row in rows:
        cells = [f"{row.details[label]:.2f}" if label in row.details else "" for label in columns]
        lines.append([FAMILIES[row.name].title, *cells])
    print_table(lines)


def parse_options() -> argparse.Namespace:
    """Parse the command line."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    for flag, known in (("--families", FAMILIES), ("--candidates", CANDIDATES)):
        default = [name for name in known if name not in ("gloo", "exchange", "replace")]
        parser.add_argument(flag, type=partial(parse_names, known), default=default, help=",".join(known))
    parser.add_argument("--seconds", type=float, default=10, help="of timing for each family (default: 10)")
    parser.add_argument("--rounds", type=int, help="time this many rounds instead")
    parser.add_argument("--quick", action="store_true", help="one round of two models without compiling, a smoke test")
    parser.add_argument("--verbose", action="store_true", help="print the report of mh.accelerate")
    parser.add_argument("--json", type=Path, metavar="FILE", help="write all measurements there")
    if parser.parse_args().quick:
        parser.set_defaults(rounds=1, families=["ppo", "our_cnn"], candidates=[*OURS, "eager", "ddp"])
    return parser.parse_args()


def is_available(name: str, report: Report) -> bool:
    """Download a pretrained model; note it if that fails."""
    try:
        if FAMILIES[name].loss is pretrained_loss:
            FAMILIES[name].build_model()
    except (ImportError, OSError) as error:
        report.note(f"{name} is left out: {str(error).splitlines()[0]}")
        return False
    return True


def main() -> None:
    """Measure and print."""
    options = parse_options()
    os.sched_setaffinity(0, sorted(os.sched_getaffinity(0))[: steps.WORKERS])
    measure.forkserver().set_forkserver_preload([fork_server.PRELOAD_MODULE, "torch._dynamo"])  # optimizers import it
    multiprocessing.forkserver.ensure_running()
    fork_server.first_modules.append("torch._dynamo")
    fork_server.start()
    report = Report("steps", machine=describe_machine("transformers", "jax"))
    report.machine["peak_flops"] = report.machine["cores"] * measure_peak_flops()
    print(f"peak of these cores: {report.machine['peak_flops'] / 1e9:.0f} GFLOP/s")
    if "jax" in options.candidates and importlib.util.find_spec("jax") is None:
        report.note("JAX is left out: it is not installed (python -m pip install jax)")
        options.candidates.remove("jax")
    with contextlib.closing(measure.PingPong()) as probe:
        rows = [measure_family(name, options, report, probe) for name in options.families if is_available(name, report)]
    if compared := [row for row in rows if row.speedups]:
        means = print_speedups(compared)
        report.rows.append({"row": "geometric mean", "speedups": means})
        report.record("geometric mean", {f"speed-up, {label}": mean for label, mean in means.items()})
    if any(row.details for row in rows):
        print_details(rows)
    report.finish(options.json)


if __name__ == "__main__":
    main()
