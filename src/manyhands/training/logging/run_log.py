"""Record a run: metrics in ``metrics.jsonl``, events in ``events.jsonl``, and the result in ``summary.json``.

Every line is one valid JSON object: NaN and infinity are written as null, and ``nonfinite`` beside them says which it
was. `MetricsLog` hands each record to its sinks. The files are one sink, TensorBoard (if installed) is another, and an
adapter for another tracker is one more class with the four methods of `Sink`, in `trackers`. Only rank 0 has sinks, so
every worker's loop can make the same calls.

A full disk does not stop training: lines wait in memory (up to a limit) until they can be written. A sink that raises
is dropped with one warning. A crash loses at most the last `FLUSH_EVERY_S` of metrics and no event.
"""

import contextlib
import importlib.util
import itertools
import logging
import math
import os
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, Protocol

from manyhands._internal.files import atomic_path, open_atomic, parse_json, read
from manyhands._internal.records import format_json
from manyhands.errors import BadInput

logger = logging.getLogger(__name__)

METRICS, EVENTS, SUMMARY, TENSORBOARD = "metrics.jsonl", "events.jsonl", "summary.json", "tensorboard"

#: Short enough that `tail -f` is worth watching, long enough that 10,000 steps a second cost two writes.
FLUSH_EVERY_S = 0.5
#: Lines kept while a disk is full: some 20 MB at 200 bytes each.
MAX_PENDING_LINES = 100_000
#: One point costs TensorBoard's writer some 50 µs, and the page shows about 1,000 of a curve.
POINT_EVERY_S = 0.1

Scalar = float | int | str | bool | None


class Sink(Protocol):
    """A destination for a run's metrics, events and summary, such as a file or an experiment tracker.

    A method may do nothing; a sink that raises is dropped, and the run goes on.
    """

    def metrics(self, step: int, values: Mapping[str, Scalar]) -> None:
        """Record the metrics of one step, such as epoch, loss, lr and samples_per_s."""

    def event(self, kind: str, values: Mapping[str, Any]) -> None:
        """Record a rare event that should survive a crash, such as a fault, a recovery or a checkpoint."""

    def summary(self, values: Mapping[str, Any]) -> None:
        """Record the summary at the end of the run."""

    def close(self) -> None:
        """Flush pending records and release resources."""


class MetricsLog:
    """Forwards a run's metrics, events and summary to its sinks (files, trackers); does nothing except on rank 0.

    ``resumed_step`` is the step of the checkpoint that the run continues from; later metrics are dropped, because those
    steps are done again. None starts ``metrics.jsonl`` anew. Events are kept in both cases, as history.
    ``tensorboard``: write its files, too, if it is installed. ``more``: further sinks.
    """

    def __init__(
        self,
        folder: Path,
        *,
        rank: int = 0,
        resumed_step: int | None = None,
        tensorboard: bool = True,
        more: Sequence[Sink] = (),
    ) -> None:
        self._sinks: list[Sink] = []
        if rank == 0:
            try:
                files = JsonFileSink(Path(folder), resumed_step=resumed_step)
            except OSError as e:
                raise BadInput(
                    f"The run's folder {folder} cannot be written: {e.strerror or e}. Choose another with --out."
                ) from e
            self._sinks = [files, *(_open_tensorboard(Path(folder), resumed_step) if tensorboard else ()), *more]

    def metrics(self, step: int, values: Mapping[str, Scalar]) -> None:
        """Record the metrics of one step."""
        self._call_sinks(lambda sink: sink.metrics(step, values))

    def event(self, kind: str, /, **values: Any) -> None:
        """Record an event such as a fault or a checkpoint; it is flushed before this returns."""
        self._call_sinks(lambda sink: sink.event(kind, values))

    def summary(self, values: Mapping[str, Any]) -> None:
        """Record the summary at the end of the run."""
        self._call_sinks(lambda sink: sink.summary(values))

    def flush(self) -> None:
        """Write the buffered metrics to their file."""
        self._call_sinks(lambda sink: sink.flush() if isinstance(sink, JsonFileSink) else None)

    def close(self) -> None:
        """Flush and close every sink. Further calls do nothing."""
        self._call_sinks(lambda sink: sink.close())
        self._sinks = []

    def __enter__(self) -> MetricsLog:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _call_sinks(self, record: Callable[[Sink], None]) -> None:
        working = []
        for sink in self._sinks:
            try:
                record(sink)
            except Exception as e:
                logger.warning(
                    "%s failed and is not used any more; training continues: %s: %s",
                    type(sink).__name__,
                    type(e).__name__,
                    e,
                )
                with contextlib.suppress(Exception):
                    sink.close()
            else:
                working.append(sink)
        self._sinks = working


