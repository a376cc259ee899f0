"""A training of one minute in plain PyTorch, from the command to its exit.

    python -m benchmarks.gpu.commands [--trainings vit] [--candidates plain,ours,cold,warm] [--seconds S | --steps N]

plain is `python`, and ours `manyhands accelerate`. cold is torch.compile(mode="reduce-overhead") with a fused optimizer
and empty caches, and warm the same command again. The plain run sets the number of steps for the others. Each runs
once and alone, after a short run that brings the libraries into the page cache.
"""

from __future__ import annotations

import argparse
import re
import sys
import tempfile
from pathlib import Path
from typing import Any

from benchmarks.gpu import trainings
from benchmarks.gpu._candidates import OUR_VARIABLES, OURS, PLAIN
from benchmarks.gpu._results import Results, make_parser
from benchmarks.harness.reporting import format_time
from benchmarks.harness.stopwatch import Command, Timing, alternate

COLD, WARM = "cold", "warm"
CANDIDATES = PLAIN, OURS, COLD, WARM
COLUMNS = {
    "steps": "{:,}".format,
    **dict.fromkeys(CANDIDATES, "{:.1f} s".format),
    **{f"{label} / ours": "{:.2f}".format for label in (PLAIN, COLD, WARM)},
    **{f"step, {label}": format_time for label in (PLAIN, OURS, COLD)},
    "step, cold / ours": "{:.2f}".format,
}


def run(label: str, words: list[str], folder: Path, timeout_s: float) -> Timing:
    """Time the script of the trainings under a candidate."""
    launcher = ["-m", "manyhands", "accelerate"] if label == OURS else []
    variables = {"TORCHINDUCTOR_CACHE_DIR": str(folder / "inductor"), "TRITON_CACHE_DIR": str(folder / "triton")}
    variables |= OUR_VARIABLES if label == OURS else {}
    words = [sys.executable, *launcher, trainings.__file__, *words, *["--compile"] * (label in (COLD, WARM))]
    # With no rival to take turns with, one slice lasts until the exit.
    return alternate({label: Command(words, variables)}, timeout_s=timeout_s, slice_s=timeout_s)[label]


def measure(name: str, options: argparse.Namespace, logs: Path, folder: Path) -> dict[str, Any]:
    """Run each candidate, and return the figures."""
    words = [name, *["--quick"] * options.quick]
    figures: dict[str, Any] = {"steps": options.steps} if options.steps else {}
    run(PLAIN, [*words, "--steps=2"], folder, options.timeout)
    for label in (x for x in CANDIDATES if x in options.candidates):
        length = f"--steps={figures['steps']}" if "steps" in figures else f"--seconds={options.seconds}"
        timing = run(label, [*words, length], folder, options.timeout)
        (logs / f"{name}.{label}.log").write_text(timing.output, encoding="utf-8")
        print(f"{name}, {label}: status {timing.status} after {timing.command_s:.1f} s", flush=True)
        print(timing.output[-1500:], flush=True)
        found = re.search(r"^steps (\d+) loss (\S+) step_s (\S+)$", timing.output, re.MULTILINE)
        if timing.status or not found:
            figures[label] = "failed"
            continue
        figures |= {"steps": int(found[1]), label: timing.command_s}
        figures |= {f"last loss, {label}": float(found[2]), f"step, {label}": float(found[3])}
    for label in (PLAIN, COLD, WARM):
        if f"step, {label}" in figures and "step, ours" in figures:
            figures[f"{label} / ours"] = figures[label] / figures[OURS]
            figures[f"step, {label} / ours"] = figures[f"step, {label}"] / figures["step, ours"]
    return figures


def main() -> int:
    """Measure; return 1 if a candidate has failed."""
    parser = make_parser(__doc__, ["vit"], CANDIDATES)
    parser.add_argument("--seconds", type=float, default=60, help="of the plain run's steps (default: 60)")
    parser.add_argument("--steps", type=int, help="instead of --seconds, as an earlier plain run has printed")
    parser.add_argument("--timeout", type=float, default=240, help="seconds for a command (default: 240)")
    options = parser.parse_args()
    if PLAIN not in options.candidates and not options.steps:
        parser.error("without the candidate plain, give --steps")
    if WARM in options.candidates and COLD not in options.candidates:
        parser.error("the candidate warm needs cold, which fills its cache")
    options.seconds = min(options.seconds, 0.2) if options.quick else options.seconds
    results = Results("gpu_commands", options, COLUMNS)
    for name in options.trainings:
        with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as folder:
            results.add(trainings.TRAININGS[name].title, measure(name, options, results.logs, Path(folder)))
    failed = sum(value == "failed" for row in results.figures.values() for value in row.values())
    print(f"\n{results.format_table()}\n{failed} candidates failed.")
    return int(failed > 0)


if __name__ == "__main__":
    sys.exit(main())
