"""Pass requests for one more worker from `manyhands add-worker` to a run's launcher, through the run's folder.

While the run is going, its folder holds ``.join/``. A request is an empty file there, which the command keeps open. The
launcher opens it too, removes its name, and later writes the answer into it as a line of JSON. Only one side can remove
the name, so a request is either taken or withdrawn, and an answer can still be read after the run has ended. A run that
can never be joined says why in ``.join/refusal``. Only users who may write to the folder can ask.
"""

import contextlib
import json
import logging
import shutil
import time
import uuid
from collections.abc import Iterator
from pathlib import Path
from typing import Any, BinaryIO

from manyhands._internal.host.folder_lock import check_free
from manyhands._internal.number_checks import is_positive
from manyhands.errors import BadInput, ManyhandsError

log = logging.getLogger(__name__)

INBOX_FOLDER, REFUSAL_FILE = ".join", "refusal"
#: How often the command looks for its answer.
POLL_S = 0.02
#: How long a launcher may take from locking its folder to opening its inbox, which is the next thing that it does.
INBOX_OPEN_TIMEOUT_S = 1.0
RUN_ENDED_MESSAGE = "the run ended before the worker could start."
MAY_JOIN_MESSAGE = "so the worker may still join: see worker_joined in events.jsonl."


class JoinRequestInbox:
    """The launcher's queue of requests to add a worker, which it handles one at a time, oldest first."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._taken: BinaryIO | None = None

    def has_request(self) -> bool:
        """Return whether a request awaits an answer, taking the next one if none is pending."""
        if self._taken is None:
            with contextlib.suppress(OSError), contextlib.ExitStack() as opened:  # it may be withdrawn meanwhile
                if path := min(self._folder.glob("*.request"), default=None):
                    file = opened.enter_context(open(path, "r+b", buffering=0))
                    path.unlink()
                    self._taken = file
                    opened.pop_all()
        return self._taken is not None

    def answer(self, **values: Any) -> None:
        """Answer the pending request, if any, with result values or with a ``refused`` or ``failed`` reason."""
        file, self._taken = self._taken, None
        if file is not None:
            with contextlib.suppress(OSError), file:
                file.write(json.dumps(values).encode() + b"\n")


@contextlib.contextmanager
def open_inbox(out: Path, refusal: str) -> Iterator[JoinRequestInbox]:
    """Create and yield the inbox for add-worker requests in the locked run folder ``out``.

    A non-empty ``refusal`` is the reason for which the run rejects all requests.
    """
    folder = out / INBOX_FOLDER
    inbox = JoinRequestInbox(folder)
    shutil.rmtree(folder, ignore_errors=True)  # of a run that was killed
    with contextlib.suppress(OSError):  # a full disk does not stop training
        folder.mkdir()
        if refusal:
            (folder / REFUSAL_FILE).write_text(refusal, encoding="utf-8")
    try:
        yield inbox
    finally:
        inbox.answer(failed=RUN_ENDED_MESSAGE)
        shutil.rmtree(folder, ignore_errors=True)


def request_worker(out: Path, *, timeout_s: float = 120.0) -> dict[str, Any]:
    """Ask the run in ``out`` for one more worker, and wait until it trains; return ``workers``, ``step``, ``pause_s``.

    Raises `BadInput` if the run rejects it, and `ManyhandsError` if the attempt fails or ``timeout_s`` passes.
    """
    if not is_positive(timeout_s):
        raise BadInput(f"--timeout {timeout_s:g}: a deadline is a positive number of seconds, e.g. --timeout 120.")
    path = _find_inbox(out) / f"{time.time_ns()}-{uuid.uuid4().hex[:8]}.request"
    try:
        with open(path, "x+b", buffering=0) as file:
            try:
                answer = _wait_for_answer(out, path, file, timeout_s)
            except KeyboardInterrupt:
                if not _withdraw(path):
                    log.warning("the run has already taken the request, %s", MAY_JOIN_MESSAGE)
                raise
    except OSError as e:
        raise BadInput(
            f"add-worker {out}: a request cannot be left in this folder ({e.strerror or e}). Run the command on the "
            "machine where the run is going, as the user who started it."
        ) from None
    finally:
        _withdraw(path)
    if "refused" in answer:
        raise BadInput(f"add-worker {out}: {answer['refused']}")
    if "failed" in answer:
        raise ManyhandsError(f"add-worker {out}: {answer['failed']}")
    return answer


def _find_inbox(out: Path) -> Path:
    deadline = time.monotonic() + INBOX_OPEN_TIMEOUT_S
    while _is_running(out):
        if (out / INBOX_FOLDER).is_dir():
            return out / INBOX_FOLDER
        if time.monotonic() > deadline:
            raise BadInput(
                f"add-worker {out}: only a run whose workers `manyhands train` or `mh.train` has started can be "
                "joined, not a study or a run under torchrun, mpirun or srun. End it, and resume it with more workers."
            )
        time.sleep(POLL_S)
    raise BadInput(
        f"add-worker {out}: no run is going in this folder. Name the --out folder of a run that is training, or "
        "continue one that has ended with `manyhands train --resume --out DIR --workers N`."
    )


def _wait_for_answer(out: Path, path: Path, file: BinaryIO, timeout_s: float) -> dict[str, Any]:
    deadline, line = time.monotonic() + timeout_s, b""
    while True:
        is_running = _is_running(out)  # before reading: a run answers first and ends then
        line += file.read()
        if line.endswith(b"\n"):
            return dict(json.loads(line))
        with contextlib.suppress(FileNotFoundError):
            if refusal := path.with_name(REFUSAL_FILE).read_text(encoding="utf-8"):
                return {"refused": refusal}
        if not is_running:
            return {"failed": RUN_ENDED_MESSAGE}
        if time.monotonic() > deadline:
            state = (
                "The request is withdrawn; try again with a longer --timeout."
                if _withdraw(path)
                else f"It has taken the request, {MAY_JOIN_MESSAGE}"
            )
            return {"failed": f"the run has not answered within {timeout_s:g} s. {state}"}
        time.sleep(POLL_S)


def _withdraw(path: Path) -> bool:
    try:
        path.unlink()
    except OSError:
        return False
    return True


def _is_running(out: Path) -> bool:
    try:
        check_free(out, "the run's")
    except BadInput:
        return True
    return False