class JsonFileSink:
    """The sink that writes the JSON files in the run's folder."""

    def __init__(self, folder: Path, *, resumed_step: int | None) -> None:
        self._folder = folder
        folder.mkdir(parents=True, exist_ok=True)
        if resumed_step is None:
            (folder / METRICS).unlink(missing_ok=True)
        else:
            drop_lines_after(folder / METRICS, resumed_step)
        self._metrics, self._events = _LineWriter(folder / METRICS), _LineWriter(folder / EVENTS)
        self._flushed_at = time.monotonic()

    def metrics(self, step: int, values: Mapping[str, Scalar]) -> None:
        """Buffer one step's metrics as a line of ``metrics.jsonl``, which is flushed every `FLUSH_EVERY_S`."""
        self._metrics.add(format_json({"step": step, **values}))
        now = time.monotonic()
        if now - self._flushed_at >= FLUSH_EVERY_S:
            self._flushed_at = now
            self._metrics.flush()

    def event(self, kind: str, values: Mapping[str, Any]) -> None:
        """Flush the buffered metrics, then write the event to ``events.jsonl`` immediately."""
        self._metrics.flush()
        self._events.add(_format_event(kind, values))
        self._events.flush()

    def summary(self, values: Mapping[str, Any]) -> None:
        """Flush the metrics and write ``summary.json``."""
        self._metrics.flush()
        write_summary(self._folder, values)

    def flush(self) -> None:
        """Write the buffered metrics."""
        self._metrics.flush()

    def close(self) -> None:
        """Flush buffered lines and close the metrics and events files."""
        self._metrics.close()
        self._events.close()


class TensorBoardSink:
    """The sink that writes numbers as scalars, and events and the summary as text, to ``tensorboard/``.

    Each metric has at most one point every `POINT_EVERY_S`; ``metrics.jsonl`` has them all.
    """

    def __init__(self, folder: Path, *, resumed_step: int | None) -> None:
        from torch.utils.tensorboard import SummaryWriter  # 0.15 s, and only where it is installed

        purge_step = None if resumed_step is None else resumed_step + 1
        self._writer: Any = SummaryWriter(str(folder), purge_step=purge_step)
        self._step = resumed_step or 0
        self._due: dict[str, float] = {}

    def metrics(self, step: int, values: Mapping[str, Scalar]) -> None:
        """Add a scalar for each numeric value, and ignore the others."""
        self._step = step
        now = time.monotonic()
        for name, value in values.items():
            if isinstance(value, int | float) and now >= self._due.get(name, 0.0):
                self._due[name] = now + POINT_EVERY_S
                self._writer.add_scalar(name, value, step)

    def event(self, kind: str, values: Mapping[str, Any]) -> None:
        """Add the event as text at its step; an evaluation's metrics also become points of their curves."""
        if scalars := get_event_metrics(kind, values):
            self.metrics(values["step"], scalars)
        self._writer.add_text("events", f"{kind}: {format_json(values)}", self._step)
        self._writer.flush()

    def summary(self, values: Mapping[str, Any]) -> None:
        """Add the summary as text at the last step."""
        self._writer.add_text("summary", format_json(values), self._step)

    def close(self) -> None:
        """Flush buffered records and close the TensorBoard writer."""
        self._writer.close()


