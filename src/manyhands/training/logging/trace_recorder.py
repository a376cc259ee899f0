"""Record a timeline of each worker's activities in a real run, for `manyhands train --trace FILE.json`.

A run measures anyway how long its operations take and wait, and how long it computes and updates. A recorder turns each
of these measurements into a span, on any transport. A run without a trace has no recorder and no cost. A span costs
about a microsecond.

    communicate, wait       from `CommCounters`; an operation's wait is drawn first, as only the sum is known
    compute, update         the replica's `gradients` and `apply`; of a pipeline its actions, named as in a schedule
    strategy                the rest of a step: a strategy's own arithmetic, a server's work in shared memory
    fetch                   how long a step waits for its samples
    evaluate, checkpoint    between steps; exchanges in them are drawn as such

Clocks are `time.perf_counter`, which all processes of a Linux host share. Workers on other hosts are aligned by a
barrier before the first step, so to within its duration. On a GPU, compute is the time of the call.
"""

import contextlib
import math
import platform
import time
from collections import defaultdict
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch

from manyhands.communication.counting import CommContext, CommCounters, OperationCount
from manyhands.launch.transfer.messages import message_type
from manyhands.training.json_collectives import gather
from manyhands.training.logging.trace import MAX_SPANS, TraceSpan, write
from manyhands.training.run import RunState

#: ``(begun, ended, …)``
RawSpan = tuple[Any, ...]

_clock = time.perf_counter


#: In `WorkerSpans.steps`, a span outside any step.
_NO_STEP = -1


@message_type
@dataclass(frozen=True, kw_only=True)
class WorkerSpans:
    """One worker's timed trace intervals (spans), packed for sending to rank 0. Each tensor has one row per span."""

    rank: int
    host: str
    began: float
    left_out: int
    names: list[tuple[str, str]]  # the distinct pairs of kind and name
    name_indices: torch.Tensor
    times: torch.Tensor  # begin and end
    steps: torch.Tensor


