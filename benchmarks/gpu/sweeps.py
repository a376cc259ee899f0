"""Sixteen small trials on one GPU, from the command to its exit: in sequence, under xargs, and as a sweep.

    python -m benchmarks.gpu.sweeps [--trainings vae] [--steps N] [--candidates loop,xargs-4,xargs-16,ours]

Each trial has one thread, except in the loop. Each candidate runs once and alone.
"""

import shlex
import sys
import tempfile

from benchmarks.gpu import trainings
from benchmarks.gpu._candidates import OUR_VARIABLES, OURS
from benchmarks.gpu._results import Results, make_parser
from benchmarks.harness.stopwatch import Command, alternate

TRIALS = 16
RIVALS = {"loop": 1, "xargs-4": 4, "xargs-8": 8, "xargs-16": 16}
CANDIDATES = *RIVALS, OURS
COLUMNS = dict.fromkeys(CANDIDATES, "{:.1f} s".format) | {f"{label} / ours": "{:.2f}".format for label in RIVALS}


def build_command(label: str, script: list[str], count: int, out: str) -> Command:
    """Return the command that runs a script ``count`` times."""
    if label == OURS:
        words = [sys.executable, "-m", "manyhands", "sweep", f"--out={out}", f"--over=repeat=1..{count}", *script]
        return Command(words, OUR_VARIABLES)
    line = f"seq {count} | xargs -P {RIVALS[label]} -I TRIAL {shlex.join([sys.executable, *script])}"
    return Command(["sh", "-ec", line], {"OMP_NUM_THREADS": "1"} if RIVALS[label] > 1 else {})


def main() -> int:
    """Measure; return 1 if a candidate has failed."""
    parser = make_parser(__doc__, ["vae"], CANDIDATES)
    parser.add_argument("--steps", type=int, default=1000, help="of each trial (default: 1000)")
    parser.add_argument("--timeout", type=float, default=1200, help="seconds for a command (default: 1200)")
    options = parser.parse_args()
    results, failed = Results("gpu_sweeps", options, COLUMNS), 0
    for name in options.trainings:
        script = [
            trainings.__file__,
            name,
            *(["--quick", "--steps=2"] if options.quick else [f"--steps={options.steps}"]),
        ]
        figures = {}
        for label in (x for x in CANDIDATES if x in options.candidates):
            with tempfile.TemporaryDirectory() as out:
                command = build_command(label, script, 2 if options.quick else TRIALS, out)
                timing = alternate({label: command}, timeout_s=options.timeout, slice_s=options.timeout)[label]
            (results.logs / f"{name}.{label}.log").write_text(timing.output, encoding="utf-8")
            print(f"{name}, {label}: status {timing.status} after {timing.command_s:.1f} s", flush=True)
            failed += bool(timing.status)
            figures |= {} if timing.status else {label: timing.command_s}
        ratios = {f"{x} / ours": figures[x] / figures[OURS] for x in RIVALS if {x, OURS} <= figures.keys()}
        results.add(trainings.TRAININGS[name].title, figures | ratios)
    print(f"\n{results.format_table()}\n{failed} candidates failed.")
    return int(failed > 0)


if __name__ == "__main__":
    sys.exit(main())
