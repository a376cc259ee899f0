"""Runs the trials of one machine, which come from the command, from a host's spool or from a task of Slurm."""

import contextlib
import logging
import math
import os
import selectors
import signal
import socket
import time
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from manyhands.errors import ManyhandsError
from manyhands.launch.supervision.processes import signal_processes
from manyhands.launch.supervision.signals import handle_signals
from manyhands.scripts.sweep import capacity, gpus
from manyhands.scripts.sweep.ending import GIVE_UP, WARNINGS
from manyhands.scripts.sweep.folder import (
    OUTPUT_FILE,
    RESULT_FILE,
    UNFINISHED_FILE,
    SweepFolder,
    TrialRecord,
    read_record,
    read_stamps,
)
from manyhands.scripts.sweep.keeper import TrialKeeper
from manyhands.scripts.sweep.settings import format_settings
from manyhands.scripts.sweep.slots import TrialSlot, reserve_slot
from manyhands.scripts.sweep.sweep import ScriptSweep
from manyhands.scripts.workspace.written import collect_files

log = logging.getLogger(__name__)

TICK_S = 0.1
#: The shortest pause between two measurements of memory, and the largest fraction of the time that they take.
MEASURE_EVERY_S, MEASURE_LOAD = 0.25, 0.01
#: The same for a query of the GPUs.
QUERY_EVERY_S, QUERY_LOAD = 0.5, 0.2
#: The number of kills at which a trial fails. The last of these attempts has the machine's memory to itself.
MAX_KILLS = 3
#: The shortest pause between two announcements of a new limit, since the free memory wavers.
EXPLAIN_EVERY_S = 20.0


class TrialQueue:
    """The numbers of the trials that a runner has yet to start. Subclasses also hear how it goes."""

    def __init__(self, numbers: list[int]) -> None:
        self._numbers = numbers[::-1]

    def take(self) -> int | None:
        """Return the next trial; None if there is none at present."""
        return self._numbers.pop() if self._numbers else None

    def count_waiting(self) -> int:
        """Return how many trials there are to take."""
        return len(self._numbers)

    def should_give_up(self, number: int, attempt: Path) -> bool:
        """Return whether a running trial should end now, and count as stopped."""
        return False

    def note_result(self, record: TrialRecord) -> None:
        """Take a result that has been stored."""

    def note_state(self, held: list[int], limit: int) -> None:
        """Take the trials that the runner has taken and not finished, and how many it may run."""


@dataclass
class _RunningTrial:
    number: int
    attempt: Path
    pid: int  # of its keeper
    link: socket.socket
    slot: TrialSlot
    began: float
    peak_B: int = 0
    is_stopped: bool = False
    is_warned: bool = False
    #: The most trials that have had its GPU at one time.
    sharers: int = 1

    def send(self, number: int) -> None:
        self.is_warned |= number in WARNINGS
        self.is_stopped |= number not in WARNINGS
        with contextlib.suppress(OSError):  # it has just ended
            self.link.send(bytes([number]))


