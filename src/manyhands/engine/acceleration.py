"""`accelerate`, which speeds up the training loops of one process on the CPU and on GPUs."""

import contextlib
import logging
import os
import pkgutil
from collections import Counter
from collections.abc import Iterable, Iterator
from time import perf_counter
from typing import ClassVar, NamedTuple, Self

from torch import nn
from torch.optim import Optimizer

from manyhands._internal import cuda_requests
from manyhands.engine.acceleration_report import AccelerationReport as AccelerationReport
from manyhands.engine.acceleration_report import CostlyReason
from manyhands.engine.adoption import Adopter, close_adopters
from manyhands.engine.kernels.bindings.kernels import kernel_clock, limit_threads_to_quota, release_threads
from manyhands.engine.tape.backends import find_backend, list_gpus
from manyhands.engine.tape.defer.costs import OPERATOR_S
from manyhands.engine.tape.follow import support
from manyhands.engine.tape.follow.follower import Follower
from manyhands.engine.tape.ir.instructions import Instruction
from manyhands.engine.tape.ir.reasons import ADVICE, Reason
from manyhands.engine.tape.match.log import explain_device
from manyhands.engine.tape.policy.ledger import RECORDING, CodePlace
from manyhands.engine.tape.policy.store import ProgramStore
from manyhands.errors import BadInput

log = logging.getLogger(__name__)

HAS_WORKER = "the script uses mh.join() or mh.train(), whose plan chooses the engine"
#: For each `yield_to_worker`, the ids of its modules and optimizers.
_claims: list[set[int]] = []


def accelerate(*objects: nn.Module | Optimizer, cuda_as_cpu: bool = False) -> Acceleration:
    """Speed up the training of models on the CPU, on all of torch's threads, and with ``MANYHANDS_GRAPHS=1`` on a GPU.

        mh.accelerate()                  # all models and optimizers of this process, also later ones
        mh.accelerate(model, optimizer)  # only these, and other optimizers of this model
        mh.accelerate(cuda_as_cpu=True)  # also run what the script asks of CUDA on the CPU

    The loop stays as it is, and may belong to a library. A step is recorded; in later ones your Python still
    runs, but forward, loss and backward are one native program, or on a GPU a few CUDA graphs of torch's own kernels.
    What cannot be recorded is computed by torch.

    A recording runs from the call of any of the model's modules to ``backward()``. A call that reads a value, draws
    random numbers, changes a buffer or may raise an error executes the program up to there. Sizes that change become
    run-time values of one program. A step is recorded at the latest when it repeats, and a program is dropped
    after three mismatches with torch. ``torch.get_num_threads()`` threads split the batch; BatchNorm still sees all of
    it. The manual's page on the engine lists the layers, formulas and optimizers that have native kernels.

    A custom ``autograd.Function`` that does more than compute, a gradient hook, activation checkpointing, packed
    sequences, a shape that depends on values or a result for a later backward pass divides a step into regions, which
    stay native. A call without gradients is a region, too. Torch computes steps with any of these:

    - ``torch.func``, a profiler, anomaly detection, float64, or a patched function of torch.
    - Half precision for which the processor has instructions. Any other is computed in float32 and rounded.
    - A result that goes to an extension or another thread.
    - An input that is edited between its use and ``backward()``.

    The objects are changed in place, and keep their classes. The result has a `report`, and undoes this with `close` or
    at the end of ``with``. While the call without arguments is in effect, it returns the same handle again, and a call
    with arguments shares its report. It ends when this process calls `join`, `train` or `predict`.
    """
    for x in objects:
        if not isinstance(x, nn.Module | Optimizer):
            raise BadInput(
                f"mh.accelerate() of a {type(x).__name__}: it takes models and optimizers, each as an argument of its "
                "own, e.g. mh.accelerate(model, optimizer)."
            )
    if objects:
        handle = Acceleration(*dict.fromkeys(objects))
    elif Acceleration._of_process is None or Acceleration._of_process._obstacle == HAS_WORKER:
        handle = Acceleration._of_process = Acceleration(_takes_all=True)
    else:
        handle = Acceleration._of_process
    if cuda_as_cpu:
        handle._translation.enter_context(pkgutil.resolve_name(cuda_requests.TRANSLATOR)())
    return handle


def end_process_acceleration() -> None:
    """Close what ``accelerate()`` without arguments has returned, before a plan is probed, timed or trained."""
    if (handle := Acceleration._of_process) is not None:
        handle._obstacle = HAS_WORKER
        handle._close_engine()


