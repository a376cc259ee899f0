"""The ranks that torch's launcher starts: they get signals as the workers of `mh.join` do, and end with the command."""

import contextlib
import os
import signal
import subprocess
from collections.abc import Callable, Iterator
from typing import Any

from manyhands._internal.torch_patches import intercept_torch
from manyhands.launch.supervision.orphans import guard_groups
from manyhands.launch.supervision.processes import LEADER_SIGNALS, signal_processes
from manyhands.launch.supervision.signals import relay_signals


class RankProcesses:
    """Follows the ranks of one call of the launcher.

    torch signals a rank's whole group, which kills the loader that a script needs until it has saved. With
    ``spares_children``, the rest of the group gets the signal only after the rank has ended.
    """

    def __init__(self, *, spares_children: bool, leads_sessions: bool) -> None:
        self._spares_children = spares_children
        self._leads_sessions = leads_sessions
        self._ranks: list[subprocess.Popen[bytes]] = []
        self._withheld: list[Callable[[], None]] = []

    @contextlib.contextmanager
    def follow(self, folder: str) -> Iterator[None]:
        """Run the launcher inside the block. Its temporary ``folder`` is removed even if it is killed."""
        with (
            guard_groups(folder=folder) as self._guard,
            relay_signals(lambda: [rank.pid for rank in self._ranks if rank.returncode is None]),
            intercept_torch(subprocess.Popen, "__init__", self._start),
            intercept_torch(os, "killpg", self._signal),
        ):
            try:
                yield
            finally:
                self._signal_children()

    def list_pids(self) -> list[int]:
        """Return the ranks of the last attempt, each of which leads a process group."""
        return [rank.pid for rank in self._ranks]

    def _start(self, start: Callable[..., None], process: Any, /, *args: Any, **options: Any) -> None:
        if not options.get("start_new_session"):  # it is no rank
            start(process, *args, **options)
            return
        self._signal_children()  # those of an earlier attempt
        self._ranks = [rank for rank in self._ranks if rank.returncode is None]
        if not self._leads_sessions:
            options |= {"start_new_session": False, "process_group": 0}
        start(process, *args, **options)
        self._ranks.append(process)
        self._guard(process.pid)

    def _signal(self, signal_group: Callable[[int, int], None], pid: int, number: int, /) -> None:
        if self._spares_children and number and (name := signal.Signals(number).name) in LEADER_SIGNALS:
            signal_processes([pid], name)
            self._withheld.append(lambda: signal_group(pid, number))
        else:
            signal_group(pid, number)

    def _signal_children(self) -> None:
        while self._withheld:
            with contextlib.suppress(ProcessLookupError, PermissionError):
                self._withheld.pop()()
