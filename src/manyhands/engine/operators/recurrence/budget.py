"""Estimates the memory of a call of recurrent layers, and plans recomputation so that it fits a memory budget.

A budget counts the tensors that one call allocates from the start of its forward to the end of its backward:

- the tape, the stored states and the masks of dropout;
- working memory: transposed weights, the sums of their gradients, the rows in work, copies of the state;
- the whole sequences between bidirectional layers, with their gradients. These are not computed again.

It does not count what the caller sees (input, output, initial and final states, parameters, and the gradients of all
these), the allocator's rounding, or buffers inside a matrix product of torch's. A packed sequence counts as if every
sample had the full length. A module that is called twice before backward takes its budget twice.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass
from fractions import Fraction

from manyhands._internal.quantity import parse_quantity
from manyhands.engine.operators.operator import TORCH
from manyhands.engine.operators.recurrence.fused import FusedSweep
from manyhands.engine.operators.recurrence.schedule import (
    RecomputationSchedule,
    compute_two_pass_memory,
    find_best_schedule,
)
from manyhands.engine.operators.recurrence.stack import RecurrentSweep, StackShape
from manyhands.engine.operators.recurrence.stepwise import StepwiseSweep
from manyhands.errors import BadInput


def parse_memory_budget(memory: str | float) -> int:
    """Parse a memory budget: ``"64MB"``, ``"1.5 GiB"`` or a number of bytes."""
    if (size := round(parse_quantity("memory", memory, "64MB"))) < 1:
        raise BadInput(f"memory={memory!r}: it must be at least one byte, e.g. 64MB.")
    return size


@dataclass(frozen=True)
class SweepMethod:
    """The backend that computes an RNN's time steps: a native algorithm on ``threads`` threads, or torch step
    by step.
    """

    algorithm: str
    threads: int

    def make_sweep(self, group: StackShape) -> RecurrentSweep:
        """Create the `RecurrentSweep` that computes the time steps of a group of layers; it holds no memory yet."""
        return StepwiseSweep(group) if self.algorithm == TORCH else FusedSweep(group, self.algorithm, self.threads)

    def list_thread_fallbacks(self) -> list[SweepMethod]:
        """Return this method, then the same with half the threads, and so on down to one."""
        return [SweepMethod(self.algorithm, self.threads >> halvings) for halvings in range(self.threads.bit_length())]


@dataclass(frozen=True)
class RecomputationPlan:
    """The peak memory and recomputation of an RNN's forward and backward pass.

    A *cell* is one time step of one layer in one direction.
    """

    method: SweepMethod
    schedule: RecomputationSchedule
    recomputed_cells: int
    peak_B: int
    #: The part of the peak that is an upper bound, for tensors that torch allocates on our behalf. The rest is exact.
    reserved_B: int
    #: The peak without a budget.
    keeping_all_B: int

    @property
    def recomputation(self) -> float:
        """The recomputed work, in full forward passes. One such pass adds about a third to the time."""
        return self.schedule.forward_steps / self.schedule.steps - 1

    def __str__(self) -> str:
        return (
            f"{self.peak_B / 1e6:.4g} MB instead of {self.keeping_all_B / 1e6:.4g} MB, for {self.recomputation:.2f} "
            f"more forward passes (keeps {self.schedule.tape_steps} of {self.schedule.steps} steps and "
            f"{self.schedule.slots} states)"
        )


@dataclass
class BudgetUsage:
    """The memory and recomputation that an RNN call has used so far; after one backward they equal its plan's."""

    reserved_B: int = 0
    kept_B: int = 0
    working_B: int = 0
    recomputed_cells: int = 0

    @property
    def peak_B(self) -> int:
        """The peak bytes: tensors saved for backward, the largest working memory, and the plan's reserve."""
        return self.reserved_B + self.kept_B + self.working_B


