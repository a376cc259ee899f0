"""Takes a step from region to region: begins one with a program or a log, and ends it natively or in torch."""

from __future__ import annotations

import functools
import threading
from collections.abc import Callable, Container, Hashable, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor

from manyhands._internal.call_watch import count_active_modes, get_function_name
from manyhands._internal.patching import replaying_threads
from manyhands._internal.torch_compat import without_saved_tensors_hooks
from manyhands.engines.tape.compile.executable import ShapeDependsOnValues
from manyhands.engines.tape.defer import recovery, surroundings
from manyhands.engines.tape.defer.bounds import NO_BACKWARD_REASON, NeedsCut
from manyhands.engines.tape.defer.budget import CATCH_UP_S, SWITCH_S
from manyhands.engines.tape.defer.placeholders import Computation, can_be_replaced
from manyhands.engines.tape.follow.boundaries import has_other_float, takes_mask
from manyhands.engines.tape.follow.interception import CUSTOM_FUNCTION
from manyhands.engines.tape.follow.states import (
    CLOSED,
    LOGGING,
    OPENING,
    RECORDING_TAPE,
    REPLAYING,
    SOURCES,
    RegionState,
    Scope,
)
from manyhands.engines.tape.follow.steady import add_opening
from manyhands.engines.tape.ir.calls import END_OF_CHECKPOINT, END_OF_REGION, END_OF_STEP, CallEffect, SlotRole
from manyhands.engines.tape.ir.reasons import BACKWARD_ARGUMENTS, Cause, Reason, UnrecordableStep
from manyhands.engines.tape.match.log import EARLIER_GRAPH, CallLog
from manyhands.engines.tape.match.numbers import takes_tensors
from manyhands.engines.tape.match.subclasses import CastResults
from manyhands.engines.tape.match.tape import MISS, Tape
from manyhands.engines.tape.policy import decisions
from manyhands.engines.tape.policy.backoff import RARE, TOO_SMALL
from manyhands.engines.tape.policy.decisions import TOO_DIVIDED, StepStartRecord
from manyhands.engines.tape.policy.idle_calls import begins_in_vain
from manyhands.engines.tape.policy.ledger import NATIVE, RECORDING, TimeAccount
from manyhands.engines.tape.policy.loops import NEXT_LAYER, NEXT_ROUND, ParameterCall
from manyhands.engines.tape.policy.store import ProgramStore
from manyhands.engines.tape.replay.gradients import HOOK_REASON, ParameterHooks
from manyhands.engines.tape.replay.regions.replay import RegionReplay
from manyhands.engines.tape.replay.steps import ProgramReplay, TapeReplay

STEP_DIFFERS_REASON = Reason("the step differs from the recorded ones", Cause.VARYING_CALLS)
SELECTION = Reason("a mask selects a varying number of values", Cause.VARYING_SHAPE)
#: A step that is one program or none may pass so many calls on to torch before their interception counts as a loss.
MAX_FREE_CALLS = 32
#: Deciding against a region takes as long as intercepting so many calls.
DECISION_CALLS = 4
_STEP, _CALL = Scope.STEP, Scope.CALL
_NO_IDS: frozenset[int] = frozenset()
_AUTOGRAD_BACKWARD = torch.autograd.backward


