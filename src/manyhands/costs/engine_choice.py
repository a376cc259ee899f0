"""Chooses the fastest engine for ``engine=auto``: runs eager and native in turns, on a copy of the user's model.

    gain = seconds of eager / seconds of the other, for each pair of consecutive blocks of steps

An engine replaces eager if three quarters of the pairs show a gain of at least `WORTH`, so that a busy machine does not
change the choice. Otherwise eager stays, since its results are torch's own, bit for bit. ``compiled`` is not tried: it
would take tens of seconds.

A trial takes at most `BUDGET_S` and `PART_OF_RUN` of the run; if an engine refuses the model, it costs next to nothing.
The choice is kept as long as the process lives.
"""

from __future__ import annotations

import contextlib
import copy
import dataclasses
import logging
import math
import statistics
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor, nn

from manyhands.communication.transports.single import SingleCommunicator
from manyhands.contract import Batch, rows_of
from manyhands.data import Splits, random_state
from manyhands.engines import engines
from manyhands.errors import BadInput, ManyhandsError
from manyhands.models import losses, optimizers
from manyhands.partition.replica import DataReplica
from manyhands.plan import Decided, Plan
from manyhands.plan.engines import EAGER
from manyhands.simulation import timing
from manyhands.task import Task, described
from manyhands.training import memory
from manyhands.training.model_division import engine_of
from manyhands.training.quiet import without_warnings
from manyhands.training.samples.sampler import steps_per_epoch

log = logging.getLogger(__name__)

#: The engines that ``auto`` tries besides eager.
CANDIDATES = ("native",)
#: How every note on a choice begins.
CHOSEN = "engine=auto"
#: By how much an engine must be faster than eager.
WORTH = 0.05
#: A speed-up this large is no coincidence, even in a few pairs.
CLEAR = 1.5
#: The longest trial, in seconds and as a fraction of the predicted run.
BUDGET_S, PART_OF_RUN = 0.3, 0.1
#: The fewest and most pairs of blocks; a block must be long enough for the clock.
FEWEST, MOST, BLOCK_S = 4, 24, 0.5e-3
#: A run with fewer steps ends before a trial would.
SHORT = 10
#: A longer step is mostly arithmetic, so the trial takes only part of its samples.
LONGEST_STEP_S = BUDGET_S / (3 * FEWEST)


@dataclass(frozen=True)
class Choice:
    """The chosen engine, and a sentence on why; empty if eager stays."""

    engine: str = EAGER
    note: str = ""


