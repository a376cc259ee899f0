"""Learns at which calls of the user's loop steps begin and end."""

from collections.abc import Hashable

from manyhands.engine.tape.ir.calls import SlotRole, Transcript, iter_slots
from manyhands.engine.tape.ir.reasons import Cause, Reason
from manyhands.engine.tape.policy.backoff import MAX_FAILURES, RARE, Backoff

LATE_START = Reason("the loss is computed before the model is called", Cause.LATE_START)
#: This bounds the memory of each table by place in the user's code.
MAX_SITES = 256


class EarlyStart:
    """Prefers ``zero_grad`` where that comes before the forward pass, since the loading of data then goes unwatched."""

    def __init__(self) -> None:
        self.is_needed = False
        #: The steps so far, whether they were followed or only their updates were seen.
        self.steps = 0
        self._backoff = Backoff()
        self._is_zeroed_first = self._is_zeroed_late = False
        self._zeroed_step = -1
        self._has_unseen_pass = False

    def reset(self) -> None:
        """Forget what has been learned, for another model's loop."""
        self._backoff = Backoff()
        self._is_zeroed_late = False

    def is_due_at_zero_grad(self) -> bool:
        """Note a ``zero_grad`` outside a forward pass that is known; return whether a step should begin there."""
        self._zeroed_step = self.steps
        return self.is_needed and not self._backoff.skips and not self._is_zeroed_late

    def is_due_after_update(self) -> bool:
        """Return whether a step should begin after ``optimizer.step()``."""
        return self.is_needed and not self._backoff.skips and (self._is_zeroed_late or not self._is_zeroed_first)

    def count_step(self, reason: Reason | None) -> None:
        """Count a step that has ended, with a ``reason`` if none of it was native."""
        self._is_zeroed_first = self._zeroed_step == self.steps
        self.steps += 1
        if not reason:
            self._backoff.succeed()
        elif self._is_zeroed_first and reason == LATE_START:
            self._is_zeroed_late = True
        if self.is_needed and (self._backoff.skips or reason not in (None, RARE)):
            self._backoff.fail(reason)

    def is_first_unseen_pass(self) -> bool:
        """Note a backward pass outside any step; return whether it is the first, which an optimizer may follow."""
        is_first, self._has_unseen_pass = not self._has_unseen_pass, True
        return is_first

    def count_unseen_step(self, obstacle: Reason | None) -> Reason:
        """Count a step of which only the update was seen; return why torch has computed it."""
        self.count_step(RARE)
        self.is_needed |= not obstacle
        return obstacle or self._backoff.reason or LATE_START


# -- idle calls --------------------------------------------------------------------------------------------------------
# Keeps calls of a model out of steps if no backward pass uses their results, as when a policy acts with gradients on.
#
# Their number changes from step to step, so no program would fit. They are known by the lines of code that make them.


class IdleCalls:
    """The places from which a model's call begins no step."""

    #: The backward passes of this process that came outside any step.
    unseen_passes = 0

    def __init__(self) -> None:
        self.sites: set[Hashable] = set()
        #: Whether a bypass has hidden calls, from which the next unknown graph may stem.
        self.has_missed_calls = False
        self._mistaken: set[Hashable] = set()
        #: The `unseen_passes` at the last call, if that has begun no step.
        self._passes_at_call: int | None = None

    def add(self, site: Hashable) -> bool:
        """Note that a step has begun there and reached no backward pass; return whether later calls will begin none."""
        if site is None or site in self._mistaken or len(self.sites) + len(self._mistaken) >= MAX_SITES:
            return False
        self.sites.add(site)
        return True

    def note_call(self, site: Hashable) -> bool:
        """Note a call outside any step; return whether it should begin none."""
        if self._passes_at_call not in (None, IdleCalls.unseen_passes):
            self.revoke()
        self._passes_at_call = IdleCalls.unseen_passes if site in self.sites else None
        return self._passes_at_call is not None

    def revoke(self) -> None:
        """Let all places begin steps again for good, since a backward pass may have used the results of one."""
        if not self.has_missed_calls:
            self._mistaken |= self.sites
            self.sites = set()
        self._passes_at_call, self.has_missed_calls = None, False


def is_first_call_unused(transcript: Transcript) -> bool:
    """Return whether nothing flows from the first call of a whole step into its loss."""
    slots = transcript.slots
    reached: set[int] = set()  # base slots
    for position, call in enumerate(transcript.calls):
        if call.computes and (not position or not reached.isdisjoint(transcript.find_bases(call))):
            results = (slots[n].base for n in iter_slots([call.result]) if slots[n].role is SlotRole.RESULT)
            reached.update(results, call.writes)
    return transcript.calls[0].computes and slots[transcript.loss].base not in reached


# -- second passes -----------------------------------------------------------------------------------------------------
# Learns at which calls of ``backward(retain_graph=True)`` a step goes on, since another backward pass follows.


class SecondPasses:
    """The places in the user's code of the passes that retain a graph with derivatives in it."""

    def __init__(self) -> None:
        self._attempts: dict[Hashable, Backoff] = {}
        #: The last place at which a step has ended, and the passes outside any step until then.
        self._last: tuple[Hashable, int] | None = None

    def goes_on(self, site: Hashable) -> bool:
        """Note a pass; return whether its step should go on."""
        if self._last and self._last[1] != IdleCalls.unseen_passes and len(self._attempts) < MAX_SITES:
            self._attempts.setdefault(self._last[0], Backoff(failures=2 * MAX_FAILURES))
        self._last = site, IdleCalls.unseen_passes
        if (attempts := self._attempts.get(site)) is not None and attempts.skips:
            attempts.skips -= 1
            return False
        return attempts is not None

    def revoke(self, site: Hashable) -> None:
        """Let steps end there for ever longer, since one has gone on although no second pass came."""
        self._attempts[site].fail(None)
