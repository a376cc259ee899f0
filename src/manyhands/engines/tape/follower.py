"""Begins and ends the steps of a training loop. A step lasts from a model's call to the next ``backward()``."""

from __future__ import annotations

import contextlib
import threading
import weakref
from collections.abc import Callable, Iterator

import torch
from torch import Tensor

from manyhands._internal.torch_compat import (
    dispatch_mode_count,
    function_mode_count,
    is_in_backward,
    is_in_ddp_forward,
    is_profiling,
)
from manyhands.engines.tape import interception, surroundings
from manyhands.engines.tape.bounds import NO_BACKWARD_REASON
from manyhands.engines.tape.calls import END_OF_STEP, SlotRole
from manyhands.engines.tape.gradients import HOOK_REASON, GradientBuffers, ParameterHooks
from manyhands.engines.tape.ir import UnrecordableStep
from manyhands.engines.tape.log import CallLog
from manyhands.engines.tape.native_pass import NativePass
from manyhands.engines.tape.placeholders import can_be_replaced
from manyhands.engines.tape.replay import RecordingStartedLate, TapeReplay
from manyhands.engines.tape.step import FollowedStep, remove_finished_modes
from manyhands.engines.tape.store import RARE, ProgramStore
from manyhands.engines.tape.tape import Tape

#: How long a thread waits for a step that another one is computing.
MAX_WAIT_S = 600.0


