"""Times the phases of a script's training steps: through its worker if it has one, otherwise with hooks in torch.

A step lasts from one update of the first optimizer to the next, or without an optimizer from one backward pass to the
next. Times are means: a loader's processes deliver in bursts and some strategies exchange rarely, which a median would
miss. Steps in which the native engine logs, records or checks a step or a region are left out, since a long run has
few of them.
"""

import contextlib
import itertools
import statistics
import threading
import time
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import torch
from torch import nn
from torch.optim.optimizer import Optimizer
from torch.utils.data import DataLoader

from manyhands._internal.host import process_memory
from manyhands._internal.tensor_trees import list_tensors
from manyhands._internal.torch_compat.loaders import LoaderIterator
from manyhands._internal.torch_patches import intercept_torch
from manyhands.engine.tape import slow_step_listeners
from manyhands.scripts.dry_run.step_events import StepEvents, StepListener
from manyhands.scripts.run.torchrun import is_distributed
from manyhands.scripts.user_loop import join
from manyhands.scripts.user_loop.coordination import coordinator
from manyhands.scripts.user_loop.loading.batch_tracker import is_divided
from manyhands.scripts.user_loop.step.optimizer_step import find_closure, replace_closure
from manyhands.scripts.user_loop.step_times import StepTimes
from manyhands.scripts.user_loop.worker import LoopWorker

#: A run's steps are divided into this many stretches, after one more that warms up.
NUM_STRETCHES = 4
#: One step starts the clock, and each stretch needs another.
MIN_STEPS = NUM_STRETCHES + 2


@dataclass(frozen=True)
class ScriptTiming:
    """The step times and run properties that worker 0 measured in one timed run of the script."""

    stretches_s: list[list[float]]  # for each stretch, the mean of each of `step_times.STEP_PHASES`
    steps: int  # in the stretches
    evaluating: float  # the share of the time in steps that also read other loaders, which are left out
    loaders: list[str]  # those that the script trains on, by `describe_loader`
    rows: int  # of the model's input in a step
    threads: int
    device: str
    joined: bool
    strategy: str | None = None  # None unless an optimizer is prepared
    divided: bool = False  # the workers divide each batch
    split: bool = False  # they divide the model or its update
    payload_B: float = 0.0  # that a step exchanges
    start_s: float = 0.0  # by which recording and checking have made steps longer
    has_optimizer: bool = True
    distributed: bool = False  # the script has a process group of its own


def describe_loader(loader: DataLoader[Any]) -> str:
    """Return a name for the loader that is the same in every run of the script."""
    length = None
    with contextlib.suppress(TypeError, NotImplementedError):
        length = len(loader.dataset)  # type: ignore[arg-type]
    return f"{type(loader.dataset).__name__} {length} {type(loader.sampler).__name__} {loader.batch_size}"


