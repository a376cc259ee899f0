"""One process of ssh, or a shell on this machine, through which the supervisor reaches an agent."""

from __future__ import annotations

import contextlib
import os
import subprocess
import tempfile
import threading
from collections.abc import Sequence
from typing import BinaryIO, cast

from manyhands._internal.host.system import signal_group
from manyhands.launch.hosts.channel import GREETING, Channel
from manyhands.launch.hosts.session import HostSession
from manyhands.launch.supervision.processes import wait_for_exit

#: How many heartbeat intervals logging in and starting Python may take.
LOGIN_INTERVALS = 40
#: How long an agent gets to end its processes before its ssh is killed.
CLOSE_TIMEOUT_S = 3.0
#: How long ssh gets to pass on the last confirmations to an agent that stays.
LEAVE_S = 0.3


class HostLogin:
    """A started ``command`` with its pipes. Raises OSError if it cannot be run."""

    def __init__(self, command: Sequence[str]) -> None:
        self._errors = tempfile.TemporaryFile()  # noqa: SIM115  # a pipe would stay open in a ProxyCommand
        try:
            # In a session of its own, neither ssh nor a jump host's can ask at the terminal or get its Ctrl-C.
            self._process = subprocess.Popen(
                command,
                bufsize=0,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=self._errors,
                env=os.environ | {"SSH_ASKPASS_REQUIRE": "never"},
                start_new_session=True,
            )
        except OSError:
            self._errors.close()
            raise
        self._input = cast(BinaryIO, self._process.stdin)
        self._output = cast(BinaryIO, self._process.stdout)
        self._writer: threading.Thread | None = None
        self.channel = Channel(self._output.fileno(), self._input.fileno())

    def attach(self, bootstrap: bytes, session: HostSession, *, is_successor: bool = False) -> bool:
        """Let the shell run ``bootstrap``, and carry the session if an agent greets; return whether one has.

        The session ``is_successor`` if another command has had its place so far.
        """
        try:
            self._input.write(bootstrap)
            self.channel.read_until(GREETING, LOGIN_INTERVALS)
            if is_successor:
                session.adopt(self.channel.receive())
        except (OSError, EOFError, ValueError) as e:
            if not isinstance(e, TimeoutError):
                wait_for_exit(self._process, CLOSE_TIMEOUT_S)
            return False
        self._writer = session.attach(self.channel, lambda: None)
        return True

    def end_agent(self, *, waits: bool = True) -> None:
        """Close the agent's input, after the session was detached. If it ``waits``, that ends its processes."""
        if self._writer is not None:
            self._writer.join(CLOSE_TIMEOUT_S)
            if not self._writer.is_alive():
                self._input.close()
                wait_for_exit(self._process, CLOSE_TIMEOUT_S if waits else LEAVE_S)

    def kill(self) -> None:
        """Kill the process and its group, which also ends a read or write that blocks."""
        if self._process.poll() is None:
            signal_group(self._process.pid, "SIGKILL")

    def close(self) -> None:
        """Kill the process, and release its files. Nothing may read from the channel any more."""
        self.kill()
        wait_for_exit(self._process, CLOSE_TIMEOUT_S)
        if self._writer is not None:
            self._writer.join(CLOSE_TIMEOUT_S)
        for file in (self._input, self._output, self._errors):
            file.close()

    def read_errors(self) -> str:
        """Return the end of what ssh and the agent have written to standard error."""
        with contextlib.suppress(OSError, ValueError):
            size_B = os.fstat(self._errors.fileno()).st_size
            return os.pread(self._errors.fileno(), 8192, max(0, size_B - 8192)).decode(errors="replace")
        return ""