class Follower:
    """Records a training loop's steps, and replays them as native programs where it can, on one thread at a time. Call
    `begin` where a step may start, and `close` at the end.

    - ``run_pass``: called in the place of ``backward()`` with a `NativePass`, which it has to run
    - ``keeps_graph``: whether ``run_pass`` reads the graph of the loss
    - ``on_reason``: called once with each reason for which torch computes a step
    """

    def __init__(
        self,
        homes: GradientBuffers | None = None,
        *,
        run_pass: Callable[[NativePass], None] = lambda native: native.run(1.0),
        keeps_graph: bool = False,
        on_reason: Callable[[str], object] = lambda _: None,
    ) -> None:
        self.homes = homes or GradientBuffers()
        self._store = ProgramStore(self.homes, keeps_graph=keeps_graph)
        self.statistics = self._store.statistics
        #: Whether steps have to be followed from before the model's call.
        self.starts_early = False
        self._run_pass = run_pass
        self._keeps_graph = keeps_graph
        self._on_reason = on_reason
        self._lock = threading.RLock()
        self._step: FollowedStep | None = None
        self._thread_id = 0  # of the step
        self._is_in_backward = False
        self._uninstall = weakref.finalize(self, interception.install().close)

    def close(self) -> None:
        """Let torch finish the current training step, and free all recorded programs."""
        self.settle()
        remove_finished_modes()
        self._uninstall()
        self._store.clear()

    @property
    def newest(self) -> TapeReplay | None:
        """The program of the last native step."""
        return self._store.newest

    @property
    def is_in_step(self) -> bool:
        """Whether this thread has begun a step that has not ended."""
        return self._step is not None and self._thread_id == threading.get_ident()

    @property
    def has_calls(self) -> bool:
        """Whether the present step has made its first call on a tensor with gradients."""
        return self._step is not None and self._step.start is not None

    def reads_later(self, parameter: Tensor) -> bool:
        """Return whether deferred calls may have yet to read a parameter."""
        step = None if self._is_in_backward else self._step
        return (
            step is not None
            and (tape := step.tape) is not None
            and any(p is parameter for p in tape.weights.parameters)
        )

    def is_logging(self, x: Tensor) -> bool:
        """Return whether ``x`` is a result of a step that is being logged."""
        step = self._step
        return step is not None and (log := step.log) is not None and log.is_result(x)

    # -- beginning and ending --------------------------------------------------------------------------------------

    def begin(self) -> None:
        """Begin a training step and intercept this thread's torch calls, unless a step has already begun."""
        step = self._step
        if step is None:
            self._begin_step()
        elif self._thread_id != threading.get_ident():
            if not self._is_in_backward and (step.reason or not step.thread.is_alive()):
                self.settle()
                self._begin_step()
        elif step.reason:
            if function_mode_count() or dispatch_mode_count():
                remove_finished_modes()
        elif step.start is None and not torch.is_grad_enabled():  # an early start, but an evaluation follows
            self.settle()
        elif is_profiling():
            self.leave_to_torch(surroundings.find_obstacle())

    def _begin_step(self) -> None:
        if function_mode_count() or dispatch_mode_count():
            remove_finished_modes()
        if not torch.is_grad_enabled() or threading.get_ident() in interception.followers or is_in_backward():
            return
        step = FollowedStep(self._store, self._lock)
        if function_mode_count() or torch.compiler.is_compiling() or is_in_ddp_forward():
            step.reason = "a mode, a compiler or DistributedDataParallel watches the step"
        elif name := interception.find_replaced_function():
            step.reason = f"{name} was replaced"
        else:
            step.reason = surroundings.find_obstacle()
        with self._lock:
            if self._step is None:
                self._thread_id = threading.get_ident()
                self._step = step
                interception.followers[self._thread_id] = self
                if not step.reason:
                    step.enter()

    @contextlib.contextmanager
    def _hold_step(self) -> Iterator[FollowedStep | None]:
        """Wait until no other thread works on the step, and yield it unless this thread is in its backward pass."""
        if not self._lock.acquire(timeout=MAX_WAIT_S):
            number = self.statistics.native_steps + self.statistics.torch_steps.total()
            raise TimeoutError(f"Waited {MAX_WAIT_S:.0f} s for step {number}, which another thread is computing.")
        try:
            yield None if self._is_in_backward else self._step
        finally:
            self._lock.release()

    def leave_to_torch(self, reason: str) -> None:
        """Fall back to torch for the current training step, including the calls deferred so far."""
        with self._hold_step() as step:
            if step is not None:
                step.leave()
                step.give_up(reason)

    def settle(self, reason: str = NO_BACKWARD_REASON) -> None:
        """End the current training step without a native backward pass; torch computes any deferred calls."""
        if self._step is None:
            return
        with self._hold_step() as step:
            if step is not None:
                try:
                    step.leave()
                    step.give_up(reason)
                finally:
                    self._end_step(step)

    def settle_if_abandoned(self) -> None:
        """End a step that was left to torch, so that the next call of the model begins another."""
        if (step := self._step) is not None and step.reason:
            self.settle()

    def _end_step(self, step: FollowedStep) -> None:
        if self._step is not step:
            return
        self._step = None
        self.homes.are_zero = False
        del interception.followers[self._thread_id]
        if step.reason:
            remove_finished_modes()
        if step.reason and (step.start is not None or step.reason != NO_BACKWARD_REASON):
            if step.reason not in self.statistics.torch_steps:
                self._on_reason(step.reason)
            self._store.count_torch_step(step.start, step.reason)

    # -- backward --------------------------------------------------------------------------------------------------

    def backward(self, loss: Tensor) -> bool:
        """End the training step by running ``loss.backward()`` natively; return False if torch has to run it."""
        with self._lock:
            step = self._step
            if step is None or self._is_in_backward:
                return False
            self._is_in_backward = True
            try:
                step.leave()
                native = None if step.reason else self._prepare_pass(step, loss)
                if native is not None:
                    self._run_pass(native)
                return native is not None
            except KeyboardInterrupt:  # it may have come at any point of a program's bookkeeping
                self._store.clear()
                raise
            finally:
                try:
                    if step.tape is not None or step.log is not None:
                        step.give_up("the step has raised an error")
                finally:
                    self._is_in_backward = False
                    self._end_step(step)

    def _prepare_pass(self, step: FollowedStep, loss: Tensor) -> NativePass | None:
        if function_mode_count() or type(loss) is not Tensor:
            step.give_up("a mode or a subclass watches the backward pass")
        elif obstacle := surroundings.find_obstacle(own_modes=step.log is not None):
            step.give_up(obstacle)
        if step.replay is not None:
            self._follow_backward(step, loss)
        if step.log is not None:
            self._record(step, loss)
        if step.replay is None:
            step.give_up("the loss is computed before the model is called")
            return None
        try:
            step.replay.run_forward()
        except Exception as error:  # torch raises the real one in its own words
            step.give_up(str(error))
            return None
        return NativePass(step.replay, loss, step.give_up, self._finish)

    def _follow_backward(self, step: FollowedStep, loss: Tensor) -> None:
        step.follow(END_OF_STEP, (loss,), {})
        if step.replay is None:
            return
        if step.replay.has_hooks():
            step.give_up(HOOK_REASON)
        elif not step.replay.tape.placeholders.are_dropped():
            step.give_up("the loop keeps another result than before", logs=True)
        elif step.replay.delivery.is_borrowed():
            self.homes.copies = True
            step.give_up("the loop keeps gradients", logs=True)
            self._store.clear()

    def _record(self, step: FollowedStep, loss: Tensor) -> None:
        log, start = step.log, step.start
        assert log is not None
        assert start is not None
        log.finish(loss)
        if reason := log.reason or self._check_log(log, loss):
            return step.give_up(reason)
        if not self._store.is_worth_recording(start, log.transcript):
            return step.give_up(RARE)
        step.tape = Tape(
            log, self._store.input_arena, self._store.weight_arena, weakref.WeakMethod(self.leave_to_torch)
        )
        step.log = None
        del log
        try:
            step.replay = self._store.record(start, step.tape)
        except UnrecordableStep as error:
            self.starts_early |= isinstance(error, RecordingStartedLate)
            return step.give_up(str(error))
        if step.replay.has_hooks():
            step.give_up(HOOK_REASON)
        elif step.replay.delivery.is_borrowed():
            self.homes.copies = True
            step.give_up("the loop keeps gradients")
            self._store.clear()
        return None

    def _check_log(self, log: CallLog, loss: Tensor) -> str:
        """Return why a logged step cannot be recorded, judging by its real autograd graph; empty if it can."""
        if loss.numel() != 1 or not loss.requires_grad or not loss.is_floating_point():
            return "backward is called on something else than a loss"
        if any(isinstance(x.grad_fn, torch.autograd.function.BackwardCFunction) for x in log.find_results().values()):
            return interception.CUSTOM_FUNCTION
        if not all(
            map(
                can_be_replaced,
                [*log.find_results().values(), *map(log.given.__getitem__, log.transcript.gaining_history)],
            )
        ):
            return "a profiler or a tracer refers to a result of the step"
        if ParameterHooks(log.given[n] for n in log.transcript.find_slots(SlotRole.PARAMETER)).has_foreign():
            return HOOK_REASON
        if self._keeps_graph and log.differentiates_by_parameters():
            return "the step calls torch.autograd.grad on parameters"
        return ""

    def _finish(self) -> None:
        step = self._step
        assert step is not None
        assert step.replay is not None
        assert step.start is not None
        self._store.count_native_step(step.start, step.replay)
        step.replay = step.tape = None