def _open_tensorboard(folder: Path, resumed_step: int | None) -> Iterator[Sink]:
    if importlib.util.find_spec("tensorboard") is None:
        return
    try:
        yield TensorBoardSink(folder / TENSORBOARD, resumed_step=resumed_step)
    except Exception as e:  # an installation that does not import, a folder that cannot be written
        logger.warning("TensorBoard cannot be used; training continues: %s", e)


def get_event_metrics(kind: str, values: Mapping[str, Any]) -> dict[str, float]:
    """Return the losses and accuracy in an evaluation event, omitting those already logged to ``metrics.jsonl``."""
    if kind not in ("epoch", "record", "evaluated"):
        return {}
    names = [
        *(() if "terms" in values else ("train_loss",)),
        *(() if "metrics" in values else ("test_loss", "test_accuracy")),
    ]
    return {name: values[name] for name in names if values.get(name) is not None}


class _LineWriter:
    """Appends buffered lines to a file in batches; a failed write never leaves a partial line."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._pending: list[str] = []
        self._failing = False
        self._file = open(path, "ab", buffering=0)  # noqa: SIM115
        self._size_B = self._file.seek(0, os.SEEK_END)

    def add(self, line: str) -> None:
        self._pending.append(line)
        if len(self._pending) > MAX_PENDING_LINES:
            del self._pending[: MAX_PENDING_LINES // 2]
            logger.warning(
                "%s could not be written for a long time: its oldest %d lines are lost",
                self._path,
                MAX_PENDING_LINES // 2,
            )

    def flush(self) -> None:
        if not self._pending:
            return
        data = memoryview(("\n".join(self._pending) + "\n").encode())
        written = 0
        try:
            while written < len(data):
                written += self._file.write(data[written:])
        except OSError as e:
            if not self._failing:
                logger.warning(
                    "%s cannot be written (%s); its lines are kept in memory until it can", self._path, e.strerror or e
                )
            self._failing = True
            self._file.truncate(self._size_B)
            return
        self._size_B += written
        self._failing = False
        self._pending.clear()

    def close(self) -> None:
        self.flush()
        self._file.close()
        if self._pending:
            logger.warning("%s could not be written: its last %d lines are lost", self._path, len(self._pending))


def append_event(folder: Path, kind: str, /, **values: Any) -> None:
    """Add an event to ``events.jsonl`` without a `MetricsLog`; it is dropped if the folder cannot be written."""
    with contextlib.suppress(OSError), contextlib.closing(_LineWriter(folder / EVENTS)) as events:
        events.add(_format_event(kind, values))


def _format_event(kind: str, values: Mapping[str, Any]) -> str:
    return format_json({"time_s": round(time.time(), 3), "event": kind, **values})


def drop_lines_after(path: Path, step: int) -> None:
    """Drop the lines of ``path`` about steps after ``step``, and a last line that a crash truncated."""
    if not path.exists():
        return

    def is_kept(line: bytes) -> bool:
        return line.endswith(b"\n") and _parse_step(line.decode(errors="replace")) <= step

    try:
        with open(path, "rb") as old, atomic_path(path) as new_path, open(new_path, "wb") as new:
            new.writelines(line for line in old if is_kept(line))
    except OSError:  # a full disk has no room for the copy
        with open(path, "r+b") as file:
            file.truncate(sum(map(len, itertools.takewhile(is_kept, file))))


def _parse_step(line: str) -> float:
    try:
        return float(parse_json(line)["step"])
    except ValueError, LookupError, TypeError:
        return math.inf


def write_summary(folder: Path, values: Mapping[str, Any]) -> Path:
    """Write ``summary.json`` atomically, and return its path."""
    path = folder / SUMMARY
    with open_atomic(path) as file:
        file.write(format_json(values, indent=2) + "\n")
    return path


def read_summary(folder: Path) -> dict[str, Any] | None:
    """Read ``summary.json``; None if it is missing or cannot be read."""
    try:
        values = parse_json(read(folder / SUMMARY))
    except OSError, ValueError:
        return None
    return values if isinstance(values, dict) else None
