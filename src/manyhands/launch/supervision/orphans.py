"""Ends the process groups of a launcher's workers if the launcher is killed, and so cannot do that itself.

The kernel ends only direct children with their parent. So a guard process reads the groups from a pipe, which closes
when the launcher is gone. It runs this file, and imports the rest of manyhands only then.
"""

import contextlib
import os
import select
import shutil
import subprocess
import sys
import time
from collections.abc import Callable, Iterator

#: How often the guard forgets the groups that have ended, since others may get their numbers.
_POLL_S = 0.5


@contextlib.contextmanager
def guard_groups(*, grace_s: float = 0.0, folder: str = "") -> Iterator[Callable[[int], None]]:
    """Yield a function that takes the leader of a group.

    If this process dies in the block, the groups are killed after ``grace_s``, and its temporary ``folder`` is removed.
    """
    if sys.platform == "win32":  # `process_control.tie_to_this_process` does this there
        yield lambda _: None
        return
    words = [sys.executable, "-IS", __file__, str(grace_s), folder]
    guard = subprocess.Popen(words, bufsize=0, stdin=subprocess.PIPE, stdout=subprocess.DEVNULL, start_new_session=True)

    def add(pid: int) -> None:
        assert guard.stdin is not None
        with contextlib.suppress(OSError):  # somebody has killed the guard
            guard.stdin.write(b"%16d" % pid)

    with guard:
        try:
            yield add
        finally:
            guard.kill()


def _has_members(group: int) -> bool:
    try:
        os.killpg(group, 0)
    except OSError:
        return False
    return True


def _guard(grace_s: float, folder: str) -> None:
    groups: list[int] = []
    while True:
        if select.select([0], [], [], _POLL_S)[0]:
            if not (number := os.read(0, 16)):
                break
            groups.append(int(number))
        groups = list(filter(_has_members, groups))
    time.sleep(grace_s)
    sys.path.append(os.path.normpath(os.path.join(__file__, *[os.pardir] * 4)))
    from manyhands.launch.supervision.processes import signal_workers

    signal_workers(groups, "SIGKILL")
    if folder:
        shutil.rmtree(folder, ignore_errors=True)


if __name__ == "__main__":
    _guard(float(sys.argv[1]), sys.argv[2])
