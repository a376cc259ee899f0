"""Read a run's state, its progress and a row for each worker from its folder.

No age compares the clocks of two hosts. The newest report is as old as its file, by this machine's clock, and the
others are older by the difference of their times, which all come from rank 0's host.
"""

import contextlib
import dataclasses
import math
import os
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Literal, TypeGuard

from manyhands._internal.files import parse_json, parse_toml, read
from manyhands._internal.host.folder_lock import LOCK_FILE
from manyhands.errors import BadInput
from manyhands.training.logging.run_log import EVENTS, METRICS, read_summary
from manyhands.training.logging.status_files import (
    AttemptRecord,
    PhaseTotals,
    WorkerRecord,
    get_status_path,
    read_record,
)

#: A run is silent after this long without a report; the copy of a folder on another host lags by some seconds.
SILENT_RUN_S = 10.0
#: A run that has locked its folder but not reported yet is silent after this long.
SILENT_START_S = 300.0
#: A worker is silent if its report is this much older than the newest.
SILENT_WORKER_S = 5.0
#: A worker is stalled if no step has ended for `STALLED_S`, and for `STALLED_STEPS` times its usual step.
STALLED_S, STALLED_STEPS = 5.0, 3
#: The same before a step has been timed, while data is loaded or the model compiled.
STALLED_START_S = 60.0

WatchedState = Literal["starting", "running", "finished", "interrupted", "failed", "silent"]
ENDED_STATES = ("finished", "interrupted", "failed")
#: The number of evenly spaced lines that are read of a longer log of metrics: a few for each dot of a wide terminal.
SAMPLED_LINES = 1000
#: The end of a log, which is read completely.
TAIL_B = 2**16
#: Longer lines are skipped.
MAX_LINE_B = 2**20


@dataclass(frozen=True)
class StepPhases:
    """The mean seconds of one worker's step, by phase."""

    fetch: float
    compute: float
    exchange: float
    wait: float

    @property
    def total(self) -> float:
        """The whole step."""
        return self.fetch + self.compute + self.exchange + self.wait


@dataclass(frozen=True, kw_only=True)
class WorkerRow:
    """What is known of one worker."""

    rank: int
    host: str
    #: starting, training, waiting (for others), stalled, evaluation, checkpoint, silent, lost, done or stopped
    state: str
    step: int | None = None
    step_s: StepPhases | None = None  # recent steps; all steps once the run has ended
    timed_steps: int = 0
    memory_B: int | None = None
    gpu_memory_B: int | None = None
    age_s: float  # since its last report; if it is stalled, since its last step
    since_step_s: float | None = None
    activity: str = ""


@dataclass(frozen=True, kw_only=True)
class RunSnapshot:
    """What a run's folder shows at one moment."""

    folder: Path
    state: WatchedState
    error: str = ""
    age_s: float  # since the run last wrote
    step: int
    total_steps: int | None = None
    elapsed_s: float | None = None  # of this attempt
    left_s: float | None = None
    attempt: AttemptRecord | None = None  # None if no worker has reported, as in runs of earlier versions
    workers: Sequence[WorkerRow] = ()
    totals: PhaseTotals | None = None  # of worker 0, over the whole attempt
    losses: LossHistory
    events: list[dict[str, Any]]


def read_snapshot(folder: Path, now_s: float) -> RunSnapshot:
    """Read the run in ``folder`` at the time ``now_s`` of this machine; raise `BadInput` if there is none."""
    attempt = read_record(AttemptRecord, get_status_path(folder))
    snapshot = _read_without_reports(folder, now_s) if attempt is None else _read_reports(folder, attempt, now_s)
    lock_age_s = _get_age_s(folder / LOCK_FILE, now_s)
    if lock_age_s is not None and (snapshot is None or lock_age_s < snapshot.age_s):
        # A run has taken the folder and is loading its data; all else is from an earlier one.
        state: WatchedState = "starting" if lock_age_s < SILENT_START_S else "silent"
        if snapshot is not None:
            return dataclasses.replace(snapshot, state=state, age_s=lock_age_s, error="", left_s=None, workers=())
        if not os.path.exists(folder / "study.toml"):
            return RunSnapshot(folder=folder, state=state, age_s=lock_age_s, step=0, losses=LossHistory(), events=[])
    if snapshot is None:
        raise BadInput(_describe_missing_run(folder))
    return snapshot


