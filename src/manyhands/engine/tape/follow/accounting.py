"""Adds the counts and times of a finished step to the statistics, and to what the policy knows."""

from collections.abc import Callable

from manyhands.engine.tape.defer.costs import PASS_S, TRANSITION_S
from manyhands.engine.tape.follow.step import STEP_DIFFERS_REASON, FollowedStep, Scope
from manyhands.engine.tape.ir.reasons import Cause, Reason
from manyhands.engine.tape.policy.backoff import RARE, TOO_SMALL
from manyhands.engine.tape.policy.decisions import TOO_DIVIDED, VARYING_CALLS
from manyhands.engine.tape.policy.ledger import NATIVE, RECORDING, TimeAccount

#: A logged call takes about as long as this many replayed ones.
LOGGED_CALL_COST = 20
_STEP, _CALL = Scope.STEP, Scope.CALL


def find_account(step: FollowedStep) -> TimeAccount:
    """Return how the time of a step divides. After `give_up`, the calls that torch computes are not counted."""
    reason = step.reason or step.cause
    if step.native_calls and not (reason or step.torch_calls or _was_logged(step)):
        return NATIVE
    if reason == TOO_DIVIDED and step.first is not None:  # only its cause has a line that the user could change
        reason = step.first.division or reason
    # A log alone adds little to a step of large operators.
    is_large = step.first is not None and step.first.cost.log_s < step.first.cost.eager_s
    is_log_costly = reason in (RARE, STEP_DIFFERS_REASON, VARYING_CALLS) and not is_large
    if _was_logged(step) and (_is_native(step) or is_log_costly):
        return TimeAccount(0.0, RECORDING)
    if step.reason or not step.native_calls:
        return TimeAccount(0.0, reason or TOO_SMALL)
    return TimeAccount(step.native_calls / (step.native_calls + step.torch_calls), reason)


def report_to(step: FollowedStep, outer: FollowedStep | None) -> None:
    """At the end of a call that was followed on its own, add its counts to the step that has waited for it."""
    step.cause = step.reason or step.cause
    if outer is not None:
        outer.native_calls += step.native_calls
        outer.torch_calls += step.torch_calls
        outer.saved_s += step.saved_s
        outer.was_followed |= step.was_followed
        outer.logged_calls += step.logged_calls * (step.scope is Scope.CHECKPOINT)


def close_step(step: FollowedStep, reason: Reason, account: TimeAccount, on_reason: Callable[[Reason], object]) -> None:
    """Count a step, and pass on any further call for ``reason``. ``on_reason`` gets each new one of a whole step."""
    if step.is_inherited:
        step.store.grad_buffers.are_zero = False
    elif (step.first or step.reason) if step.scope is _STEP else step.scope is _CALL:
        idle_s = 0.0 if step.idle_since_s is None else step.store.statistics.read_clock() - step.idle_since_s
        step.store.statistics.charge(step.began_s + idle_s, account, step.passed_s, is_watched=True)
    if step.scope is _STEP and not step.is_inherited:
        _count(step, on_reason)
    step.reason = step.reason or reason  # its mode may be handling a call


def _count(step: FollowedStep, on_reason: Callable[[Reason], object]) -> None:
    store, statistics, first, reason = step.store, step.store.statistics, step.first, step.reason or step.cause
    store.grad_buffers.are_zero = False
    if first is not None:
        first.has_later_regions &= step.was_followed
        if not _was_logged(step) and (first.slowdown_s or _is_divided(step)):
            store.decisions.count_divided(first, step.saved_s, step.passed_calls, step.cause)
    if first or reason:
        store.early.count_step(None if step.native_calls else reason)
    if step.retaining_site is not None and reason and reason.cause not in (Cause.RARE, Cause.VARYING_CALLS):
        store.second_passes.revoke(step.retaining_site)
    if step.begins_frozen:
        store.frozen_failures = 0 if step.native_calls else store.frozen_failures + 1
    if _is_native(step):
        statistics.native_steps += 1
        statistics.recorded_steps += _was_logged(step)
        if step.cause:
            statistics.divided_steps[step.cause] += 1
    elif reason:
        if reason not in statistics.torch_steps:
            on_reason(reason)
        statistics.torch_steps[reason] += 1


def _is_native(step: FollowedStep) -> bool:
    """Return whether programs have computed at least half of the calls."""
    return not step.reason and step.native_calls >= (step.torch_calls or 1)


def _is_divided(step: FollowedStep) -> bool:
    """Return whether a step is more than one program. So is one whose other calls take longer to intercept than torch
    would take for the program's.
    """
    has_regions = bool(not step.reason and (step.cause or step.has_casts))
    return has_regions or PASS_S * step.passed_calls > max(step.saved_s, TRANSITION_S)


def _was_logged(step: FollowedStep) -> bool:
    """Return whether logs take much of the time."""
    return LOGGED_CALL_COST * step.logged_calls > step.native_calls
