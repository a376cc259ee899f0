"""What a running trial has to itself besides its cores: a number, a port, and GPUs."""

import contextlib
import os
import random
import re
import socket
import subprocess
import sys
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field

from manyhands._internal import cuda_requests
from manyhands.errors import BadInput
from manyhands.scripts.sweep.sweep import ScriptSweep, read_code

GPU_VARIABLE = "CUDA_VISIBLE_DEVICES"
#: Below the ports that systems give to outgoing connections, and torchrun's 29500.
PORTS = range(20_000, 29_000)
QUERY_TIMEOUT_S = 60.0
_NAMES_GPU = re.compile(rb"(?i)cuda|gpu|device|accelerat|lightning|trainer|fastai|keras|tensorflow|jax|baselines|yolo")


@dataclass
class TrialSlot:
    """``gpus`` is the trial's value of `GPU_VARIABLE`, or empty to leave that as it is."""

    number: int
    port: int = 0
    gpus: str = ""
    _locks: list[socket.socket] = field(default_factory=list)

    def try_lock(self, name: str) -> bool:
        """Take a name that no other trial on this machine has, of any sweep. Linux frees it when the runner ends."""
        if sys.platform == "linux":
            lock = socket.socket(socket.AF_UNIX)  # which never listens
            try:
                lock.bind(f"\0manyhands-{name}"[:100])
            except OSError:
                lock.close()
                return False
            self._locks.append(lock)
        return True

    def release(self) -> None:
        """Let other trials have the port and the GPUs."""
        while self._locks:
            self._locks.pop().close()

    def list_variables(self) -> dict[str, str]:
        """Return what the script finds in its environment."""
        variables = {
            "MANYHANDS_SLOT": str(self.number),
            "MANYHANDS_PORT": str(self.port),
            "MASTER_PORT": str(self.port),
        }
        return variables | ({GPU_VARIABLE: self.gpus} if self.gpus else {})


def reserve_slot(number: int, gpus: Sequence[str], others: Sequence[TrialSlot]) -> TrialSlot:
    """Return a slot with a free port, and with those of the ``gpus`` that the fewest ``others`` have."""
    slot, users = TrialSlot(number), Counter(other.gpus for other in others)
    if gpus:
        fewest = min(users[x] for x in gpus)
        first = number % len(gpus)
        free = [x for x in (*gpus[first:], *gpus[:first]) if users[x] == fewest]
        slot.gpus = next((x for x in free if slot.try_lock(f"gpu-{x}")), free[0])
    for slot.port in random.SystemRandom().sample(PORTS, 100):
        if (
            all(other.port != slot.port for other in others)
            and _is_free(slot.port)
            and slot.try_lock(f"port-{slot.port}")
        ):
            break
    return slot


def _is_free(port: int) -> bool:
    with contextlib.suppress(OSError), socket.socket() as probe:
        probe.bind(("127.0.0.1", port))  # which also fails if another has it on all addresses
        return True
    return False


def list_gpus(each: int | None, *, takes_all: bool = False) -> list[str]:
    """Return this machine's GPUs in groups of ``each``, as values of `GPU_VARIABLE`. Raises `BadInput` for too few.

    A trial ``takes_all`` if a scheduler has chosen them for it.
    """
    if each == 0 or os.environ.get(cuda_requests.VARIABLE) == "1":
        return []
    names = _find_gpus()
    if len(names) < (each or 0):
        raise BadInput(
            f"--gpus {each}: {socket.gethostname()} has {len(names)}. Ask for fewer, or leave the option out."
        )
    size = len(names) if takes_all and names else each or 1
    return [",".join(names[first : first + size]) for first in range(0, len(names) - size + 1, size)]


def _find_gpus() -> list[str]:
    if (visible := os.environ.get(GPU_VARIABLE)) is not None:
        # CUDA ignores all from the first invalid entry on, such as -1.
        return re.findall(r"[^,\s]+", re.sub(r"(^|,)\s*(?![\d\s]|GPU-|MIG-).*", "", visible))
    with contextlib.suppress(OSError, subprocess.SubprocessError):
        listing = subprocess.run(["nvidia-smi", "-L"], capture_output=True, timeout=QUERY_TIMEOUT_S, check=True).stdout
        text = listing.decode(errors="replace")
        return re.findall(r"UUID: (MIG-[^)]+)", text) or re.findall(r"^GPU (\d+):", text, re.MULTILINE)
    return []


def expects_gpu(sweep: ScriptSweep) -> bool:
    """Guess from its code whether a script uses a GPU. That only counts until a trial has shown it."""
    texts = [*read_code(sweep.code).values(), *map(os.fsencode, sweep.fill(sweep.grid[0]))]
    return not sweep.code or any(map(_NAMES_GPU.search, texts))


def chooses_own_gpu(words: Sequence[str]) -> bool:
    """Return whether a command line names a GPU by its number on the machine, which must then stay valid."""
    return any(re.search(rf"cuda:[1-9]|{GPU_VARIABLE}=", word) for word in words)
