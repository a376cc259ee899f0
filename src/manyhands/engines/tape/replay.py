"""Finishes a replayed step: runs the rest of its native program, periodically checks it against torch, delivers
results.
"""

from __future__ import annotations

import torch
from torch import Tensor

from manyhands._internal.host import process_memory
from manyhands.engines.tape import check
from manyhands.engines.tape.arena import Arena
from manyhands.engines.tape.calls import SlotRole
from manyhands.engines.tape.gradients import GradientBuffers, GradientDelivery, ParameterHooks
from manyhands.engines.tape.ir import UnrecordableStep
from manyhands.engines.tape.outputs import RetainedOutputs
from manyhands.engines.tape.recording import Recording
from manyhands.engines.tape.tape import Tape

#: Torch repeats this use of a program, and from there on each that doubles the count.
FIRST_CHECK = 1
#: A program that disagrees with torch in so many steps in a row is dropped. One step may have an unlucky maximum.
MAX_DISAGREEMENTS = 3
#: A larger arena is given back to the system while torch computes, so that both do not add up.
MAX_IDLE_ARENA_B = 16 * 2**20


class TapeReplay:
    """A recorded step's call sequence (`Tape`) together with its native program. If it raises `UnrecordableStep`,
    `Tape.recover` can still fall back to torch.
    """

    def __init__(self, tape: Tape, homes: GradientBuffers, arena: Arena, *, keeps_graph: bool) -> None:
        self.tape = tape
        self.uses = 0
        #: The number of the follower's last native step that it has computed.
        self.last_step = 0
        #: Whether torch has repeated the last step.
        self.was_checked = False
        #: Why it should not be used again.
        self.flaw = ""
        transcript = tape.transcript
        self._arena = arena
        self._has_history = any(not transcript.slots[n].value.is_leaf for n in transcript.find_slots(SlotRole.INPUT))
        self._differentiates = any(call.func is torch.autograd.grad for call in transcript.calls)
        if self._has_history and (keeps_graph or self._differentiates):
            raise RecordingStartedLate("a tensor with gradients is computed before the model is called")
        arena.release()
        self.recording = self._record(homes, keeps_graph)
        tape.attach(self.recording)
        self.delivery = GradientDelivery(homes, self.recording.gradients, tape.values)
        self._outputs = RetainedOutputs(tape)
        self._hooks = ParameterHooks(tape.weights.parameters)
        self._next_check = FIRST_CHECK
        self._disagreements = 0

    def _record(self, homes: GradientBuffers, keeps_graph: bool) -> Recording:
        tape = self.tape
        tape.inputs.rewind()
        try:
            recording = Recording(
                tape.transcript,
                tape.inputs.copies | tape.numbers,
                tape.values,
                states=tape.states,
                homes=homes,
                arena=self._arena,
                keeps_graph=keeps_graph,
            )
        except (RuntimeError, TypeError, ValueError, IndexError) as error:
            raise UnrecordableStep(f"recording it fails ({str(error).partition(chr(10))[0]})") from error
        assert recording.outcome is not None
        logged = check.StepResults({n: x for n, x in tape.logged_values.items() if n in recording.outputs}, {})
        recorded = check.StepResults(recording.outcome.values, {})
        tape.logged_values = {}
        if check.describe_difference(logged, recorded, rough_values=recording.rough_values, rough_gradients=()):
            raise UnrecordableStep("its calls compute something else when they are played again")
        return recording

    def is_current(self) -> bool:
        """Return whether the parameters, their gradients' addresses and the thread count are as they were recorded."""
        if self._differentiates and self._hooks.has_foreign():  # the step may read a gradient before backward
            return False
        is_in_place = self.tape.weights.is_current() and self.delivery.is_current()
        return is_in_place and self.recording.program.threads == torch.get_num_threads()

    def has_hooks(self) -> bool:
        """Return whether a parameter has a hook that only torch can call: a user's, or ours if two passes would."""
        return bool(self._hooks.find_kinds()) if self._has_history else self._hooks.has_foreign()

    def run_forward(self) -> None:
        """Run the native program up to the start of the backward pass."""
        program = self.recording.program
        if self.recording.outcome is None:
            return program.run(-2)
        if program.arena_B > MAX_IDLE_ARENA_B:
            process_memory.trim_heap()
        return self.tape.catch_up()  # torch has computed the calls of the recorded step

    def run_backward(self, factor: float) -> dict[int, Tensor]:
        """Compute the gradients of ``factor`` times the loss; return the inputs for `GradientDelivery.deliver`.

        If this raises `UnrecordableStep`, the tape can still recover.
        """
        recording, tape = self.recording, self.tape
        is_checked = self.uses + 1 >= self._next_check and factor != 0
        expected = self._compute_by_torch(factor) if is_checked else None
        self.delivery.save_earlier()
        recording.factor[...] = factor
        recording.outcome = None
        try:
            recording.program.run(-1)
            if expected is not None:
                self._compare(expected)
        except Exception as error:
            self.delivery.restore_earlier()
            raise UnrecordableStep(str(error)) from error
        self.uses += 1
        self.was_checked = is_checked
        self._outputs.materialize()
        inputs = self.delivery.find_inputs(tape.values)
        tape.reset()
        return inputs

    def _compute_by_torch(self, factor: float) -> check.StepResults:
        tape, recorded = self.tape, self.recording.outcome
        if recorded is not None:
            gradients = recorded.gradients if factor == 1 else {n: g * factor for n, g in recorded.gradients.items()}
            return check.StepResults(recorded.values, gradients)
        is_large = self.recording.program.arena_B > MAX_IDLE_ARENA_B
        if is_large:
            self._arena.release()
        given = tape.inputs.initial | {number: tape.values[number] for number in tape.numbers}
        try:
            outcome = check.compute_by_torch(tape.transcript, given, tape.states, factor)
            if is_large:
                process_memory.trim_heap()
                tape.catch_up()
        except Exception as error:
            raise UnrecordableStep(str(error)) from error
        return outcome

    def _compare(self, expected: check.StepResults) -> None:
        recording = self.recording
        computed = recording.outputs | self.tape.inputs.copies
        values = {number: x for number, x in computed.items() if number in expected.values}
        difference = check.describe_difference(
            check.StepResults(values, recording.gradients),
            expected,
            rough_values=recording.rough_values,
            rough_gradients=recording.rough_gradients,
        )
        if difference:
            self._disagreements += 1
            if self._disagreements >= MAX_DISAGREEMENTS:
                self.flaw = difference
            raise UnrecordableStep(difference)
        self._disagreements = 0
        self._next_check = 2 * (self.uses + 1)


class RecordingStartedLate(UnrecordableStep):
    """Raised for a step that could be recorded if its torch calls were intercepted from an earlier point."""
