"""Write a timeline of the workers' activities as a file for chrome://tracing and Perfetto, one row per worker.

The file is the JSON of the Trace Event Format (Google, 2016): complete events, ``ts`` and ``dur`` in µs. Its spans come
from `trace_recorder` for a real run, and from `simulation.result` for a simulated one.

In a pipeline, ``1F0`` means stage 1, forward, micro-batch 0.
"""

import json
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any, NamedTuple

from manyhands._internal import own_files
from manyhands.errors import BadInput

#: The maximum number of spans in a file; no viewer opens a larger one (100 bytes each).
MAX_SPANS = 1_000_000
#: What a worker may be doing, each with one of the viewer's colors.
SPAN_COLORS = {
    "compute": "good",
    "update": "olive",
    "fetch": "yellow",  # a step's wait for its samples
    "communicate": "thread_state_running",
    "wait": "terrible",
    "strategy": "grey",  # the rest of a step: a strategy's own arithmetic, and what it does at a server
    "evaluate": "rail_idle",
    "checkpoint": "rail_load",
}
#: How each of our traces begins. Other files are never replaced.
_SIGNATURE = rb'\{"displayTimeUnit": "ms",\r?\n"otherData": '


class TraceSpan(NamedTuple):
    """An interval, in seconds, that a worker spent on one activity."""

    rank: int
    kind: str
    name: str
    begun: float
    ended: float
    step: int | None


def write(
    file: Path,
    spans: Iterable[TraceSpan],
    workers: Iterable[int],
    *,
    title: str = "",
    said: Mapping[str, Any] | None = None,
) -> None:
    """Write a trace file, with ``said`` as its metadata. Raises `BadInput` if it cannot be written."""
    check_replaceable(file)
    try:
        with open(file, "w", encoding="utf-8") as out:
            out.write('{"displayTimeUnit": "ms",\n"otherData": ' + json.dumps(dict(said or {})))
            out.write(',\n"traceEvents": [\n')
            for i, event in enumerate(_iter_events(spans, workers, title)):
                out.write((",\n" if i else "") + json.dumps(event))
            out.write("\n]}\n")
    except OSError as e:
        raise BadInput(f"--trace {file} cannot be written: {e.strerror or e}.") from None


def check_writable(file: Path) -> None:
    """Check before a run that its trace can be written at the end; raises `BadInput` if not."""
    check_replaceable(file)
    try:
        if file.is_dir():
            raise BadInput(f"--trace {file} is a folder: name a file in it, e.g. {file / 'trace.json'}.")
        if not (folder := file.absolute().parent).is_dir():
            raise BadInput(f"--trace {file}: there is no folder {folder}. Make it, or name another file.")
        open(file, "a").close()
    except OSError as e:
        raise BadInput(f"--trace {file} cannot be written: {e.strerror or e}. Name another file.") from None


def check_replaceable(file: Path) -> None:
    """Raise `BadInput` if ``file`` has any other content than an earlier trace."""
    own_files.check_replaceable(file, "trace", _SIGNATURE)


def _iter_events(spans: Iterable[TraceSpan], workers: Iterable[int], title: str) -> Iterator[dict[str, Any]]:
    if title:
        yield {"ph": "M", "pid": 0, "name": "process_name", "args": {"name": title}}
    for rank in workers:
        yield {"ph": "M", "pid": 0, "tid": rank, "name": "thread_name", "args": {"name": f"worker {rank}"}}
    for span in spans:
        yield {
            "ph": "X",
            "pid": 0,
            "tid": span.rank,
            "name": span.name if span.kind != "wait" else f"wait: {span.name}",
            "cat": span.kind,
            "cname": SPAN_COLORS[span.kind],
            "ts": span.begun * 1e6,
            "dur": (span.ended - span.begun) * 1e6,
            "args": {"step": span.step},
        }
