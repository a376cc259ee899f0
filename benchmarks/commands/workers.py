"""What starting the workers of a script costs: the whole time of one step, and the memory of all processes.

Memory is the sum of their proportional set sizes, in which a shared page counts once. Linux only.

    python -m benchmarks.commands.workers [--quick] [--json FILE]
"""

from __future__ import annotations

import contextlib
import os
import re
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from benchmarks.harness.reporting import Report, arguments

MARK = "MANYHANDS_MEASURED_COMMAND"
SCRIPT = """
import torch, manyhands as mh
worker, model = mh.join(), torch.nn.Linear(4, 1)
model, optimizer = worker.prepare(model, torch.optim.SGD(model.parameters()))
model(torch.ones(2, 4)).mean().backward()
optimizer.step()
if worker.is_main:
    input("ready\\n")
worker.barrier()
"""


def read_memory_B(mark: str) -> int:
    """Return the memory of the processes that have ``mark`` in their environment."""
    total_kB = 0
    for process in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):
            if mark.encode() in (process / "environ").read_bytes():
                total_kB += sum(map(int, re.findall(r"^Pss: +(\d+)", (process / "smaps_rollup").read_text(), re.M)))
    return 1024 * total_kB


def measure(workers: int) -> dict[str, float]:
    """Run the script once."""
    with tempfile.TemporaryDirectory() as folder:
        (script := Path(folder, "train.py")).write_text(SCRIPT)
        words, began_s = [sys.executable, "-m", "manyhands", "run", f"--workers={workers}", script], time.perf_counter()
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        with subprocess.Popen(words, env=os.environ | {MARK: folder}, **pipes) as process:
            process.stdout.readline()
            memory_B = read_memory_B(f"{MARK}={folder}")
            process.communicate(b"\n", timeout=600)
    if process.returncode:
        raise SystemExit(process.returncode)
    return {"seconds": time.perf_counter() - began_s, "memory": memory_B}


def main() -> None:
    """Measure and print."""
    options, report = arguments(__doc__ or ""), Report("script_workers")
    for workers in (2,) if options.quick else (2, 16):
        report.record(f"{workers} workers", figures := measure(workers))
        print(f"{workers} workers: {figures['seconds']:.1f} s, {figures['memory'] / 1e6:.0f} MB", flush=True)
    report.finish(options.json)


if __name__ == "__main__":
    main()