@contextlib.contextmanager
def yield_to_worker(*objects: nn.Module | Optimizer) -> Iterator[None]:
    """End the acceleration of these objects and of the whole process, and allow neither inside the context. A worker
    has its own engine, and has to see each backward pass.
    """
    end_process_acceleration()
    close_adopters(claim := _list_ids(objects))
    _claims.append(claim)
    try:
        yield
    finally:
        _claims.remove(claim)


def _list_ids(objects: Iterable[nn.Module | Optimizer]) -> set[int]:
    return {id(part) for x in objects for part in (x.modules() if isinstance(x, nn.Module) else [x])}


_NOTHING_YET = {
    True: "manyhands: acceleration is on. After a training, this handle shows what it has gained.",
    False: "manyhands: acceleration has ended, and nothing was trained.",
}


class Acceleration:
    """The handle that `accelerate` returns. Its effect lasts until `close`, whether or not this object is kept."""

    _of_process: ClassVar[Acceleration | None] = None

    def __init__(self, *objects: nn.Module | Optimizer, _takes_all: bool = False) -> None:
        self._stack, self._translation = contextlib.ExitStack(), contextlib.ExitStack()
        self._adopter: Adopter | None = None
        self._follower: Follower | None = None
        self._began: ClockReading = ClockReading.take()
        self._ended: ClockReading | None = None
        self._obstacle = "the handle is a copy"
        if not (objects or _takes_all):
            return
        models = [x for x in objects if isinstance(x, nn.Module)]
        devices = {p.device for model in models for p in model.parameters()}
        lacks_backend = devices and not any(map(find_backend, devices))
        self._obstacle = explain_device(devices.pop()).text if lacks_backend else support.find_obstacle()
        if any(_takes_all or claim & _list_ids(objects) for claim in _claims):
            self._obstacle = HAS_WORKER
        if self._obstacle:
            log.warning("mh.accelerate() has no effect, since %s", self._obstacle)
            return
        limit_threads_to_quota()
        if (outer := self._of_process) is not None and outer._adopter is not None:
            adopter, self._began = outer._adopter, outer._began
        else:
            adopter = Adopter(takes_all=_takes_all)
            self._stack.callback(adopter.close)
        self._adopter, self._follower = adopter, adopter.follower
        for model in models:
            adopter.add_model(model)
        for x in objects:
            if isinstance(x, Optimizer):
                adopter.add_optimizer(x)

    def __reduce__(self) -> tuple[object, ...]:
        """Copy and pickle as a closed handle, since copies of the models and optimizers are plain."""
        return Acceleration, ()

    def __repr__(self) -> str:
        report = self.report()
        return report.summarize() if report.has_work or report.obstacle else _NOTHING_YET[self._ended is None]

    def _repr_html_(self) -> str | None:
        return report._repr_html_() if (report := self.report()).has_work else None

    def report(self) -> AccelerationReport:
        """Return what has run natively so far, what has not, and why."""
        if self._follower is None:
            return AccelerationReport(
                torch_steps={self._obstacle: 0}, obstacle=self._obstacle, translations=dict(cuda_requests.counts)
            )
        self._follower.bypass.count_calls()
        return build_report(self._follower.store, self._began, self._ended or ClockReading.take(), self._obstacle)

    def profile(self) -> list[tuple[Instruction, float]]:
        """Time each instruction of the last native step's program, in seconds. This overwrites ``.grad``."""
        if self._follower is None or self._follower.newest is None:
            return []
        return self._follower.newest.recording.program.profile()

    def format_tables(self) -> str:
        """Return the guards, copies and hand-overs of the last native step as text, whose form may change."""
        return "" if self._follower is None or self._follower.newest is None else self._follower.newest.format_tables()

    def close(self) -> None:
        """Restore the models and optimizers to plain torch, and free the programs."""
        self._close_engine()
        self._translation.close()

    def _close_engine(self) -> None:
        if Acceleration._of_process is self:
            Acceleration._of_process = None
        self._stack.close()
        self._ended = self._ended or ClockReading.take()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


class _Fork:
    """Lets a forked child go on with the programs of its parent, and a report of its own."""

    _has_threads = False

    def prepare(self) -> None:
        self._has_threads = Acceleration._of_process is not None and release_threads()

    def enter_child(self) -> None:
        if (handle := Acceleration._of_process) is not None and handle._follower is not None:
            handle._began = ClockReading.take()
            handle._follower.enter_child(may_go_on=self._has_threads)


if hasattr(os, "register_at_fork"):
    os.register_at_fork(before=(_fork := _Fork()).prepare, after_in_child=_fork.enter_child)


