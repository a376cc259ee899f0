"""The GPUs of a machine, and how many trials share each. It only queries ``nvidia-smi``, and changes no setting."""

import contextlib
import math
import os
import re
import socket
import statistics
import subprocess
from collections import defaultdict
from collections.abc import Mapping, Sequence
from itertools import islice, takewhile
from pathlib import Path
from typing import NamedTuple

from manyhands._internal import cuda_requests
from manyhands.errors import BadInput
from manyhands.scripts.sweep.readings import iter_lines_backward
from manyhands.scripts.sweep.sweep import ScriptSweep, read_code

GPU_VARIABLE = "CUDA_VISIBLE_DEVICES"
QUERY_TIMEOUT_S = 60.0
#: MPS serves no more clients on one GPU.
MAX_SHARE = 48
#: The share grows by at most this factor, after so many samples in a row in which the trials compute.
MAX_GROWTH, STEADY_SAMPLES = 4, 3
#: Above this fraction of the time in kernels, another trial only takes turns with the others.
SATURATED = 0.85
#: Trials are started in this part of a GPU's free memory. One counts as present once this part of its need is taken.
USED_PART, PRESENT_PART = 0.75, 0.7
#: Any process that has started CUDA holds more.
MIN_CONTEXT_B = 10**8
_NAMES_GPU = re.compile(rb"(?i)cuda|gpu|device|accelerat|lightning|trainer|fastai|keras|tensorflow|jax|baselines|yolo")
#: Besides a lack of memory, a GPU in exclusive mode rejects a second process, and MPS passes a fault on to all.
_CUDA_FAILURE = re.compile(
    r"OutOfMemoryError|CUDA (error|out of memory)|CU(BLAS|DNN|SOLVER)_STATUS_|RESOURCE_EXHAUSTED"
)


def _query(*options: str) -> str:
    with contextlib.suppress(OSError, subprocess.SubprocessError):
        done = subprocess.run(["nvidia-smi", *options], capture_output=True, timeout=QUERY_TIMEOUT_S, check=True)
        return done.stdout.decode(errors="replace")
    return ""


def list_gpus(each: int | None, *, takes_all: bool = False) -> list[str]:
    """Return this machine's GPUs in groups of ``each``, as values of `GPU_VARIABLE`. Raises `BadInput` for too few.

    A trial ``takes_all`` if a scheduler has chosen them for it.
    """
    if each == 0 or os.environ.get(cuda_requests.VARIABLE) == "1":
        return []
    # NCCL cannot join the parts of a divided GPU.
    names = [name for name in _find_gpus() if takes_all or (each or 1) == 1 or not name.startswith("MIG-")]
    if len(names) < (each or 0):
        raise BadInput(
            f"--gpus {each}: {socket.gethostname()} has {len(names)}. Ask for fewer, or leave the option out."
        )
    size = len(names) if takes_all and names else each or 1
    return [",".join(names[first : first + size]) for first in range(0, len(names) - size + 1, size)]


def _find_gpus() -> list[str]:
    listings = re.findall(r"(?m)^GPU \d+:.*(?:\n\s+MIG.*)*", _query("-L"))
    if (visible := os.environ.get(GPU_VARIABLE)) is not None:

        def is_valid(name: str) -> bool:  # CUDA ignores all from the first invalid entry on
            return int(name) < (len(listings) or math.inf) if name.isdecimal() else name.startswith(("GPU-", "MIG-"))

        return list(takewhile(is_valid, re.findall(r"[^,\s]+", visible)))
    if not any("MIG-" in text for text in listings):
        return [str(index) for index in range(len(listings))]
    found = (re.findall(r"UUID: ([^)]+)", text) for text in listings)
    return [name for names in found for name in names[1:] or names]


def expects_gpu(sweep: ScriptSweep) -> bool:
    """Guess from its code whether a script uses a GPU. That only counts until a trial has shown it."""
    texts = [*read_code(sweep.code).values(), *map(os.fsencode, sweep.fill(sweep.outline[0]))]
    return not sweep.code or any(map(_NAMES_GPU.search, texts))


