"""Run the user's code in a forked child, so that it leaves no trace in this process.

Reading a sample may advance a private generator, fill a cache, open a file or edit a tensor in place. In a child, none
of that changes what is trained afterwards.
"""

from __future__ import annotations

import contextlib
import gc
import json
import os
import select
import signal
import stat
import sys
import time
import warnings
from collections.abc import Iterator
from typing import Any

import torch

_DESCRIPTORS = "/proc/self/fd"


def collect_in_child(values: Iterator[Any], timeout_s: float) -> list[Any]:
    """Advance the generator ``values`` in a child process, and return what it yields, which must fit into JSON.

    The list ends early if the generator raises, crashes or exceeds ``timeout_s``. It is empty except on Linux.
    """
    if sys.platform != "linux" or not os.path.isdir(_DESCRIPTORS):
        return []
    reader, writer = os.pipe()
    with open(reader, "rb", buffering=0) as pipe:
        try:
            pid = _fork_writer(values, writer)
        except OSError:  # no memory or no process left
            return []
        finally:
            os.close(writer)
        try:
            received = bytearray()
            deadline = time.monotonic() + timeout_s
            poll = select.poll()
            poll.register(pipe, select.POLLIN)
            while poll.poll(1000 * max(deadline - time.monotonic(), 0)) and (chunk := pipe.read(1 << 16)):
                received += chunk
        finally:
            with contextlib.suppress(ProcessLookupError, ChildProcessError):  # the script may ignore SIGCHLD
                os.kill(pid, signal.SIGKILL)
                os.waitpid(pid, 0)
    return [json.loads(line) for line in received.split(b"\n")[:-1]]


def _fork_writer(values: Iterator[Any], writer: int) -> int:
    """Fork a child that writes each value as a JSON line to the pipe ``writer``; return the child's process id."""
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", DeprecationWarning)  # about forking with threads; the parent has a deadline
        pid = os.fork()
    if pid:
        return pid
    try:
        gc.disable()  # finalizers of the parent's garbage may delete files
        torch.set_num_threads(1)  # the thread pool has not survived the fork
        _detach_descriptors(keep=writer)
        with open(writer, "w", buffering=1, encoding="utf-8") as pipe:
            for value in values:
                pipe.write(json.dumps(value) + "\n")
    finally:
        os._exit(0)


def _detach_descriptors(*, keep: int) -> None:
    """Reopen readable files, whose position the parent shares, and disconnect from sockets, pipes and logs."""
    import fcntl

    null = os.open(os.devnull, os.O_RDWR)
    for descriptor in set(map(int, os.listdir(_DESCRIPTORS))) - {keep, null}:
        try:
            mode = os.fstat(descriptor).st_mode
        except OSError:  # the listing's own descriptor
            continue
        is_readable = fcntl.fcntl(descriptor, fcntl.F_GETFL) & os.O_ACCMODE != os.O_WRONLY
        if stat.S_ISREG(mode) and is_readable and descriptor > 2:
            reopened = os.open(f"{_DESCRIPTORS}/{descriptor}", os.O_RDONLY)
            os.lseek(reopened, os.lseek(descriptor, 0, os.SEEK_CUR), os.SEEK_SET)
            os.dup2(reopened, descriptor)
            os.close(reopened)
        elif not stat.S_ISDIR(mode):
            os.dup2(null, descriptor)
