"""A GPT's replayed step with our own products, as on Windows and on AMD's processors, against the same with MKL.

The GPT has two layers that are 384 wide, and takes 8 texts of 128 tokens. One program runs both ways in turn.
"""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import sys
import time
from pathlib import Path

import torch

import manyhands as mh
from benchmarks.harness.instruction_sets import LIMITS
from benchmarks.harness.measure import Spread
from benchmarks.harness.reporting import ROOT, Report
from benchmarks.models import gpt
from benchmarks.scripts.shortcut_programs import make_step
from manyhands._internal.host import system
from manyhands.engine.kernels.bindings import library

WARM_UP_ROUNDS = 2


def measure_ratios(rounds: int) -> list[float]:
    """Return each round's time without MKL over that with it."""
    gpt.WIDTH, gpt.HEADS, gpt.CONTEXT = 384, 6, 128
    model = gpt.GPT()
    del model.blocks[2:]
    step = make_step(model, lambda: model(*torch.randint(gpt.VOCABULARY, (2, 8, gpt.CONTEXT)))[1])

    def time_step(blas: object) -> float:
        library.load().mh_use_blas(blas)
        began_s = time.perf_counter()
        step()
        return time.perf_counter() - began_s

    with mh.accelerate():
        ratios = [time_step(None) / time_step(library.find_blas()) for _ in range(WARM_UP_ROUNDS + rounds)]
    return ratios[WARM_UP_ROUNDS:]


def main() -> None:
    """Measure and print."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=28)
    parser.add_argument("--quick", dest="rounds", action="store_const", const=2, help="a smoke test")
    parser.add_argument("--json", type=Path, metavar="FILE", help="write all measurements there")
    parser.add_argument("--child", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.child:
        return print(json.dumps([library.get_instruction_set(), measure_ratios(options.rounds)]))
    if library.find_blas() is None:
        return print("Skipped, since no products go to MKL here.")
    report, line = (
        Report("own_products"),
        [sys.executable, "-m", __spec__.name, "--child", f"--rounds={options.rounds}"],
    )
    for name in sorted(LIMITS.keys() & system.list_instruction_sets()):
        used, ratios = json.loads(subprocess.check_output(line, cwd=ROOT, env=os.environ | LIMITS[name], timeout=600))
        if used != name:
            raise SystemExit(f"The native library has no build for {name}; compile it with MANYHANDS_BUILD=all.")
        print(f"{name}: {Spread.of(ratios).median:.3f} times as long without MKL")
        report.record(name, {"without / with MKL": Spread.of(ratios)})
    report.finish(options.json)
    return None


if __name__ == "__main__":
    main()
