"""Begins and ends the steps of a training loop. A step lasts from a model's call to the next ``backward()``.

A call without gradients, and a checkpointed function, are followed on their own while the step around them waits.
"""

import collections
import contextlib
import functools
import threading
import weakref
from collections.abc import Callable, Collection, Hashable, Iterator, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor

from manyhands._internal.call_watch import count_active_modes
from manyhands._internal.patching import replaying_threads
from manyhands._internal.torch_compat.compiler import get_frame_compiler, is_under_compiler
from manyhands._internal.torch_compat.contexts import get_backward_number, is_in_backward, is_profiling
from manyhands._internal.torch_compat.modes import dispatch_mode_count, function_mode_count, push_function_mode
from manyhands.engine.kernels.bindings import kernels
from manyhands.engine.kernels.bindings import walker as w
from manyhands.engine.kernels.bindings.walker import Table, WalkerRow
from manyhands.engine.tape.compile.arena import MAX_WAIT_S
from manyhands.engine.tape.defer import surroundings
from manyhands.engine.tape.defer.bounds import NO_BACKWARD_REASON
from manyhands.engine.tape.defer.costs import CALL_S, TRANSITION_S
from manyhands.engine.tape.follow import (
    accounting,
    concurrent_passes,
    data_parallel,
    endings,
    interception,
    replaced,
    wrappers,
)
from manyhands.engine.tape.follow.bypass import Bypass
from manyhands.engine.tape.follow.checkpoints import follow_checkpoint
from manyhands.engine.tape.follow.routing import cast_result
from manyhands.engine.tape.follow.side_calls import run_inner_pass
from manyhands.engine.tape.follow.steady import STEP, STORE, Opening
from manyhands.engine.tape.follow.step import CLOSED, FollowedStep, Scope, remove_finished_modes
from manyhands.engine.tape.ir.reasons import BACKWARD_ARGUMENTS, Cause, Reason
from manyhands.engine.tape.ir.switches import find_caching_block, is_casting
from manyhands.engine.tape.match.log import find_kind_obstacle
from manyhands.engine.tape.match.subclasses import SUBCLASS
from manyhands.engine.tape.policy.backoff import RARE, TOO_SMALL, Backoff
from manyhands.engine.tape.policy.decisions import TOO_DIVIDED
from manyhands.engine.tape.policy.ledger import NATIVE, TimeAccount
from manyhands.engine.tape.policy.look_times import LookTimes
from manyhands.engine.tape.policy.step_extent import LATE_START
from manyhands.engine.tape.policy.store import ProgramStore
from manyhands.engine.tape.replay.gradients import GradientBuffers
from manyhands.engine.tape.replay.retained import can_retain
from manyhands.engine.tape.replay.step_policy import REPEATABLE, StepPolicy
from manyhands.engine.tape.replay.steps import NativePass, TapeReplay

RAISED_ERROR = Reason("the step has raised an error")
_STEP = Scope.STEP  # looking up a member takes as long as a call
_CALL_CONTEXTS = {False: surroundings.PLAIN, True: surroundings.Surroundings(is_inference=True)}


class _Pause(NamedTuple):
    """Whether calls may be followed on their own now, and what has to be restored afterwards."""

    is_free: bool
    step: FollowedStep | None
    was_active: bool
    was_in_backward: bool


def _find_obstacle(context: surroundings.Surroundings) -> Reason | None:
    if data_parallel.is_in_excluded_forward():
        return data_parallel.ORDERED_HOOKS
    if is_under_compiler():
        return Reason("the step calls compiled code", Cause.COMPILED)
    if count_active_modes():
        return Reason("a mode watches the step", Cause.WATCHED)
    if name := replaced.find_replaced_function():
        return Reason(f"{name} was replaced", Cause.PATCHED)
    return surroundings.find_obstacle(context)


@functools.cache
def _load_start_check() -> Table:
    """Return a table that is true only if a step can begin in the given context, and no mode is active."""
    is_disturbed = w.any_of(
        w.call(function_mode_count),
        w.call(torch.compiler.is_compiling),
        w.not_(w.is_(w.call(get_frame_compiler), None)),
        data_parallel.plan_excluded_forward(),
        replaced.plan_replaced(),
        w.call(surroundings.load_obstacle_check(), w.argument(0)),
    )
    return w.make_table("can_start", ["context"], w.not_(is_disturbed))


