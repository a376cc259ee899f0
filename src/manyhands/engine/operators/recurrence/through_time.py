"""Backpropagation through time as an autograd function that runs a `RecomputationSchedule` with a `RecurrentSweep`.

Without a budget the schedule has a single block. All that backward needs is saved through autograd, so it is freed
with the graph, and activation checkpointing and offloading see it.

Dropout draws the same masks as torch on the CPU. The exception is a schedule of several blocks in one direction: a part
of torch's mask cannot be drawn again by itself, so each block has its own seed, derived from torch's generator.
"""

import functools
import threading
from collections.abc import Callable, Iterable, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor

from manyhands._internal.torch_compat.compiler import disable_compiler_lazily, is_compiler_loaded
from manyhands._internal.torch_compat.tensors import has_storage
from manyhands.engine.kernels.bindings.kernels import is_plain
from manyhands.engine.operators.operator import TORCH
from manyhands.engine.operators.recurrence.budget import BudgetUsage, SweepMethod
from manyhands.engine.operators.recurrence.schedule import RecomputationSchedule, TapeAction
from manyhands.engine.operators.recurrence.stack import StackShape, SweepOperands, backward_by_autograd, reference
from manyhands.errors import BadInput


def run_through_time(
    stack: StackShape,
    x: Tensor,
    initial: Sequence[Tensor],
    weights: Sequence[Tensor],
    *,
    method: SweepMethod,
    schedule: RecomputationSchedule | None = None,
    usage: BudgetUsage | None = None,
) -> Sequence[Tensor]:
    """Run the layers over a sequence and return the output and the final states; a budget supplies ``schedule``."""
    groups = stack.split_into_groups()
    finals = []
    count = len(weights) // len(groups)
    for index, group in enumerate(groups):
        if index and stack.dropout:
            x = torch.dropout(x, stack.dropout, True)
        states = initial if len(groups) == 1 else [part[2 * index : 2 * index + 2] for part in initial]
        inputs = (x, *states, *weights[index * count : (index + 1) * count])
        run = _LayerGroupCall(group, method, schedule, usage or BudgetUsage())
        if needs_gradients(inputs):
            x, *final = _ThroughTimeFunction.apply(run, *inputs)
        else:
            x, *final = run.forward(inputs, keep=False)[0]
        finals.append(final)
    return [x, *(finals[0] if len(groups) == 1 else map(torch.cat, zip(*finals, strict=True)))]


def needs_gradients(tensors: Iterable[Tensor]) -> bool:
    """Return whether grad mode is enabled and any of the tensors requires a gradient."""
    return torch.is_grad_enabled() and any(x.requires_grad for x in tensors)


def hide_from_compiler(function: Callable[..., Any]) -> Callable[..., Any]:
    """Hide a function from torch.compile, which skips a recurrent module's methods but would trace what they call."""
    hidden = disable_compiler_lazily(function)  # its first call imports the compiler, which takes seconds

    @functools.wraps(function)
    def call(*args: Any) -> Any:
        return (hidden if is_compiler_loaded() else function)(*args)

    return call


class _SavedTensors(NamedTuple):
    """The activations, checkpointed hidden states and dropout masks that an RNN's forward pass saves for backward."""

    tapes: Tensor | None  # by direction
    slots: Tensor | None  # by direction
    masks: Tensor | None


