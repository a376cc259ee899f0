"""Keeps calls of a model out of steps if no backward pass uses their results, as when a policy acts with gradients on.

Their number changes from step to step, so no program would fit. They are known by the lines of code that make them.
"""

from __future__ import annotations

from collections.abc import Hashable

from manyhands.engine.tape.ir.calls import SlotRole, Transcript, iter_slots

#: This bounds the memory of each table by place in the user's code.
MAX_SITES = 256


class IdleCalls:
    """The places from which a model's call begins no step."""

    #: The backward passes of this process that came outside any step.
    unseen_passes = 0

    def __init__(self) -> None:
        self.sites: set[Hashable] = set()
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
        self._mistaken |= self.sites
        self.sites, self._passes_at_call = set(), None


def is_first_call_unused(transcript: Transcript) -> bool:
    """Return whether nothing flows from the first call of a whole step into its loss."""
    slots = transcript.slots
    reached: set[int] = set()  # base slots
    for position, call in enumerate(transcript.calls):
        if call.computes and (not position or not reached.isdisjoint(transcript.find_bases(call))):
            results = (slots[n].base for n in iter_slots([call.result]) if slots[n].role is SlotRole.RESULT)
            reached.update(results, call.writes)
    return transcript.calls[0].computes and slots[transcript.loss].base not in reached