class Follower:
    """Records a training loop's steps, and replays them as native programs where it can, on one thread at a time. Call
    `begin` where a step may start, and `close` at the end.

    - ``run_pass``: called in the place of ``backward()`` with a `NativePass`, which it has to run
    - ``on_reason``: called once with each reason for which torch computes a step
    - ``list_owned``: returns the ids of the parameters that modules and optimizers hold, if those may be replaced
    """

    def __init__(
        self,
        grad_buffers: GradientBuffers | None = None,
        *,
        run_pass: Callable[[NativePass], None] | None = None,
        policy: StepPolicy = REPEATABLE,
        on_reason: Callable[[Reason], object] = lambda _: None,
        list_owned: Callable[[], set[int]] | None = None,
    ) -> None:
        self.grad_buffers = grad_buffers or GradientBuffers()
        self.store = ProgramStore(self.grad_buffers, policy, list_owned=list_owned)
        self.statistics = self.store.statistics
        self._run_pass = run_pass
        self._on_reason = on_reason
        self.lock = threading.RLock()
        self._computation = weakref.WeakMethod(self.leave_to_torch)
        self.step: FollowedStep | None = None
        self._waiting: list[FollowedStep | None] = []  # for each `suspend`
        self.thread_id = threading.get_ident()  # of the last step
        self._is_in_backward = False
        self.is_stopped = False
        #: Whether autocast has outlasted a step. Torch then goes on using the weights that it has cast before.
        self._has_lasting_autocast = False
        #: The block of autocast that was open at the last backward pass, even if casts were off there.
        self._open_block = 0
        self._backoffs: dict[int, dict[Hashable, Backoff]] = {}  # by the `id` of a module, and the form of its call
        self._account = NATIVE  # of the last step
        self.early = self.store.early
        #: The thread that is inside a call that is not followed.
        self.passing_thread = 0
        self._uninstall = weakref.finalize(self, wrappers.install().close)
        self.bypass = Bypass(self.store)
        interception.open_followers.add(self)

    def close(self) -> None:
        """Let torch finish the current training step, and free all recorded programs."""
        self.settle()
        remove_finished_modes()
        self.bypass.close()
        self._uninstall()
        interception.open_followers.discard(self)
        self.store.clear()

    def enter_child(self, *, may_go_on: bool) -> None:
        """Count anew in a process that has just been forked. It lacks the parent's other threads, so it begins no more
        steps if one of those was in the middle of one.
        """
        is_disturbed = self.thread_id != threading.get_ident() and (self.step is not None or self._waiting)
        self.is_stopped |= bool(is_disturbed) or not may_go_on
        self.statistics.reset()
        self.bypass.times = LookTimes(self.statistics)
        self.store.decisions.gain_s = 0.0
        self.lock = threading.RLock()
        if self.thread_id != threading.get_ident():
            interception.followers.pop(self.thread_id, None)
            self.step, self.thread_id = None, threading.get_ident()
        elif self.step is not None:
            self.step.lock = self.lock
            self.step.is_inherited = True
            if self.step.tape is None:  # nothing has to be computed
                self.settle()

    def forget(self, module: int, parameters: Collection[int]) -> None:
        """Free all that refers to a module and to parameters, given their ids, which other objects may get next."""
        self._backoffs.pop(module, None)
        self.bypass.forget(module)
        self.store.jumps.pop(module, None)
        if parameters:
            self.store.forget(parameters)
            if (step := self.step) is not None:
                step.note_garbage(parameters)

    def release(self, tensors: Sequence[Tensor]) -> None:
        """End this thread's training step, remove its modes, and drop all references to ``tensors``."""
        if self.is_in_step and not self._waiting:
            self.settle()
        elif self.is_in_step:
            self.leave_to_torch(NO_BACKWARD_REASON)
        remove_finished_modes()
        if tensors:
            self.store.forget({*map(id, tensors)})

    def note_new_model(self, modules: int = 0) -> None:
        """Note that steps of another model may come, of which this many modules were wrapped."""
        if self.is_in_step and (step := self.step) is not None and step.is_orphaned and step.scope is _STEP:
            self.settle()
        if self.store.policy.adapts:
            self.bypass.note_new_model(modules)
            self.store.note_new_model()

    @property
    def newest(self) -> TapeReplay | None:
        """The program of the last native step."""
        return self.store.newest

    @property
    def is_in_step(self) -> bool:
        """Whether this thread has begun a step that has not ended."""
        return self.step is not None and self.thread_id == threading.get_ident()

    @property
    def is_left_to_torch(self) -> bool:
        """Whether torch computes the rest of the present step."""
        return (step := self.step) is not None and step.reason is not None and step.state is CLOSED

    @property
    def has_calls(self) -> bool:
        """Whether the present step has made its first call on a tensor with gradients."""
        return self.step is not None and self.step.first is not None

    @property
    def takes_frozen_layers(self) -> bool:
        """Whether a frozen module that is called now is a part of the present step."""
        return (step := self.step) is not None and (step.first is not None or step.takes_frozen_layers)

    def reads_later(self, parameter: Tensor) -> bool:
        """Return whether deferred calls may have yet to read a parameter."""
        step = None if self._is_in_backward else self.step
        return (
            step is not None
            and (tape := step.tape) is not None
            and any(p is parameter for p in tape.weights.parameters)
        )

    def is_logging(self, x: Tensor) -> bool:
        """Return whether ``x`` is a result of a step that is being logged."""
        step = self.step
        return step is not None and (log := step.log) is not None and (log.is_result(x) or id(x) in step.casts.live)

    def cast(self, x: Tensor, kind: Any) -> Tensor | None:
        """Return ``x.as_subclass(kind)`` for a result of the open region; None if torch has to do that."""
        with self.lock:
            return cast_result(self.step, x, kind) if self.step is not None and self.is_in_step else None

    # -- beginning and ending --------------------------------------------------------------------------------------

    def begin(self, batch: Any = None, site: Hashable = None) -> None:
        """Begin a training step and intercept this thread's torch calls, unless a step has already begun. ``batch`` is
        the first argument of the model's call, and ``site`` its place in the user's code.
        """
        step = self.step
        if step is None:
            if torch.is_grad_enabled() and not (
                self._waiting or self.is_stopped or self.bypass.is_active or is_in_backward()
            ):
                self._begin_step(_STEP, surroundings.PLAIN, batch, site)
            elif function_mode_count() or dispatch_mode_count():
                remove_finished_modes()
        elif self.thread_id != threading.get_ident():
            if not self._is_in_backward and not self._waiting and (step.reason or not step.thread.is_alive()):
                self.settle()
                self.begin(batch, site)
        elif step.reason:
            if function_mode_count() or dispatch_mode_count():
                remove_finished_modes()
            if step.has_idle_wrappers:
                replaying_threads.add(step.thread_id)
        elif is_profiling() and (obstacle := surroundings.find_obstacle()):
            self.leave_to_torch(obstacle)

    def _begin_step(
        self, scope: Scope, context: surroundings.Surroundings, batch: Any = None, site: Hashable = None
    ) -> FollowedStep:
        step = FollowedStep(self.store, self.lock, self._computation, scope, context)
        is_lasting = (self._has_lasting_autocast and is_casting()) or 0 < self._open_block == find_caching_block()
        if not _load_start_check()(context):
            remove_finished_modes()
            obstacle = _find_obstacle(context)
            is_late = is_lasting and obstacle is surroundings.STALE_CASTS  # which has a remedy
            step.prepare(surroundings.BACKWARD_IN_AUTOCAST if is_late else obstacle, None, site)
        elif is_lasting:
            step.prepare(surroundings.BACKWARD_IN_AUTOCAST, None, site)
        else:
            step.prepare(None, batch, site)
        with self.lock:
            is_reserved = self._waiting and self.thread_id != step.thread_id
            if self.step is None and not is_reserved and step.thread_id not in interception.followers:
                self.thread_id = step.thread_id
                self.step = step
                interception.followers[self.thread_id] = self
                if not step.reason:
                    step.enter()
        return step

    def _acquire_step(self) -> FollowedStep | None:
        """Take the lock, which the caller releases. Return the step unless this thread is in its backward pass."""
        if not self.lock.acquire(True, MAX_WAIT_S):
            number = self.statistics.native_steps + self.statistics.torch_steps.total()
            raise TimeoutError(f"Waited {MAX_WAIT_S:.0f} s for step {number}, which another thread is computing.")
        return None if self._is_in_backward else self.step

    def leave_to_torch(self, reason: Reason) -> None:
        """Fall back to torch for the current training step, including the calls deferred so far."""
        step = self._acquire_step()
        try:
            if step is not None:
                step.leave()
                step.give_up(reason)
        finally:
            self.lock.release()

    def cut(self, reason: Reason, *, ends_step: bool = False) -> None:
        """End this thread's open region, so that its results are real tensors, unless a torch call is being handled."""
        step = self._acquire_step()
        try:
            if step is not None and step.leave():
                try:
                    endings.cut_region(step, reason)
                finally:
                    if ends_step and step.scope is _STEP:
                        self._end_step(step)
                    elif not step.reason:
                        step.enter()
            elif ends_step:
                self.settle(reason)
        finally:
            self.lock.release()

    def settle(self, reason: Reason = NO_BACKWARD_REASON) -> None:
        """End the current training step without a native backward pass; torch computes any deferred calls."""
        if self.step is None:
            return
        step = self._acquire_step()
        try:
            if step is not None:
                self._end_step(step, reason)
        finally:
            self.lock.release()

    def settle_if_abandoned(self) -> None:
        """End a step that was left to torch, so that the next call of the model begins another."""
        if (step := self.step) is not None and step.reason:
            was_active = self.bypass.is_active
            self.settle()
            self.bypass.is_pass_counted = self.bypass.is_active and not was_active

    def _end_step(self, step: FollowedStep, reason: Reason = RAISED_ERROR) -> None:
        """End a step. Torch computes a region that is still open, for ``reason``."""
        try:
            step.leave()
            if step.state is not CLOSED:
                step.give_up(reason)
        finally:
            if self.step is step:
                self.step = None
                del interception.followers[self.thread_id]
                self._account = accounting.find_account(step)
                counted_reason = step.reason or step.cause
                self.bypass.add_step(step, is_inner=any(self._waiting))
                accounting.close_step(step, reason, self._account, self._on_reason)
                if function_mode_count() or dispatch_mode_count():
                    remove_finished_modes()
                if self.bypass.look is not None:
                    self._end_round(counted_reason, self._account.reason, is_step=True)

    def _end_round(self, reason: Reason | None, cause: Reason | None, *, is_step: bool) -> None:
        """Let the bypass judge a step or a call, unless that is a part of another."""
        if self.step is None and not self._waiting and self.bypass.judge(reason, cause, is_step=is_step):
            self.bypass.begin()

    def judge_open_step(self) -> None:
        """Between two regions of this thread's step, let the bypass judge what that has done so far."""
        with self.lock:
            step = self.step
            if step is None or step.scope is not _STEP or self._waiting or not self.is_between_regions():
                return
            calls = self.bypass.wrapped_calls
            self.bypass.add_step(step)
            if self.bypass.judge(step.reason or step.cause, None, is_step=False, calls=calls):
                self.leave_to_torch(TOO_DIVIDED)
                self.bypass.begin()

    # -- calls that are followed on their own ----------------------------------------------------------------------

    @contextlib.contextmanager
    def suspend(self, reason: Reason | None = None) -> Iterator[bool]:
        """End this thread's open region for ``reason``, and let its step wait inside the context. Yield whether calls
        may be followed on their own meanwhile.
        """
        pause = self._pause(reason)
        try:
            yield pause.is_free
        finally:
            self._resume(pause, reason)

    def _pause(self, reason: Reason | None) -> _Pause:
        with self.lock:
            step, was_in_backward = self.step, self._is_in_backward
            is_free = self.thread_id == threading.get_ident()
            was_active = is_free and step is not None and step.leave()
            if is_free and step is not None and not was_in_backward and reason:
                endings.cut_region(step, reason) if was_active or step.state is CLOSED else step.give_up(reason)
            if is_free := is_free and (step is None or step.state is CLOSED):
                self._waiting.append(step)
                self.step, self._is_in_backward = None, False
                if step is not None:
                    del interception.followers[self.thread_id]
        return _Pause(is_free, step, was_active, was_in_backward)

    def _resume(self, pause: _Pause, reason: Reason | None) -> None:
        is_free, step, was_active, was_in_backward = pause
        if is_free:
            if step is not None:
                interception.settle(reason or NO_BACKWARD_REASON)  # that of another follower
            with self.lock:
                if step is not None:
                    interception.followers[self.thread_id] = self
                self.step, self._is_in_backward = self._waiting.pop(), was_in_backward
        if was_active and step is not None and not step.reason:
            step.enter()

    @contextlib.contextmanager
    def follow_alone(self, scope: Scope, context: surroundings.Surroundings) -> Iterator[FollowedStep]:
        """Inside `suspend`, follow the calls of this context. At its end their results are real tensors."""
        step = self._begin_step(scope, context)
        try:
            yield step
            endings.finish_call(step)
        finally:
            self._end_alone(step)

    def _end_alone(self, step: FollowedStep) -> None:
        with self.lock:
            accounting.report_to(step, self._waiting[-1])
            self._end_step(step)

    def follow_checkpoint(self, open_checkpoint: functools.partial[Any]) -> Any:
        """Return the generator that runs around a checkpointed function, in the place of ``open_checkpoint()``."""
        step = self.step
        if step is None or step.reason or not step.has_regions or not torch.is_grad_enabled():
            return open_checkpoint()
        step.checkpoints += 1
        return follow_checkpoint(self, open_checkpoint, step.checkpoints)

    def is_between_regions(self) -> bool:
        """Return whether this is the thread of the steps, and none of its calls is being deferred or logged."""
        step = self.step
        return (
            self.thread_id == threading.get_ident()
            and not (self.is_stopped or self.bypass.is_active)
            and (step is None or (step.state is CLOSED and step.scope is _STEP))
        )

    def call_alone(self, module: int, key: Hashable, call: Callable[..., Any], args: Any, kwargs: Any) -> Any:
        """Between regions, follow one call on its own, unless those of a ``module`` (an `id`) with this ``key``
        have not gained so far.
        """
        backoffs = self._backoffs.get(module) or self._backoffs.setdefault(module, collections.defaultdict(Backoff))
        backoff, statistics = backoffs[key], self.statistics
        is_evaluation = not torch.is_grad_enabled()
        if backoff.skips:
            backoff.skips -= 1
            statistics.torch_evaluations[backoff.reason or RARE] += is_evaluation
            self.passing_thread = thread_id = threading.get_ident()
            if backoff.reason == TOO_SMALL:  # and so are its layers, whose wrappers would take a third of its time
                replaying_threads.add(thread_id)
            began_s = statistics.read_clock()
            try:
                return call(*args, **kwargs)
            finally:
                self.passing_thread = 0
                replaying_threads.discard(thread_id)
                self.bypass.add_declined_call()
                statistics.charge(began_s, TimeAccount(0.0, backoff.reason), is_watched=True)
                self._end_round(backoff.reason, None, is_step=False)
        pause = self._pause(None)  # the contexts `suspend` and `follow_alone` would take as long as a small call
        try:
            if not pause.is_free:
                return call(*args, **kwargs)
            if is_evaluation and not pause.was_in_backward:
                self.store.begin_evaluation()
            step = self._begin_step(Scope.CALL, _CALL_CONTEXTS[torch.is_inference_mode_enabled()], *args[:1])
            try:
                result = call(*args, **kwargs)
                endings.finish_call(step)
            finally:
                self._end_alone(step)
        finally:
            self._resume(pause, None)
        reason = step.cause
        if step.native_calls:
            # A region with gradients may have a provisional program, and no step is there to be judged as a whole.
            if (
                step.saved_s < 0
                and pause.step is None
                and self.store.policy.adapts
                and not self.store.decisions.takes_all
            ):
                backoff.fail(TOO_SMALL)
            else:
                backoff.succeed()
            statistics.native_evaluations += is_evaluation
            statistics.followed_evaluations += is_evaluation
        else:
            reason = step.cause or TOO_SMALL
            reason = TOO_SMALL if (reason, backoff.reason) == (RARE, TOO_SMALL) else reason  # so it was not logged
            # The policy has to see rare calls, to find that they are frequent. Single native calls may have gained.
            if reason != RARE and step.saved_s <= 2 * TRANSITION_S + step.passed_calls * CALL_S:
                backoff.fail(reason)
            statistics.torch_evaluations[reason] += is_evaluation
        self._end_round(reason, None, is_step=False)
        return result

    # -- backward --------------------------------------------------------------------------------------------------

    def look_ahead(self, loss: Tensor, *, was_followed: bool) -> None:
        """After a backward pass of a loop with neither modules nor optimizers, begin its next step."""
        if self.thread_id != threading.get_ident() or is_in_backward() or self._waiting or self.step is not None:
            return
        if not was_followed and not self.early.is_first_unseen_pass():
            self.statistics.torch_steps[self.early.count_unseen_step(find_kind_obstacle(loss))] += 1
        if self.early.is_due_after_update():
            self.begin()

    def time_backward(self, run: Callable[[], Any]) -> Any:
        """Run torch's backward pass of the step that has just ended, and count what is no kernel as torch's."""
        began_s, reason = self.statistics.read_clock(), self._account.reason
        result = run()
        self.statistics.charge(began_s, TimeAccount(0.0, reason))
        return result

    def note_autocast(self) -> bool:
        """At a backward pass, return whether autocast is on, and note any block that may outlast the update."""
        log = self.step and self.step.log
        has_casts = self._open_block or self.store.has_autocast or (log and log.transcript.has_autocast)
        self._open_block = find_caching_block() if has_casts else 0
        self._has_lasting_autocast = is_casting()
        return self._has_lasting_autocast

    def run_inner_pass(self, loss: Tensor) -> bool:
        """Run a pass that retains the graph within the step; return False if the step has to end there."""
        with self.lock:
            step = None if self._is_in_backward or self._run_pass else self.step
            return step is not None and step.scope is _STEP and run_inner_pass(step, loss)

    def can_retain(self) -> bool:
        """Return whether `backward` should take a pass that retains the graph, since no region could."""
        if (step := self.step) is None or self._run_pass is not None or step.scope is not _STEP:
            return False
        if step.log is not None:
            return can_retain(step.log.transcript)
        return type(step.replay) is TapeReplay and step.replay.can_retain

    def backward(self, loss: Tensor, *, retains: bool = False) -> bool:
        """End the training step by running ``loss.backward()`` natively; return False if torch has to run it."""
        with self.lock:
            step = self.step
            if step is None or self._is_in_backward or step.thread_id != threading.get_ident():
                return False
            if step.scope is not _STEP:
                self.leave_to_torch(Reason("a module calls backward()"))
                return False
            if type(loss) is not Tensor and (plain := cast_result(step, loss, Tensor)) is not None:
                loss = plain
            self._is_in_backward = True
            try:
                step.leave()
                if (calls := step.tape or step.log) is not None:
                    concurrent_passes.native_passes[step.thread_id] = calls.transcript, self.lock
                    if concurrent_passes.torch_passes and concurrent_passes.is_disturbed(calls.transcript):
                        step.give_up(concurrent_passes.SHARED_GRADIENTS)
                is_simple = not (self.note_autocast() or retains or self._run_pass)
                if is_simple and (is_native := endings.finish_simple_step(step, loss)) is not None:
                    return is_native
                if self._has_lasting_autocast:
                    step.give_up(surroundings.BACKWARD_IN_AUTOCAST)
                elif type(loss) is not Tensor:
                    endings.cut_region(step, SUBCLASS)
                elif step.first is None and not step.cause:
                    step.give_up(LATE_START)
                replay = endings.finish_step(step, loss)
                if replay is not None and retains and not replay.can_retain:
                    step.give_up(BACKWARD_ARGUMENTS)
                    return False
                if replay is not None:
                    native = NativePass(replay, loss, step.give_up, functools.partial(endings.note_native, step))
                    native.run(1.0, retains=retains) if self._run_pass is None else self._run_pass(native)
                return replay is not None
            except BaseException:  # a signal may have come at any point of a program's bookkeeping
                self.store.clear()
                raise
            finally:
                self._is_in_backward = False
                concurrent_passes.native_passes.pop(step.thread_id, None)
                if self.step is step:
                    self._end_step(step)

    def plan_idle(self, follower: Any) -> WalkerRow:
        """Return whether a step could begin now. ``follower`` is this object."""
        own = w.fields(follower, Follower)
        is_busy = own._waiting, own.is_stopped, own._has_lasting_autocast, own._open_block, own.passing_thread
        return w.all_of(
            w.none_of(*is_busy, w.fields(own.bypass).is_active, w.contains(interception.followers, own.thread_id)),
            w.equal(w.call(get_backward_number), -1),
            w.call(_load_start_check(), surroundings.PLAIN),
        )

    def plan_entry(self, follower: WalkerRow, opening: Opening, guard: WalkerRow, first_calls: WalkerRow) -> WalkerRow:
        """Return the row that begins a step, opens its region, and gives the value of ``first_calls``; or None.

        ``follower`` is this object, whose thread walks the row with the lock, outside a step.
        """
        own = w.fields(follower, Follower)
        thread_id, result = own.thread_id, w.local("result")
        arguments = STORE, own.lock, self._computation, _STEP, surroundings.PLAIN
        return w.when(
            w.all_of(self.plan_idle(follower), guard, w.let(STORE, own.store), opening.is_due),
            w.let(STEP, w.call(FollowedStep, *arguments)),
            w.set_(own.step, STEP),
            w.put(interception.followers, thread_id, follower),
            opening.begin,
            w.let(result, first_calls),
            w.set_(w.fields(kernels.deferral).is_active, True),
            w.call(push_function_mode, STEP),
            result,
        )
