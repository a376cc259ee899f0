"""What a running trial has to itself besides its cores: a number, a port, and GPUs."""

import contextlib
import random
import socket
import sys
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field

from manyhands.scripts.sweep.gpus import GPU_VARIABLE

#: Below the ports that systems give to outgoing connections, and torchrun's 29500.
PORTS = range(20_000, 29_000)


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
