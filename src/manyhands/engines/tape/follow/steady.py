"""The tables that open and end a step which is just like the last ones, and so needs no decision.

They leave the follower and its store as `StepProgress.begin_region`, `note_native` and the end of a step would, so
Python can take over after any of them.
"""

from __future__ import annotations

import operator
from collections.abc import Iterator
from typing import Any

from manyhands._internal.patching import replaying_threads
from manyhands._internal.torch_compat import are_subclasses_enabled
from manyhands.engines.tape.follow import interception
from manyhands.engines.tape.follow.progress import CLOSED, ENDED, REPLAYING, Scope
from manyhands.engines.tape.match.arguments import CALL_ARGUMENTS
from manyhands.engines.tape.policy.decisions import StepStartRecord
from manyhands.engines.tape.policy.ledger import NATIVE
from manyhands.engines.tape.policy.store import ProgramStore
from manyhands.engines.tape.replay.steps import TapeReplay
from manyhands.operators.bindings import walker as w
from manyhands.operators.bindings.walker import Table, WalkerRow

#: So many programs get these tables, each after so many uses.
MAX_STEADY_STEPS, MIN_USES = 4, 2


class SteadyStep:
    """The tables of a step that is one program. The store drops them whenever it drops any program."""

    def __init__(self, store: ProgramStore, start: StepStartRecord, replay: TapeReplay) -> None:
        self.start = start
        self.replay = replay
        #: By the `id` of a stock module, the table that begins this step in the place of that module's call.
        self.entries: dict[int, Table] = {}
        step = w.argument(0)
        own_store = w.get(step, "_store")
        is_first_call = (
            w.is_(w.get(step, "scope"), Scope.STEP),
            w.call(are_subclasses_enabled),
            *replay.tape.plan_first(),
        )
        opening = w.when(w.all_of(*is_first_call, self.plan_due(own_store)), *self.plan_open(step, own_store), True)
        #: Given a step and its first call, begins the replay; false if that is another step.
        self.open = w.make_table("open", ["step", *CALL_ARGUMENTS[1:]], opening)
        #: Given a step whose gradients have been handed over and its follower, ends it; false unless it was all native.
        self.end = w.make_table("end", ["step", "follower"], self._plan_end(store, step, w.argument(1)))

    def plan_due(self, store: Any) -> WalkerRow:
        """Return whether a step with this first call would get this program."""
        start, replay = self.start, self.replay
        is_early = w.get(w.get(store, "early"), "is_needed")
        is_held_back = w.get(start, "skips"), w.get(start, "loss_s"), w.get(store, "_has_made_way"), is_early
        is_first = w.all_of(start.replays, w.is_(w.item(start.replays, 0), replay))
        return w.all_of(w.none_of(*is_held_back), is_first, w.call(replay.fits, replay))

    def plan_open(self, step: WalkerRow, store: Any) -> Iterator[WalkerRow]:
        """Yield the rows that begin the replay."""
        start, tape = self.start, self.replay.tape
        yield w.add(start, "sightings", 1)
        yield w.set_(start, "generation", w.get(store, "_generation"))
        yield w.call(tape.begin)
        fields = {"first": start, "start": start, "replay": self.replay, "tape": tape, "was_followed": True}
        yield w.set_(step, "state", REPLAYING)
        yield from (w.set_(step, name, value) for name, value in fields.items())
        yield w.call(replaying_threads.add, w.get(step, "thread_id"))

    def _plan_end(self, store: ProgramStore, step: WalkerRow, follower: WalkerRow) -> WalkerRow:
        start, replay, statistics, own_store = self.start, self.replay, store.statistics, w.local("store")
        events = "cause", "was_logged", "has_casts", "torch_calls"
        is_whole = w.is_(w.get(step, "first"), start), w.none_of(*(w.get(step, name) for name in events))
        steps = w.call(operator.add, w.get(store.early, "steps"), w.get(statistics, "native_evaluations"))
        program = replay.tape.program
        return w.when(
            w.all_of(*is_whole),
            w.let(own_store, w.get(step, "_store")),
            *(w.set_(step, name, None) for name in ("replay", "tape", "start")),
            w.set_(step, "state", CLOSED),
            w.set_(step, "reason", ENDED),
            w.set_(follower, "_step", None),
            w.set_(follower, "_account", NATIVE),
            w.call(interception.followers.pop, w.get(step, "thread_id")),
            w.set_(store.homes, "are_zero", False),
            w.set_(own_store, "newest", replay),
            w.add(own_store, "_uses", 1),
            w.set_(replay, "last_use", w.get(own_store, "_uses")),
            w.set_(replay, "last_step", steps),
            w.add(statistics, "native_steps", 1),
            w.when(w.any_of(w.get(start, "debt"), w.get(start, "reason")), w.call(start.succeed)),
            store.decisions.budget.plan_earn(replay.cost),
            program.arena.plan_note_run(w.get(program, "arena_B")),
            w.call(store.early.count_step, None),
            statistics.plan_charge(w.get(step, "began_s")),
            True,
        )
