"""The base class of groups of worker processes: connections, jobs, failure handling and shutdown."""

import contextlib
import logging
import math
import selectors
import time
from collections.abc import Callable, Collection, Iterator
from multiprocessing.connection import Connection, wait
from typing import Any

from manyhands import errors
from manyhands._internal.host import process_control
from manyhands._internal.host.exit_codes import describe_exit_code
from manyhands.communication.transport import Rendezvous
from manyhands.errors import BadInput
from manyhands.launch.groups.base import ReportCallback, WorkerGroup
from manyhands.launch.interruption import UNREACHABLE_STEP, find_halt_step
from manyhands.launch.protocol import (
    HALT,
    PAUSE,
    EndWorker,
    JobFailed,
    JobReport,
    JobResult,
    StartJob,
    StepBegun,
    WorkerReady,
)
from manyhands.launch.supervision.failures import FailureReport, make_exit_error, raise_cause
from manyhands.launch.supervision.processes import end_processes, get_exit_code
from manyhands.launch.supervision.signals import FAILURE_GRACE_S
from manyhands.launch.transfer.messages import decode, encode

log = logging.getLogger(__name__)

#: How long a worker may take to import torch and join.
START_TIMEOUT_S = 120.0
#: How long a worker may take to end when it is asked; then it is killed.
EXIT_TIMEOUT_S = 10.0
#: How often the launcher checks on its workers while none of them reports.
POLL_S = 0.2


