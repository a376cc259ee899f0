"""A run whose ranks go on without a command: its record in the run's folder, and the command that follows it for now.

The hosts treat the command's absence as an outage without an end. Another command continues their sessions, and they
repeat the notices of the present attempt. So the record needs only what was known when that attempt began.

That includes the secrets of the sessions and the values of ``--env``. A run's folder gets committed and shared, so the
record there only names a private file in the user's home folder.
"""

import contextlib
import dataclasses
import json
import os
import secrets
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Literal

from manyhands._internal import files
from manyhands._internal.host.system import open_locked
from manyhands.errors import BadInput
from manyhands.launch.hosts.channel import PROTOCOL
from manyhands.launch.hosts.events import HostEvent, RankNotice
from manyhands.launch.hosts.job import HostJob, InputFiles

#: In the run's folder. Names of this form are not copied between machines.
_RECORD, _MIRROR, _LOCK, _STOP = (f".manyhands-detached{end}" for end in (".json", "-files.json", ".lock", ".stop"))
#: ``--detach`` returns at the first step, so that it shows early errors, or after this time.
MAX_START_S = 30.0


class RunLeft(BaseException):
    """The command ends, and the ranks go on."""


class DetachedRun:
    """The record in the folder ``out``, for a command that starts the run, attaches to it or stops it."""

    def __init__(self, out: Path, purpose: Literal["start", "attach", "stop"]) -> None:
        self.out = out
        self.purpose = purpose
        #: What the restart loop knows; it is stored with each attempt.
        self.loop: dict[str, Any] = {}
        self._lock = -1
        self._leave_at: float | None = None
        self._mirrored: object = None
        self._private_name = secrets.token_hex(16)

    def try_lock(self) -> bool:
        """Become the one command that follows the run, if no other is."""
        if (descriptor := open_locked(self.out / _LOCK)) is None:
            return False
        self._lock = descriptor
        (self.out / _STOP).unlink(missing_ok=True)  # a request to the command before
        return True

    def close(self) -> None:
        """Let another command follow the run."""
        if self._lock >= 0:
            os.close(self._lock)
            self._lock = -1

    def request_stop(self) -> None:
        """Ask the command that follows the run to stop it."""
        (self.out / _STOP).touch()

    def wants_stop(self) -> bool:
        """Return whether this command, or another, is to end the ranks as Ctrl-C would."""
        return self.purpose == "stop" or (self.out / _STOP).exists()

    def has_started(self, event: HostEvent | None) -> bool:
        """Return whether the starting command may leave after an event."""
        self._leave_at = self._leave_at or time.monotonic() + MAX_START_S
        is_training = isinstance(event, RankNotice) and (event.kind == "training" or "trains" in event.values)
        return self.purpose == "start" and (is_training or time.monotonic() > self._leave_at)

    def store(self, state: Mapping[str, Any]) -> None:
        """Write the record at the start of an attempt."""
        self._private_file.parent.mkdir(0o700, parents=True, exist_ok=True)
        _write(self._private_file, {"folder": os.getcwd(), "loop": self.loop, **state})
        _write(self.out / _RECORD, {"protocol": PROTOCOL, "private": self._private_name})

    def store_mirror(self, versions: Mapping[str, Any]) -> None:
        """Write the versions of the files in the run's folder, which would otherwise seem to be the user's changes."""
        if versions != self._mirrored:
            _write(self.out / _MIRROR, versions)
            self._mirrored = dict(versions)

    def store_end(self, status: int, cause: str) -> None:
        """Replace the record by how the run has ended, once its results are here."""
        try:
            _write(self.out / _RECORD, {"status": status, "cause": cause})
        finally:
            self._private_file.unlink(missing_ok=True)
        for name in (_MIRROR, _STOP, _LOCK):
            (self.out / name).unlink(missing_ok=True)

    def explain_unknown(self, losses: Mapping[str, str | None]) -> str:
        """Return why the run stays open, given the reason for each host that cannot be reached."""
        hosts = "".join(f"host {name} cannot be reached: {loss}\n" for name, loss in losses.items())
        return (
            f"{hosts}Its workers may still run, and its results are not here. Repeat this command once it answers. If "
            f"it is gone for good, remove {self.out / _RECORD}."
        )

    def has_record(self) -> bool:
        """Return whether a run was detached in the folder."""
        return (self.out / _RECORD).exists()

    def read(self) -> dict[str, Any]:
        """Return the record, with the ``mirror``. Raises `BadInput`."""
        try:
            record = dict(json.loads((self.out / _RECORD).read_bytes()))
            if "status" in record:
                return record
            record["mirror"] = json.loads((self.out / _MIRROR).read_bytes())
        except FileNotFoundError, NotADirectoryError:
            raise BadInput(f"{self.out} has no detached run. Name the --out of a command with --detach.") from None
        except (OSError, ValueError, TypeError) as e:
            raise BadInput(f"The record of the detached run, {self.out / _RECORD}, cannot be read: {e}") from None
        if record.get("protocol") != PROTOCOL:
            raise BadInput(f"Another version of manyhands has started the run in {self.out}. Use that one.")
        if "private" not in record:  # earlier releases kept all in the run's folder
            return record
        self._private_name = os.path.basename(str(record["private"]))
        try:
            return record | dict(json.loads(self._private_file.read_bytes()))
        except (OSError, ValueError, TypeError) as e:
            if "status" in (ended := json.loads((self.out / _RECORD).read_bytes())):  # by another command, just now
                return dict(ended)
            raise BadInput(
                f"Only the user and the machine that have started the run in {self.out} can take it up, by a file that "
                f"cannot be read here: {e}"
            ) from None

    @property
    def _private_file(self) -> Path:
        root = os.environ.get("XDG_STATE_HOME") or Path.home() / ".local" / "state"
        return Path(root, "manyhands", f"detached-{self._private_name}.json")


def _write(file: Path, document: Mapping[str, Any]) -> None:
    with files.atomic_path(file) as path:
        path.touch(0o600)
        path.write_text(json.dumps(document, default=os.fspath))


def claim_folder(out: Path) -> None:
    """Raise `BadInput` if a new command's folder has a detached run whose results have not come back."""
    with contextlib.suppress(OSError, ValueError, TypeError):
        if "status" not in json.loads((out / _RECORD).read_bytes()):
            raise BadInput(
                f"{out} has a detached run. Follow it with `manyhands attach {out}`, end it with `manyhands stop "
                f"{out}`, or choose another --out. If its hosts are gone for good, remove {out / _RECORD}."
            )
        (out / _RECORD).unlink()


def describe_job(job: HostJob) -> dict[str, Any]:
    """Return a job as values for `DetachedRun.store`."""
    return vars(job) | {"inputs": vars(job.inputs)}


def read_job(stored: Mapping[str, Any]) -> HostJob:
    """Return the job of `describe_job`."""
    inputs = InputFiles(**stored["inputs"])
    inputs = dataclasses.replace(
        inputs,
        code={name: Path(path) for name, path in inputs.code.items()},
        data={typed: {name: Path(path) for name, path in own.items()} for typed, own in inputs.data.items()},
    )
    paths = {"out": stored["out"] and Path(stored["out"]), "outputs": tuple(map(Path, stored["outputs"]))}
    return HostJob(**{**stored, **paths, "arguments": tuple(stored["arguments"]), "inputs": inputs})
