"""Everything that needs a GPU, in parts of under ten minutes each; `make gpu` runs it.

    python -m benchmarks.gpu [--quick] [--rounds N] [--out FOLDER] [--only PART]

Each part is a process with a deadline, so one that fails or hangs does not cost the others. Rows for docs/results.md
are added to gpu-results/results.md as they come, and each part's output is kept beside it. The exit status is 1 if a
part failed or was cut off. ``--only`` runs one part without its deadline. `benchmarks.gpu.replays` and
`benchmarks.gpu.commands` have options of their own, which select trainings and candidates. `benchmarks.gpu.sweeps` runs
only by its own command.
"""

from __future__ import annotations

import contextlib
import importlib
import os
import signal
import subprocess
import sys
import time
from collections.abc import Mapping, Sequence
from pathlib import Path

import torch

from benchmarks.gpu._page import Page
from benchmarks.harness.reporting import arguments, describe_machine

ROOT = Path(__file__).resolve().parents[2]
#: Seconds for each part, in their order.
BUDGET_S = {
    "tests": 570,
    "replays": 570,
    "commands": 570,
    "questions": 120,
    "steps": 240,
    "survey": 90,
    "operators": 90,
}
#: The parts that write a table into a file of their own, and its title.
TABLES = {"replays": "A steady step of unedited trainings", "commands": "From the command to its exit"}
#: How long an interrupted part may take to end its workers.
GRACE_S = 5


def run_part(command: Sequence[str], output: Path, timeout_s: float) -> str:
    """Run a command; return "passed", or how it failed."""
    loopback = {"GLOO_SOCKET_IFNAME": "lo", "NCCL_SOCKET_IFNAME": "lo"}
    with output.open("w") as file:
        process = subprocess.Popen(
            command, cwd=ROOT, env=os.environ | loopback, stdout=file, stderr=file, start_new_session=True
        )
    try:
        return f"**failed** with status {process.returncode}" if process.wait(timeout_s) else "passed"
    except subprocess.TimeoutExpired:
        return "**cut off** at its deadline"
    finally:
        for ending in (signal.SIGINT, signal.SIGKILL):
            with contextlib.suppress(ProcessLookupError, subprocess.TimeoutExpired):
                os.killpg(process.pid, ending)
                process.wait(GRACE_S)


def run_parts(page: Page, commands: Mapping[str, Sequence[str]], budget_s: Mapping[str, float]) -> bool:
    """Run one part after the other, and write how each ended; return whether all passed."""
    rows = []
    for name, command in commands.items():
        began, output = time.monotonic(), page.path.with_name(f"{name}.log")
        print(f"{name}: at most {budget_s[name]:.0f} s, output in {output}", flush=True)
        outcome = run_part(command, output, budget_s[name])
        last_line = output.read_text(errors="replace").strip().rpartition("\n")[2]
        rows.append((name, outcome, f"{time.monotonic() - began:.0f} s", last_line))
    page.table("part", "outcome", "took", "last line of its output")
    for row in rows:
        page.row(*row)
    return all(row[1] == "passed" for row in rows)


def main() -> int:
    """Run the parts, or print in one line why they cannot run."""
    options = arguments(__doc__, out="folder for the results (default: gpu-results)", only=", ".join(BUDGET_S))
    if options.only not in (None, *BUDGET_S):
        print(f"--only {options.only}: there is no such part. Use one of {', '.join(BUDGET_S)}.", file=sys.stderr)
        return 2
    if not torch.cuda.is_available():
        print(
            f"No CUDA device is visible to torch {torch.__version__}, so nothing ran. "
            "This needs an NVIDIA GPU and a build of torch for CUDA."
        )
        return 0
    folder = Path(options.out or ROOT / "gpu-results").resolve()
    folder.mkdir(parents=True, exist_ok=True)
    page = Page(folder / "results.md", options.rounds or (1 if options.quick else 5), options.quick)
    rounds, facts = f"--rounds={page.rounds}", describe_machine()
    shared = [f"--out={folder}", *(["--quick"] if page.quick else [])]
    programs = {
        "replays": [sys.executable, "-m", "benchmarks.gpu.replays", *shared, rounds],
        "commands": [sys.executable, "-m", "benchmarks.gpu.commands", *shared],
        "tests": [sys.executable, "-m", "pytest", "-q", "-m", "gpu", f"-n{min(4, facts['cores'])}"],
        "operators": [sys.executable, "-m", "benchmarks.gpu.operators", "--quick", rounds, f"--json={folder}"],
    }
    if options.only in programs:
        return subprocess.call(programs[options.only], cwd=ROOT)
    if options.only:
        importlib.import_module(f"benchmarks.gpu._{options.only}").measure(page)
        print(f"Rows were added to {page.path.name}.")
        return 0
    tables = {title: folder / f"gpu_{name}.md" for name, title in TABLES.items()}
    for path in (page.path, *tables.values()):
        path.unlink(missing_ok=True)
    page.write(
        f"## On a GPU\n\n`make gpu` at commit {facts['commit']} on {torch.cuda.device_count()} × "
        f"{torch.cuda.get_device_name()} and {facts['cores']} cores of {facts['processor']}; PyTorch "
        f"{torch.__version__}, CUDA {torch.version.cuda}. Medians of {page.rounds} turns."
        + (" A smoke run: the figures mean nothing." if page.quick else "")
    )
    own = [sys.executable, "-m", "benchmarks.gpu", *shared, rounds]
    passed = run_parts(page, {name: programs.get(name, [*own, f"--only={name}"]) for name in BUDGET_S}, BUDGET_S)
    for title, path in tables.items():
        if path.exists():
            page.write(f"\n{title}:\n\n{path.read_text(encoding='utf-8')}")
    operators = page.path.with_name("operators.log").read_text(errors="replace").strip()
    page.write(f"\nRecurrent layers against cuDNN:\n\n```text\n{operators}\n```")
    print(f"\n{page.path.read_text(encoding='utf-8')}\n{page.path}")
    return 0 if passed else 1


if __name__ == "__main__":
    sys.exit(main())