class ScriptStopwatch(StepTimes, StepListener):
    """Times all steps of this process, and calls ``after_step`` at the end of each."""

    def __init__(self, after_step: Callable[[], None]) -> None:
        super().__init__(kept=None)
        self.steps = 0
        self._after_step = after_step
        self._thread = threading.get_ident()
        self._loaders_read: list[set[str]] = [set()]  # in each step
        self._checked: set[int] = set()  # steps, counted from 0
        self._loading_s = 0.0
        self._optimizer: Optimizer | None = None
        self._worker: LoopWorker | None = None
        self._events = StepEvents(self)
        self._is_timing_update = False
        self._has_optimizer = False
        self._device = "cpu"
        self._input_rows = 0
        self._input_module: nn.Module | None = None

    def install(self, *, counts_passes: bool = False) -> None:
        """Hook into torch and `mh.join`, permanently. If it ``counts_passes``, the script needs no optimizer."""
        vars(coordinator)["StepTimes"] = lambda: self
        intercept_torch(DataLoader, "__iter__", self._begin_pass)
        intercept_torch(LoaderIterator, "__next__", self._next_batch)
        slow_step_listeners.append(self._note_slow_step)
        self._events.install([(torch.Tensor, "backward")] if counts_passes else [])
        intercept_torch(Optimizer, "__init__", self._note_optimizer)
        self._input_hook = nn.modules.module.register_module_forward_pre_hook(self._record_input_rows)

    def end_step(self) -> None:
        if self._worker is None and _is_prepared():
            self._worker = worker = join.get_open_worker()
            self._events.ignore_updates()
            if worker is not None and worker.plan.allocator == "tuned":
                process_memory.tune_allocator()
        if not self.steps:
            self._input_hook.remove()
        self.data_s, self._loading_s = max(self.data_s, self._loading_s), 0.0  # a prepared loader counts in both
        super().end_step()
        self.steps += 1
        self._loaders_read.append(set())
        self._after_step()

    @property
    def has_enough_steps(self) -> bool:
        """Whether enough steps were timed. Steps in which the native engine verified its program do not count, unless
        there are many steps anyway.
        """
        return self.steps - len(self._checked - {0}) >= MIN_STEPS or self.steps >= 4 * MIN_STEPS

    def compute_timing(self) -> ScriptTiming:
        """Summarize the step times recorded so far; at least `MIN_STEPS` steps are required."""
        steps = list(zip(self._rows, self._loaders_read[1:], strict=False))
        steady = [step for number, step in enumerate(steps, 1) if number not in self._checked]
        steps = steady if len(steady) >= NUM_STRETCHES else steps
        steps = steps[len(steps) // (NUM_STRETCHES + 1) :]
        reads = Counter(name for _, names in steps for name in names)
        # Training loaders are read in most steps, and no other loader is read much more often.
        training = {name for name, n in reads.items() if n > max(len(steps) / 3, 0.75 * max(reads.values()))}
        rows = [row for row, names in steps if names <= training]
        if len(rows) < NUM_STRETCHES:
            rows = [row for row, _ in steps]
        ends = itertools.pairwise(len(rows) * k // NUM_STRETCHES for k in range(NUM_STRETCHES + 1))
        optimizer = self._optimizer if self._worker is None else self._worker.coordinator.learners[0].optimizer
        groups = [] if optimizer is None else optimizer.param_groups
        usual_s = statistics.fmean(row[0] for row in rows)
        slow_s = [row[0] - usual_s for number, row in enumerate(self._rows, 1) if number in self._checked]
        return ScriptTiming(
            start_s=max(sum(slow_s), 0.0),
            stretches_s=[[statistics.fmean(part) for part in zip(*rows[lo:hi], strict=True)][1:] for lo, hi in ends],
            steps=len(rows),
            evaluating=max(1 - statistics.fmean(r[0] for r in rows) / statistics.fmean(r[0] for r, _ in steps), 0.0),
            loaders=sorted(training),
            rows=self._input_rows or 1,
            threads=torch.get_num_threads(),
            device=next((p.device.type for group in groups for p in group["params"]), self._device),
            has_optimizer=optimizer is not None,
            distributed=is_distributed(),
            joined=join.has_joined(),
            **({} if self._worker is None else _describe_worker(self._worker)),
        )

    def _note_slow_step(self) -> None:
        self._checked.add(self.steps)

    def _record_input_rows(self, module: nn.Module, args: Any) -> None:
        """Add up the rows of one module's calls, since a script may divide its accumulated passes among its ranks."""
        if not torch.compiler.is_compiling() and self._input_module in (None, module) and torch.is_grad_enabled():
            self._input_rows += next((x.size(0) for x in list_tensors(args) if x.dim()), 0)
            self._input_module = module if self._input_rows else None

    def _note_optimizer(self, initialize: Callable[..., None], /, *args: Any, **kwargs: Any) -> None:
        self._has_optimizer = True
        initialize(*args, **kwargs)

    def after_backward(self, loss: Any) -> None:
        if not self._has_optimizer:
            self._device = loss.device.type
            self.end_step()

    def _begin_pass(self, begin: Callable[..., Any], loader: DataLoader[Any]) -> Any:
        iterator = self._time_loading(begin, loader, name := describe_loader(loader))
        iterator.manyhands_loader = name
        return iterator

    def _next_batch(self, fetch: Callable[..., Any], iterator: Any) -> Any:
        return self._time_loading(fetch, iterator, getattr(iterator, "manyhands_loader", ""))

    def _time_loading(self, call: Callable[..., Any], owner: Any, name: str) -> Any:
        if threading.get_ident() != self._thread:  # the loop does not wait for this call
            return call(owner)
        self._loaders_read[-1].add(name)
        before_s, start = self._loading_s, time.perf_counter()
        try:
            return call(owner)
        finally:
            self._loading_s = before_s + time.perf_counter() - start

    def before_update(self, optimizer: Optimizer, args: Any, kwargs: Any) -> Any:
        self._is_timing_update = not _is_prepared()  # a worker times its own
        if not self._is_timing_update:
            return None
        self._optimizer = self._optimizer or optimizer
        self.update_s -= time.perf_counter()
        closure = find_closure(args, kwargs, in_hook=True)
        if closure is None:
            return None

        def run_closure_untimed(*args: Any, **kwargs: Any) -> Any:
            start = time.perf_counter()
            loss = closure(*args, **kwargs)
            self.update_s -= time.perf_counter() - start
            return loss

        return replace_closure(args, kwargs, run_closure_untimed, in_hook=True)

    def after_update(self, optimizer: Optimizer) -> None:
        if self._is_timing_update:
            self.update_s += time.perf_counter()
            if optimizer is self._optimizer and not _is_prepared():
                self.end_step()


def _is_prepared() -> bool:
    worker = join.get_open_worker()
    return worker is not None and bool(worker.coordinator.learners)


def _describe_worker(worker: LoopWorker) -> dict[str, Any]:
    learners, loaders = worker.coordinator.learners, worker.coordinator.loaders
    gradients_B = sum(vector.nbytes for learner in learners for vector in learner.gradients.vectors)
    return {
        "strategy": worker.plan.strategy.name,
        "divided": bool(loaders.samples) and not any(is_divided(passes.loader) for passes in loaders),
        "split": worker.coordinator.split or any(learner.replica.sliced for learner in learners),
        "payload_B": min(worker.report().sent_B_per_step or gradients_B, gradients_B),
    }