class _LayerGroupCall:
    """Runs the forward and backward pass of one group of recurrent layers for one call. It holds no tensors.

    ``inputs`` are x, the initial states if given, and the weights; ``outputs`` are y and the final states.
    """

    def __init__(
        self, stack: StackShape, method: SweepMethod, schedule: RecomputationSchedule | None, usage: BudgetUsage
    ) -> None:
        self.stack = stack
        self.method = method
        self.usage = usage
        self.has_budget = schedule is not None
        self.schedule = schedule or RecomputationSchedule.without_recomputation(stack.steps)
        self.rows = schedule.tape_steps * stack.batch if schedule else stack.offsets[-1]
        self.recomputes = self.schedule.blocks > 1
        self.seed = int(torch.randint(2**62, (), device="cpu")) if stack.dropout and self.recomputes else None
        #: Recomputing overwrites tape and slots, so a second backward waits, and starts from the first step.
        self.is_spent = False
        self.lock = threading.Lock()

    def forward(self, inputs: Sequence[Tensor], *, keep: bool) -> tuple[list[Tensor], _SavedTensors]:
        """Return the outputs, and the tensors saved for backward, which are complete only with ``keep``."""
        stack = self.stack
        new = inputs[-1].new_empty
        sweep = self.method.make_sweep(stack)
        state = (stack.states, stack.layers, stack.batch, sweep.width)
        kept = _SavedTensors(
            new(stack.directions * sweep.tape_size(self.rows)) if keep or sweep.needs_tape else None,
            new(stack.directions, self.schedule.slots, *state) if self.schedule.slots else None,
            new(stack.layers - 1, self.rows, stack.hidden) if stack.dropout else None,
        )
        self.usage.kept_B += sum(x.nbytes for x in kept if x is not None)
        final = (stack.layers * stack.directions, stack.batch, stack.hidden)
        outputs = [new(*inputs[0].shape[:-1], stack.input_width(1)), *(new(final) for _ in range(stack.states))]
        for direction in range(stack.directions):
            _DirectionPass(self, direction, inputs, kept).forward(outputs)
        return outputs, kept

    def backward(
        self, inputs: Sequence[Tensor], kept: _SavedTensors, doutputs: Sequence[Tensor | None], wanted: Sequence[bool]
    ) -> list[Tensor | None]:
        """Compute the gradients of the inputs."""
        new = inputs[-1].new_empty
        gradients = [new(x.shape) if want else None for x, want in zip(inputs, wanted, strict=True)]
        with self.lock:
            from_start, self.is_spent = self.is_spent, self.recomputes
            for direction in range(self.stack.directions):
                actions = self.schedule.actions() if from_start else self.schedule.backward_actions()
                _DirectionPass(self, direction, inputs, kept, gradients).backward(actions, doutputs)
        return gradients


