"""Report each worker's step, times and memory to the run's folder once a second, for ``manyhands watch``.

A training step only counts itself (`StatusReporter.count_step`). A thread does the rest, so reports continue while the
worker is blocked. Workers on rank 0's host write their own files. The others post to a `Relay`, from which rank 0's
thread writes them, with its own time. No step waits for any of this, and a report that fails is dropped.
"""

import contextlib
import dataclasses
import itertools
import logging
import os
import sys
import threading
import time
import uuid
from collections import deque
from collections.abc import Iterator
from pathlib import Path
from types import FrameType
from typing import Literal

from manyhands._internal.call_stack import CodeOwner, get_module_name, get_owner, iter_frames
from manyhands._internal.host import process_memory
from manyhands._internal.host.identity import is_launched_by_hosts
from manyhands.communication.communicator import Communicator, Relay
from manyhands.communication.hosts import gather_hosts
from manyhands.communication.transports.external import ExternalCommunicator
from manyhands.errors import shorten
from manyhands.training.json_collectives import broadcast_value
from manyhands.training.logging.status_files import (
    STATUS_FOLDER,
    AttemptRecord,
    PhaseTotals,
    WorkerRecord,
    WorkerState,
    describe_end,
    encode_record,
    get_status_path,
    parse_record,
    write_record,
)
from manyhands.training.plan import ResolvedPlan

logger = logging.getLogger(__name__)

REPORT_EVERY_S = 1.0
#: How often rank 0 looks for other hosts' records between two of its own, so that they are as new as they seem.
COLLECTS_PER_REPORT = 4
#: Times are sampled at the end of a step, at most this often.
SAMPLE_EVERY_S = 0.5
#: The period that the recent times cover, and the minimum number of samples in them.
RECENT_S, MIN_RECENT_SAMPLES = 10.0, 4
#: How long the end of a run waits for its last report, on a disk or link that does not answer.
LAST_REPORT_TIMEOUT_S = 5.0


def start_status_reports(
    comm: Communicator,
    out: str | os.PathLike[str] | None,
    plan: ResolvedPlan,
    *,
    device: str,
    first_step: int = 0,
    total_steps: int | None = None,
    time_limit_s: float | None = None,
    is_user_loop: bool = False,
) -> StatusReporter | None:
    """Start this worker's reports to rank 0's folder ``out``; return None if rank 0 has none. Collective."""
    own = None if out is None else [os.path.abspath(out), uuid.uuid4().hex]
    if (first := broadcast_value(comm, own)) is None:
        return None
    folder, hosts = Path(first[0]), gather_hosts(comm)
    attempt = AttemptRecord(
        id=first[1],
        time_s=time.time(),
        hosts=hosts,
        strategy=str(plan.strategy),
        transport=comm.transport,
        is_lockstep=plan.strategy.lockstep,
        separates_wait=not isinstance(comm, ExternalCommunicator),
        split="" if plan.mesh["data"] == plan.workers else str(plan.mesh),
        is_user_loop=is_user_loop,
        may_restart=is_launched_by_hosts(),
        total_steps=total_steps,
        time_limit_s=time_limit_s,
    )
    if comm.rank == 0:
        with contextlib.suppress(OSError):
            (folder / STATUS_FOLDER).mkdir(parents=True, exist_ok=True)
            kept = {get_status_path(folder, rank).name for rank in range(comm.size)}
            for path in (folder / STATUS_FOLDER).glob("worker-*.json"):
                if path.name not in kept:
                    path.unlink()
    relay = comm.open_relay() if len(set(hosts)) > 1 else None
    return StatusReporter(comm, folder, attempt, relay, device=device, first_step=first_step)