def _describe_missing_run(folder: Path) -> str:
    advice = "Name the folder that was given as --out (out=), which a run creates a few seconds after its start."
    if not os.path.isdir(folder):
        return f"There is no folder {folder}. {advice}"
    if not os.access(folder, os.R_OK | os.X_OK):
        return f"{folder} cannot be read: permission denied."
    if os.path.isdir(folder / "checkpoints"):
        return f"{folder} has checkpoints, but no log of a run. Watch the folder --out (out=) on the run's first host."
    inside = sorted(str(path.parent) for path in folder.glob(f"*/{METRICS}"))
    return f"{folder} holds no run. " + (f"Runs below it: {', '.join(inside[:5])}." if inside else advice)


def _get_age_s(path: Path, now_s: float) -> float | None:
    try:
        return max(now_s - path.stat().st_mtime, 0.0)
    except OSError:
        return None


def _read_without_reports(folder: Path, now_s: float) -> RunSnapshot | None:
    """Derive the state from the logs and the summary alone; return None if there are no logs."""
    ages_s = [age_s for name in (METRICS, EVENTS) if (age_s := _get_age_s(folder / name, now_s)) is not None]
    if not ages_s:
        return None
    losses, events = read_losses(folder), read_events(folder)
    last = events[-1] if events else {}
    step = max(losses.last_step, _get_count(last, "step") or 0)
    total_steps, error = None, ""
    with contextlib.suppress(OSError, ValueError):
        total_steps = _get_count(parse_toml(read(folder / "plan.toml")).get("task"), "steps")
    state: WatchedState = "running" if min(ages_s) < SILENT_RUN_S else "silent"
    if last.get("event") in ("interrupted", "failed"):
        state, error = last["event"], str(last.get("message", ""))
    elif _get_count(read_summary(folder), "steps") == step:
        state = "finished"
    return RunSnapshot(
        folder=folder,
        state=state,
        error=error,
        age_s=min(ages_s),
        step=step,
        total_steps=total_steps,
        losses=losses,
        events=events,
    )


def _get_count(table: object, key: str) -> int | None:
    value = table.get(key) if isinstance(table, dict) else None
    return value if type(value) is int and value >= 0 else None


def _read_reports(folder: Path, attempt: AttemptRecord, now_s: float) -> RunSnapshot:
    records: dict[int, WorkerRecord] = {}
    for rank in range(len(attempt.hosts)):
        record = read_record(WorkerRecord, get_status_path(folder, rank))
        if record is not None and (record.attempt, record.rank) == (attempt.id, rank):
            records[rank] = record
    newest = max(records.values(), key=lambda record: record.time_s, default=None)
    newest_s = attempt.time_s if newest is None else newest.time_s
    age_s = _get_age_s(get_status_path(folder, None if newest is None else newest.rank), now_s) or 0.0
    state, error = _find_state(attempt, records, age_s)
    lost = {rank for record in records.values() for rank in record.lost}
    rows = []
    for rank, host in enumerate(attempt.hosts):
        lag_s = newest_s - (records[rank].time_s if rank in records else attempt.time_s)
        row = _make_row(rank, host, records.get(rank), state, lag_s=lag_s, age_s=age_s + lag_s)
        rows.append(dataclasses.replace(row, state="lost") if rank in lost else row)
    losses = read_losses(folder)
    alive = [record for record in records.values() if record.rank not in lost]
    return RunSnapshot(
        folder=folder,
        state=state,
        error=error,
        age_s=age_s,
        step=(max if state in ENDED_STATES else min)((record.step for record in alive), default=losses.last_step),
        total_steps=attempt.total_steps,
        elapsed_s=max(newest_s - attempt.time_s, 0.0),
        left_s=_estimate_left_s(attempt, alive) if state == "running" else None,
        attempt=attempt,
        workers=rows if attempt.separates_wait else separate_wait(rows),
        totals=records[0].total if 0 in records else None,
        losses=losses,
        events=read_events(folder),
    )


def _find_state(attempt: AttemptRecord, records: dict[int, WorkerRecord], age_s: float) -> tuple[WatchedState, str]:
    """Return the run's state and error. The first worker to end names the cause; the others have only lost it."""
    by_time = sorted(records.values(), key=lambda record: record.time_s)
    sources: list[AttemptRecord | WorkerRecord] = [attempt, *by_time]
    for record in sources:
        if record.state == "starting":
            return "starting" if age_s < SILENT_START_S else "silent", ""
        if record.state != "running" and record.state != "done":
            if isinstance(record, WorkerRecord) and record.error and len(attempt.hosts) > 1:
                return record.state, f"on worker {record.rank}, {record.error}"
            return record.state, record.error
    if age_s >= SILENT_RUN_S:
        return "silent", ""
    return "running" if any(record.total or record.state == "done" for record in records.values()) else "starting", ""