def chooses_own_gpu(words: Sequence[str]) -> bool:
    """Return whether a command line names a GPU by its number on the machine, which must then stay valid."""
    return any(re.search(rf"cuda:[1-9]|{GPU_VARIABLE}=", word) for word in words)


def has_failed_on_gpu(output: Path) -> bool:
    """Return whether a trial's output ends with an error that another trial on its GPU may have caused."""
    return any(map(_CUDA_FAILURE.search, islice(iter_lines_backward(output), 30)))


class GpuLoad(NamedTuple):
    """``busy`` is the fraction of the time in which a kernel runs."""

    used_B: int
    total_B: int
    busy: float


def measure_loads() -> dict[str, GpuLoad]:
    """Return the load of each whole GPU, by its index and by its UUID."""
    fields = "--query-gpu=index,uuid,memory.used,memory.total,utilization.gpu"
    rows = re.findall(r"(?m)^(\d+), (\S+), (\d+), (\d+), (\d+)$", _query(fields, "--format=csv,noheader,nounits"))
    return {
        name: GpuLoad(int(used) * 2**20, int(total) * 2**20, int(percent) / 100)
        for *names, used, total, percent in rows
        for name in names
    }


def has_mps() -> bool:
    """Return whether the user runs NVIDIA's multi-process service, which CUDA then joins by itself."""
    return os.path.exists(os.path.join(os.environ.get("CUDA_MPS_PIPE_DIRECTORY", "/tmp/nvidia-mps"), "control"))


class GpuSharing:
    """Raises the number of trials on each GPU from one, while a GPU has idle time and memory.

    ``idle`` has the loads before the first trial. Kernels of several processes overlap only ``with_mps``, so a GPU that
    is always busy may then still have room.
    """

    def __init__(self, idle: Mapping[str, GpuLoad], *, with_mps: bool = False) -> None:
        self._idle = idle
        self._full = 2.0 if with_mps else 1.0
        self._ceiling = MAX_SHARE
        self._samples: dict[str, list[float]] = defaultdict(list)
        self.share = 1
        #: The most memory that one trial has held.
        self.need_B = 0

    def note_loads(self, loads: Mapping[str, GpuLoad], users: Mapping[str, int]) -> None:
        """Take a sample, and the number of trials that run on each GPU."""
        full = [name for name, count in users.items() if name in loads and name in self._idle and count]
        for name in full:
            if (held_B := loads[name].used_B - self._idle[name].used_B) > MIN_CONTEXT_B:
                self.need_B = max(self.need_B, held_B // users[name])
            are_present = self.need_B and held_B >= PRESENT_PART * self.need_B * self.share
            samples = self._samples[name]
            samples[:] = [*samples, loads[name].busy][-STEADY_SAMPLES:] if are_present and loads[name].busy else []
        if not (full and self.need_B):
            return
        wanted = self.share
        if all(len(self._samples[name]) == STEADY_SAMPLES for name in full):
            busy = max(statistics.fmean(self._samples[name]) for name in full)
            room = self._full if self.share == 1 else 1.0
            wanted = (
                min(math.ceil(self.share * room / busy), self.share * MAX_GROWTH) if busy < SATURATED * room else wanted
            )
        free_B = min(self._idle[name].total_B - self._idle[name].used_B for name in full)
        self._change(min(wanted, int(USED_PART * free_B / self.need_B), self._ceiling))

    def note_failure(self, sharers: int) -> None:
        """Take that a trial has failed while so many had its GPU. From now on, at most half as many do."""
        self._ceiling = min(self._ceiling, max(sharers // 2, 1))
        self._change(min(self.share, self._ceiling))

    def _change(self, share: int) -> None:
        if max(share, 1) != self.share:
            self.share = max(share, 1)
            self._samples.clear()
