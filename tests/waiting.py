"""The only ways in which a test waits or lets time pass; `test_source.py` rejects sleeps elsewhere.

A busy machine may delay any thread for seconds, so no outcome may depend on something happening within some time.
"""

import threading
import time
from collections.abc import Callable
from typing import Any

#: Ends a wait that would never end, also in a process or thread that pytest's timeout does not reach.
HANG_GUARD_S = 240.0
#: A timeout that no test outlives. A test that passes with it shows that the code did not wait for its timeout.
UNREACHABLE_TIMEOUT_S = 3600.0


def wait_until(condition: Callable[[], object]) -> None:
    """Poll until ``condition`` is true."""
    deadline = time.monotonic() + HANG_GUARD_S
    while not condition():
        assert time.monotonic() < deadline, f"{condition} is still false after {HANG_GUARD_S:g} s"
        time.sleep(0.01)


def hang() -> None:
    """Block until the process is killed or a signal handler raises."""
    threading.Event().wait(HANG_GUARD_S)
    raise AssertionError("nothing ended the hung process")


def perturb_order(seconds: float = 0.0) -> None:
    """Let other ranks run, to expose a race. Correct code passes the test however long this takes."""
    time.sleep(seconds)


def advance_clock(seconds: float, patch: Callable[[Any, str, Any], None] = setattr) -> None:
    """Make `time.perf_counter` jump ahead in this process, without waiting.

    Pass ``monkeypatch.setattr`` as ``patch`` unless the process ends with the test.
    """
    clock = time.perf_counter
    patch(time, "perf_counter", lambda: clock() + seconds)
