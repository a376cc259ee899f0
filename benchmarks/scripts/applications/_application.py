"""What all applications share. Import it first: libraries read their variables when they are imported."""

import argparse
import atexit
import contextlib
import math
import os
import random
import sys
import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path

import numpy as np

sys.path.insert(1, str(Path(__file__).resolve().parents[3]))  # Opacus installs a package named benchmarks too

from benchmarks.harness.stopwatch import read_clock, wait_for_rivals

_folder = tempfile.TemporaryDirectory()
atexit.register(_folder.cleanup)
for _name in ("MPLCONFIGDIR", "NUMBA_CACHE_DIR", "PYSTOW_HOME", "TORCHINDUCTOR_CACHE_DIR", "YOLO_CONFIG_DIR"):
    os.environ[_name] = _folder.name
os.environ.update(
    CUDA_VISIBLE_DEVICES="",
    DISABLE_SAFETENSORS_CONVERSION="1",
    HF_HUB_DISABLE_TELEMETRY="1",
    YOLO_AUTOINSTALL="false",
    YOLO_OFFLINE="true",
)


def scale(length: float, epochs: int, size: int, *, least: int = 1) -> tuple[int, int]:
    """Scale the epochs. Only below one epoch does the data set shrink, to no less than ``least``."""
    return max(round(epochs * length), 1), max(math.ceil(size * min(epochs * length, 1)), least)


@contextlib.contextmanager
def time_training() -> Iterator[None]:
    """Print the time of the training call inside, without the stopwatch's pauses."""
    wait_for_rivals()
    began_s = read_clock()
    yield
    print(f"\ntraining_s {read_clock() - began_s:.3f}", flush=True)


def run(train: Callable[[float], float]) -> None:
    """Call ``train`` with the length, seeded and in the temporary folder, and print the loss that it returns."""
    import torch  # after the script's libraries, which may set its variables

    parser = argparse.ArgumentParser(description=train.__globals__["__doc__"])
    parser.add_argument("--length", type=float, default=1.0, help="multiply the length of the training by this")
    if not (length := parser.parse_args().length) > 0:
        parser.error("--length must be positive")
    for seed in (random.seed, np.random.seed, torch.manual_seed):
        seed(0)
    with contextlib.chdir(_folder.name):
        print(f"\nlast_loss {float(train(length))}", flush=True)
