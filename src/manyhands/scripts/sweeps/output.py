"""Copies a trial's output to its log, and watches the disk. Scripts swallow failed writes, so the keeper does them."""

from __future__ import annotations

import contextlib
import errno
import os
import re
import time
from pathlib import Path

from manyhands.engine.autostart.workspace.written import CONTROL, DENIED_WRITE
from manyhands.scripts.sweeps.folder import OUTPUT_FILE

#: File systems fail a little before they report no space, so one counts as full with less than this, or a hundredth.
MIN_FREE_B = 2**23
#: The most lines about rejected writes that are kept.
MAX_DENIALS = 20
#: A script that prints without a pause gets its lines copied in batches, since it shares its core with the keeper.
BATCH_S = 0.005
_BLOCK_B = 2**16


class TrialOutput:
    """The script writes to the descriptor ``inlet``. Its methods raise OSError if the disk is full."""

    def __init__(self, attempt: Path) -> None:
        self._attempt = attempt
        self._file = open(attempt / OUTPUT_FILE, "ab")  # noqa: SIM115
        self.outlet, self.inlet = os.pipe()
        os.set_blocking(self.outlet, False)
        #: The lines that may report a write which the workspace has rejected.
        self.denials: list[str] = []
        self._line = b""

    def copy(self) -> None:
        """Copy some of what has arrived."""
        if 0 < self._copy_block() < _BLOCK_B // 16:
            time.sleep(BATCH_S)
        space = os.statvfs(self._file.fileno())
        free_B = space.f_frsize * (space.f_bavail if os.geteuid() else space.f_bfree)
        if free_B < min(MIN_FREE_B, space.f_frsize * space.f_blocks // 100):
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC), str(self._attempt.parent.parent))

    def _copy_block(self) -> int:
        block = b""
        with contextlib.suppress(BlockingIOError):
            block = os.read(self.outlet, _BLOCK_B)
        self._file.write(block)
        self._file.flush()
        whole, _, self._line = (self._line[-_BLOCK_B:] + block).rpartition(b"\n")
        if len(self.denials) < MAX_DENIALS and DENIED_WRITE.search(text := os.fsdecode(whole)):
            self.denials += [x[-1000:] for x in re.split(r"[\r\n]", text) if DENIED_WRITE.search(x)][:MAX_DENIALS]
        return len(block)

    def finish(self) -> None:
        """Copy the rest once the script has ended, and force it to the disk."""
        while self._copy_block():
            pass
        self.copy()
        (self._attempt / CONTROL / "probe").write_bytes(bytes(4096))  # a quota shows in no free space
        os.fsync(self._file.fileno())
