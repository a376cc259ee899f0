"""Starts, signals and ends processes, and passes descriptors to them, on Linux, macOS and Windows."""

import contextlib
import ctypes
import os
import selectors
import signal
import subprocess
import sys
from collections.abc import Mapping, Sequence
from typing import Any

from manyhands._internal.host import system


def export_descriptor(fd: int) -> Any:
    """Return what a starting process gives to `import_descriptor`. Call it while that process is being pickled."""
    from multiprocessing import reduction

    if sys.platform == "win32":
        import msvcrt

        return reduction.DupHandle(msvcrt.get_osfhandle(fd), 0x120089)  # FILE_GENERIC_READ
    else:
        return reduction.DupFd(fd)


def import_descriptor(exported: Any) -> int:
    """Return this process's descriptor of a file from `export_descriptor`."""
    if sys.platform == "win32":
        import msvcrt

        return msvcrt.open_osfhandle(exported.detach(), os.O_RDONLY)
    else:
        return int(exported.detach())


class _PipeSelector(selectors.SelectSelector):
    """Waits for the pipes of multiprocessing on Windows, whose ``select`` takes only sockets."""

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        from multiprocessing.connection import wait

        keys: dict[Any, selectors.SelectorKey] = {key.fileobj: key for key in self.get_map().values()}
        try:
            return [(keys[pipe], selectors.EVENT_READ) for pipe in wait(list(keys), timeout)] if keys else []
        except InterruptedError:  # by a Ctrl-C whose handler has returned
            return []


def make_pipe_selector() -> selectors.BaseSelector:
    """Return a selector for the connections of multiprocessing."""
    return _PipeSelector() if system.IS_WINDOWS else selectors.DefaultSelector()


def tie_to_this_process(pid: int) -> contextlib.ExitStack:
    """On Windows, end a process and its later children when the result is closed or this process ends in any way."""
    tie = contextlib.ExitStack()
    if system.IS_WINDOWS and (job := system.call_windows("CreateJobObjectW", None, None, result=ctypes.c_void_p)):
        tie.callback(system.call_windows, "CloseHandle", job)
        limits = (ctypes.c_uint64 * 18)(0, 0, 0x2800)  # KILL_ON_JOB_CLOSE, and BREAKAWAY_OK for those that ask
        system.call_windows("SetInformationJobObject", job, 9, limits, ctypes.sizeof(limits))
        process = system.call_windows("OpenProcess", 0x101, 0, pid, result=ctypes.c_void_p)
        system.call_windows("AssignProcessToJobObject", job, process)
        system.call_windows("CloseHandle", process)
    return tie


def replace_process(words: Sequence[str], variables: Mapping[str, str]) -> int:
    """Become another program. Windows cannot, so there this waits for the program and returns its exit status."""
    if not system.IS_WINDOWS:
        os.execve(words[0], list(words), variables)
    return run_in_foreground(words, variables)


def run_in_foreground(words: Sequence[str], variables: Mapping[str, str]) -> int:
    """Run a program that gets this process's files and requests to end. Return its exit status, as a shell would."""
    with contextlib.ExitStack() as stack:
        # The terminal sends Ctrl-C to the program, too.
        stack.callback(signal.signal, signal.SIGINT, signal.signal(signal.SIGINT, lambda *_: None))
        process = stack.enter_context(subprocess.Popen(words, env=variables, close_fds=system.IS_WINDOWS))
        stack.enter_context(tie_to_this_process(process.pid))
        names = ["SIGTERM"] if system.IS_WINDOWS else ["SIGTERM", "SIGHUP", "SIGUSR1", "SIGUSR2"]
        for number in (signal.Signals[x] for x in names + ["SIGINT", "SIGQUIT"] * (not _is_in_foreground())):
            if signal.getsignal(number) is not signal.SIG_IGN:
                stack.callback(signal.signal, number, signal.signal(number, lambda n, _: process.send_signal(n)))
        status = process.wait()
    return ctypes.c_int32(status).value if system.IS_WINDOWS else status if status >= 0 else 128 - status


def _is_in_foreground() -> bool:
    """Return whether the keys of a terminal signal this process's group."""
    if system.IS_WINDOWS:
        return True
    with contextlib.suppress(OSError), open(os.ctermid(), "rb", 0) as terminal:
        return os.tcgetpgrp(terminal.fileno()) == os.getpgrp()
    return False


def discard_standard_output() -> None:
    """Drop all that this process prints from now on, in Python or C."""
    with open(os.devnull, "wb") as nowhere:
        os.dup2(nowhere.fileno(), 1)
    if system.IS_WINDOWS:  # where the stream of a console can write to nothing else
        stream = os.fdopen(1, "w", encoding="utf-8", errors="replace", closefd=False)
        vars(sys).update(stdout=stream, __stdout__=stream)


def lead_process_group() -> None:
    """Take this process and its later children out of the terminal's group, so that `signal_group` reaches them all."""
    if system.IS_WINDOWS:
        return
    if os.getpgrp() != os.getpid():
        os.setpgid(0, 0)
    for number in (signal.SIGTTIN, signal.SIGTTOU):  # they would stop a group that uses the terminal in the background
        signal.signal(number, signal.SIG_IGN)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGINT])


def leave_terminal() -> None:
    """Give up the controlling terminal, so that a group in the background can still use it as its standard streams.

    A new session would do the same, but its leader may not call ``setpgrp``.
    """
    if sys.platform != "win32" and os.getsid(0) != os.getpid():
        import fcntl
        import termios

        with contextlib.suppress(OSError), open(os.ctermid(), "rb", 0) as terminal:
            fcntl.ioctl(terminal, termios.TIOCNOTTY)


def signal_group(pid: int, name: str) -> None:
    """Signal the group that a process leads, if any. On Windows the console and `tie_to_this_process` do that."""
    if not system.IS_WINDOWS:
        with contextlib.suppress(ProcessLookupError, PermissionError):
            os.killpg(pid, signal.Signals[name])
