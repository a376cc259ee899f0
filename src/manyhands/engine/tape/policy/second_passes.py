"""Learns at which calls of ``backward(retain_graph=True)`` a step goes on, since another backward pass follows."""

from __future__ import annotations

from collections.abc import Hashable

from manyhands.engine.tape.policy.backoff import MAX_FAILURES, Backoff
from manyhands.engine.tape.policy.idle_calls import MAX_SITES, IdleCalls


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