class ClockReading(NamedTuple):
    """The time of day, and what the `kernel_clock`, the GPUs and the translation of CUDA have counted until then."""

    time_s: float
    computing_s: float
    operators_s: dict[str, float]
    translations: Counter[str]
    layers_s: float = 0.0
    gpu_s: float = 0.0
    gpu_peak_B: int = 0

    @staticmethod
    def take() -> ClockReading:
        """Read the clocks now."""
        return ClockReading(
            perf_counter(),
            kernel_clock.total_s,
            dict(kernel_clock.operators_s),
            cuda_requests.counts.copy(),
            kernel_clock.layers_s,
            sum(gpu.meter.read_s() for gpu in list_gpus()),
            sum(gpu.read_peak_B() for gpu in list_gpus()),
        )


def build_report(store: ProgramStore, began: ClockReading, ended: ClockReading, obstacle: str) -> AccelerationReport:
    """Return the report on the time between two readings."""
    statistics = store.statistics
    operators_s = {name: time_s - began.operators_s.get(name, 0.0) for name, time_s in ended.operators_s.items()}
    times_s = statistics.torch_s | {Reason(f"{name} has no native kernel"): x for name, x in operators_s.items()}
    reasons = tuple(
        CostlyReason(
            reason.text,
            time_s,
            *statistics.places.get(reason, CodePlace()),
            advice=ADVICE.get(reason.cause, ""),
            is_overhead=reason == RECORDING,
        )
        for reason, time_s in sorted(times_s.items(), key=lambda item: -item[1])
        if time_s
    )
    computing_s = ended.computing_s - began.computing_s
    native_s = max(computing_s - sum(operators_s.values()), 0.0)
    torch_s = sum(cost.time_s for cost in reasons if not cost.is_overhead)
    work_s = statistics.charged_s + computing_s
    training_s, times = max(statistics.last_s - statistics.first_s, work_s), list(statistics.torch_times)
    untimed_s = statistics.untimed_s + ended.layers_s - began.layers_s
    # The loader and what torch has computed would have taken as long. Timed calls stand in for the model's Python.
    timed_s = statistics.dropped_s + sum(x.estimate_s() for x in times)
    plain_s = training_s - work_s + torch_s - sum(operators_s.values()) + untimed_s + timed_s - statistics.lost_s
    lost_s = min(max(statistics.lost_s, 0.0), torch_s)
    # The host may wait for a GPU's replays outside of any step, as when it reads the loss. Torch's time includes that.
    gpu_s, recording_s = ended.gpu_s - began.gpu_s, statistics.torch_s.get(RECORDING, 0.0)
    replays_s = work_s - torch_s - recording_s
    plain_s -= max(gpu_s - replays_s, 0.0)
    is_replayed = gpu_s and statistics.native_steps > statistics.torch_steps.total()
    return AccelerationReport(
        gpu_s=gpu_s,
        gpu_wait_s=max(training_s - torch_s - recording_s - max(gpu_s, replays_s), 0.0) if is_replayed else 0.0,
        gpu_peak_B=ended.gpu_peak_B,
        training_s=training_s,
        plain_s=plain_s,
        untimed_s=untimed_s,
        watched_s=max(statistics.watched_s, 0.0),
        native_steps=statistics.native_steps,
        torch_steps=_count_by_text(statistics.torch_steps),
        programs=statistics.programs,
        operators=statistics.operators,
        torch_operators=dict(statistics.torch_operators.most_common()),
        native_updates=statistics.native_updates,
        torch_updates=dict(statistics.torch_updates.most_common()),
        divided_steps=_count_by_text(statistics.divided_steps),
        native_evaluations=statistics.native_evaluations,
        torch_evaluations=_count_by_text(statistics.torch_evaluations),
        recorded_steps=statistics.recorded_steps,
        native_s=native_s,
        torch_s=torch_s - lost_s,
        outside_s=max(ended.time_s - began.time_s - work_s, 0.0),
        reasons=reasons,
        translations=dict(ended.translations - began.translations),
        uncompiled_calls=statistics.uncompiled_calls,
        obstacle=obstacle,
        overhead_s=max(round(work_s - native_s - torch_s + lost_s, 9), 0.0),
        # The tables of stock modules keep no account, and each of their calls saves an operator's time or more.
        estimated_gain_s=store.decisions.gain_s + statistics.native_evaluations * OPERATOR_S,
    )


def _count_by_text(counts: Counter[Reason]) -> dict[str, int]:
    return {reason.text: count for reason, count in counts.most_common() if count}
