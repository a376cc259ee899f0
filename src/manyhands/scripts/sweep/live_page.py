"""Writes the report of a sweep that another process may be running.

As a program, this module keeps ``report.html`` up to date for the command that has started it. Its input closes when
that has left without a report, or was killed. It then leaves a page that no longer reloads itself.
"""

import contextlib
import select
import signal
import sys
import time
from pathlib import Path

from manyhands._internal.reports.document import Document
from manyhands.errors import ManyhandsError
from manyhands.scripts.sweep.live import SweepMonitor, SweepSnapshot
from manyhands.scripts.sweep.report import PAGE_FILE, RELOAD_EVERY_S, SweepReport

#: The largest share of one core that the page takes, after the first has been written.
PAGE_LOAD = 0.05
#: How long the command may take to end. After that, the one that is seen must be a new one.
EXIT_TIMEOUT_S = 5.0


def write_report(path: Path, *, with_data: bool = False) -> Document:
    """Write all files of the report, and return the terminal's text. Raises `ManyhandsError`."""
    monitor = SweepMonitor(path)
    live = monitor.read(time.time())
    try:
        document = _build_report(live).write(with_data=with_data)
        # A command that has ended meanwhile has written a newer report, which this one may have replaced.
        if live.state == "running" and (live := monitor.read(time.time())).state != "running":
            document = _build_report(live).write(with_data=with_data)
    except OSError as e:
        raise ManyhandsError(f"The report cannot be written to {path} ({e}).") from None
    return document


def follow_command(path: Path, descriptor: int) -> None:
    """Write the page now and then until ``descriptor`` is closed at its other end, and once more after that."""
    monitor, pause_s = SweepMonitor(path), 0.0
    while not select.select([descriptor], [], [], pause_s)[0]:
        began_s = time.process_time()
        with contextlib.suppress(OSError, ManyhandsError):  # the disk may have room again later
            report = _build_report(monitor.read(time.time()))
            report.store_page(report.render_page())
        busy_s = time.process_time() - began_s if pause_s else 0.0  # the first page also pays for the imports
        pause_s = max(RELOAD_EVERY_S, busy_s / PAGE_LOAD)
    deadline = time.monotonic() + EXIT_TIMEOUT_S
    while (live := monitor.read(time.time())).state == "running" and time.monotonic() < deadline:
        time.sleep(0.2)
    if live.state != "running" and _is_reloading(path):
        text = (report := _build_report(live)).render_page()
        if _is_reloading(path):
            report.store_page(text)


def _build_report(live: SweepSnapshot) -> SweepReport:
    return SweepReport(live.sweep, live.folder, live)


def _is_reloading(path: Path) -> bool:
    with contextlib.suppress(OSError), open(path / PAGE_FILE, "rb") as file:
        return b'<meta http-equiv="refresh"' in file.read(1000)
    return False


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, lambda *_: sys.exit())  # which removes a half-written page
    follow_command(Path(sys.argv[1]), sys.stdin.fileno())