class _DirectionPass:
    """Runs one time direction of recurrent layers and owns its working memory; backward if given ``gradients``."""

    def __init__(
        self,
        run: _LayerGroupCall,
        direction: int,
        inputs: Sequence[Tensor],
        kept: _SavedTensors,
        gradients: Sequence[Tensor | None] = (),
    ) -> None:
        stack = self.stack = run.stack
        self.run = run
        self.direction = direction
        self.kept = kept
        self.gradients = gradients
        self.initial = inputs[1 : _find_first_weight(stack, inputs)]
        self.sweep = run.method.make_sweep(stack)
        self.state = inputs[-1].new_empty(stack.states, stack.layers, stack.batch, self.sweep.width)
        passes = {"forward": not gradients or run.recomputes, "backward": bool(gradients)}
        scratch = self.state.new_empty(self.sweep.scratch_size(run.rows, **passes))
        run.usage.working_B = max(run.usage.working_B, scratch.nbytes)
        first = 1 + len(self.initial) + direction * stack.per_layer
        own = slice(first, first + stack.layers * stack.per_layer)
        tape = None if kept.tapes is None else self._select_direction(kept.tapes, 0)
        operands = SweepOperands(bool(direction), run.rows, inputs[own], inputs[0], tape, kept.masks, gradients[own])
        self.sweep.begin(operands, scratch, **passes)

    def forward(self, outputs: Sequence[Tensor]) -> None:
        """Fill this direction's half of the outputs."""
        y = self._select_direction(outputs[0], -1)
        for action, number in self.run.schedule.forward_actions():
            self._execute(action, number, y)
        self.sweep.store(self.state, self._select_direction_states(outputs[1:]))

    def backward(self, actions: Iterable[tuple[TapeAction, int]], doutputs: Sequence[Tensor | None]) -> None:
        """Fill this direction's part of the gradients."""
        dy = None if doutputs[0] is None else self._select_direction(doutputs[0], -1)
        dstate = torch.empty_like(self.state) if self.run.recomputes else self.state
        self.sweep.load(dstate, self._select_direction_states(doutputs[1:]))
        for action, number in actions:
            if action is TapeAction.REVERSE:
                self.sweep.backward(self._get_steps(number), dstate, dy, self.gradients[0])
            else:
                self._execute(action, number, None)
        self.sweep.finish()
        self.sweep.store(dstate, self._select_direction_states(self.gradients[1 : 1 + len(self.initial)]))

    def _execute(self, action: TapeAction, number: int, y: Tensor | None) -> None:
        if action in (TapeAction.ADVANCE, TapeAction.RECORD):
            steps = self._get_steps(number)
            if self.kept.masks is not None:
                self._draw_masks(self.kept.masks, steps)
            self.sweep.forward(steps, self.state, y, record=action is TapeAction.RECORD and self.kept.tapes is not None)
            if self.gradients:
                self.run.usage.recomputed_cells += len(steps) * self.stack.layers
        elif number < 0:
            self.sweep.load(self.state, self._select_direction_states(self.initial))
        else:
            assert self.kept.slots is not None
            slot = self.kept.slots[self.direction, number]
            target, source = (slot, self.state) if action is TapeAction.STORE else (self.state, slot)
            target.copy_(source)

    def _draw_masks(self, masks: Tensor, steps: range) -> None:
        survival = 1 - self.stack.dropout
        offsets = self.stack.offsets
        seed = self.run.seed
        if survival == 0 or masks.is_meta:
            masks.zero_()
            return
        generator = None if seed is None else torch.Generator(masks.device).manual_seed(seed + steps.start)
        for mask in masks[:, : offsets[steps.stop] - offsets[steps.start]]:
            mask.bernoulli_(survival, generator=generator).div_(survival)

    def _get_steps(self, number: int) -> range:
        block = self.run.schedule.get_block_steps(number)
        return range(self.stack.steps - block.stop, self.stack.steps - block.start) if self.direction else block

    def _select_direction(self, x: Tensor, dim: int) -> Tensor:
        return x if self.stack.directions == 1 else x.chunk(2, dim)[self.direction]

    def _select_direction_states(self, states: Sequence[Tensor | None]) -> Sequence[Tensor | None]:
        return (
            states if self.stack.directions == 1 else [x if x is None else self._select_direction(x, 0) for x in states]
        )


def _find_first_weight(stack: StackShape, inputs: Sequence[Tensor]) -> int:
    return len(inputs) - stack.layers * stack.directions * stack.per_layer


class _ThroughTimeFunction(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, run: _LayerGroupCall, *inputs: Tensor) -> tuple[Tensor, ...]:
        outputs, kept = run.forward(inputs, keep=True)
        ctx.run = run
        ctx.set_materialize_grads(False)
        ctx.save_for_backward(*inputs, *kept)
        return tuple(outputs)

    @staticmethod
    @hide_from_compiler
    def backward(ctx: Any, *doutputs: Tensor | None) -> tuple[Tensor | None, ...]:
        run = ctx.run
        saved = ctx.saved_tensors
        wanted = ctx.needs_input_grad[1:]
        inputs = saved[:-3]
        kept = _SavedTensors(*(x if x is None else x.contiguous() for x in saved[-3:]))
        if run.recomputes:  # through .data, or autograd would take that for a user's change of a saved tensor
            kept = _SavedTensors(*(x if x is None else x.data for x in kept))
        doutputs = tuple(x if x is None or is_plain(x) else x.to_dense().resolve_neg() for x in doutputs)
        is_readable = has_storage if run.method.algorithm == TORCH else is_plain
        if not torch.is_grad_enabled() and all(x is None or is_readable(x) for x in doutputs):
            return None, *run.backward(inputs, kept, doutputs, wanted)
        if run.has_budget:
            raise BadInput(
                "create_graph=True or batched gradients were asked of a recurrent layer with a memory budget. They "
                "keep every step, so the budget cannot hold. Lift it with recurrent(model, memory=None)."
            )
        first = _find_first_weight(run.stack, inputs)

        def forward(*views: Tensor) -> list[Tensor]:
            return reference(run.stack, views[0], views[1:first], views[first:], kept.masks)

        return None, *backward_by_autograd(forward, inputs, doutputs, wanted)