def _make_row(
    rank: int, host: str, record: WorkerRecord | None, run_state: WatchedState, *, lag_s: float, age_s: float
) -> WorkerRow:
    has_ended = run_state in ENDED_STATES
    is_silent = run_state == "silent" or lag_s > SILENT_WORKER_S
    if record is None:
        state = "stopped" if has_ended else "silent" if is_silent else "starting"
        return WorkerRow(rank=rank, host=host, state=state, age_s=age_s)
    times = record.total if has_ended else record.recent
    phases = None
    if times is not None and times.steps > 0:
        seconds = (times.fetch_s, times.compute_s, times.exchange_s, times.wait_s)
        phases = StepPhases(*(s / times.steps for s in seconds))
    is_stalled = record.since_step_s > compute_stall_s(phases)
    if has_ended:
        state = "done" if run_state == "finished" else "stopped"
    elif record.state != "running" and (rank != 0 or not is_silent):  # only rank 0 reports after its last step
        state = "done"
    elif is_silent:
        state = "silent"
    elif record.is_waiting:
        state = "waiting"
    elif record.activity in ("evaluation", "checkpoint"):
        state = record.activity
    else:
        state = "stalled" if is_stalled else "starting" if phases is None else "training"
    return WorkerRow(
        rank=rank,
        host=host,
        state=state,
        step=record.step,
        step_s=phases,
        timed_steps=0 if times is None else times.steps,
        memory_B=record.memory_B,
        gpu_memory_B=record.gpu_memory_B or None,
        age_s=age_s + record.since_step_s if state == "stalled" else age_s,
        since_step_s=None if has_ended else age_s + record.since_step_s,
        activity="" if has_ended else record.activity,
    )


def compute_stall_s(step: StepPhases | None) -> float:
    """Return after how long without a step a worker with this usual step counts as stalled."""
    return STALLED_START_S if step is None else max(STALLED_S, STALLED_STEPS * step.total)


def separate_wait(rows: Sequence[WorkerRow]) -> list[WorkerRow]:
    """Split each worker's time in its transport into exchange and wait, where the transport cannot tell them apart.

    It waits for as long as it both spends more time there than some worker, and less outside than some worker. Waiting
    that all have in common, because they are the slowest by turns, remains part of the exchange.
    """
    timed = [row.step_s for row in rows if row.step_s is not None and row.state != "lost"]
    least_blocked_s = min((step.exchange + step.wait for step in timed), default=0.0)
    most_busy_s = max((step.fetch + step.compute for step in timed), default=0.0)

    def separate(step: StepPhases) -> StepPhases:
        blocked_s = step.exchange + step.wait
        wait_s = max(min(blocked_s - least_blocked_s, most_busy_s - step.fetch - step.compute), 0.0)
        return StepPhases(step.fetch, step.compute, blocked_s - wait_s, wait_s)

    return [row if row.step_s is None else dataclasses.replace(row, step_s=separate(row.step_s)) for row in rows]


def _estimate_left_s(attempt: AttemptRecord, records: Sequence[WorkerRecord]) -> float | None:
    """Estimate when the slowest worker ends, at its recent speed and with as many pauses as so far."""
    estimates_s = []
    for record in records:
        recent, total = record.recent, record.total
        if recent is None or total is None or recent.steps <= 0 or (trained_s := sum_training_s(total)) <= 0:
            continue
        limits_s = [] if attempt.time_limit_s is None else [attempt.time_limit_s - trained_s]
        if attempt.total_steps is not None:
            limits_s.append((attempt.total_steps - record.step) * sum_training_s(recent) / recent.steps)
        if limits_s:
            estimates_s.append(max(min(limits_s), 0.0) * (1 + (total.evaluation_s + total.checkpoint_s) / trained_s))
    return max(estimates_s, default=None)


def sum_training_s(times: PhaseTotals) -> float:
    """Return the time in steps, without evaluations and checkpoints."""
    return times.fetch_s + times.compute_s + times.exchange_s + times.wait_s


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
