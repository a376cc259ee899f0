"""`accelerate`, which speeds up a single-process training loop with the native CPU engine, without a launcher."""

from __future__ import annotations

import collections
import contextlib
import logging
import weakref
from dataclasses import dataclass, field
from typing import Self

import torch
from torch import nn
from torch.optim import Optimizer

from manyhands.engines.patches.clipping import use_native_clipping
from manyhands.engines.patches.operators import use_native_operators
from manyhands.engines.patches.optimizer_step import NativeUpdate
from manyhands.engines.tape import support
from manyhands.engines.tape.attachment import follow_model, follow_optimizer
from manyhands.engines.tape.follower import Follower
from manyhands.engines.tape.ir import Instruction
from manyhands.errors import BadInput

log = logging.getLogger(__name__)


def accelerate(*objects: nn.Module | Optimizer) -> Acceleration:
    """Speed up the training of these models and optimizers on the CPU, on all of torch's threads.

        mh.accelerate(model, optimizer)

    The loop stays as it is, and may belong to a library. A step is recorded; in later ones your Python still
    runs, but forward, loss and backward are one native program. What cannot be recorded is computed by torch.

    A recording runs from the call of any of the model's modules to ``backward()``. A call that reads a value, draws
    random numbers, changes a buffer or may raise an error executes the program up to there. Sizes that change become
    run-time values of one program. Only what is likely to earn its recording is recorded, and a program is dropped
    after three mismatches with torch. ``torch.get_num_threads()`` threads split the batch; BatchNorm still sees all of
    it. These have native kernels:

    layers    linear, attention, 1d and 2d convolutions (also grouped, dilated, transposed), pooling, upsampling,
              BatchNorm, LayerNorm, GroupNorm, embeddings, LSTM, GRU, RNN, dropout
    formulas  arithmetic, activations, reductions, softmax, gather and scatter, the common losses, and their first and
              higher derivatives
    updates   ``SGD``, ``Adam``, ``AdamW``, ``RMSprop``, ``Adagrad``, and ``clip_grad_norm_``

    A custom ``autograd.Function``, a gradient hook, activation checkpointing, packed sequences, a shape that depends on
    values or a result for a later backward pass divides a step into regions, which stay native. A call without
    gradients is a region, too. Torch computes steps with any of these:

    - Autocast, ``torch.compile``, ``torch.func``, DistributedDataParallel, a profiler, anomaly detection, other dtypes,
      or a patched function of torch.
    - A result that goes to an extension or another thread.
    - An input that is edited between its use and ``backward()``.

    The objects are changed in place, and keep their classes. The result has a `report`, and undoes this with `close` or
    at the end of ``with``.
    """
    for x in objects:
        if not isinstance(x, nn.Module | Optimizer):
            raise BadInput(
                f"mh.accelerate() of a {type(x).__name__}: it takes models and optimizers, each as an argument of its "
                "own, e.g. mh.accelerate(model, optimizer)."
            )
    if not objects:
        raise BadInput("mh.accelerate() needs a model, and should get its optimizer: mh.accelerate(model, optimizer).")
    return Acceleration(*dict.fromkeys(objects))


@dataclass(frozen=True)
class AccelerationReport:
    """Counts of the steps, operators and optimizer updates that ran natively or fell back to torch, with the reasons.
    ``print`` shows it as text.
    """

    #: Backward passes, with their forward passes, of whose calls programs have computed at least half.
    native_steps: int
    #: Backward passes that torch has computed, counted by reason.
    torch_steps: dict[str, int]
    #: The number of programs, one for each form of step.
    programs: int
    #: The operators of those programs, and how often each of those without a native kernel occurs.
    operators: int
    torch_operators: dict[str, int]
    native_updates: int
    torch_updates: dict[str, int]
    #: The native steps that ran as several regions, by the first reason.
    divided_steps: dict[str, int] = field(default_factory=dict)
    #: Calls of a model without gradients.
    native_evaluations: int = 0
    torch_evaluations: dict[str, int] = field(default_factory=dict)

    def __str__(self) -> str:
        steps = self.native_steps + sum(self.torch_steps.values())
        lines = [
            f"steps: {self.native_steps:,} of {steps:,} native, by {self.programs} program{'s' * (self.programs != 1)}"
        ]
        lines += [f"  {count:,} in torch, since {reason}" for reason, count in self.torch_steps.items()]
        lines += [f"  {count:,} in regions, since {reason}" for reason, count in self.divided_steps.items()]
        if evaluations := self.native_evaluations + sum(self.torch_evaluations.values()):
            lines.append(f"calls without gradients: {self.native_evaluations:,} of {evaluations:,} native")
            lines += [f"  {count:,} in torch, since {reason}" for reason, count in self.torch_evaluations.items()]
        if self.operators:
            lines.append(
                f"operators: {self.operators - sum(self.torch_operators.values()):,} of {self.operators:,} native"
            )
        if self.torch_operators:
            names = ", ".join(f"{name} ({count})" for name, count in self.torch_operators.items())
            lines.append(f"  in torch, since no kernel takes them: {names}")
        lines.append(
            f"updates: {self.native_updates:,} of {self.native_updates + sum(self.torch_updates.values()):,} native"
        )
        lines += [f"  {count:,} in torch, since {reason}" for reason, count in self.torch_updates.items()]
        return "\n".join(lines)


