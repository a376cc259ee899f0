"""Reads the latest metrics of an attempt that is under way, whose files still lie in its workspace."""

import contextlib
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from manyhands.scripts.sweep.folder import OUTPUT_FILE
from manyhands.scripts.sweep.metrics import EPOCH, TrialMetric
from manyhands.scripts.sweep.readings import MetricReading, iter_lines_backward
from manyhands.scripts.sweep.settings import Settings
from manyhands.scripts.workspace.written import FILES


class LiveTrial(NamedTuple):
    """A running trial. Of one on another host, only the name and the settings are known."""

    name: str
    settings: Settings
    values: dict[str, float | None]
    #: The epoch or step that it has reached.
    axis: str = ""
    position: float | None = None
    elapsed_s: float | None = None
    #: The time since its last output, and the last line of that.
    silent_s: float | None = None
    last_line: str = ""


class AttemptTail:
    """Follows one attempt, and searches only the output that is new."""

    def __init__(self, attempt: Path, settings: Settings, metrics: Sequence[TrialMetric]) -> None:
        self._attempt = attempt
        self._settings = settings
        self._metrics = metrics
        self._size_B = 0
        self._readings: dict[TrialMetric, MetricReading | None] = {}
        self._last_line = ""

    def read(self, now_s: float) -> LiveTrial:
        """Return the present state. An attempt that is being built or collected keeps the last one."""
        elapsed_s = silent_s = None
        with contextlib.suppress(OSError):
            began_s = (self._attempt / FILES).lstat().st_mtime  # the workspace makes that link last
            elapsed_s = max(now_s - began_s, 0.0)
            output = (self._attempt / OUTPUT_FILE).stat()
            silent_s = max(now_s - output.st_mtime, 0.0)
            self._read_output(output.st_size)
            for metric in (x for x in self._metrics if x.file):
                # A script that rewrites its file leaves it empty for a moment.
                self._readings[metric] = metric.read(self._attempt, self._settings) or self._readings.get(metric)
        found = [self._readings.get(metric) for metric in self._metrics]
        places = [(x.axis, x.position) for x in found if x and x.axis]
        places += [("epoch", heading.value)] if (heading := self._readings.get(EPOCH)) else []
        axis, position = min(places, key=lambda place: place[0] != "epoch") if places else ("", None)
        values = {metric.name: own.value if own else None for metric, own in zip(self._metrics, found, strict=True)}
        return LiveTrial(
            self._attempt.stem, self._settings, values, axis, position, elapsed_s, silent_s, self._last_line
        )

    def _read_output(self, size_B: int) -> None:
        wanted = {x: x.pattern for x in (*self._metrics, EPOCH) if x.pattern}
        unread_B, self._size_B = size_B - self._size_B, size_B
        for number, line in enumerate(iter_lines_backward(self._attempt / OUTPUT_FILE) if unread_B else ()):
            self._last_line = self._last_line if number else line.strip()
            for metric in [x for x, pattern in wanted.items() if pattern.search(line)]:
                self._readings[metric] = metric.read(self._attempt)
                del wanted[metric]
            if (unread_B := unread_B - len(line) - 1) < 0 or not wanted:
                break
