"""Empty files by which a launcher notifies workers without shared memory that one of them has died.

The file's name begins with that of the workers' rendezvous file. ``…-gone-3`` means that rank 3 was killed
and the others continue, ``…-failed-3`` that they do not. So all workers see the same, whereas a broken connection is
noticed only by its two ends, and at different times.
"""

import os
import time
from pathlib import Path
from typing import Literal

#: How long to wait for a notice. The launcher notices a death when the worker's pipe closes, as soon as the worker's
#: peers do. Not tuned.
NOTICE_TIMEOUT_S = 2.0
POLL_INTERVAL_S = 0.005


class FailureNotices:
    """Marker files beside a group's rendezvous file, by which the launcher reports dead workers by world rank."""

    def __init__(self, rendezvous: str | os.PathLike[str]) -> None:
        self._rendezvous = os.fspath(rendezvous)

    def post(self, what: Literal["gone", "failed"], rank: int) -> None:
        """Create a permanent marker file for a dead rank: ``gone`` if the job continues without it, else ``failed``."""
        self._file(what, rank).touch()

    def is_dead(self, rank: int) -> bool:
        """Return whether the launcher has reported that ``rank`` is dead and the job continues without it."""
        return self._file("gone", rank).exists()

    def has_ended(self, rank: int) -> bool:
        """Return whether ``rank`` is reported as dead or failed, whether or not the job continues."""
        return self.is_dead(rank) or self._file("failed", rank).exists()

    def wait_for(self, rank: int) -> bool:
        """Await the launcher's report on ``rank``; return whether the job continues without it (False on timeout)."""
        end = time.monotonic() + NOTICE_TIMEOUT_S
        while not self.is_dead(rank):
            if self._file("failed", rank).exists() or time.monotonic() > end:
                return False
            time.sleep(POLL_INTERVAL_S)
        return True

    def _file(self, kind: Literal["gone", "failed"], rank: int) -> Path:
        return Path(f"{self._rendezvous}-{kind}-{rank}")
