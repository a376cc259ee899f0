"""What bounds the native engine on many cores: the work, depth and barriers of each benchmark model's step.

The step is recorded for ``--threads`` threads, however few cores this machine has. Work is the time of its kernels on
one thread. Depth adds up the longest share of each kernel, timed alone, and a microsecond for each barrier. The bound
is their ratio; it ignores shared caches and memory bandwidth, the update, and the step's Python, which is serial.

    python -m benchmarks.engine.threads [--threads 16] [--models gpt,cnn]
"""

from __future__ import annotations

import argparse
import collections
import itertools
import timeit
from functools import partial
from pathlib import Path

import torch

from benchmarks.harness.reporting import Report, parse_names, print_table
from benchmarks.models.families import FAMILIES
from manyhands.engines.tape.compile.executable import HEAD_WORDS
from manyhands.engines.tape.follow.follower import Follower
from manyhands.engines.tape.ir.instructions import Kernel
from manyhands.operators.bindings.kernels import load_kernel, point_to

BARRIER_S = 1e-6


def measure_model(name: str, threads: int) -> list[str]:
    """Return a model's row of the table."""
    family, follower = FAMILIES[name], Follower()
    model, (batch,) = family.build_model(), family.draw_batches(1)
    torch.set_num_threads(threads)
    follower.begin()
    family.loss(model, *batch).backward()
    torch.set_num_threads(1)
    program, state = follower.newest.recording.program, torch.get_rng_state()
    run_share = load_kernel("mh_run_share", "liip", "i")

    def time_share(index: int, team: int) -> float:
        return min(timeit.repeat(lambda: run_share(address, index, team, point_to(state)), number=1, repeat=3))

    work_s, depths_s, counts, word = 0.0, collections.Counter(), [1], 0
    for kernel in (x for x in program.code if isinstance(x, Kernel)):
        word += HEAD_WORDS * (not program._words[word])  # the end of a part
        address = program._words_address + 8 * word
        word += HEAD_WORDS + len(kernel.arguments)
        counts.append(count := run_share(address, threads, threads, None))
        call_s = time_share(threads, threads)
        depths_s[kernel.name] += max(time_share(index, threads) for index in {0, count // 2, count - 1}) - call_s
        work_s += time_share(0, 1) - call_s
    follower.close()
    barriers = sum(max(pair) > 1 for pair in itertools.pairwise(counts))
    depth_s = depths_s.total() + barriers * BARRIER_S
    longest = ", ".join(f"{kernel} {seconds / depth_s:.0%}" for kernel, seconds in depths_s.most_common(3))
    return [name, f"{1e3 * work_s:.2f}", f"{1e3 * depth_s:.2f}", str(barriers), f"{work_s / depth_s:.1f}×", longest]


def main() -> None:
    """Measure and print."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    names = [name for name, family in FAMILIES.items() if family.in_mean]
    parser.add_argument("--models", type=partial(parse_names, names), default=names, help=", ".join(names))
    parser.add_argument("--threads", type=int, default=16)
    parser.add_argument("--quick", dest="models", action="store_const", const=names[:1], help="one small model")
    parser.add_argument("--json", type=Path, metavar="FILE", help="write all measurements there")
    options = parser.parse_args()
    report = Report("threads")
    header = ["model", "work, ms", "depth, ms", "barriers", f"bound on {options.threads}", "most of the depth"]
    rows = [measure_model(name, options.threads) for name in options.models]
    print_table([header, *rows])
    for name, *cells in rows:
        report.record(FAMILIES[name].title, dict(zip(header[1:], cells, strict=True)))
    report.finish(options.json)


if __name__ == "__main__":
    main()
