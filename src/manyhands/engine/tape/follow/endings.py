"""Finds where the open region of a step ends, and lets its program compute it or records one."""

from collections.abc import Callable, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor
from torch.autograd.function import BackwardCFunction

from manyhands._internal.call_watch import count_active_modes, get_function_name
from manyhands._internal.patching import replaying_threads
from manyhands._internal.torch_compat.contexts import without_saved_tensors_hooks
from manyhands.engine.tape.backends.graph_program import OUT_OF_MEMORY
from manyhands.engine.tape.defer import cached_casts, recovery, surroundings
from manyhands.engine.tape.defer.bounds import NO_BACKWARD_REASON, NeedsCut
from manyhands.engine.tape.defer.costs import BYTE_S, OPERATOR_S, TRANSITION_S
from manyhands.engine.tape.defer.placeholders import can_be_replaced
from manyhands.engine.tape.follow.boundaries import has_other_float
from manyhands.engine.tape.follow.side_calls import learn_side_call
from manyhands.engine.tape.follow.steady import add_opening
from manyhands.engine.tape.follow.step import (
    CLOSED,
    LOGGING,
    NO_IDS,
    RECORDING_TAPE,
    REPLAYING,
    STEP_DIFFERS_REASON,
    FollowedStep,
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
from manyhands.engine.tape.ir.reasons import BACKWARD_ARGUMENTS, Cause, Reason, UnrecordableStep, match_step_errors
from manyhands.engine.tape.match.arguments import is_arithmetic, takes_tensors
from manyhands.engine.tape.match.log import EARLIER_GRAPH, CallLog
from manyhands.engine.tape.match.tape import MISS, Tape
from manyhands.engine.tape.policy.backoff import RARE, TOO_SMALL
from manyhands.engine.tape.policy.loops import NEXT_LAYER, NEXT_ROUND, ParameterCall
from manyhands.engine.tape.policy.step_extent import is_first_call_unused
from manyhands.engine.tape.replay.gradients import HOOK_REASON, ParameterHooks
from manyhands.engine.tape.replay.regions.replay import RegionReplay
from manyhands.engine.tape.replay.steps import TapeReplay

VARYING_SHAPE = Reason("a shape depends on values", Cause.VARYING_SHAPE)
_AUTOGRAD_BACKWARD = torch.autograd.backward


# -- calls that the tape does not expect -------------------------------------------------------------------------------


def run_logged(step: FollowedStep, func: Any, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Any:
    """Run and log a call, or end the region before it and return `MISS`."""
    log = step.log
    assert log is not None
    if reason := _find_cut(step, len(log.transcript.calls), func, (*args, *kwargs.values())):
        cut_region(step, reason)
        return MISS
    position, varying = len(log.transcript.calls), log.varying_shapes
    try:
        result = log.run(func, args, kwargs)
    except BaseException:
        log.reason = log.reason or Reason("the step was interrupted")
        _reject_log(step, log)
        raise
    is_varying = log.varying_shapes > varying and not log.reason and log.transcript.calls[-1].computes
    is_rejected = log.cut == (position, func) and not log.has_large_inputs
    if (is_varying or is_rejected) and learn_side_call(step, func, args, kwargs, result):
        assert step.start is not None
        step.start.failed_logs = 0
        step.abandon(reason := log.reason or VARYING_SHAPE, counts=False)
        step.give_up(reason)
    elif log.reason:
        _reject_log(step, log, fills=has_side_effect(func, {}) and any(_is_computed(log, x) for x in args[2:]))
    elif _fills_spectrum(log, func, args) and _learn_filling(step):
        step.give_up(RARE)
    return result


def _reject_log(step: FollowedStep, log: CallLog, *, fills: bool = False) -> None:
    assert log.reason is not None
    if log.reason == NO_BACKWARD_REASON:
        _note_idle_start(step)
    if log.has_large_inputs and (fills or log.transcript.gaining_history) and _learn_filling(step):
        step.give_up(log.reason)
    elif log.cut is not None and step.learn_cut(*log.cut, log.reason):
        step.abandon(log.reason)
        step.is_after_cut = True
    else:
        step.give_up(log.reason)


def _note_idle_start(step: FollowedStep) -> bool:
    """Let the call that has begun this step begin no later one, if that is possible."""
    start = step.start
    if start is None or start is not step.first or not step.store.idle_calls.add(step.site):
        return False
    # Other places may have the same first call.
    start.failures = start.new_sequences = start.misses = start.failed_logs = 0
    return True


def _learn_filling(step: FollowedStep) -> bool:
    """Let later steps make the empty tensors that they fill with results; return False if that is no news."""
    if step.first is None or step.first.fills_tensors or not step.may_learn_cuts:
        return False
    step.first.fills_tensors = True
    return True


def deviate(step: FollowedStep, func: Any, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Any:
    """Follow a call that the tape does not expect with another tape, or else end the replay and return `MISS`."""
    assert step.tape is not None
    assert step.start is not None
    position, cuts = step.tape.position, step.start.cuts
    is_complete = position == len(step.tape.calls) - 1 and callable(func)
    if is_complete and (reason := cuts.get((position, func)) or cuts.get((position, None))):
        cut_region(step, reason)
        return MISS
    try:
        if _switch_tape(step, func, args, kwargs):
            return step.tape.follow(func, args, kwargs)
    except match_step_errors() as error:
        step.fail(func, error)
        return MISS
    if has_other_float(step.tape, func, args, kwargs):
        _note_other_float(step, func)
    if reason := _find_cut(step, step.tape.position, func, (*args, *kwargs.values())):
        cut_region(step, reason)
    elif surroundings.find_obstacle(step.context) is surroundings.AUTOCAST:
        step.fail(func, UnrecordableStep(surroundings.AUTOCAST))
    else:
        logs = step.store.decisions.is_worth_logging(step.start)
        step.pass_region(STEP_DIFFERS_REASON if logs else RARE, logs=logs)
    return MISS


def _note_other_float(step: FollowedStep, func: Any) -> None:
    """Make a number that changes an input, or else leave its call to torch if it changes too often."""
    start, replay = step.start, step.replay
    assert start is not None
    if replay is None or not step.may_learn_cuts:
        return
    if func not in start.changing and (takes_tensors(func) or (is_arithmetic(func) and not start.backend.is_host)):
        start.changing.add(func)
    elif step.store.count_outdated(start, replay):
        step.learn_cut(replay.tape.position, func, Reason(f"a number that {get_function_name(func)} takes changes"))
    else:
        return
    step.store.reset_start(start)


def _switch_tape(step: FollowedStep, func: Any, args: Sequence[Any], kwargs: Mapping[str, Any] | None) -> bool:
    """Switch to another recorded step that matches the calls so far and this call; return whether one exists."""
    tape, start = step.tape, step.start
    assert tape is not None
    assert start is not None
    for replay in start.replays:
        if replay.tape is tape or not (replay.tape.can_take_over(tape, func, args, kwargs) and replay.is_current()):
            continue
        if func is END_OF_STEP and replay.has_hooks():
            continue
        if obstacle := surroundings.find_obstacle(step.context):
            raise UnrecordableStep(obstacle)
        tape.check_memory()
        step.saved_s -= 2 * TRANSITION_S + OPERATOR_S * tape.position
        replay.tape.take_over(tape)
        start.replays.remove(replay)
        start.replays.insert(0, replay)
        assert step.replay is not None
        step.replay.discard_run()
        step.move(REPLAYING, start, replay)
        replay.tape.catch_up()
        return True
    return False


def _find_cut(step: FollowedStep, position: int, func: Any, args: Sequence[Any] = ()) -> Reason | None:
    """Return why the open region has to end before this call, or None."""
    assert step.start is not None
    if func is _AUTOGRAD_BACKWARD:
        return BACKWARD_ARGUMENTS
    cuts, handler = step.start.cuts, step.tape or step.log
    if reason := cuts.get((position, func)):
        return reason
    if not (position and step.may_learn_cuts and handler):
        return None
    if step.start.is_weightless and ParameterCall.of(func, args).parameters:
        return cuts.setdefault((position, func), NEXT_LAYER)
    if step.store.decisions.ends_rounds(func, args, handler.transcript, position):
        return cuts.setdefault((position, None), NEXT_ROUND)
    return None


def _is_computed(log: CallLog, x: Any) -> bool:
    return isinstance(x, Tensor) and (x.requires_grad if torch.is_grad_enabled() else log.is_result(x))


def _fills_spectrum(log: CallLog, func: Any, args: Sequence[Any]) -> bool:
    """Return whether the last call has filled a large complex input. A program that makes it can omit modes."""
    if func is not Tensor.__setitem__ or not args[0].is_complex() or not _is_computed(log, args[2]):
        return False
    is_input = not log.transcript.written.isdisjoint(log.transcript.calls[-1].writes)
    return is_input and bool(BYTE_S * args[0].nbytes > OPERATOR_S)


# -- ending a region natively ------------------------------------------------------------------------------------------


def cut_region(step: FollowedStep, reason: Reason) -> None:
    """End the open region, so that its results are real tensors. No function mode of ours may be active."""
    step.passed = NO_IDS
    step.cause = step.cause or reason
    step.is_after_cut, step.begins_again = step.may_learn_cuts, reason in (NEXT_ROUND, NEXT_LAYER)
    step.store.statistics.note_place(reason)
    step.store.grad_buffers.are_zero = False  # a backward pass may come between two regions
    if not step.has_regions:
        step.give_up(reason)
    elif step.start is not None:
        step.start.has_later_regions = True
        finish_region(step)
        cached_casts.note_reason(reason)
        step.is_in_loop = reason is NEXT_ROUND


def finish_call(step: FollowedStep) -> None:
    """Stop intercepting calls, and compute the open region."""
    with step.lock:
        step.leave()
        finish_region(step)


def finish_region(step: FollowedStep) -> None:
    """Compute the open region, natively if that is possible."""
    if step.state is CLOSED:
        return
    if is_usual := type(replay := step.replay) is RegionReplay and replay.is_usual(replay):
        step.passed = NO_IDS
    elif not (step.tape.position if step.tape else step.log and step.log.transcript.calls):
        return step.abandon(step.cause or TOO_SMALL)
    else:
        _close(step, END_OF_CHECKPOINT if step.scope is Scope.CHECKPOINT else END_OF_REGION, ())
    if type(replay := step.replay) is not RegionReplay:
        return None
    try:
        if not step.context.hooks:
            replay.finish_usual(replay) if is_usual else replay.finish()
        else:
            with without_saved_tensors_hooks() if is_usual else recovery.leave_surroundings():
                replay.finish_usual(replay) if is_usual else replay.finish()
    except match_step_errors() as error:
        return step.give_up(Reason.of(error))
    except BaseException:  # a signal may have come at any point of a program's bookkeeping
        step.store.clear()
        raise
    return note_native(step)


def finish_simple_step(step: FollowedStep, loss: Tensor) -> bool | None:
    """Run ``loss.backward()`` by tables alone. Return None if that needs decisions, and False if it has failed."""
    replay = step.replay
    if type(replay) is not TapeReplay or not (tables := replay.backward).is_simple(replay, loss):
        return None
    try:
        tables.compute(replay, loss)
    except match_step_errors() as error:  # torch raises the real one in its own words
        step.give_up(Reason.of(error))
        return False
    tables.hand_over(replay, loss)
    note_native(step)
    return True


def finish_step(step: FollowedStep, loss: Tensor) -> TapeReplay | None:
    """Compute the forward pass; return the program for ``loss.backward()``, or None if torch has to run that."""
    if type(replay := step.replay) is TapeReplay and replay.backward.is_usual(replay, loss):
        return replay if _attempt(step, replay.backward.finish_forward, replay, loss) else None
    if step.log is not None:
        _cut_log_for_backward(step, step.log)
    elif step.replay is not None and step.replay.has_hooks():
        _cut_at_backward(step, step.replay.tape.position, HOOK_REASON)
    if step.state is not CLOSED:
        _close(step, END_OF_STEP, (loss,))
    replay = step.replay
    if not isinstance(replay, TapeReplay):
        return None
    if replay.recording.outcome is not None and replay.has_hooks():
        step.give_up(HOOK_REASON)
        return None
    if replay.delivery.is_referenced():
        step.store.grad_buffers.copies = True
        step.abandon(Reason("the loop keeps gradients", Cause.KEPT_RESULT), logs=True)
        step.store.clear()
        return finish_step(step, loss)
    return replay if _attempt(step, replay.run_forward) else None


def _attempt(step: FollowedStep, run: Callable[..., object], *args: Any) -> bool:
    try:
        run(*args)
    except match_step_errors() as error:  # torch raises the real one in its own words
        step.give_up(Reason.of(error))
        return False
    return True


def note_native(step: FollowedStep) -> None:
    """Note that the open region's program has computed it."""
    store, start, replay = step.store, step.start, step.replay
    assert replay is not None
    assert start is not None
    step.state = CLOSED
    step.start = step.replay = step.tape = None
    replaying_threads.discard(step.thread_id)
    step.saved_s += replay.saved_s if step.cause or type(replay) is not TapeReplay else replay.cost.gain_s
    step.native_calls += len(replay.tape.calls)
    if step.has_casts:
        step.casts.fill()
    if store.has_autocast:
        cached_casts.fill_cache(replay.tape.transcript, replay.tape.values)
    store.count_native(start, replay)
    if replay not in store.steady:
        add_opening(step, start, replay)


def _cut_log_for_backward(step: FollowedStep, log: CallLog) -> None:
    transcript = log.transcript
    if reason := _find_cut(step, len(transcript.calls), END_OF_STEP):
        return cut_region(step, reason)
    hooks = ParameterHooks(log.given[number] for number in transcript.find_slots(SlotRole.PARAMETER))
    if hooks.has_foreign() or (transcript.has_history and step.has_regions and hooks.find_kinds()):
        _cut_at_backward(step, len(transcript.calls), HOOK_REASON)
    elif transcript.has_history and step.store.policy.keeps_graph:
        _cut_at_backward(step, len(transcript.calls), step.cause or EARLIER_GRAPH)
    return None


def _cut_at_backward(step: FollowedStep, position: int, reason: Reason) -> None:
    if step.start is not None and step.has_regions:
        step.start.cuts[position, END_OF_STEP] = reason
    cut_region(step, reason)


def _close(step: FollowedStep, ending: Any, args: Sequence[Tensor]) -> None:
    """Match or log the last call of the open region. Afterwards that has a `replay`, or has been computed."""
    if count_active_modes():
        return step.give_up(Reason("a mode or a subclass watches the backward pass", Cause.WATCHED))
    if obstacle := surroundings.find_obstacle(step.context, own_modes=step.state is LOGGING):
        return step.give_up(obstacle)
    if step.tape is not None:
        try:
            is_expected = step.tape.follow(ending, args, {}) is not MISS
        except match_step_errors() as error:
            return step.give_up(Reason.of(error))
        if not is_expected:
            deviate(step, ending, args, {})
    if step.tape is not None and step.start is not None and not step.tape.placeholders.are_dropped():
        step.abandon(
            Reason("the loop keeps another result than before", Cause.KEPT_RESULT),
            logs=step.store.decisions.is_worth_logging(step.start),
        )
    step.passed = NO_IDS
    return _record(step, ending, args) if step.state is LOGGING else None


def _record(step: FollowedStep, ending: Any, args: Sequence[Tensor]) -> None:
    log, start, store = step.log, step.start, step.store
    assert log is not None
    assert start is not None
    step.logged_calls += len(log.transcript.calls) or 1
    log.finish(ending, args)
    if log.reason:
        return _reject_log(step, log)
    has_code = store.codes.has(log.transcript, log.context)
    reason = _check_log(step, log, args) or store.decisions.find_reason_to_skip(
        start, log.transcript, has_code=has_code
    )
    if ending is END_OF_STEP and start is step.first and step.may_learn_cuts:
        if is_first_call_unused(log.transcript):
            if start.new_sequences > 1 and _note_idle_start(step):
                return step.abandon(NO_BACKWARD_REASON, counts=False)
        elif log.transcript.has_history:
            store.idle_calls.revoke()
    if step.may_learn_cuts and store.decisions.learn_loop(start, log.transcript):
        store.reset_start(start)
        return step.abandon(NEXT_ROUND, counts=False)
    if reason:
        # Another call of the same module may have a larger batch, so a call that gains nothing backs off by itself.
        backs_off = step.scope is Scope.CALL and (store.policy.may_resume or step.saved_s <= 0)
        return step.abandon(reason, counts=reason != TOO_SMALL or not backs_off)
    # Another thread may have built on the graph of a logged region, where no mode sees it. So that graph stays.
    takes_over = ending is END_OF_STEP or not (start.is_training and store.policy.adapts)
    with recovery.leave_surroundings():
        arenas = store.get_arenas(log.backend)
        arena = arenas.inputs if ending is END_OF_STEP else arenas.region_inputs
        try:
            tape = Tape(log, arena, arenas.weights, step.computation, takes_over=takes_over)
        except torch.OutOfMemoryError:  # for the copies of its inputs, before any result was replaced
            return step.abandon(OUT_OF_MEMORY)
    del log
    if takes_over:
        step.move(RECORDING_TAPE, start, tape)
        step.casts.renew()
        if step.restart_checkpoint is not None:
            step.context = tape.context = step.restart_checkpoint()
    try:
        with recovery.leave_surroundings():
            replay = store.record(start, tape, may_cut=step.may_learn_cuts)
            if not takes_over:
                replay.skip_run()
            step.move(REPLAYING, start, replay)
    except UnrecordableStep as error:
        if isinstance(error, NeedsCut):
            step.learn_cut(error.position, tape.transcript.calls[error.position].func, Reason.of(error))
        return step.abandon(Reason.of(error))
    except BaseException:  # a signal may have come at any point of a program's bookkeeping
        store.clear()
        raise
    return None if takes_over else note_native(step)


def _check_log(step: FollowedStep, log: CallLog, losses: Sequence[Tensor]) -> Reason | None:
    """Return why a complete log cannot be recorded, judging by its real autograd graph; None if it can."""
    if any(loss.numel() != 1 or not loss.requires_grad or not loss.is_floating_point() for loss in losses):
        return Reason("backward is called on something else than a loss")
    if log.varying_shapes and step.store.policy.may_resume and step.scope is Scope.CALL:
        return VARYING_SHAPE  # only the first step after each resume would be native
    results = log.find_results() | {number: log.given[number] for number in log.transcript.gaining_history}
    pure = set(iter_slots([x.result for x in log.transcript.calls if isinstance(x.func, PureFunction)]))
    if any(isinstance(x.grad_fn, BackwardCFunction) for number, x in results.items() if number not in pure):
        return CUSTOM_FUNCTION
    if not all(map(can_be_replaced, results.values())):
        return Reason("a profiler or a tracer refers to a result of the step", Cause.WATCHED)
    if losses and ParameterHooks(log.given[n] for n in log.transcript.find_slots(SlotRole.PARAMETER)).has_foreign():
        return HOOK_REASON
    if step.store.policy.keeps_graph and losses and log.transcript.has_history:
        return EARLIER_GRAPH
    if step.store.policy.keeps_graph and log.differentiates_by_parameters():
        return Reason("the step calls torch.autograd.grad on parameters", Cause.CALL)
    return None