class StepProgress:
    """The present region of a step. Any thread that holds ``lock`` may `give_up`."""

    #: The ids of the parameters that never begin a region.
    ignored: Container[int] = ()
    #: Whether the model with which it has begun is garbage.
    is_orphaned = False
    #: Whether any call may begin the next region, and whether the call that has just ended one begins it.
    is_after_cut = begins_again = False
    #: The place of the model's call that has begun the step.
    site: Hashable = None
    #: The time of the calls that were passed on to torch.
    passed_s = 0.0
    #: Discards what a checkpoint has noted of the calls so far, and returns its new context.
    restart_checkpoint: Callable[[], surroundings.Surroundings] | None = None

    def __init__(
        self,
        store: ProgramStore,
        lock: threading.RLock,
        computation: Computation,
        scope: Scope,
        context: surroundings.Surroundings,
    ) -> None:
        #: Why torch computes the rest of this step, and why it has computed or divided an earlier part.
        self.reason: Reason | None = None
        self.cause: Reason | None = None
        self.state = CLOSED
        #: Of the step's first region, and of the open one.
        self.first: StepStartRecord | None = None
        self.start: StepStartRecord | None = None
        self.replay: ProgramReplay | None = None
        self.tape: Tape | None = None  # of the replay, or the one that is being recorded
        self.log: CallLog | None = None
        #: The ids of the parameters of a region that torch is computing, which begin no other.
        self.passed = _NO_IDS
        self.native_calls = self.torch_calls = 0
        #: All calls that were intercepted only to be passed on to torch, and what the programs have saved by estimate.
        self.passed_calls = 0
        self.saved_s = 0.0
        #: Whether any region has had a program or a log, whether any has had a log, and whether any has had a cast.
        self.was_followed = self.was_logged = self.has_casts = False
        self.thread = threading.current_thread()
        self.thread_id = threading.get_ident()
        self.lock = lock
        self.scope = scope
        self.context = context
        self.store = store
        self._computation = computation
        self.casts = CastResults()
        self.began_s = store.statistics.read_clock()
        self.has_regions = scope is _CALL or (scope is _STEP and not store.policy.keeps_graph)
        # Torch computes the step that finds a cut, so a resumed run would round differently.
        self._may_learn_cuts = self.has_regions and not store.policy.may_resume

    @property
    def is_native(self) -> bool:
        """Whether programs have computed at least half of the calls."""
        return not self.reason and self.native_calls >= (self.torch_calls or 1)

    def may_lose(self, first: StepStartRecord | None) -> bool:
        """Return whether this step counts toward the losses of those that begin like it, or repays them."""
        if self.passed_calls > MAX_FREE_CALLS:
            return True
        return not self.reason and bool(self.cause or self.has_casts or self.saved_s < 0 or (first and first.loss_s))

    def _move(
        self,
        state: RegionState,
        start: StepStartRecord | None = None,
        handler: CallLog | Tape | ProgramReplay | None = None,
    ) -> None:
        """Enter a state, with the record of the open region and what handles its calls there."""
        assert self.state in SOURCES[state], (self.state, state)
        log: Any = handler if state is LOGGING else None
        replay = handler if isinstance(handler, ProgramReplay) else None
        tape = replay.tape if replay else handler if isinstance(handler, Tape) else None
        self.state, self.start, self.log, self.replay, self.tape = state, start, log, replay, tape

    def find_account(self) -> TimeAccount:
        """Return how the time of this step divides. After `give_up`, the calls that torch computes are not counted."""
        reason = self.reason or self.cause
        if self.native_calls and not (reason or self.torch_calls or self.was_logged):
            return NATIVE
        if self.was_logged and (self.is_native or reason in (RARE, STEP_DIFFERS_REASON)):
            return TimeAccount(0.0, RECORDING)
        if self.reason or not self.native_calls:
            return TimeAccount(0.0, reason or TOO_SMALL)
        return TimeAccount(self.native_calls / (self.native_calls + self.torch_calls), reason)

    def begin_region(self, func: Any, key: tuple[int, ...], tensors: Sequence[Tensor], *, is_anywhere: bool) -> None:
        """Replay or log from this call on ``tensors`` on, unless that is not worth it."""
        store, has_grad = self.store, torch.is_grad_enabled()
        start = store.find_start(
            (func, key, has_grad, self.scope, self.context.is_inference), key, is_training=has_grad
        )
        self._move(OPENING, start)
        self.is_after_cut, start.is_anywhere = False, is_anywhere and self.first is not None
        if start.sightings == 1 and not has_grad:
            store.estimate_evaluation(start, (func, key, True, Scope.STEP, False), tensors)
        if self.first is None:
            self._note_first(start)
        if self.scope is _CALL:
            start.size = sum(map(Tensor.numel, tensors))
        if start.loss_s > decisions.MAX_LOSS_S and start is self.first:
            self._move(CLOSED)
            self.give_up(TOO_DIVIDED)
            store.decisions.count_unfollowed(start)
        elif start.small_sizes and (reason := store.decisions.recall_small(start)):
            self._move(CLOSED)
            self.passed, self.cause = start.parameters, self.cause or reason
        elif not start.skips and (replay := store.find_replay(start)):
            self.begin_replay(start, replay)
        elif reason := start.cuts.get((0, func)):
            self._move(CLOSED)
            self.cause, self.is_after_cut = self.cause or reason, self._may_learn_cuts
        elif self._is_worth_logging(start):
            store.make_way(start)
            self._move(LOGGING, start, self._open_log(start, self.context))
            self.was_followed = True
        else:
            self._pass_region(start.reason or RARE)

    def _is_worth_logging(self, start: StepStartRecord) -> bool:
        return self.store.decisions.is_worth_logging(start, self.first or start)

    def _open_log(self, start: StepStartRecord, context: surroundings.Surroundings) -> CallLog:
        log = CallLog(context)
        log.changing, log.ends_at_selections = start.changing, self._may_learn_cuts
        return log

    # -- leaving calls to torch ------------------------------------------------------------------------------------

    def give_up(self, reason: Reason) -> None:
        """Let torch compute the open region and the rest of the step."""
        if not self.reason:
            self.reason = reason
            self.store.statistics.note_place(reason)
            if self.start is not None and self.store.policy.may_resume:
                self.start.gives_up = True
            self._abandon(reason)

    def _abandon(self, reason: Reason, *, logs: bool = False, counts: bool = True) -> None:
        """Let torch compute the calls of the open region so far. With ``logs``, go on by logging it."""
        tape, log, replay, start = self.tape, self.log, self.replay, self.start
        self._move(CLOSED)
        if start is None:
            return
        self.store.early.is_needed |= reason == EARLIER_GRAPH and start is self.first and self.scope is Scope.STEP
        replaying_threads.discard(self.thread_id)
        if log is not None:
            self.was_logged = True
            log.reason = log.reason or reason
            log.close()
            calls = log.transcript.calls
            self.torch_calls += len(calls)
            if not calls or calls[-1].effect is not CallEffect.ENDS:
                self.store.decisions.count_log(start, log.transcript)
        if replay is not None:
            replay.discard_run()
            if replay.flaw:
                self.store.drop(start, replay)
        if tape is not None:
            position = tape.position
            earlier, self.reason = self.reason, reason  # which stays if torch raises an error
            log = tape.recover(functools.partial(self._open_log, start) if logs else None)
            self.reason = earlier
            if log is not None:
                self._move(LOGGING, start, log)
                self.casts.renew()
                return
            self.torch_calls += position
        self.casts.fill()
        self.cause = self.cause or reason
        self.store.statistics.note_place(reason)
        if reason == TOO_SMALL:
            start.small_sizes[start.size] = self.cause
        self.store.decisions.count_torch(start, (self.cause if reason == TOO_SMALL else reason) if counts else None)
        if not self.has_regions:
            self.reason = self.reason or reason

    def _pass_region(self, reason: Reason, *, logs: bool = False) -> None:
        """Abandon the open region before its end, and watch for the next one if there may be any."""
        start = self.start
        assert start is not None
        self.store.make_way(start)
        self.passed_calls += DECISION_CALLS
        self._abandon(reason, logs=logs)
        if self.state is CLOSED:
            self.passed = start.parameters
            goes_on = (start.leads_on or start.is_anywhere or self.native_calls) and not start.gives_up
            self.reason = self.reason or (None if goes_on else reason)

    def fail(self, func: Any, error: BaseException) -> None:
        """Give up after an error of the tape, which torch raises in its own words if it is the user's. Pass an
        interrupt on, as if it had come before the call.
        """
        if self.tape is not None:
            self.tape.undo_draws()
        if not isinstance(error, Exception):
            raise error
        if isinstance(error, ShapeDependsOnValues) and self.tape and self.replay and self.start:
            position = self.tape.position
            if self.tape.transcript.calls[position].effect is CallEffect.RUNS and self._learn_cut(
                position, func, Reason.of(error)
            ):
                self.store.drop(self.start, self.replay)
        self.give_up(Reason.of(error))

    def _learn_cut(self, position: int, func: Any, reason: Reason) -> bool:
        """Let later steps end a region before this call; return False if they may not."""
        if self.start is None or not self._may_learn_cuts:
            return False
        self.start.cuts[position, func] = reason
        self.start.leads_on = True
        assert self.first is not None
        self.first.has_selections |= reason.cause is Cause.VARYING_SHAPE
        return True

    def _find_cut(self, position: int, func: Any, args: Sequence[Any] = ()) -> Reason | None:
        """Return why the open region has to end before this call, or None."""
        assert self.start is not None
        if func is _AUTOGRAD_BACKWARD:
            return BACKWARD_ARGUMENTS
        if reason := self.start.cuts.get((position, func)):
            return reason
        if not (position and self._may_learn_cuts):
            return None
        if self.start.is_anywhere and ParameterCall.of(func, args).parameters:
            return NEXT_LAYER
        if (heads := self.store.decisions.loop_heads.get(func)) and ParameterCall.of(func, args) in heads:
            return NEXT_ROUND
        return SELECTION if self.is_selection(func, args) else None

    def is_selection(self, func: Any, args: Sequence[Any]) -> bool:
        """Return whether a call takes a mask, in a step whose masks have selected varying numbers of values."""
        return self.first is not None and self.first.has_selections and takes_mask(func, args)

    # -- calls that the tape does not expect -----------------------------------------------------------------------

    def run_logged(self, func: Any, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Any:
        """Run and log a call, or end the region before it and return `MISS`."""
        log = self.log
        assert log is not None
        if reason := self._find_cut(len(log.transcript.calls), func, (*args, *kwargs.values())):
            self.cut(reason)
            return MISS
        try:
            return log.run(func, args, kwargs)
        except KeyboardInterrupt:
            log.reason = Reason("the step was interrupted")
            raise
        finally:
            if log.reason:
                self._reject_log(log, fills=func is Tensor.__setitem__ and getattr(args[2], "requires_grad", False))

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
        start.debt = start.new_forms = start.misses = 0  # steps from other places may have the same first call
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
        try:
            if self._switch_tape(func, args, kwargs):
                return self.tape.follow(func, args, kwargs)
        except BaseException as error:
            self.fail(func, error)
            return MISS
        if has_other_float(self.tape, func, args, kwargs):
            self._note_other_float(func)
        if reason := self._find_cut(self.tape.position, func, (*args, *kwargs.values())):
            self.cut(reason)
        else:
            logs = self._is_worth_logging(self.start)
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
            self.saved_s -= SWITCH_S + CATCH_UP_S * tape.position
            replay.tape.take_over(tape)
            start.replays.remove(replay)
            start.replays.insert(0, replay)
            assert self.replay is not None
            self.replay.discard_run()
            self._move(REPLAYING, start, replay)
            replay.tape.catch_up()
            return True
        return False

    # -- ending a region natively ----------------------------------------------------------------------------------

    def cut(self, reason: Reason) -> None:
        """End the open region, so that its results are real tensors. No function mode of ours may be active."""
        self.passed = _NO_IDS
        self.cause = self.cause or reason
        self.is_after_cut, self.begins_again = self._may_learn_cuts, reason in (NEXT_ROUND, NEXT_LAYER)
        self.store.statistics.note_place(reason)
        self.store.homes.are_zero = False  # a backward pass may come between two regions
        if not self.has_regions:
            self.give_up(reason)
        elif self.start is not None:
            self.start.leads_on = True
            self.finish_region()

    def finish_region(self) -> None:
        """Compute the open region, natively if that is possible."""
        if self.state is CLOSED:
            return
        if is_usual := type(replay := self.replay) is RegionReplay and replay.is_usual(replay):
            self.passed = _NO_IDS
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
        except Exception as error:
            return self.give_up(Reason.of(error))
        except KeyboardInterrupt:  # it may have come at any point of a program's bookkeeping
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
        except Exception as error:  # torch raises the real one in its own words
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
            self._cut_for_hooks(self.replay.tape.position)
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
        except Exception as error:  # torch raises the real one in its own words
            self.give_up(Reason.of(error))
            return False
        return True

    def _cut_log_for_backward(self, log: CallLog) -> None:
        transcript = log.transcript
        if reason := self._find_cut(len(transcript.calls), END_OF_STEP):
            return self.cut(reason)
        hooks = ParameterHooks(log.given[number] for number in transcript.find_slots(SlotRole.PARAMETER))
        if hooks.has_foreign() or (transcript.has_history and self.has_regions and hooks.find_kinds()):
            self._cut_for_hooks(len(transcript.calls))
        return None

    def _cut_for_hooks(self, position: int) -> None:
        if self.start is not None and self.has_regions:
            self.start.cuts[position, END_OF_STEP] = HOOK_REASON
        self.cut(HOOK_REASON)

    def _close(self, ending: Any, args: Sequence[Tensor]) -> None:
        """Match or log the last call of the open region. Afterwards that has a `replay`, or has been computed."""
        if count_active_modes():
            return self.give_up(Reason("a mode or a subclass watches the backward pass", Cause.WATCHED))
        if obstacle := surroundings.find_obstacle(self.context, own_modes=self.state is LOGGING):
            return self.give_up(obstacle)
        if self.tape is not None:
            try:
                is_expected = self.tape.follow(ending, args, {}) is not MISS
            except Exception as error:
                return self.give_up(Reason.of(error))
            if not is_expected:
                self.deviate(ending, args, {})
        if self.tape is not None and self.start is not None and not self.tape.placeholders.are_dropped():
            self._abandon(
                Reason("the loop keeps another result than before", Cause.KEPT_RESULT),
                logs=self._is_worth_logging(self.start),
            )
        self.passed = _NO_IDS
        return self._record(ending, args) if self.state is LOGGING else None

    def _record(self, ending: Any, args: Sequence[Tensor]) -> None:
        log, start, store = self.log, self.start, self.store
        assert log is not None
        assert start is not None
        self.was_logged = True
        log.finish(ending, args)
        if log.reason:
            return self._reject_log(log)
        reason = self._check_log(log, args) or store.decisions.find_objection(start, log.transcript)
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
        with recovery.leave_surroundings():
            arena = store.input_arena if ending is END_OF_STEP else store.region_input_arena
            self._move(RECORDING_TAPE, start, tape := Tape(log, arena, store.weight_arena, self._computation))
        self.casts.renew()
        del log
        if self.restart_checkpoint is not None:
            self.context = tape.context = self.restart_checkpoint()
        try:
            with recovery.leave_surroundings():
                self._move(REPLAYING, start, store.record(start, tape, may_cut=self._may_learn_cuts))
        except UnrecordableStep as error:
            if isinstance(error, NeedsCut):
                self._learn_cut(error.position, tape.transcript.calls[error.position].func, Reason.of(error))
            self._abandon(Reason.of(error))
        return None

    def _check_log(self, log: CallLog, losses: Sequence[Tensor]) -> Reason | None:
        """Return why a complete log cannot be recorded, judging by its real autograd graph; None if it can."""
        if any(loss.numel() != 1 or not loss.requires_grad or not loss.is_floating_point() for loss in losses):
            return Reason("backward is called on something else than a loss")
        if log.has_varying_shapes and self.store.policy.may_resume and self.scope is Scope.CALL:
            return Reason(
                "a shape depends on values", Cause.VARYING_SHAPE
            )  # only the first step after each resume would be native
        results = [*log.find_results().values(), *map(log.given.__getitem__, log.transcript.gaining_history)]
        if any(isinstance(x.grad_fn, torch.autograd.function.BackwardCFunction) for x in results):
            return CUSTOM_FUNCTION
        if not all(map(can_be_replaced, results)):
            return Reason("a profiler or a tracer refers to a result of the step", Cause.WATCHED)
        if losses and ParameterHooks(log.given[n] for n in log.transcript.find_slots(SlotRole.PARAMETER)).has_foreign():
            return HOOK_REASON
        if self.store.policy.keeps_graph and losses and log.transcript.has_history:
            return EARLIER_GRAPH
        if self.store.policy.keeps_graph and log.differentiates_by_parameters():
            return Reason("the step calls torch.autograd.grad on parameters", Cause.CALL)
        return None

    def note_native(self) -> None:
        """Note that the open region's program has computed it."""
        store, start, replay = self.store, self.start, self.replay
        assert replay is not None
        assert start is not None
        self.state = CLOSED
        self.start = self.replay = self.tape = None
        replaying_threads.discard(self.thread_id)
        self.saved_s += replay.saved_s if self.cause or type(replay) is not TapeReplay else replay.cost.gain_s
        self.native_calls += len(replay.tape.calls)
        if self.has_casts:
            self.casts.fill()
        store.count_native(start, replay)
        if replay not in store.steady:
            add_opening(store, start, replay, self.scope, is_inference=self.context.is_inference)

    def begin_replay(self, start: StepStartRecord, replay: ProgramReplay) -> None:
        """Match the calls from this one on against a program."""
        tape = replay.tape
        tape.begin()
        tape.context = self.context
        self.state, self.start, self.replay, self.tape = REPLAYING, start, replay, tape
        self.was_followed, self.is_after_cut = True, False
        replaying_threads.add(self.thread_id)
        if self.first is None:
            self._note_first(start)

    def _note_first(self, start: StepStartRecord) -> None:
        self.first = start
        if self.store.early.is_needed:  # the time until now has gone to loading data
            self.began_s = self.store.statistics.read_clock()