class Acceleration:
    """The handle that `accelerate` returns. Its effect lasts until `close`, whether or not this object is kept."""

    def __init__(self, *objects: nn.Module | Optimizer) -> None:
        self._stack = contextlib.ExitStack()
        self._updates: list[NativeUpdate] = []
        self._follower: Follower | None = None
        self._obstacle = _find_obstacle(objects)
        if not objects:
            return
        if self._obstacle:
            log.warning("mh.accelerate() has no effect, since %s", self._obstacle)
            return
        enter = self._stack.enter_context
        self._follower = follower = Follower(may_resume=False)
        self._stack.callback(follower.close)
        clipping = contextlib.ExitStack()
        clipping.enter_context(use_native_clipping())
        self._stack.callback(weakref.finalize(follower, clipping.close))
        for x in objects:
            if isinstance(x, nn.Module):
                enter(use_native_operators(x))
                enter(follow_model(follower, x))
            else:
                self._updates.append(update := NativeUpdate(x))
                enter(update.install())
                enter(follow_optimizer(follower, x))
                # Wrapped methods refer to their optimizer weakly, yet a loop may keep nothing but ``optimizer.step``.
                for model in () if update.reason else (model for model in objects if isinstance(model, nn.Module)):
                    self._stack.callback(weakref.finalize(model, id, x))

    def __reduce__(self) -> tuple[object, ...]:
        """Copy and pickle as a closed handle, since copies of the models and optimizers are plain."""
        return Acceleration, ()

    def report(self) -> AccelerationReport:
        """Return what has run natively so far, what has not, and why."""
        if self._follower is None:
            return AccelerationReport(0, {self._obstacle: 0}, 0, 0, {}, 0, {})
        statistics = self._follower.statistics
        torch_updates: collections.Counter[str] = collections.Counter()
        for update in self._updates:
            torch_updates[update.reason] += update.torch_steps
        return AccelerationReport(
            native_steps=statistics.native_steps,
            torch_steps=dict(statistics.torch_steps.most_common()),
            programs=statistics.programs,
            operators=statistics.operators,
            torch_operators=dict(statistics.torch_operators.most_common()),
            native_updates=sum(update.native_steps for update in self._updates),
            torch_updates=dict(+torch_updates),
            divided_steps=dict(statistics.divided_steps.most_common()),
            native_evaluations=statistics.native_evaluations,
            torch_evaluations=dict((+statistics.torch_evaluations).most_common()),
        )

    def profile(self) -> list[tuple[Instruction, float]]:
        """Time each instruction of the last native step's program, in seconds. This overwrites ``.grad``."""
        if self._follower is None or self._follower.newest is None:
            return []
        with torch.random.fork_rng(devices=[]):
            return self._follower.newest.recording.program.profile()

    def close(self) -> None:
        """Restore the models and optimizers to plain torch, and free the programs."""
        self._stack.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


def _find_obstacle(objects: tuple[nn.Module | Optimizer, ...]) -> str:
    if not objects:
        return "the handle is a copy"
    parameters = [p for x in objects if isinstance(x, nn.Module) for p in x.parameters()]
    if parameters and not any(p.is_cpu for p in parameters):
        return "the model is not on the CPU"
    return support.find_obstacle()