class TraceRecorder:
    """Records one worker's activities as timed intervals (spans) for a trace: up to ``most``, about 150 B each."""

    def __init__(self, context: CommContext, most: int) -> None:
        self.left_out = 0
        self.began = 0.0
        self.current_operation = ""  # the current operation
        #: (begun, ended, kind, name, step); tuples in a list, as compact storage would take longer than a span may.
        self.spans: list[tuple[float, float, str, str, int | None]] = []
        self._context, self._most = context, most

    @classmethod
    def attach(cls, run: RunState) -> TraceRecorder:
        """Start recording a run that is about to take its first step. Collective."""
        comm, replica = run.comm, run.replica
        self = cls(comm.context, MAX_SPANS // comm.size)
        with comm.count_as("control"):
            comm.barrier()
        self.began = _clock()
        comm.context.counters = _TracingCounters(self, comm.counters)
        if replica.pipeline is not None:
            replica.pipeline.on_action = lambda action, begun, ended: self.add("compute", str(action), begun, ended)
        replica.observe = lambda kind, begun: self.add(kind, kind, begun, _clock())
        return self

    def add(self, kind: str, name: str, begun: float, ended: float) -> None:
        """Record one timed interval of the current step; if the recorder is full, only count it as left out."""
        if len(self.spans) < self._most:
            self.spans.append((begun, ended, kind, name, self._context.step))
        else:
            self.left_out += 1

    @contextlib.contextmanager
    def record_span(self, kind: str) -> Iterator[None]:
        """Record the block as a span of ``kind``; spans recorded within it take precedence."""
        begun = _clock()
        try:
            yield
        finally:
            self.add(kind, kind, begun, _clock())

    def write(self, run: RunState, file: Path) -> str:
        """Write all workers' spans into ``file``, by rank 0; return why that failed, or an empty text. Collective.

        Its messages are counted as ``consensus``.
        """
        own_spans = list(flatten_spans(self.spans))
        names = list(dict.fromkeys((kind, name) for _, _, kind, name, _ in own_spans))
        places = {name: i for i, name in enumerate(names)}
        own = WorkerSpans(
            rank=run.membership.ranks[run.comm.rank],
            host=_get_host_id(),
            began=self.began,
            left_out=self.left_out,
            names=names,
            name_indices=torch.tensor([places[kind, name] for _, _, kind, name, _ in own_spans], dtype=torch.int64),
            times=torch.tensor([(begun, ended) for begun, ended, *_ in own_spans], dtype=torch.float64),
            steps=torch.tensor([_NO_STEP if step is None else step for *_, step in own_spans], dtype=torch.int64),
        )
        workers: list[WorkerSpans] | None = gather(run.comm, own)
        if workers is None:
            return ""
        first = workers[0]
        shift = {worker.rank: 0.0 if worker.host == first.host else first.began - worker.began for worker in workers}
        start = min(worker.began + shift[worker.rank] for worker in workers)
        remote = [worker.rank for worker in workers if worker.host != first.host]
        remarks = {
            "left_out": sum(worker.left_out for worker in workers),
            "clock": "one for all workers"
            if not remote
            else f"workers {', '.join(map(str, remote))} are on other hosts, aligned by a barrier before step one",
        }
        plan, comm = run.plan, run.comm
        title = f"{plan.strategy}, {comm.size} worker{'s' * (comm.size > 1)} on {comm.transport}"
        try:
            spans = (span for worker in workers for span in _iter_spans(worker, shift[worker.rank] - start))
            write(file, spans, (worker.rank for worker in workers), title=title, said=remarks)
        except Exception as e:  # the trained model is worth more than its trace
            return str(e)
        return ""


class _TracingCounters(CommCounters):
    """Counters that record each added duration as a span that ends at the time of the addition."""

    def __init__(self, recorder: TraceRecorder, before: CommCounters) -> None:
        self._recorder = recorder
        self._wait_s, self._communicate_s = before.wait_s, before.communicate_s
        for name in vars(before).keys() - {"wait_s", "communicate_s"}:
            setattr(self, name, getattr(before, name))
        self.tallies = defaultdict(lambda: _TracingTallies(recorder))
        for purpose, tallies in before.tallies.items():
            self.tallies[purpose].update(tallies)

    @property
    def wait_s(self) -> float:
        return self._wait_s

    @wait_s.setter
    def wait_s(self, value: float) -> None:
        spent_s, self._wait_s = value - self._wait_s, value
        if spent_s > 0:
            ended, recorder = _clock(), self._recorder
            recorder.add("wait", recorder.current_operation or "others", ended - spent_s, ended)

    @property
    def communicate_s(self) -> float:
        return self._communicate_s

    @communicate_s.setter
    def communicate_s(self, value: float) -> None:
        spent_s, self._communicate_s = value - self._communicate_s, value
        recorder, ended = self._recorder, _clock()
        begun = ended - spent_s
        spans = recorder.spans
        if spans and spans[-1][1] > begun and spans[-1][2] == "wait":  # counted in one sum with this; it came first
            _, _, kind, name, step = spans[-1]
            spans[-1] = begun - (spans[-1][1] - spans[-1][0]), begun, kind, name, step
        if spent_s > 0:
            recorder.add("communicate", recorder.current_operation or "communicate", begun, ended)
        recorder.current_operation = ""


class _TracingTallies(defaultdict[str, OperationCount]):
    """Traffic counts by communication operation; a lookup tells the trace recorder which operation is running."""

    def __init__(self, recorder: TraceRecorder) -> None:
        super().__init__(OperationCount)
        self._recorder = recorder

    def __getitem__(self, operation: str) -> OperationCount:
        self._recorder.current_operation = operation
        return super().__getitem__(operation)


def flatten_spans(spans: Iterable[RawSpan]) -> Iterator[RawSpan]:
    """Yield the spans ``(begun, ended, …)`` of one worker without overlap: an inner span splits the outer one.

    >>> list(flatten_spans([(2.0, 3.0, "wait"), (1.0, 5.0, "compute")]))
    [(1.0, 2.0, 'compute'), (2.0, 3.0, 'wait'), (3.0, 5.0, 'compute')]
    """
    open_spans: list[RawSpan] = []  # spans under way, the innermost last
    position = -math.inf

    def until(time: float) -> Iterator[RawSpan]:
        """Yield the parts of the open spans that lie before ``time``."""
        nonlocal position
        while open_spans and position < time:
            end = open_spans[-1][1]
            if min(end, time) > position:
                yield position, min(end, time), *open_spans[-1][2:]
                position = min(end, time)
            if end <= time:
                open_spans.pop()

    for span in sorted(spans, key=lambda span: (span[0], -span[1])):
        yield from until(span[0])
        while open_spans and open_spans[-1][1] < span[1]:  # the clock was read twice; the later reading counts
            open_spans.pop()
        position = max(position, span[0])
        open_spans.append(span)
    yield from until(math.inf)


def _iter_spans(worker: WorkerSpans, shift_s: float) -> Iterator[TraceSpan]:
    """Yield a worker's spans, in seconds from the run's first step."""
    rows = zip(worker.times.tolist(), worker.name_indices.tolist(), worker.steps.tolist(), strict=True)
    for (begun, ended), name_index, step in rows:
        kind, name = worker.names[name_index]
        yield TraceSpan(worker.rank, kind, name, begun + shift_s, ended + shift_s, None if step == _NO_STEP else step)


def _get_host_id() -> str:
    """Return an id of this host, whose processes share one clock."""
    try:
        return Path("/proc/sys/kernel/random/boot_id").read_text(encoding="ascii").strip()
    except OSError:
        return platform.node()
