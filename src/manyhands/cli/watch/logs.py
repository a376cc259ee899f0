"""Read ``metrics.jsonl`` and ``events.jsonl`` while they grow, at a cost that does not depend on their length."""

from __future__ import annotations

import contextlib
import math
import os
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, TypeGuard

from manyhands._internal.files import parse_json
from manyhands.training.logging.run_log import EVENTS, METRICS

#: The number of evenly spaced lines that are read of a longer log of metrics: a few for each dot of a wide terminal.
SAMPLED_LINES = 1000
#: The end of a log, which is read completely.
TAIL_B = 2**16
#: Longer lines are skipped.
MAX_LINE_B = 2**20


@dataclass
class LossHistory:
    """The logged loss by step, thinned out if the log is long."""

    name: str = "loss"
    points: list[tuple[int, float]] = field(default_factory=list)  # a value may be NaN or infinite
    last_step: int = 0  # of any metric


def read_losses(folder: Path) -> LossHistory:
    """Read the metric ``loss``, or else the first with that word in its name. Of a repeated step, the later counts."""
    curves: dict[str, list[tuple[int, float]]] = {}
    last_step = 0
    for line in _iter_lines(folder / METRICS, sampled=SAMPLED_LINES):
        if type(step := line.get("step")) is not int:
            continue
        if step < last_step:
            curves = {name: [point for point in points if point[0] < step] for name, points in curves.items()}
        last_step = step
        for name in line:
            if "loss" in name.lower() and (value := _get_value(line, name)) is not None:
                curves.setdefault(name, []).append((step, value))
    name = "loss" if "loss" in curves else next(iter(curves), "loss")
    return LossHistory(name, curves.get(name, []), last_step)


def _get_value(line: dict[str, Any], name: str) -> float | None:
    """Return a metric as it was before `format_json`, or None if it is no number."""
    if is_number(value := line[name]):
        return float(value)
    replaced = line.get("nonfinite")
    text = replaced.get(name) if isinstance(replaced, dict) else None
    return float(text) if text in ("nan", "inf", "-inf") else None


def is_number(value: object) -> TypeGuard[float]:
    """Return whether a value from JSON is a finite number."""
    return isinstance(value, int | float) and not isinstance(value, bool) and math.isfinite(value)


def read_events(folder: Path) -> list[dict[str, Any]]:
    """Read the newest events, oldest first."""
    return [line for line in _iter_lines(folder / EVENTS, sampled=0) if isinstance(line.get("event"), str)]


def _iter_lines(path: Path, *, sampled: int) -> Iterator[dict[str, Any]]:
    """Yield the objects of up to ``sampled`` lines and then those of the tail, without damaged or unfinished lines."""
    if not os.path.isfile(path):  # opening a pipe would block
        return
    with contextlib.suppress(OSError), open(path, "rb") as file:
        size_B = os.fstat(file.fileno()).st_size
        tail_B = max(size_B - TAIL_B, 0)
        starts = [tail_B * i // sampled for i in range(sampled)] if tail_B else []
        while file.tell() < size_B:
            if (start := starts.pop(0) if starts else tail_B) > file.tell():
                file.seek(start - 1)
                file.readline(MAX_LINE_B)  # the rest of a line
            if not (raw := file.readline(MAX_LINE_B)):  # the file has been truncated
                return
            try:
                line = parse_json(raw.decode(errors="replace")) if raw.endswith(b"\n") else None
            except ValueError:
                continue
            if isinstance(line, dict):
                yield line
