"""Workers that are each a real ``python script.py``. Their start-up hook connects them (`launch.script_worker`)."""

import contextlib
import dataclasses
import json
import multiprocessing
import os
import subprocess
import sys
from collections.abc import Mapping, Sequence
from typing import Any

from manyhands._internal.host import system
from manyhands.communication import get_transport
from manyhands.launch.groups.process_group import SubprocessGroup
from manyhands.launch.hash_seed import add_hash_seed
from manyhands.launch.script.record import StartRecord
from manyhands.launch.transfer.messages import encode
from manyhands.launch.worker_process import WorkerSetup


@dataclasses.dataclass(frozen=True)
class ScriptStart:
    """What follows ``python`` in each worker's command, its record, and further environment variables."""

    words: Sequence[str]
    record: StartRecord
    variables: Mapping[str, str] = dataclasses.field(default_factory=dict)

    def make_variables(self, base: Mapping[str, str], place: Mapping[str, Any], rank: str = "") -> dict[str, str]:
        """Return the environment of a worker. ``place`` has the arguments of `script_worker.attach`."""
        role = self.record.role or "manyhands.launch.script_worker:attach"
        settings = json.dumps({**json.loads(self.record.settings or "{}"), **place})
        return dataclasses.replace(self.record, role=role, settings=settings, rank=rank).export(
            {**base, **self.variables}
        )


class ScriptGroup(SubprocessGroup):
    """Each worker leads a process group, so the terminal signals only the launcher."""

    def __init__(self, setups: Sequence[WorkerSetup], script: ScriptStart) -> None:
        super().__init__(setups[0].transport, len(setups))
        if not (transport := get_transport(self.transport)).is_single_worker():
            self._rendezvous = transport.rendezvous(self.size)
        with self._abandon_on_error():
            for setup in setups:
                self._start(dataclasses.replace(setup, team_folder=self._rendezvous.folder), script)

    def _start(self, setup: WorkerSetup, script: ScriptStart) -> None:
        own_end, worker_end = multiprocessing.Pipe()
        self._connections.append(own_end)
        with worker_end:
            place = {"handle": worker_end.fileno(), "memory_fd": self._rendezvous.memory_fd}
            process = subprocess.Popen(
                [sys.executable, *script.words],
                env=add_hash_seed(script.make_variables(os.environ, place, f"{setup.rank}/{self.size}")),
                stdin=subprocess.DEVNULL if setup.rank else None,
                process_group=None if system.IS_WINDOWS else 0,
                **_pass_on([x for x in (worker_end.fileno(), self._rendezvous.memory_fd) if x >= 0]),
            )
        self._adopt(process)
        with contextlib.suppress(OSError):  # its death is reported later
            own_end.send_bytes(encode(setup))


def _pass_on(handles: Sequence[int]) -> dict[str, Any]:
    """Return the arguments of `subprocess.Popen` with which the child inherits these descriptors or handles."""
    if sys.platform == "win32":
        for handle in handles:
            os.set_handle_inheritable(handle, True)
        return {"close_fds": False}  # a list of handles would leave out the standard streams
    else:
        return {"pass_fds": handles}
