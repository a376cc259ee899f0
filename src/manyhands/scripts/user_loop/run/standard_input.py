"""The standard input of workers that have none."""

from __future__ import annotations

import io
import os
import sys
from typing import Any, NoReturn


def close_standard_input(reason: str) -> None:
    """Make reading raise `EOFError`, so that a script cannot take piped data for empty."""
    sys.stdin = io.TextIOWrapper(io.BufferedReader(_MissingInput(reason)))


class _MissingInput(io.RawIOBase):
    name = "<stdin>"

    def __init__(self, reason: str) -> None:
        self._reason = reason
        self._pipe: tuple[int, int] | None = None

    def fileno(self) -> int:
        """Return a descriptor that never has input, so that a script which polls for a key does not block."""
        self._pipe = self._pipe or os.pipe()
        return self._pipe[0]

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> NoReturn:
        raise EOFError(self._reason)