class StatusReporter:
    """One worker's reports. Create and call it on the thread that trains, and `close` it at the end."""

    def __init__(
        self,
        comm: Communicator,
        folder: Path,
        attempt: AttemptRecord,
        relay: Relay | None,
        *,
        device: str,
        first_step: int,
    ) -> None:
        #: The number of the last step that has ended.
        self.step = first_step
        #: The ranks without which the run continues.
        self.lost: list[int] = []
        self._rank = comm.rank
        self._counters = comm.counters
        self._device = device
        self._folder = folder
        self._attempt = attempt
        self._is_attempt_written = comm.rank != 0
        self._relay = relay
        self._is_remote = relay is not None and attempt.hosts[comm.rank] != attempt.hosts[0]
        self._relayed: dict[int, bytes] = {}
        self._state: WorkerState = "running"
        self._error = ""
        self._activity = ""

        self._steps = self._reported_steps = 0
        self._began = self._stepped_at = self._next_sample_at = time.perf_counter()
        self._fetch_s = self._paused_exchange_s = self._paused_wait_s = 0.0
        self._paused_s = {"evaluation": 0.0, "checkpoint": 0.0}
        self._first_sample: PhaseTotals | None = None
        self._samples: deque[tuple[float, PhaseTotals]] = deque()
        self._recent: PhaseTotals | None = None
        self._total: PhaseTotals | None = None

        self._trainer = threading.get_ident()
        self._wake = threading.Event()
        self._thread = threading.Thread(target=self._keep_reporting, daemon=True, name="status")
        self._thread.start()

    # -- on the thread that trains -------------------------------------------------------------------------------------

    def count_step(self, step: int, fetch_s: float) -> None:
        """Count a step that has just ended, of which ``fetch_s`` was spent waiting for samples."""
        self.step = step
        self._steps += 1
        self._fetch_s += fetch_s
        self._stepped_at = now = time.perf_counter()
        if now >= self._next_sample_at:
            self._take_sample(now)

    @contextlib.contextmanager
    def count_pause(self, kind: Literal["evaluation", "checkpoint"]) -> Iterator[None]:
        """Count the block, with its exchanges, as a pause between two steps."""
        counters = self._counters
        began, exchange_s, wait_s = time.perf_counter(), counters.communicate_s, counters.wait_s
        self._activity = kind
        try:
            yield
        finally:
            self._activity = ""
            self._paused_s[kind] += time.perf_counter() - began
            self._paused_exchange_s += counters.communicate_s - exchange_s
            self._paused_wait_s += counters.wait_s - wait_s

    def finish_steps(self) -> None:
        """Report that this worker has taken its last step; only rank 0 reports after that.

        Call it before the run's last collective, so that rank 0 has every worker's final record when it closes.
        """
        if self._steps and time.perf_counter() - self._stepped_at < SAMPLE_EVERY_S:  # else other work has followed
            self._take_sample(time.perf_counter())
        self._state = "done"
        if self._rank != 0:
            self._stop_thread()

    def close(self, error: BaseException | None = None, *, state: WorkerState = "finished") -> None:
        """Stop reporting. The run has ended with ``error``, or else is in ``state``."""
        if error is not None:
            self._relay = None  # the store may be gone, and torch would print a C++ stack trace for using it
            state, self._error = describe_end(error)
        self._state = state
        self._stop_thread()

    def _stop_thread(self) -> None:
        self._wake.set()
        self._thread.join(LAST_REPORT_TIMEOUT_S)

    def _take_sample(self, now: float) -> None:
        self._next_sample_at = now + SAMPLE_EVERY_S
        exchange_s = self._counters.communicate_s - self._paused_exchange_s
        wait_s = self._counters.wait_s - self._paused_wait_s
        evaluation_s, checkpoint_s = self._paused_s.values()
        compute_s = now - self._began - self._fetch_s - exchange_s - wait_s - evaluation_s - checkpoint_s
        sample = PhaseTotals(self._steps, self._fetch_s, compute_s, exchange_s, wait_s, evaluation_s, checkpoint_s)
        samples = self._samples
        samples.append((now, sample))
        while len(samples) > MIN_RECENT_SAMPLES and now - samples[0][0] > RECENT_S:
            samples.popleft()
        if self._first_sample is None:  # the first step starts loaders and may compile, so it does not count
            self._first_sample = sample
        self._recent = _subtract(sample, samples[0][1])
        self._total = _subtract(sample, self._first_sample)

    # -- on the reporting thread ---------------------------------------------------------------------------------------

    def _keep_reporting(self) -> None:
        ticks = COLLECTS_PER_REPORT if self._rank == 0 and self._relay is not None else 1
        is_last = False
        for tick in itertools.count():
            try:
                if is_last or tick % ticks:
                    self._write_relayed()  # before the final record, at which a watcher stops
                if is_last or tick % ticks == 0:
                    self._report(is_last=is_last)
            except Exception as e:
                self._drop_relay(e)
            if is_last:
                return
            is_last = self._wake.wait(REPORT_EVERY_S / ticks)

    def _report(self, *, is_last: bool) -> None:
        record, relay = self._make_record(), self._relay
        if self._is_remote:
            if relay is not None:
                relay.post(encode_record(record))
                if is_last:
                    relay.flush()
            return
        if not self._is_attempt_written:
            self._is_attempt_written = write_record(self._folder, self._attempt)
        write_record(self._folder, record)

    def _write_relayed(self) -> None:
        if self._rank != 0 or (relay := self._relay) is None:
            return
        try:
            messages = relay.collect()
        except Exception as e:
            self._drop_relay(e)
            return
        for rank, message in messages.items():
            if message != self._relayed.get(rank):
                self._relayed[rank] = message
                record = parse_record(WorkerRecord, message.decode())
                write_record(self._folder, dataclasses.replace(record, time_s=time.time()))

    def _drop_relay(self, error: Exception) -> None:
        """Stop using the relay; it ends with rank 0 or its launcher, which the training notices by itself."""
        logger.debug("a status report has failed, and no more will travel between hosts: %s", error)
        self._relay = None

    def _make_record(self) -> WorkerRecord:
        is_waiting, place = False, ""
        if self._steps == self._reported_steps and not self._wake.is_set():
            is_waiting, place = inspect_stack(sys._current_frames().get(self._trainer))
        self._reported_steps = self._steps
        return WorkerRecord(
            attempt=self._attempt.id,
            rank=self._rank,
            time_s=time.time(),
            state=self._state,
            error=self._error,
            step=self.step,
            since_step_s=time.perf_counter() - self._stepped_at,
            is_waiting=is_waiting,
            activity=self._activity or shorten(place),
            recent=self._recent,
            total=self._total,
            memory_B=process_memory.get_resident_B() or process_memory.get_peak_B(),
            gpu_memory_B=process_memory.get_gpu_peak_B(self._device),
            lost=self.lost,
        )


