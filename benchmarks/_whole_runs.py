"""From the command to an accuracy on MNIST: `manyhands train` against `_plain_training.py`, whole processes."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path

import numpy as np
from _measure import Report, Round, Rounds, time_in_rounds

from manyhands import models
from manyhands.data.built_in import mnist
from manyhands.training.sampling.sampler import make_permutation

TARGET = 0.985
#: The same for everybody: one epoch in which the rate falls to 0, and one evaluation (it costs as much as training on a
#: third as many images). The network passes the target after 50,000 images. At a constant rate (SGD with momentum and
#: AdamW, batches of 50 and 100, six settings) an epoch is not enough.
BATCH, LR, MOMENTUM, EPOCHS = 100, 0.1, 0.9, 1
OURS, ONE, DDP = "manyhands train, 2 workers", "plain PyTorch, 2 threads", "plain PyTorch, DDP with 2 ranks"
#: `manyhands._internal.host.process_memory` as glibc reads it from the environment, for the plain script.
ALLOCATOR = {
    "MALLOC_MMAP_THRESHOLD_": str(32 * 2**20),
    "MALLOC_MMAP_MAX_": "0",
    "MALLOC_TRIM_THRESHOLD_": str(2**31 - 1),
    "MALLOC_TOP_PAD_": str(16 * 2**20),
}


def ours(seed: int) -> list[str]:
    """Return the ``manyhands train`` command."""
    task = ["--model", "cnn", "--data", "mnist", "--batch-size", str(BATCH), "--epochs", str(EPOCHS)]
    task += ["--optimizer", f"sgd(lr={LR}, momentum={MOMENTUM})", "--schedule", "cosine"]
    task += ["--seed", str(seed), "--target-accuracy", str(TARGET), "--workers", "2"]
    return [sys.executable, "-m", "manyhands", "train", *task, "--no-progress", "--json"]


def plain(start: Path, ranks: int) -> list[str]:
    """Return the command of the plain PyTorch script with the same settings."""
    script = str(Path(__file__).with_name("_plain_training.py"))
    settings = {"batch-size": BATCH, "lr": LR, "momentum": MOMENTUM, "target": TARGET}
    return [
        *(sys.executable, script, str(start), "--ranks", str(ranks)),
        *(text for flag, value in settings.items() for text in (f"--{flag}", str(value))),
    ]


def write_start(path: Path, seed: int, data: Path) -> None:
    """First weights and order of samples as `manyhands train` draws them from ``seed``."""
    import torch

    torch.manual_seed(seed)
    model = models.build("cnn", inputs=(1, 28, 28), classes=10)
    weights = {f"weight{i}": p.detach().contiguous().numpy() for i, p in enumerate(model.parameters())}
    orders = np.stack([make_permutation(60000, seed, epoch).numpy().astype(np.int32) for epoch in range(EPOCHS)])
    np.savez(path, orders=orders, folder=str(data), **weights)


class TargetMissed(Exception):
    """A run ended below the target."""


def time_command(command: Sequence[str], environment: dict[str, str], steps: list[int]) -> float:
    """Time the command, and add the number of its steps to ``steps``."""
    began = time.perf_counter()
    done = subprocess.run(command, env=os.environ | environment, capture_output=True, text=True)
    taken = time.perf_counter() - began
    if done.returncode:
        raise RuntimeError(f"{' '.join(command)} ended with {done.returncode}: {done.stderr.strip()[-2000:]}")
    document = json.loads(done.stdout)
    if document["test_accuracy"] < TARGET:
        raise TargetMissed(f"{document['test_accuracy']:.2%} after {document['steps']} steps")
    steps.append(document["steps"])
    return taken


def measure_whole_runs(
    report: Report, folder: Path, probe: Callable[[], float | None], *, rounds: int
) -> Rounds | None:
    """Measure one seed per round, or return None without MNIST. Seeds that miss the target are skipped with a note."""
    data = mnist.find_local_folder()
    if data is None:
        report.note("the runs to an accuracy are left out: MNIST was not found (set MANYHANDS_DATA to its folder)")
        return None
    steps: dict[str, list[int]] = {OURS: [], ONE: [], DDP: []}
    every: list[Round] = []
    for seed in range(2 * rounds):
        start = folder / f"start{seed}.npz"
        write_start(start, seed, data)
        commands = {OURS: (ours(seed), {}), ONE: (plain(start, 1), ALLOCATOR), DDP: (plain(start, 2), ALLOCATOR)}
        names = [*commands][seed % 3 :] + [*commands][: seed % 3]
        runs = {name: partial(time_command, *commands[name], steps[name]) for name in names}
        try:
            every += time_in_rounds(runs, probe, rounds=1).every
        except TargetMissed as e:
            report.note(f"seed {seed} is passed over: a run ended at {e}")
        if len(every) == rounds:
            break
    for name, counts in steps.items():
        report.note(f"{name}: {', '.join(map(str, counts))} steps")
    return Rounds(every) if every else None