class RecurrentFootprint:
    """A model of the memory that an RNN call needs, as a function of its recomputation schedule."""

    def __init__(self, stack: StackShape, method: SweepMethod, itemsize: int) -> None:
        self.stack = stack
        self.method = method
        self._itemsize = itemsize
        self._sweeps = [method.make_sweep(group) for group in stack.split_into_groups()]
        self.state_B = stack.states * stack.layers * stack.directions * stack.batch * self._sweeps[0].width * itemsize

    def peak_B(self, tape_steps: int, *, recomputes: bool) -> int:
        """Return the peak bytes when ``tape_steps`` steps are saved for backward, excluding checkpointed hidden states.

        The result is linear in ``tape_steps``.
        """
        rows = tape_steps * self.stack.batch
        directions = self.stack.directions
        tapes = directions * sum(sweep.tape_size(rows) for sweep in self._sweeps)
        passes = [(True, False), (recomputes, True)]
        scratch = max(s.scratch_size(rows, forward=f, backward=b) for s in self._sweeps for f, b in passes)
        return (tapes + scratch + self._count_mask_elements(rows)) * self._itemsize + self._reserved_B(rows)

    def inference_B(self) -> int:
        """Return the peak memory in bytes of a native RNN call without gradients."""
        rows = self.stack.offsets[-1]
        scratch = max(sweep.scratch_size(rows, forward=True, backward=False) for sweep in self._sweeps)
        return (scratch + self._count_mask_elements(rows)) * self._itemsize + self._reserved_B(rows)

    def make_plan(self, schedule: RecomputationSchedule) -> RecomputationPlan:
        """Compute the memory and recomputation of a schedule."""
        stack = self.stack
        return RecomputationPlan(
            self.method,
            schedule,
            recomputed_cells=(schedule.forward_steps - stack.steps) * stack.layers * stack.directions,
            peak_B=self.peak_B(schedule.tape_steps, recomputes=schedule.blocks > 1) + schedule.slots * self.state_B,
            reserved_B=self._reserved_B(schedule.tape_steps * stack.batch),
            keeping_all_B=self.peak_B(stack.steps, recomputes=False),
        )

    def _count_mask_elements(self, rows: int) -> int:
        group = self._sweeps[0].stack
        return (group.layers - 1) * rows * group.hidden if group.dropout else 0

    def _reserved_B(self, rows: int) -> int:
        stack = self.stack
        # The state in work, the initial one sorted by length, the final one before it is concatenated or
        # unsorted, and their gradients.
        size_B = 6 * self.state_B
        if len(self._sweeps) > 1:
            sequences = (stack.layers - 1) * (2 if stack.dropout else 1) + 2  # inputs and masks, and two gradients
            size_B += sequences * stack.steps * stack.batch * stack.input_width(1) * self._itemsize
        elif stack.dropout:
            size_B += 4 * rows * stack.hidden  # torch draws a mask as int32 first
        return size_B


def fit_to_budget(
    stack: StackShape, methods: Sequence[SweepMethod], itemsize: int, memory_B: int | None, share: Fraction
) -> RecomputationPlan:
    """Find the fastest recomputation plan for an RNN call that fits into the fraction ``share`` of ``memory_B``.

    ``methods`` begin with the fastest. The others need less working memory, and are tried if the budget is tight.
    """
    plans, limits = [], []
    for method in methods:
        footprint = RecurrentFootprint(stack, method, itemsize)
        keeping_all = footprint.make_plan(RecomputationSchedule.without_recomputation(stack.steps))
        if memory_B is None or keeping_all.peak_B <= (own_B := int(memory_B * share)):
            plans.append(keeping_all)
            break
        fixed_B, least_B = (footprint.peak_B(steps, recomputes=True) for steps in (0, 1))
        sizes = {"step_size": least_B - fixed_B, "state_size": footprint.state_B}
        if own_B < least_B:
            limits.append((keeping_all.peak_B, least_B, fixed_B + compute_two_pass_memory(stack.steps, **sizes)))
            continue
        plans.append(footprint.make_plan(find_best_schedule(stack.steps, own_B - fixed_B, **sizes)))
        if plans[-1].recomputation <= 1:
            break
    if plans:
        return min(plans, key=_estimate_duration)
    enough, least, good = (math.ceil(min(column) / share) for column in zip(*limits, strict=True))
    raise BadInput(
        f"memory={memory_B} (bytes) is too little for this {stack.mode} with {stack.steps} steps of {stack.batch} "
        f"samples{'' if share == 1 else f', which gets {float(share):.0%} of it'}: one step and the working memory "
        f"must fit. For it, the least that works is memory={min(least, enough)}; memory={min(good, enough)} is enough "
        "for less than one more forward pass."
    )


def _estimate_duration(plan: RecomputationPlan) -> float:
    """Estimate the time in native forward passes on one thread; backward counts as two, torch is 3× slower."""
    return (3 + plan.recomputation) * (3 if plan.method.algorithm == TORCH else 1 / plan.method.threads)
