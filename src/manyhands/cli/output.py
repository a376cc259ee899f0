"""Write a command's result to standard output, and its log and errors to standard error."""

from __future__ import annotations

import argparse
import contextlib
import logging
import os
import shlex
import sys
from collections.abc import Iterator
from dataclasses import dataclass
from typing import TYPE_CHECKING

from manyhands._internal.host.exit_codes import EXIT_INTERRUPTED as EXIT_INTERRUPTED
from manyhands._internal.wrapping import wrap_for
from manyhands.errors import FactoryFailed, InvalidPlan, ManyhandsError, UnknownName, WorkerFailed, escape_controls
from manyhands.launch import environment

if TYPE_CHECKING:
    from manyhands._internal.reports.document import Document


@dataclass(frozen=True)
class CommandResult:
    """A command's result and its exit status. Without a document nothing is printed."""

    document: Document | None
    status: int = 0


def print_result(answer: CommandResult, *, as_json: bool) -> None:
    """Write a result to standard output."""
    from manyhands._internal.reports.terminal import render_json, render_text

    if answer.document is None:
        return
    text = render_json(answer.document) if as_json else render_text(answer.document)
    with contextlib.suppress(BrokenPipeError):  # a reader that has left does not change the exit status
        sys.stdout.write((text if as_json or answer.document.styled else wrap_for(sys.stdout, text)) + "\n")
        sys.stdout.flush()


def discard_unwritable_output() -> None:
    """Drop what the standard streams cannot write. Python would try again at its exit, and then end with status 120."""
    for stream in filter(None, (sys.stdout, sys.stderr)):
        try:
            stream.flush()
        except OSError, ValueError:
            with contextlib.suppress(OSError, ValueError), open(os.devnull, "wb") as nowhere:
                os.dup2(nowhere.fileno(), stream.fileno())


def print_how_to_continue(args: argparse.Namespace | None) -> None:
    """Print the last checkpoint of an interrupted training run, and the command that resumes it."""
    out = getattr(args, "out", None)
    if args is None or args.command != "train" or out is None:
        return
    checkpoints = sorted(out.glob("checkpoints/step-*"))
    if checkpoints:
        data_dir = getattr(args, "data_dir", None)  # the run's plan.toml does not hold it
        data = [] if data_dir is None else ["--data-dir", str(data_dir)]
        command = shlex.join(["manyhands", "train", "--resume", "--out", str(out), *data])
        print_to_stderr(f"manyhands: the last checkpoint is {checkpoints[-1]}. To continue: {command}")


def print_to_stderr(text: str) -> None:
    """Write a line to standard error, if that is open."""
    with contextlib.suppress(OSError):
        sys.stderr.write(wrap_for(sys.__stderr__, escape_controls(text)) + "\n")
        sys.stderr.flush()


def print_note(text: str) -> None:
    """Print a message for the user to standard error, prefixed with ``manyhands:``."""
    print_to_stderr(f"manyhands: {text}")


def print_error(error: ManyhandsError) -> None:
    """Print an error to standard error. Under a launcher, only rank 0 prints invalid plans and unknown names."""
    launched = environment.detect_launcher()
    if launched is not None and launched.rank > 0:
        if isinstance(error, InvalidPlan | UnknownName):
            return
        print_to_stderr(f"manyhands (rank {launched.rank}): {error}")
    else:
        print_to_stderr(f"manyhands: {error}")
    if isinstance(error, WorkerFailed) and error.traceback:
        title = "Where it failed" if isinstance(error, FactoryFailed) else f"Where worker {error.rank} failed"
        print_to_stderr(f"\n{title}:\n{error.traceback.rstrip()}")


@contextlib.contextmanager
def log_to_stderr(*, verbose: bool) -> Iterator[None]:
    """Send manyhands' log to standard error without repeats; under a launcher, other ranks than 0 log only errors."""
    launched = environment.detect_launcher()
    handler = _StderrHandler()
    handler.setFormatter(logging.Formatter("manyhands: %(message)s"))
    handler.addFilter(_DuplicateFilter())
    logger, data = logging.getLogger("manyhands"), logging.getLogger("manyhands.tasks.data")
    saved_level = logger.level
    saved_data_level = data.level
    saved_propagate = logger.propagate
    logger.addHandler(handler)
    logger.setLevel(logging.DEBUG if verbose else logging.WARNING)
    data.setLevel(logging.DEBUG if verbose else logging.INFO)  # one line reports which data set is used
    if launched is not None and launched.rank > 0:
        handler.setLevel(logging.ERROR)
    logger.propagate = False
    try:
        yield
    finally:
        logger.removeHandler(handler)
        logger.setLevel(saved_level)
        data.setLevel(saved_data_level)
        logger.propagate = saved_propagate


class _StderrHandler(logging.Handler):
    """Writes to whatever `sys.stderr` is at the time: a progress bar replaces it to keep lines above itself."""

    def emit(self, record: logging.LogRecord) -> None:
        print_to_stderr(self.format(record))


class _DuplicateFilter(logging.Filter):
    """Drops repeated log messages, since workers that run as threads all log the same ones."""

    def __init__(self) -> None:
        super().__init__()
        self._logged: set[str] = set()

    def filter(self, record: logging.LogRecord) -> bool:
        text = record.getMessage()
        is_new = text not in self._logged
        self._logged.add(text)
        return is_new


@contextlib.contextmanager
def redirect_stdout_to_stderr(enabled: bool) -> Iterator[None]:
    """Redirect to standard error what this process and its children write to standard output inside the block."""
    if not enabled:
        yield
        return
    sys.stdout.flush()
    try:
        saved_stdout = os.dup(1) if sys.stdout.fileno() == 1 else -1
    except OSError, ValueError:  # standard output is not a file: closed, or replaced by a test
        saved_stdout = -1
    if saved_stdout >= 0:
        os.dup2(2, 1)
    try:
        with contextlib.redirect_stdout(sys.stderr):
            yield
    finally:
        if saved_stdout >= 0:
            os.dup2(saved_stdout, 1)
            os.close(saved_stdout)