def _subtract(later: PhaseTotals, earlier: PhaseTotals) -> PhaseTotals | None:
    """Return the times between two samples, or None if no step lies between them."""
    if later.steps == earlier.steps:
        return None
    # Exchanges on other threads may overlap a step, and so leave less than nothing for its computation.
    return PhaseTotals(*(max(x - y, 0) for x, y in zip(vars(later).values(), vars(earlier).values(), strict=True)))


def inspect_stack(frame: FrameType | None) -> tuple[bool, str]:
    """Return whether a thread's stack ends in a call to its transport, and otherwise the innermost line of the user's.

    If the training step has no line of the user's, that is the innermost line of an installed package.
    """
    library_line = ""
    for caller in iter_frames(frame):
        module, owner = get_module_name(caller), get_owner(caller)
        if owner is CodeOwner.PYTHON or module.startswith("manyhands._internal."):
            continue
        if not library_line and module.startswith("manyhands.communication.") and ".compression" not in module:
            return True, ""
        line = f"{caller.f_lineno} in {caller.f_code.co_name}"
        if owner is CodeOwner.USER:
            return False, f"{os.path.basename(caller.f_code.co_filename)}:{line}"
        library_line = library_line or f"{module}:{line}"
        if module == "manyhands.training.loop":  # the user's call of `train` says nothing
            break
    return False, library_line