class TrialRunner:
    """It forks, so its process must have only one thread. A ``task`` of Slurm has the slot of that number."""

    def __init__(self, sweep: ScriptSweep, folder: SweepFolder, queue: TrialQueue, *, task: int | None = None) -> None:
        self._sweep = sweep
        self._folder = folder
        self._queue = queue
        self._first_slot = task or 0
        self._gpus = gpus.list_gpus(sweep.gpus, takes_all=task is not None and "SLURM_JOB_GPUS" in os.environ)
        self._keeper = TrialKeeper(sweep, folder, is_task=task is not None)
        expected = bool(self._gpus) and (bool(sweep.gpus) or gpus.expects_gpu(sweep))
        self._capacity = capacity.TrialCapacity(
            sweep.threads, sweep.at_once, gpu_slots=len(self._gpus), expected=expected
        )
        may_share = self._gpus and sweep.gpus is None and sweep.at_once is None
        self._sharing = gpus.GpuSharing(gpus.measure_loads(), with_mps=gpus.has_mps()) if may_share else None
        self._running: dict[int, _RunningTrial] = {}  # by slot, the youngest last
        self._again: list[int] = []
        self._kills: Counter[int] = Counter()
        self._problem = ""
        self._measure_at = self._query_at = self._explain_at = -math.inf
        self._explained = 0
        self._stop_signal = signal.SIGINT

    def run(self, should_stop: Callable[[], bool]) -> None:
        """Run trials until the queue is empty, or interrupt them. Raises `ManyhandsError` if the machine cannot."""
        stop = signal.getsignal(signal.SIGTERM)

        def terminate(number: int, frame: Any) -> None:
            self._stop_signal = signal.SIGTERM  # for which scripts have their handlers
            stop(number, frame) if callable(stop) else None

        with handle_signals({"SIGTERM": terminate} | {x.name: self._warn for x in WARNINGS}):
            self._run(should_stop)

    def _warn(self, number: int, _: object) -> None:
        for trial in list(self._running.values()):
            trial.send(number)

    def _run(self, should_stop: Callable[[], bool]) -> None:
        try:
            while True:
                if should_stop():
                    self._interrupt()
                elif not self._problem:
                    self._start_trials()
                self._queue.note_state([x.number for x in self._running.values()] + self._again, self._capacity.limit)
                if not self._running:
                    break
                with selectors.PollSelector() as selector:
                    for slot, trial in self._running.items():
                        selector.register(trial.link, selectors.EVENT_READ, slot)
                    for key, _ in selector.select(TICK_S):
                        self._finish(self._running.pop(key.data))
                self._watch_memory()
                self._watch_gpus()
                for trial in self._running.values():
                    if not trial.is_stopped and self._queue.should_give_up(trial.number, trial.attempt):
                        trial.send(GIVE_UP)
        finally:
            for trial in self._running.values():
                trial.link.close()
                trial.slot.release()
            for trial in self._running.values():
                os.waitpid(trial.pid, 0)
        if self._problem:
            raise ManyhandsError(self._problem)

    def _interrupt(self) -> None:
        if left := [trial for trial in self._running.values() if not trial.is_stopped]:
            log.warning("interrupting the trials that run; another Ctrl-C kills them")
        for trial in left:
            trial.send(self._stop_signal)

    def _start_trials(self) -> None:
        if self._explained != self._capacity.limit and time.monotonic() >= self._explain_at:
            log.warning("%s", self._capacity.explain())
            self._explain_at = time.monotonic() + EXPLAIN_EVERY_S * bool(self._explained)
            self._explained = self._capacity.limit
        while len(self._running) < self._capacity.limit:
            held = [*self._again, *(trial.number for trial in self._running.values())]
            if self._running and any(self._kills[number] == MAX_KILLS - 1 for number in held):
                return
            if (number := self._again.pop() if self._again else self._queue.take()) is None:
                return
            index = min(set(range(len(self._running) + 1)) - self._running.keys())
            # Only trials that can run together divide the cores, so that spare ones serve loaders and other work.
            busy = len(self._running) + 1 + len(self._again) + self._queue.count_waiting()
            share = index, max(min(busy, self._capacity.limit), index + 1, *(x + 1 for x in self._running))
            slot = reserve_slot(self._first_slot + index, self._gpus, [x.slot for x in self._running.values()])
            try:
                attempt = self._folder.begin(self._sweep.name(number))
                pid, link = self._keeper.start(number, attempt, slot, share)
            except OSError as e:
                slot.release()
                self._problem = f"The trial {self._describe(number)} cannot be started: {e}"
                return
            self._running[index] = _RunningTrial(number, attempt, pid, link, slot, time.monotonic())
            sharers = [trial for trial in self._running.values() if slot.gpus and trial.slot.gpus == slot.gpus]
            for trial in sharers:
                trial.sharers = max(trial.sharers, len(sharers))

    def _finish(self, trial: _RunningTrial) -> None:
        problem = ""
        with trial.link, contextlib.suppress(ConnectionResetError):  # it has not read our last request
            problem = trial.link.recv(2**16).decode(errors="replace")
        trial.slot.release()
        if os.waitpid(trial.pid, 0)[1]:  # the keeper itself was killed
            signal_processes(capacity.list_sessions([trial.pid])[trial.pid], "SIGKILL")
        if problem:
            self._problem = f"The trial {self._describe(trial.number)} cannot be run or stored: {problem}"
        elif (record := read_record(trial.attempt)) is None:
            self._try_again(trial)
        elif record.status == "failed" and not record.reason.startswith("ran for more"):
            self._retry_failed(trial, record)
        if record := self._folder.settle(trial.attempt):
            self._capacity.note_peak(trial.peak_B or record.peak_memory_B or 0, is_settled=record.status == "done")
            if record.has_own_gpus:
                self._capacity.note_own_gpus()
            if self._sweep.gpus is None and record.status == "done" and record.has_used_gpu is not None:
                self._capacity.note_gpu(has_used=record.has_used_gpu)
            self._queue.note_result(record)

    def _retry_failed(self, trial: _RunningTrial, record: TrialRecord) -> None:
        """Let a failed trial run again if the cause may be its neighbors on a GPU, or the files that it was given."""
        sharers = self._capacity.limit if record.has_own_gpus else trial.sharers
        if self._sharing and sharers > 1 and gpus.has_failed_on_gpu(trial.attempt / OUTPUT_FILE):
            cause = "has failed on a shared GPU, and starts again with fewer beside it"
            self._sharing.note_failure(sharers)
            self._capacity.gpu_share = self._sharing.share
            self._capacity.note_gpu(has_used=True)
            if record.has_own_gpus:
                self._capacity.note_own_gpus()
        elif record.resumes:
            cause = f"{record.reason} with the files of its interrupted attempt, and starts again without them"
            (trial.attempt / UNFINISHED_FILE).unlink(missing_ok=True)
            self._folder.forget_paused(self._sweep.name(trial.number))
        else:
            return
        log.warning("the trial %s %s", self._describe(trial.number), cause)
        (trial.attempt / RESULT_FILE).unlink()
        self._again.append(trial.number)

    def _try_again(self, trial: _RunningTrial) -> None:
        self._kills[trial.number] += not (trial.is_stopped or trial.is_warned)
        if self._kills[trial.number] < MAX_KILLS:
            self._again.append(trial.number)
            if not trial.is_stopped:
                cause = "may have ended early at a signal" if trial.is_warned else "was killed"
                log.warning("the trial %s %s, and starts again", self._describe(trial.number), cause)
        else:
            collect_files(trial.attempt, read_stamps(trial.attempt), {})
            reason = f"was killed {MAX_KILLS} times, as happens when memory runs out"
            TrialRecord(settings=self._sweep.grid[trial.number], status="failed", reason=reason).store(trial.attempt)

    def _watch_memory(self) -> None:
        if (now := time.monotonic()) < self._measure_at:
            return
        trials, began, used_B = list(self._running.values()), time.process_time(), 0
        sessions = capacity.list_sessions({trial.pid for trial in trials})
        for trial in trials:
            used_B += (own_B := capacity.measure_memory_B(sessions[trial.pid]))
            trial.peak_B = max(trial.peak_B, own_B)
            self._capacity.note_peak(own_B, is_settled=now - trial.began > capacity.SETTLED_AFTER_S)
        self._capacity.note_use(used_B)
        self._measure_at = now + max(MEASURE_EVERY_S, (time.process_time() - began) / MEASURE_LOAD)
        if self._capacity.is_exhausted and len(trials) > 1 and not any(trial.is_stopped for trial in trials):
            log.warning("memory is running out, so the trial %s starts again later", self._describe(trials[-1].number))
            trials[-1].send(signal.SIGKILL)

    def _watch_gpus(self) -> None:
        if self._sharing is None or (began := time.monotonic()) < self._query_at:
            return
        self._sharing.note_loads(gpus.measure_loads(), Counter(trial.slot.gpus for trial in self._running.values()))
        self._query_at = began + max(QUERY_EVERY_S, (time.monotonic() - began) / QUERY_LOAD)
        if self._capacity.gpu_share != self._sharing.share:
            self._capacity.gpu_share = self._sharing.share
            self._explain_at = began

    def _describe(self, number: int) -> str:
        return format_settings(self._sweep.grid[number])
