"""Finds where the open region of a step ends, and lets its program compute it or records one."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor
from torch.autograd.function import BackwardCFunction

from manyhands._internal.call_watch import count_active_modes, get_function_name
from manyhands._internal.torch_compat.contexts import without_saved_tensors_hooks
from manyhands.engine.tape.defer import recovery, surroundings
from manyhands.engine.tape.defer.bounds import NO_BACKWARD_REASON, NeedsCut
from manyhands.engine.tape.defer.costs import BORDER_S, BYTE_S, OPERATOR_S
from manyhands.engine.tape.defer.placeholders import can_be_replaced
from manyhands.engine.tape.follow.boundaries import has_other_float
from manyhands.engine.tape.follow.progress import NO_IDS, STEP_DIFFERS_REASON, StepProgress
from manyhands.engine.tape.follow.side_calls import learn_side_call
from manyhands.engine.tape.follow.states import (
    CLOSED,
    LOGGING,
    RECORDING_TAPE,
    REPLAYING,
    Scope,
)
from manyhands.engine.tape.ir.calls import (
    END_OF_CHECKPOINT,
    END_OF_REGION,
    END_OF_STEP,
    SlotRole,
    has_side_effect,
    iter_slots,
)
from manyhands.engine.tape.ir.functions import CUSTOM_FUNCTION, PureFunction
from manyhands.engine.tape.ir.reasons import (
    BACKWARD_ARGUMENTS,
    Cause,
    Reason,
    UnrecordableStep,
    match_step_errors,
)
from manyhands.engine.tape.match.log import EARLIER_GRAPH, CallLog
from manyhands.engine.tape.match.numbers import takes_tensors
from manyhands.engine.tape.match.tape import MISS, Tape
from manyhands.engine.tape.policy.backoff import RARE, TOO_SMALL
from manyhands.engine.tape.policy.idle_calls import begins_in_vain
from manyhands.engine.tape.policy.loops import NEXT_LAYER, NEXT_ROUND, ParameterCall
from manyhands.engine.tape.replay.gradients import HOOK_REASON, ParameterHooks
from manyhands.engine.tape.replay.regions.replay import RegionReplay
from manyhands.engine.tape.replay.steps import TapeReplay

VARYING_SHAPE = Reason("a shape depends on values", Cause.VARYING_SHAPE)
_AUTOGRAD_BACKWARD = torch.autograd.backward


class DividedStep(StepProgress):
    """A step that ends its regions: at a call that cannot be deferred, between the rounds of a loop, or at backward."""

    #: Discards what a checkpoint has noted of the calls so far, and returns its new context.
    restart_checkpoint: Callable[[], surroundings.Surroundings] | None = None
    #: Tells that checkpoint from those of other layers, whose first calls may have no parameter.
    checkpoint_key: tuple[int, ...] = ()
    _checkpoints = 0

    def count_checkpoint(self) -> int:
        """Note that a checkpoint begins within this step, and return its number."""
        self._checkpoints += 1
        return self._checkpoints

    def begin_checkpoint(self, restart: Callable[[], surroundings.Surroundings], key: int) -> None:
        """Note that it follows a checkpointed function."""
        self.restart_checkpoint, self.checkpoint_key = restart, (key,)

    def end_checkpoint(self) -> None:
        """Drop what holds that function's inputs, in a cycle."""
        self.restart_checkpoint, self.context = None, surroundings.PLAIN

    # -- calls that the tape does not expect -----------------------------------------------------------------------

    def run_logged(self, func: Any, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Any:
        """Run and log a call, or end the region before it and return `MISS`."""
        log = self.log
        assert log is not None
        if reason := self._find_cut(len(log.transcript.calls), func, (*args, *kwargs.values())):
            self.cut(reason)
            return MISS
        position, varying = len(log.transcript.calls), log.varying_shapes
        try:
            result = log.run(func, args, kwargs)
        except BaseException:
            log.reason = log.reason or Reason("the step was interrupted")
            self._reject_log(log)
            raise
        is_varying = log.varying_shapes > varying and not log.reason and log.transcript.calls[-1].computes
        is_rejected = log.cut == (position, func) and not log.has_large_inputs
        if (is_varying or is_rejected) and learn_side_call(self, func, args, kwargs, result):
            assert self.start is not None
            self.start.failed_logs = 0
            self._abandon(reason := log.reason or VARYING_SHAPE, counts=False)
            self.give_up(reason)
        elif log.reason:
            self._reject_log(log, fills=has_side_effect(func, {}) and any(_is_computed(log, x) for x in args[2:]))
        elif _fills_spectrum(log, func, args) and self._learn_filling():
            self.give_up(RARE)
        return result

    def _reject_log(self, log: CallLog, *, fills: bool = False) -> None:
        assert log.reason is not None
        if log.reason == NO_BACKWARD_REASON:
            self._note_idle_start()
        if log.has_large_inputs and (fills or log.transcript.gaining_history) and self._learn_filling():
            self.give_up(log.reason)
        elif log.cut is not None and self._learn_cut(*log.cut, log.reason):
            self._abandon(log.reason)
            self.is_after_cut = True
        else:
            self.give_up(log.reason)

    def _note_idle_start(self) -> bool:
        """Let the call that has begun this step begin no later one, if that is possible."""
        start = self.start
        if start is None or start is not self.first or not self.store.idle_calls.add(self.site):
            return False
        # Other places may have the same first call.
        start.failures = start.new_forms = start.misses = start.failed_logs = 0
        return True

    def _learn_filling(self) -> bool:
        """Let later steps make the empty tensors that they fill with results; return False if that is no news."""
        if self.first is None or self.first.fills_tensors or not self._may_learn_cuts:
            return False
        self.first.fills_tensors = True
        return True

    def deviate(self, func: Any, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Any:
        """Follow a call that the tape does not expect with another tape, or else end the replay and return `MISS`."""
        assert self.tape is not None
        assert self.start is not None
        position, cuts = self.tape.position, self.start.cuts
        is_complete = position == len(self.tape.calls) - 1 and callable(func)
        if is_complete and (reason := cuts.get((position, func)) or cuts.get((position, None))):
            self.cut(reason)
            return MISS
        try:
            if self._switch_tape(func, args, kwargs):
                return self.tape.follow(func, args, kwargs)
        except match_step_errors() as error:
            self.fail(func, error)
            return MISS
        if has_other_float(self.tape, func, args, kwargs):
            self._note_other_float(func)
        if reason := self._find_cut(self.tape.position, func, (*args, *kwargs.values())):
            self.cut(reason)
        elif surroundings.find_obstacle(self.context) is surroundings.AUTOCAST:
            self.fail(func, UnrecordableStep(surroundings.AUTOCAST))
        else:
            logs = self.store.decisions.is_worth_logging(self.start)
            self._pass_region(STEP_DIFFERS_REASON if logs else RARE, logs=logs)
        return MISS

    def _note_other_float(self, func: Any) -> None:
        """Make a number that changes an input, or else leave its call to torch if it changes too often."""
        start, replay = self.start, self.replay
        assert start is not None
        if replay is None or not self._may_learn_cuts:
            return
        if func not in start.changing and takes_tensors(func):
            start.changing.add(func)
        elif self.store.count_outdated(start, replay):
            self._learn_cut(
                replay.tape.position, func, Reason(f"a number that {get_function_name(func)} takes changes")
            )
        else:
            return
        self.store.start_anew(start)

    def _switch_tape(self, func: Any, args: Sequence[Any], kwargs: Mapping[str, Any] | None) -> bool:
        """Switch to another recorded step that matches the calls so far and this call; return whether one exists."""
        tape, start = self.tape, self.start
        assert tape is not None
        assert start is not None
        for replay in start.replays:
            if replay.tape is tape or not (replay.tape.can_take_over(tape, func, args, kwargs) and replay.is_current()):
                continue
            if func is END_OF_STEP and replay.has_hooks():
                continue
            if obstacle := surroundings.find_obstacle(self.context):
                raise UnrecordableStep(obstacle)
            tape.check_memory()
            self.saved_s -= 2 * BORDER_S + OPERATOR_S * tape.position
            replay.tape.take_over(tape)
            start.replays.remove(replay)
            start.replays.insert(0, replay)
            assert self.replay is not None
            self.replay.discard_run()
            self._move(REPLAYING, start, replay)
            replay.tape.catch_up()
            return True
        return False

    def _find_cut(self, position: int, func: Any, args: Sequence[Any] = ()) -> Reason | None:
        """Return why the open region has to end before this call, or None."""
        assert self.start is not None
        if func is _AUTOGRAD_BACKWARD:
            return BACKWARD_ARGUMENTS
        cuts, handler = self.start.cuts, self.tape or self.log
        if reason := cuts.get((position, func)):
            return reason
        if not (position and self._may_learn_cuts and handler):
            return None
        if self.start.is_anywhere and ParameterCall.of(func, args).parameters:
            return cuts.setdefault((position, func), NEXT_LAYER)
        if self.store.decisions.ends_rounds(func, args, handler.transcript, position):
            return cuts.setdefault((position, None), NEXT_ROUND)
        return None

    # -- ending a region natively ----------------------------------------------------------------------------------

    def cut(self, reason: Reason) -> None:
        """End the open region, so that its results are real tensors. No function mode of ours may be active."""
        self.passed = NO_IDS
        self.cause = self.cause or reason
        self.is_after_cut, self.begins_again = self._may_learn_cuts, reason in (NEXT_ROUND, NEXT_LAYER)
        self.store.statistics.note_place(reason)
        self.store.homes.are_zero = False  # a backward pass may come between two regions
        if not self.has_regions:
            self.give_up(reason)
        elif self.start is not None:
            self.start.leads_on = True
            self.finish_region()
            self.is_in_loop = reason is NEXT_ROUND

    def finish_region(self) -> None:
        """Compute the open region, natively if that is possible."""
        if self.state is CLOSED:
            return
        if is_usual := type(replay := self.replay) is RegionReplay and replay.is_usual(replay):
            self.passed = NO_IDS
        elif not (self.tape.position if self.tape else self.log and self.log.transcript.calls):
            return self._abandon(self.cause or TOO_SMALL)
        else:
            self._close(END_OF_CHECKPOINT if self.scope is Scope.CHECKPOINT else END_OF_REGION, ())
        if type(replay := self.replay) is not RegionReplay:
            return None
        try:
            if not self.context.hooks:
                replay.finish_usual(replay) if is_usual else replay.finish()
            else:
                with without_saved_tensors_hooks() if is_usual else recovery.leave_surroundings():
                    replay.finish_usual(replay) if is_usual else replay.finish()
        except match_step_errors() as error:
            return self.give_up(Reason.of(error))
        except BaseException:  # a signal may have come at any point of a program's bookkeeping
            self.store.clear()
            raise
        return self.note_native()

    def finish_simple_step(self, loss: Tensor) -> bool | None:
        """Run ``loss.backward()`` by tables alone. Return None if that needs decisions, and False if it has failed."""
        replay = self.replay
        if type(replay) is not TapeReplay or not (tables := replay.backward).is_simple(replay, loss):
            return None
        try:
            tables.compute(replay, loss)
        except match_step_errors() as error:  # torch raises the real one in its own words
            self.give_up(Reason.of(error))
            return False
        tables.hand_over(replay, loss)
        self.note_native()
        return True

    def finish_step(self, loss: Tensor) -> TapeReplay | None:
        """Compute the forward pass; return the program for ``loss.backward()``, or None if torch has to run that."""
        if type(replay := self.replay) is TapeReplay and replay.backward.is_usual(replay, loss):
            return replay if self._attempt(replay.backward.finish_forward, replay, loss) else None
        if self.log is not None:
            self._cut_log_for_backward(self.log)
        elif self.replay is not None and self.replay.has_hooks():
            self._cut_at_backward(self.replay.tape.position, HOOK_REASON)
        if self.state is not CLOSED:
            self._close(END_OF_STEP, (loss,))
        replay = self.replay
        if not isinstance(replay, TapeReplay):
            return None
        if replay.recording.outcome is not None and replay.has_hooks():
            self.give_up(HOOK_REASON)
            return None
        if replay.delivery.is_borrowed():
            self.store.homes.copies = True
            self._abandon(Reason("the loop keeps gradients", Cause.KEPT_RESULT), logs=True)
            self.store.clear()
            return self.finish_step(loss)
        return replay if self._attempt(replay.run_forward) else None

    def _attempt(self, run: Callable[..., object], *args: Any) -> bool:
        try:
            run(*args)
        except match_step_errors() as error:  # torch raises the real one in its own words
            self.give_up(Reason.of(error))
            return False
        return True

    def _cut_log_for_backward(self, log: CallLog) -> None:
        transcript = log.transcript
        if reason := self._find_cut(len(transcript.calls), END_OF_STEP):
            return self.cut(reason)
        hooks = ParameterHooks(log.given[number] for number in transcript.find_slots(SlotRole.PARAMETER))
        if hooks.has_foreign() or (transcript.has_history and self.has_regions and hooks.find_kinds()):
            self._cut_at_backward(len(transcript.calls), HOOK_REASON)
        elif transcript.has_history and self.store.policy.keeps_graph:
            self._cut_at_backward(len(transcript.calls), self.cause or EARLIER_GRAPH)
        return None

    def _cut_at_backward(self, position: int, reason: Reason) -> None:
        if self.start is not None and self.has_regions:
            self.start.cuts[position, END_OF_STEP] = reason
        self.cut(reason)

    def _close(self, ending: Any, args: Sequence[Tensor]) -> None:
        """Match or log the last call of the open region. Afterwards that has a `replay`, or has been computed."""
        if count_active_modes():
            return self.give_up(Reason("a mode or a subclass watches the backward pass", Cause.WATCHED))
        if obstacle := surroundings.find_obstacle(self.context, own_modes=self.state is LOGGING):
            return self.give_up(obstacle)
        if self.tape is not None:
            try:
                is_expected = self.tape.follow(ending, args, {}) is not MISS
            except match_step_errors() as error:
                return self.give_up(Reason.of(error))
            if not is_expected:
                self.deviate(ending, args, {})
        if self.tape is not None and self.start is not None and not self.tape.placeholders.are_dropped():
            self._abandon(
                Reason("the loop keeps another result than before", Cause.KEPT_RESULT),
                logs=self.store.decisions.is_worth_logging(self.start),
            )
        self.passed = NO_IDS
        return self._record(ending, args) if self.state is LOGGING else None

    def _record(self, ending: Any, args: Sequence[Tensor]) -> None:
        log, start, store = self.log, self.start, self.store
        assert log is not None
        assert start is not None
        self.logged_calls += len(log.transcript.calls) or 1
        log.finish(ending, args)
        if log.reason:
            return self._reject_log(log)
        has_code = store.codes.has(log.transcript, log.context)
        reason = self._check_log(log, args) or store.decisions.find_objection(start, log.transcript, has_code=has_code)
        if ending is END_OF_STEP and start is self.first and self._may_learn_cuts:
            if begins_in_vain(log.transcript):
                if start.new_forms > 1 and self._note_idle_start():
                    return self._abandon(NO_BACKWARD_REASON, counts=False)
            elif log.transcript.has_history:
                store.idle_calls.revoke()
        if self._may_learn_cuts and store.decisions.learn_loop(start, log.transcript):
            store.start_anew(start)
            return self._abandon(NEXT_ROUND, counts=False)
        if reason:
            # Another call of the same module may have a larger batch, so a call that gains nothing backs off by itself.
            backs_off = self.scope is Scope.CALL and (store.policy.may_resume or self.saved_s <= 0)
            return self._abandon(reason, counts=reason != TOO_SMALL or not backs_off)
        # Another thread may have built on the graph of a logged region, where no mode sees it. So that graph stays.
        takes_over = ending is END_OF_STEP or not (start.is_training and store.policy.adapts)
        with recovery.leave_surroundings():
            arena = store.input_arena if ending is END_OF_STEP else store.region_input_arena
            tape = Tape(log, arena, store.weight_arena, self._computation, takes_over=takes_over)
        del log
        if takes_over:
            self._move(RECORDING_TAPE, start, tape)
            self.casts.renew()
            if self.restart_checkpoint is not None:
                self.context = tape.context = self.restart_checkpoint()
        try:
            with recovery.leave_surroundings():
                replay = store.record(start, tape, may_cut=self._may_learn_cuts)
                if not takes_over:
                    replay.skip_run()
                self._move(REPLAYING, start, replay)
        except UnrecordableStep as error:
            if isinstance(error, NeedsCut):
                self._learn_cut(error.position, tape.transcript.calls[error.position].func, Reason.of(error))
            return self._abandon(Reason.of(error))
        except BaseException:  # a signal may have come at any point of a program's bookkeeping
            store.clear()
            raise
        return None if takes_over else self.note_native()

    def _check_log(self, log: CallLog, losses: Sequence[Tensor]) -> Reason | None:
        """Return why a complete log cannot be recorded, judging by its real autograd graph; None if it can."""
        if any(loss.numel() != 1 or not loss.requires_grad or not loss.is_floating_point() for loss in losses):
            return Reason("backward is called on something else than a loss")
        if log.varying_shapes and self.store.policy.may_resume and self.scope is Scope.CALL:
            return VARYING_SHAPE  # only the first step after each resume would be native
        results = log.find_results() | {number: log.given[number] for number in log.transcript.gaining_history}
        pure = set(iter_slots([x.result for x in log.transcript.calls if isinstance(x.func, PureFunction)]))
        if any(isinstance(x.grad_fn, BackwardCFunction) for number, x in results.items() if number not in pure):
            return CUSTOM_FUNCTION
        if not all(map(can_be_replaced, results.values())):
            return Reason("a profiler or a tracer refers to a result of the step", Cause.WATCHED)
        if losses and ParameterHooks(log.given[n] for n in log.transcript.find_slots(SlotRole.PARAMETER)).has_foreign():
            return HOOK_REASON
        if self.store.policy.keeps_graph and losses and log.transcript.has_history:
            return EARLIER_GRAPH
        if self.store.policy.keeps_graph and log.differentiates_by_parameters():
            return Reason("the step calls torch.autograd.grad on parameters", Cause.CALL)
        return None


def _is_computed(log: CallLog, x: Any) -> bool:
    return isinstance(x, Tensor) and (x.requires_grad if torch.is_grad_enabled() else log.is_result(x))


def _fills_spectrum(log: CallLog, func: Any, args: Sequence[Any]) -> bool:
    """Return whether the last call has filled a large complex input. A program that makes it can omit modes."""
    if func is not Tensor.__setitem__ or not args[0].is_complex() or not _is_computed(log, args[2]):
        return False
    is_input = not log.transcript.written.isdisjoint(log.transcript.calls[-1].writes)
    return is_input and bool(BYTE_S * args[0].nbytes > OPERATOR_S)
