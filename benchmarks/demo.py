"""An unedited example in plain PyTorch and under `manyhands accelerate`. `make demo` runs it.

It trains on one core, on all, and on a GPU if there is one. The times are those of whole commands, which take turns in
slices. `accelerate --compare` then checks the results on the last device.

    python -m benchmarks.demo [--epochs N]
"""

from __future__ import annotations

import argparse
import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

import torch

from benchmarks.harness.stopwatch import Command, alternate

SCRIPT = Path(__file__).parents[1] / "examples" / "tuning" / "train.py"
ACCELERATE = sys.executable, "-m", "manyhands", "accelerate", "--quiet"
PROGRAMS = {"PyTorch": (sys.executable,), "manyhands": ACCELERATE}
GRAPHS = {"MANYHANDS_GRAPHS": "1"}


def time_both(folder: Path, threads: int, device: str, epochs: int) -> list[str]:
    """Return the table's row for a number of cores, or for the GPU."""
    variables = dict.fromkeys(("OMP_NUM_THREADS", "MKL_NUM_THREADS"), str(threads)) | GRAPHS
    script = SCRIPT.name, "--epochs", str(epochs), "--device", device
    commands = {name: Command([*words, *script], variables, folder=folder) for name, words in PROGRAMS.items()}
    plain, ours = alternate(commands, waits=False).values()
    for run in (plain, ours):
        if run.status:
            sys.exit(f"The example has failed:\n{run.output}")
    accuracies = [f"{float(run.output.partition('accuracy')[2].split()[0]):.1%}" for run in (plain, ours)]
    times = [f"{run.command_s:.1f} s" for run in (plain, ours)]
    return [
        str(threads) if device == "cpu" else "GPU",
        *times,
        f"{plain.command_s / ours.command_s:.1f}×",
        " and ".join(accuracies),
    ]


def main() -> int:
    """Print the times and the verdict; return 0 if the results agree."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--epochs", type=int, default=150)
    epochs = parser.parse_args().epochs
    print(f"Training examples/tuning/train.py, a CNN, for {epochs} epochs on handwritten digits.", flush=True)
    print("The times are from the command to its exit.\n", flush=True)
    with tempfile.TemporaryDirectory() as folder:
        shutil.copy(SCRIPT, folder)
        places = [(threads, "cpu") for threads in sorted({1, torch.get_num_threads()})]
        places += [(torch.get_num_threads(), "cuda")] * torch.cuda.is_available()
        rows = [time_both(Path(folder), *place, epochs) for place in places]
        for row in (["cores", *PROGRAMS, "speed-up", "test accuracies"], *rows):
            print("{:>5}  {:>8}  {:>9}  {:>8}  {}".format(*row), flush=True)
        words = *ACCELERATE, "--compare", "--unprotected", SCRIPT.name, "--epochs", "3", "--device", places[-1][1]
        compared = subprocess.run(
            words, cwd=folder, env=os.environ | GRAPHS, capture_output=True, text=True, check=False
        )
    if compared.returncode:
        print(compared.stdout + compared.stderr)
    else:
        print("\nThe results agree: for three epochs, the runs differ only by rounding.")
        variable = "MANYHANDS_GRAPHS=1 " * torch.cuda.is_available()
        print(f"For your own script: {variable}manyhands accelerate train.py")
    return compared.returncode


if __name__ == "__main__":
    sys.exit(main())