class SubprocessGroup(WorkerGroup):
    """A group of worker processes, with one connection to each."""

    def __init__(self, transport: str, size: int) -> None:
        super().__init__(transport, size)
        self._connections: list[Connection] = []
        self._processes: list[Any] = []  # of `subprocess` or `multiprocessing`
        self._ties = contextlib.ExitStack()
        self._rendezvous = Rendezvous()  # through which the workers meet, and learn of each other's ends
        self._closed = False
        self._halting = self._pausing = False
        self._begun: dict[int, int] | None = None  # by rank, once the workers are asked to halt or pause
        self._settled = False  # the halt step has been sent
        self._end_at: float | None = None
        self._finished: set[int] = set()  # the ranks that have ended a job, with a result or an error

    def end_within(self, seconds: float) -> None:
        self._end_at = time.monotonic() + seconds

    def halt(self) -> bool:
        """Request a halt (see `WorkerGroup.halt`). `run` sends it, since the signal may arrive mid-message."""
        self._halting = True
        return True

    def pause(self) -> None:
        self._pausing = True

    def end_pause(self) -> None:
        self._pausing, self._begun, self._settled = False, None, False

    @property
    def pids(self) -> list[int]:
        """Process ids of the workers."""
        return [process.pid for process in self._processes]

    def _adopt(self, process: Any) -> None:
        """Make the process of the next rank end with this group."""
        self._processes.append(process)
        self._ties.enter_context(process_control.tie_to_this_process(process.pid))

    def _describe_exit(self, rank: int) -> str | None:
        """Return a description of how a worker's process exited, or None if it is still running."""
        code = get_exit_code(self._processes[rank])
        return None if code is None else describe_exit_code(code)

    def _list_exit_codes(self) -> list[int | None]:
        """Return the exit code of each worker that has ended, if that is known."""
        return list(map(get_exit_code, self._processes))

    def _stop_processes(self, timeout_s: float) -> None:
        """Wait up to ``timeout_s`` for the workers to exit, then kill those that remain."""
        end_processes(self._processes, timeout_s)

    def run(
        self,
        job: str,
        *arguments: Any,
        report: ReportCallback | None = None,
        deadline_s: float | None = None,
        may_lose: Collection[int] = (),
    ) -> list[Any]:
        """Send the job to all workers and collect their results."""
        if self._closed:
            raise BadInput("this worker group is closed; make a new one.")
        messages = [encode(StartJob(job)), encode(arguments)]
        with self._abandon_on_error():
            for message in messages:
                self._send_to_all(message)
            return self._collect(report=report, deadline_s=deadline_s, may_lose=may_lose)

    def run_script(
        self, job: str, *arguments: Any, report: ReportCallback | None = None, deadline_s: float | None = None
    ) -> None:
        """Do what `run` does for a job that encloses a script (`script_worker`), and wait for the workers to exit."""
        end_at = time.monotonic() + (deadline_s or math.inf)
        with self._abandon_on_error():
            for message in (encode(StartJob(job)), encode(arguments)):
                self._send_to_all(message)
            try:
                self._collect(report=report, deadline_s=deadline_s)
            except errors.ManyhandsError as e:
                self._wait_for_exits(time.monotonic() + EXIT_TIMEOUT_S)
                if isinstance(e, errors.OutOfStep):  # a worker cannot see the status of `raise SystemExit(3)`
                    self._check_exit_codes(lambda code: code > 1)
                raise
            self._wait_for_exits(end_at)  # Python waits for the script's children
            self._check_exit_codes(bool)

    def _wait_for_exits(self, end_at: float) -> None:
        while not all(map(self._describe_exit, self._finished)) and time.monotonic() < (self._end_at or end_at):
            time.sleep(0.01)

    def _check_exit_codes(self, is_failure: Callable[[int], bool]) -> None:
        for rank, code in enumerate(self._list_exit_codes()):
            if code is not None and is_failure(code):
                raise make_exit_error(rank, code)

    def _collect(
        self, *, deadline_s: float | None, report: ReportCallback | None = None, may_lose: Collection[int] = ()
    ) -> list[Any]:
        """Wait until every worker is ready after its start, or has finished its job; return the results by rank."""
        # One selector for the whole job: on Linux it lists connections in the order in which they became ready. When a
        # worker is killed, mpiexec kills the others at once, and only that order tells which was first.
        with process_control.make_pipe_selector() as selector:
            for rank, connection in enumerate(self._connections):
                selector.register(connection, selectors.EVENT_READ, rank)
            return self._receive(selector, report=report, deadline_s=deadline_s, may_lose=may_lose)

    def _receive(
        self,
        selector: selectors.BaseSelector,
        *,
        report: ReportCallback | None,
        deadline_s: float | None,
        may_lose: Collection[int],
    ) -> list[Any]:
        results: dict[int, Any] = {}
        failures: list[FailureReport] = []
        survived: list[FailureReport] = []  # deaths after which the others go on
        ended: set[int] = set()
        deadline = time.monotonic() + deadline_s if deadline_s is not None else None
        self.end_pause()
        poll_at = time.monotonic() + POLL_S
        while len(results) + len(ended) < self.size:
            undisturbed = not (self._halting or self._begun is not None or results or failures)
            if self.poll is not None and undisturbed and time.monotonic() >= poll_at:
                self.poll()
                poll_at = time.monotonic() + POLL_S
            if (self._halting or self._pausing) and self._begun is None:
                self._begun = {}
                self._send_to_all(HALT)
            for key in [key for key in selector.get_map().values() if key.data in results or key.data in ended]:
                selector.unregister(key.fileobj)
            ready = [key.data for key, _ in selector.select(POLL_S)]
            for rank in ready:
                try:
                    message = decode(self._connections[rank].recv_bytes())
                except EOFError, ConnectionError:
                    ended.add(rank)
                    self._handle_death(rank, may_be_lost=rank in may_lose, survived=survived, failures=failures)
                    continue
                match message:
                    case WorkerReady():
                        results[rank] = None
                    case JobResult(value):
                        results[rank] = value
                        self._finished.add(rank)
                    case JobFailed(failure, is_final):
                        failures.append(failure)
                        if is_final:
                            self._finished.add(rank)
                            ended.add(rank)
                            self._rendezvous.fail(rank)
                    case StepBegun(step) if self._begun is not None:
                        self._begun[rank] = step
                    case JobReport(value) if report is not None:
                        report(rank, value)
            for rank in range(self.size):
                if rank not in results and rank not in ended and rank not in ready:
                    ending = self._describe_exit(rank)
                    if ending is not None and not wait([self._connections[rank]], 0):
                        ended.add(rank)
                        self._handle_death(rank, may_be_lost=rank in may_lose, survived=survived, failures=failures)
            if self._begun and not self._settled and len(self._begun.keys() | results.keys() | ended) == self.size:
                self._send_halt_step(find_halt_step(self._begun.values()), some_are_done=bool(results))
            now = time.monotonic()
            if self._end_at is not None:
                deadline = self._end_at
            elif failures:
                deadline = now + FAILURE_GRACE_S if deadline is None else min(deadline, now + FAILURE_GRACE_S)
            if deadline is not None and now > deadline:
                break
        if failures:
            raise_cause([*failures, *survived])  # others may have failed for lack of one that may be lost
        if len(results) + len(ended) < self.size:
            late_ranks = [r for r in range(self.size) if r not in results]
            raise errors.DeadlineExceeded(
                late_ranks[0], "its own job to end", self._rendezvous.get_step(late_ranks[0]), deadline_s or 0.0, "run"
            )
        return [results.get(r) for r in range(self.size)]

    def _send_halt_step(self, step: int | None, *, some_are_done: bool) -> None:
        """Send the workers the step before which they halt or pause; None means that no worker has begun a step."""
        command, self._settled = PAUSE, True
        if self._halting:
            command, self._halting = HALT, False
            if step is None:
                raise KeyboardInterrupt  # nothing to save
        self._send_to_all(command + str(UNREACHABLE_STEP if some_are_done or step is None else step).encode())
        if step is None:
            self.end_pause()

    def _send_to_all(self, message: bytes) -> None:
        for connection in self._connections:
            with contextlib.suppress(OSError):
                connection.send_bytes(message)

    def _handle_death(
        self, rank: int, *, may_be_lost: bool, survived: list[FailureReport], failures: list[FailureReport]
    ) -> None:
        death = self._make_death_report(rank)
        if may_be_lost and self._rendezvous.report_lost_rank(rank):
            log.warning("worker %d is lost (%s); the others continue", rank, death.reason)
            survived.append(death)
            self.lost.add(rank)
        else:
            failures.append(death)
            self._rendezvous.fail(rank)

    def _make_death_report(self, rank: int) -> FailureReport:
        ending = None
        for _ in range(50):
            if (ending := self._describe_exit(rank)) is not None:
                break
            time.sleep(0.01)
        reason = f"its process {ending or 'closed its connection'}"
        return FailureReport(rank=rank, step=self._rendezvous.get_step(rank), reason=reason)

    def request_exit(self) -> None:
        if not self._closed:
            self._send_to_all(encode(EndWorker()))

    def close(self) -> None:
        """Ask the workers to exit, and kill those that have not done so within `EXIT_TIMEOUT_S`."""
        if not self._closed:
            self.request_exit()
            self._shut_down(EXIT_TIMEOUT_S)

    @contextlib.contextmanager
    def _abandon_on_error(self) -> Iterator[None]:
        """End the workers at once, whatever they are doing, if the block raises."""
        try:
            yield
        except BaseException:
            if not self._closed:
                self._shut_down(0.0)
            raise

    def _shut_down(self, timeout_s: float) -> None:
        self._closed, self.poll = True, None
        self._stop_processes(timeout_s)
        self._ties.close()
        self._rendezvous.close()
        for connection in self._connections:
            connection.close()
