"""What a host reports to the supervisor during an attempt, and what a rank is told about restarts."""

import contextlib
import dataclasses
import json
import os
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

#: The variable with the descriptor of a rank's pipe for notices, and the pid of the process that owns it: ``FD:PID``.
NOTICE_VARIABLE = "MANYHANDS_NOTICES"
ATTEMPT_VARIABLE = "MANYHANDS_ATTEMPT"


@dataclass(frozen=True)
class RankOutput:
    """Bytes that a rank has written to its standard output (``stream`` 1) or standard error (2)."""

    host: str
    rank: int
    stream: int
    data: bytes


@dataclass(frozen=True)
class RankNotice:
    """What a rank has given to `notify_supervisor`."""

    host: str
    rank: int
    kind: str
    values: dict[str, Any]


@dataclass(frozen=True)
class RankExit:
    """A rank has ended, after all its output and notices. A negative ``status`` is the signal that killed it."""

    host: str
    rank: int
    status: int


@dataclass(frozen=True)
class HostLoss:
    """The connection to a host has ended or gone silent. It is closed, and the host ends its ranks by itself."""

    host: str
    reason: str


HostEvent = RankOutput | RankNotice | RankExit | HostLoss


def is_supervised() -> bool:
    """Return whether this process is a rank that ``--hosts`` has started. A rank's children are not."""
    return os.environ.get(NOTICE_VARIABLE, "").partition(":")[2] == str(os.getpid())


def notify_supervisor(kind: str, **values: Any) -> None:
    """Send the supervisor a `RankNotice` with JSON values; do nothing unless this process `is_supervised`."""
    if is_supervised():
        data = json.dumps({"kind": kind, "values": values}).encode() + b"\n"
        with contextlib.suppress(OSError):  # the script has closed the pipe
            while data:
                data = data[os.write(int(os.environ[NOTICE_VARIABLE].partition(":")[0]), data) :]


# -- restart -----------------------------------------------------------------------------------------------------------
# What the supervisor tells the ranks about restarts, and what they report so that it can restart them.
#
# Every attempt runs the same command line. One variable says what is different this time. Ranks send these notices:
#
# sizes        the numbers of ranks on which the plan works
# training     the first step begins; ``folder`` is that of `mh.train`, which can write a checkpoint on request
# saved        a checkpoint has been written and copied; ``lacking``, if given, lists the ranks whose folder has no copy
# continuing   a script has taken its first step since it saved into ``folder``
# loaded       a script has called ``worker.load``; ``step`` is None if there was nothing to load


@dataclass(frozen=True, kw_only=True)
class AttemptContext:
    """How one start of the ranks relates to the earlier ones of the same command."""

    number: int  # of restarts so far
    full_size: int  # the ranks of all hosts
    ranks: Sequence[int]  # the number that each present rank has when all hosts take part
    folders: Sequence[str] = ()  # in which earlier attempts of `mh.train` have begun to train
    restarts: Sequence[dict[str, Any]] = ()  # the events that no attempt has had the chance to record
    needs_sizes: bool = False  # the supervisor waits for the notice ``sizes``
    command_id: str = ""  # random hexadecimal digits, the same in all attempts
    started_ms: int = 0  # since the epoch; one clock, the supervisor's, orders the attempts of all commands

    def as_variables(self) -> dict[str, str]:
        """Return the environment variables from which `read_attempt` gets this record."""
        return {ATTEMPT_VARIABLE: json.dumps(dataclasses.asdict(self))}


def read_attempt() -> AttemptContext | None:
    """Return the context of this rank's attempt; None unless a supervisor may restart it."""
    text = os.environ.get(ATTEMPT_VARIABLE)
    return AttemptContext(**json.loads(text)) if text and is_supervised() else None


def is_restart_of(out: str | os.PathLike[str] | None) -> bool:
    """Return whether an earlier attempt of this command has trained in ``out``, so that its checkpoints are ours."""
    attempt = read_attempt()
    return attempt is not None and out is not None and os.path.normpath(out) in attempt.folders


def list_restart_events() -> Sequence[dict[str, Any]]:
    """Return the values of the ``restarted`` events that this attempt has to record."""
    attempt = read_attempt()
    return () if attempt is None else attempt.restarts
