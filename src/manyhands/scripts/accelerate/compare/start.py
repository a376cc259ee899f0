"""The role of a script's Python under ``--compare``. The script imports torch itself, as in the real command."""

import time
from collections.abc import Callable
from typing import Any

from manyhands.scripts.dry_run.protection import detach_worker
from manyhands.scripts.dry_run.seeding import seed_without_torch

#: The time from the script's beginning until it has imported torch, and with it the engine.
start_times_s: list[float] = []


def prepare(*, output: str, **place: Any) -> Callable[[], None]:
    """Send the script's output to a file; return what attaches the observer."""

    def observe() -> None:
        start_times_s.append(time.perf_counter() - began_s)
        from manyhands.launch.script_worker import attach

        attach(**place)

    detach_worker(output)
    seed_without_torch(0, rank=0)
    began_s = time.perf_counter()
    return observe
