"""The exceptions that manyhands raises on purpose, as a tree.

    ManyhandsError
    ├── BadInput                     the user's request cannot work; found before any work (exit 2)
    │   ├── UnknownName              no such strategy, model, option …; offers the nearest one
    │   ├── InvalidPlan              all problems of a plan at once
    │   └── DamagedFile              a data file or checkpoint fails its checksum or is truncated
    ├── WorkerFailed                 a worker raised; has its rank, step and traceback (exit 1)
    │   └── FactoryFailed            the user's factory of a model, data, loss, optimizer or schedule raised
    ├── NonFiniteLoss                a loss is NaN or infinite; all workers stopped; names the last good state (exit 1)
    ├── CheckpointNotWritten         a checkpoint could not be written, e.g. to a full disk; older ones are unchanged
    │   └── LastCheckpointNotWritten the same at the end: training is done; has the result (exit 1)
    ├── CommunicationError
    │   ├── PeerLost                 another rank died or reported a failure while this one waited for it
    │   │   └── HostUnreachable      another host is down, or the link to it is dead; names the host
    │   ├── DamagedPayload           a compressed vector does not fit its target; nothing was written
    │   ├── Vetoed                   a rank gave a weight that is not finite, which cancels the exchange on all ranks
    │   ├── DeadlineExceeded         a wait took longer than its deadline; names who waits for whom
    │   ├── OutOfStep                workers in a user's loop make different calls; names who does what
    │   └── Deadlock                 no rank can continue (in a simulation this is found at once)
    ├── AsymmetricRanksError         internal: ranks differ in what they exchange, so they are simulated one by one
    └── MissingValuesError           internal: a simulation of sizes needs a value of a tensor

Four are defined where they are raised: `CheckpointNotWritten` in ``training.checkpoints.checkpoint``,
`LastCheckpointNotWritten` in ``api``, `AsymmetricRanksError` in ``simulation.sized.folded``, `MissingValuesError`
in ``simulation.sized.tensors``.

A message says what was asked, what the rule is and what would work, in that order. It quotes the user's names, paths
and exceptions, so `escape_controls` makes it, and all other output, safe for a terminal.
"""

import difflib
import logging
import re
from collections.abc import Iterable, Sequence
from dataclasses import dataclass

__all__ = [
    "BadInput",
    "CommunicationError",
    "DamagedFile",
    "DamagedPayload",
    "DeadlineExceeded",
    "Deadlock",
    "FactoryFailed",
    "HostUnreachable",
    "InvalidPlan",
    "ManyhandsError",
    "NonFiniteLoss",
    "OutOfStep",
    "PeerLost",
    "Problem",
    "UnknownName",
    "Vetoed",
    "WorkerFailed",
]

#: Longest line of a message; only an oversized value that it quotes makes it longer.
MAX_LINE_LENGTH = 1500
#: C0 and C1 controls except tab and newline, and the overrides of the writing direction.
_CONTROLS = re.compile(r"[\x00-\x08\x0b-\x1f\x7f-\x9f\u202a-\u202e\u2066-\u2069]")


def escape_controls(text: str) -> str:
    r"""Write each control character as ``\u001b``. JSON has the same notation, so a document stays valid."""
    return _CONTROLS.sub(lambda match: f"\\u{ord(match[0]):04x}", text)


class EscapingFormatter(logging.Formatter):
    """A log formatter that escapes control characters, so that records are safe to print to a terminal."""

    def format(self, record: logging.LogRecord) -> str:
        """Return the record's text with control characters escaped."""
        return escape_controls(super().format(record))


def shorten(text: str, max_length: int = 200) -> str:
    """Drop the middle of a text that is longer than ``max_length``."""
    half = max_length // 2
    return text if len(text) <= max_length else f"{text[:half]} … {text[-half:]}"