@dataclass(frozen=True)
class Timed:
    """Seconds of a step of two programs, pair by pair."""

    pairs: tuple[tuple[float, float], ...]

    @property
    def gain(self) -> float:
        """The speed-up that three quarters of the pairs reach."""
        gains = sorted(first / max(second, 1e-9) for first, second in self.pairs)
        return gains[len(gains) // 4]

    @property
    def medians(self) -> tuple[float, float]:
        """The median seconds of a step, of each program."""
        first, second = zip(*self.pairs, strict=True)
        return statistics.median(first), statistics.median(second)


_CHOSEN: dict[tuple[Any, ...], Choice] = {}


def refusal(engine: str, task: Task, model: nn.Module, splits: Splits, device: str = "cpu") -> str:
    """Why ``engine`` cannot compute the task's model with its loss; empty if it can. May call the model to find out."""
    with _worker_settings(torch.get_num_threads()):
        inputs, target = splits.train.rows(torch.arange(min(2, len(splits.train))))
        try:
            loss = losses.build(task.loss)
            reason: str = engines.load(engine)().refusal_on(device, _copy_of(model) or model, loss, inputs, target)
        except ManyhandsError:
            raise
        except Exception as e:
            return f"it fails on two samples of the data ({type(e).__name__}: {e})"
    return reason.rstrip(".")


def _copy_of(model: nn.Module) -> nn.Module | None:
    """A copy with the same parameters, so that it costs no memory; None if the model cannot be copied."""
    try:
        return copy.deepcopy(model, {id(p): p for p in model.parameters()})
    except Exception:
        return None


def check(task: Task, plan: Plan, model: nn.Module, splits: Splits) -> None:
    """Raise `BadInput` if the engine that the plan asks for refuses the model."""
    why = refusal(plan.engine, task, model, splits, plan.device)
    if why:
        raise BadInput(
            f"engine={plan.engine} with model {described(task.model)}: {why}. Use engine=auto or eager "
            "(--engine eager), which computes every model."
        )


def choose(task: Task, plan: Decided, model: nn.Module, splits: Splits) -> Choice:
    """The fastest engine for a worker's step of ``plan``, of which all else is decided. ``model`` is not changed."""
    steps = task.steps or (task.epochs or 1) * steps_per_epoch(len(splits.train), task.batch_size)
    if steps < SHORT or is_hooked(model) or _copy_of(model) is None:  # a trial's steps would call the hooks
        return Choice()
    key = _key(task, plan, model, splits)
    if key not in _CHOSEN:
        candidates = [engine for engine in CANDIDATES if not refusal(engine, task, model, splits)]
        try:
            choices = [_trial(task, plan, model, splits, steps, engine) for engine in candidates]
        except Exception as e:  # the model may not take the trial's small batches; the run reports a real fault
            log.info("%s keeps eager: native could not be tried (%s: %s)", CHOSEN, type(e).__name__, e)
            choices = []
        if None in choices:  # the run is too short for a trial; a longer one may not be
            return Choice()
        _CHOSEN[key] = next((choice for choice in choices if choice is not None and choice.engine != EAGER), Choice())
    return _CHOSEN[key]


def largest_share(task: Task, plan: Decided, samples: int) -> int:
    """The most samples that one worker computes in a step."""
    batch_size = min(task.batch_size, samples)
    return batch_size if plan.strategy.whole_batch else -(-batch_size // plan.mesh["data"])


def by_turns(
    first: Callable[[], Any],
    second: Callable[[], Any],
    step_s: float,
    budget_s: float,
    clock: Callable[[], float] = time.perf_counter,
) -> Timed:
    """Times blocks of steps of both programs, in changing order, until the pairs agree or the time is up.

    ``step_s``: the approximate time of a step.
    """
    steps = max(math.ceil(BLOCK_S / max(step_s, 1e-7)), 1)

    def block(step: Callable[[], Any]) -> float:
        began = clock()
        for _ in range(steps):
            step()
        return (clock() - began) / steps

    pairs: list[tuple[float, float]] = []
    deadline = clock() + budget_s
    while len(pairs) < FEWEST or (len(pairs) < MOST and clock() < deadline and not _pairs_agree(pairs)):
        if len(pairs) % 2:
            second_s = block(second)
            pairs.append((block(first), second_s))
        else:
            pairs.append((block(first), block(second)))
    return Timed(tuple(pairs))


def _pairs_agree(pairs: Sequence[tuple[float, float]]) -> bool:
    """Whether all pairs give the same answer; a few pairs may do so by chance, unless the gain is large."""
    if len(pairs) >= FEWEST and all(first >= CLEAR * second for first, second in pairs):
        return True
    faster = [first >= (1 + WORTH) * second for first, second in pairs]
    return len(pairs) >= 2 * FEWEST and (all(faster) or not any(faster))


def _trial(task: Task, plan: Decided, model: nn.Module, splits: Splits, steps: int, engine: str) -> Choice | None:
    """Chooses between ``engine`` and eager by a trial; None if a run of ``steps`` steps is too short for it."""
    share = largest_share(task, plan, len(splits.train))
    with without_warnings(), _worker_settings(plan.threads):
        eager, other = (_Steps(task, plan, model, name) for name in (EAGER, engine))
        inputs, target = splits.train.rows(torch.arange(share))

        def first(rows: int) -> Batch:
            return Batch(rows_of(inputs, 0, rows), rows_of(target, 0, rows), rows, rows)

        few_samples = min(share, 8)
        eager.settle(first(few_samples))
        step_s = eager.seconds(first(few_samples)) * share / few_samples  # an upper bound: part of it is constant
        run_s = steps * step_s
        if 2 * FEWEST * min(step_s, LONGEST_STEP_S) > PART_OF_RUN * run_s:
            return None
        batch = first(max(int(share * min(1.0, LONGEST_STEP_S / step_s)), min(share, 2)))
        other.settle(batch)
        step_s = eager.seconds(batch)
        timed = by_turns(lambda: eager(batch), lambda: other(batch), step_s, min(BUDGET_S, PART_OF_RUN * run_s))
    if timed.gain < 1 + WORTH:
        return Choice()
    slow_s, fast_s = timed.medians
    return Choice(
        engine,
        f"{CHOSEN} takes {engine}, {slow_s / fast_s:.2g} times as fast as eager in a trial: the gradients of "
        f"{batch.count} samples take a worker {1e3 * fast_s:.3g} ms instead of {1e3 * slow_s:.3g} ms",
    )


class _Steps:
    """Runs forward and backward of a copy of the model with one engine, as a worker does."""

    def __init__(self, task: Task, plan: Decided, model: nn.Module, engine: str) -> None:
        copied_model, loss = copy.deepcopy((model, losses.build(task.loss)))
        self._replica = DataReplica(
            copied_model.train(),
            optimizers.build("sgd(lr=0.0)", copied_model.parameters()),
            loss,
            SingleCommunicator(),
            common=False,
            micro_batches=plan.micro_batches,
            **engine_of(dataclasses.replace(plan, engine=engine)),
        )
        memory.give_back()  # frees the copy's own parameters, which now lie in the replica's memory

    def __call__(self, batch: Batch) -> None:
        """Compute a step's gradients."""
        self._replica.gradients(batch)

    def settle(self, batch: Batch) -> None:
        """Run the first step, which takes longer, and end the checks of a run's first steps."""
        self(batch)
        self._replica.watching = False

    def seconds(self, batch: Batch) -> float:
        """Seconds that one step takes."""
        began = time.perf_counter()
        self(batch)
        return time.perf_counter() - began


@contextlib.contextmanager
def _worker_settings(threads: int) -> Iterator[None]:
    """Sets as many threads as a worker has; afterwards threads and random generators are restored."""
    generators = random_state.capture("cpu", own_process=True)
    try:
        with timing.threads(threads or 1), torch.enable_grad():
            yield
    finally:
        random_state.restore(generators, "cpu", own_process=True)


def is_hooked(model: nn.Module) -> bool:
    """Whether a module of ``model`` has a hook, which only torch's own passes call."""
    hooks = ("_forward_hooks", "_forward_pre_hooks", "_backward_hooks", "_backward_pre_hooks")
    return any(getattr(module, name, None) for module in model.modules() for name in hooks)


def _key(task: Task, plan: Decided, model: nn.Module, splits: Splits) -> tuple[Any, ...]:
    """The key of a choice: all that the time of a worker's gradients depends on."""
    tensors = tuple((name, tuple(x.shape), x.dtype) for name, x in model.state_dict().items() if isinstance(x, Tensor))
    share = largest_share(task, plan, len(splits.train))
    description = (type(model).__qualname__, str(model), tensors, described(task.loss), str(splits.inputs))
    return (*description, share, plan.micro_batches, plan.threads)
