"""The rows that open a step or a region which begins just like the last ones, and so needs no decision.

They guard what `FollowedStep.begin_region` would look up, and Python can take over after them.
"""

import operator
from typing import NamedTuple

from manyhands._internal.shortcuts import is_enabled
from manyhands._internal.torch_compat.modes import are_subclasses_enabled
from manyhands.engine.kernels.bindings import walker as w
from manyhands.engine.kernels.bindings.walker import WalkerRow
from manyhands.engine.tape.follow.step import FollowedStep, Scope
from manyhands.engine.tape.ir.calls import SlotRole, iter_slots
from manyhands.engine.tape.match.arguments import CALL_ARGUMENTS
from manyhands.engine.tape.policy import decisions
from manyhands.engine.tape.policy.decisions import StepStartRecord
from manyhands.engine.tape.replay.steps import ProgramReplay

#: Up to `MAX_OPENERS` programs with the same first function get a table, each after `MIN_USES`.
MAX_OPENERS, MIN_USES = 16, 2
#: The rows of an `Opening` read these.
STEP, STORE = w.local("step"), w.local("store")


class Opening(NamedTuple):
    """How a step without an open region begins to replay a program, once the first call is known to match."""

    #: Whether that call would begin a region of this step, and whether the region would get this program.
    fits_step: WalkerRow
    is_due: WalkerRow
    begin: WalkerRow


def add_opening(step: FollowedStep, start: StepStartRecord, replay: ProgramReplay) -> None:
    """Let a table open the later regions of a program that has just run, if its first call alone leads to it."""
    if replay.uses < MIN_USES or replay not in start.replays:
        return
    store, scope, is_inference, later = step.store, step.scope, step.context.is_inference, w.fields(STEP, FollowedStep)
    transcript = replay.tape.transcript
    call = transcript.calls[0]
    tensors = [slot for n in iter_slots(call.arguments) if (slot := transcript.slots[n]).base >= 0]
    key = tuple(id(x.value) if x.role is SlotRole.PARAMETER else len(x.value.shape) for x in tensors)
    openers = store.openers.get(call.func, [])
    is_known = store.has_start((call.func, key, call.has_grad, scope, is_inference, start.is_in_loop), start)
    if not is_known or len(openers) >= MAX_OPENERS or (store.policy.may_resume and scope is Scope.CALL):
        if store.holds(start):
            store.steady[replay] = None
        return
    has_weights = any(x.role is SlotRole.PARAMETER for x in tensors)
    may_be_first = has_weights if scope is Scope.CALL else any(x.value.requires_grad for x in tensors)
    fits_step = w.all_of(
        w.is_(later.scope, scope),
        w.is_(w.fields(later.context).is_inference, is_inference),
        w.is_(later.is_in_loop, start.is_in_loop),
        w.is_(later.product, None),
        w.none_of(later.passed, later.ignored, later.has_casts),
        w.choose(later.first, has_weights, may_be_first),
    )
    is_found, count = store.plan_find(STORE, start, replay)
    is_too_slow = w.call(operator.gt, w.fields(start).slowdown_s, decisions.MAX_SLOWDOWN_S)
    is_due = w.all_of(w.none_of(w.fields(start).skips, is_too_slow), is_found)
    opening = store.steady[replay] = Opening(fits_step, is_due, w.do(count, w.call(later.begin_replay, start, replay)))
    guards = w.let(STEP, w.argument(0)), w.let(STORE, later.store), fits_step, is_due
    row = w.when(w.all_of(w.call(are_subclasses_enabled), *replay.tape.plan_first(), *guards), opening.begin, True)
    if is_enabled("openers"):
        store.openers[call.func] = [*openers, w.make_table("open", ["own", *CALL_ARGUMENTS[1:]], row)]