class ManyhandsError(Exception):
    """The base class of all exceptions that manyhands raises on purpose."""

    exit_code = 1

    def __str__(self) -> str:
        """Return the message with control characters escaped and long lines shortened, safe for a terminal."""
        return "\n".join(escape_controls(shorten(line, MAX_LINE_LENGTH)) for line in super().__str__().split("\n"))

    def details(self) -> dict[str, object]:
        """Return the attributes that can be sent to another process with the message."""
        return {k: v for k, v in vars(self).items() if v is None or isinstance(v, str | bool | int | float)}


class BadInput(ManyhandsError):
    """The user's request is invalid. Raised before any work starts, so nothing is lost.

    A request beyond one of these limits is invalid too:

    - half of the memory for a model's parameters in a process, a generated data set, or all replicas of a simulation
      with values; 50,000 parameter tensors in a model
    - 2,097,152 workers; 65,536 in ``manyhands plan``, in a simulation's trace, or simulated rank by rank with
      ``--exact``; 4,096 as threads, or simulated with values
    - 1,024 threads or fetchers of a worker; 1,024 servers, unless there are as many workers
    - 65,536 micro-batches; 100,000 pipeline stages × micro-batches
    - 100,000 plans in a search; 10,000 cells and 1,000 repeats in a study
    - 8 MB in a config, study, cluster or schedule file
    - 100,000 characters in a description such as ``perceptron(hidden=50)``, and 100 digits in one of its integers
    - 64 levels of nesting in a file or description; 64 axes in a mesh
    - 2⁴⁰ samples in a batch; 2⁶³ − 1 for any other count
    """

    exit_code = 2


class UnknownName(BadInput):
    """A name that no registry has; the message suggests the nearest choice and lists all."""

    def __init__(self, kind: str, name: str, choices: Iterable[str], *, also: str = "") -> None:
        self.kind, self.name, self.choices = kind, name, tuple(choices)
        near = difflib.get_close_matches(name, self.choices, n=1, cutoff=0.5)
        hint = f" Did you mean {near[0]!r}?" if near else ""
        known = ", ".join(self.choices) or "none"
        super().__init__(f"There is no {kind} named {name!r}.{hint} Known: {known}.{' ' + also if also else ''}")


@dataclass(frozen=True)
class Problem:
    """One validation failure of a plan or task: what was asked, the rule that it breaks, and what would work."""

    asked: str
    rule: str
    cure: str

    def __str__(self) -> str:
        return f"{self.asked}: {self.rule} {self.cure}"


class InvalidPlan(BadInput):
    """A plan or task failed validation. The message lists all problems, so that they can be fixed at once."""

    def __init__(self, problems: Sequence[Problem]) -> None:
        self.problems = tuple(problems)
        lines = [str(p) for p in self.problems]
        super().__init__(lines[0] if len(lines) == 1 else "\n".join(f"{i}. {x}" for i, x in enumerate(lines, 1)))


class DamagedFile(BadInput):
    """A file whose content does not match its checksum or header."""


class WorkerFailed(ManyhandsError):
    """A worker raised an exception. ``traceback`` is the worker's own and is printed once."""

    def __init__(self, rank: int, step: int | None, reason: str, traceback: str = "") -> None:
        self.rank, self.step, self.reason, self.traceback = rank, step, reason, traceback
        where = f"worker {rank}" + (f" at step {step}" if step is not None else "")
        super().__init__(f"{where} failed: {reason}")


class FactoryFailed(WorkerFailed):
    """The user's factory of a model, data, loss, optimizer or schedule raised; has the user's traceback."""

    def __init__(self, what: str, reason: str, traceback: str) -> None:
        super().__init__(0, None, reason, traceback)
        self.args = (f"{what} failed: {reason}",)


class NonFiniteLoss(ManyhandsError):
    """The loss (or ``what``) became NaN or infinite, and every worker stopped.

    Workers in ``lockstep`` stop in the same step, others at their next sync; ``rank`` is then the worker whose loss it
    was.

    kept      the newest good checkpoint
    spoilt    the parameters were not finite before this step: an earlier gradient was not, though its loss was
    steadier  a change to the strategy that would help
    samples   which samples are to blame, as the end of a sentence
    """

    def __init__(
        self,
        step: int | None,
        kept: str = "",
        *,
        what: str = "loss",
        spoilt: bool = False,
        rank: int | None = None,
        steadier: str = "",
        samples: str = "",
    ) -> None:
        self.step, self.kept, self.what, self.spoilt, self.rank = step, kept, what, spoilt, rank
        self.samples = samples
        when = f" at step {step}" if step is not None else ""
        if rank is None:
            parts = [
                f"The {what} is not finite{when}{samples}. Every worker stopped there and none applied that update."
            ]
        else:
            parts = [
                f"The {what} of worker {rank} is not finite{when}. It applied no more updates, and all workers stopped."
            ]
        if spoilt:
            parts.append("The parameters are not finite either: an earlier gradient was not, although its loss was.")
            parts.append(f"The newest good state is {kept}." if kept else "No checkpoint of a good state exists.")
        elif kept:
            parts.append(f"The last good state is kept in {kept}.")
        also = f", or {steadier}" if steadier else ""
        if samples:
            parts.append(
                "Leave such samples out, or skip steps that contain them with nonfinite=skip (--nonfinite skip)."
            )
        else:
            parts.append(f"A smaller learning rate or a gradient clip (--clip 1.0) usually helps{also}.")
        super().__init__(" ".join(parts))


class CommunicationError(ManyhandsError):
    """An operation between ranks failed."""


class Vetoed(CommunicationError):
    """A rank entered a weighted collective with a weight that is not finite, which cancels it on every rank."""

    def __init__(self, rank: int | None = None) -> None:
        self.rank = rank
        super().__init__("this exchange was vetoed" + (f" by rank {rank}" if rank is not None else ""))


class DamagedPayload(CommunicationError):
    """A compressed vector has a length, indices or codes that are impossible for its target vector."""


class PeerLost(CommunicationError):
    """A rank that this one waited for has died or reported a failure."""

    def __init__(self, rank: int, peer: int | None, step: int | None, doing: str) -> None:
        self.rank, self.peer, self.step, self.doing = rank, peer, step, doing
        who = f"rank {peer}" if peer is not None else "another rank"
        when = f" at step {step}" if step is not None else ""
        super().__init__(f"rank {rank} lost {who} while in {doing}{when}")


class HostUnreachable(PeerLost):
    """Nothing has come from ``host`` for ``seconds``, not even its kernel's answers to probes.

    ``peer`` is the first rank on that host; None if it has only the launcher's store, or its ranks are not yet known.
    """

    def __init__(self, rank: int, peer: int | None, step: int | None, doing: str, host: str, seconds: float) -> None:
        super().__init__(rank, peer, step, doing)
        self.host, self.seconds = host, seconds
        who = f"rank {peer}" if peer is not None else "the launcher's store"
        when = f" at step {step}" if step is not None else ""
        self.args = (
            f"rank {rank} lost {who} on {host} while in {doing}{when}: that host has not answered for {seconds:.0f} s, "
            "so it is down or the link to it is dead",
        )


class DeadlineExceeded(CommunicationError):
    """A wait took longer than its deadline."""

    def __init__(self, rank: int, waiting_for: str, step: int | None, seconds: float, doing: str) -> None:
        self.rank, self.waiting_for, self.step, self.seconds, self.doing = rank, waiting_for, step, seconds, doing
        when = f" at step {step}" if step is not None else ""
        super().__init__(
            f"rank {rank} waited {seconds:.1f} s in {doing}{when} for {waiting_for}; "
            "a larger deadline (--timeout SECONDS) helps only if that rank is slow rather than stuck"
        )


class OutOfStep(CommunicationError):
    """Workers in a user's training loop made different calls at a point where all must make the same one."""


class Deadlock(CommunicationError):
    """No rank can continue; the message says which rank waits in which operation."""
