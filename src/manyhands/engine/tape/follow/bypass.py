"""Takes the engine out of a training that it has given up, but for native updates and the loading of data."""

import threading
import weakref

from manyhands._internal.patching import bypassed_modules
from manyhands.engine.tape.follow import interception, wrappers
from manyhands.engine.tape.follow.step import FollowedStep
from manyhands.engine.tape.ir.reasons import Reason
from manyhands.engine.tape.policy.backoff import TOO_SMALL
from manyhands.engine.tape.policy.decisions import TOO_DIVIDED, StepStartRecord
from manyhands.engine.tape.policy.ledger import TimeAccount
from manyhands.engine.tape.policy.store import ProgramStore

#: A bypass begins after this many steps in a row that were given up, if nothing native has gained between them.
MAX_FAILED_STEPS = 64
#: It lasts this many times the steps since anything was native.
BYPASS_FACTOR = 8


class Bypass:
    """While it `is_active`, modules have no wrappers and torch's frequent calls no patches.

    The call of another model ends it. So does a count of backward passes, since the training may have changed.
    """

    def __init__(self, store: ProgramStore) -> None:
        self.is_active = False
        #: By the `id` of each of the follower's modules, that of the model with which it came.
        self.models: dict[int, int] = {}
        #: The models that were called since anything was native, and the number of that step.
        self._called: set[int | None] = set()
        self._first_step = 0
        self._store = store
        self._starts: list[weakref.ref[StepStartRecord]] = []
        self._progress = self._surplus = self._length = self._left = self._thread_id = 0
        self._reason: Reason = TOO_DIVIDED
        #: What the last steps have taken on average, and the clock at the end of the last. These are for reports.
        self._step_s = self._charged_s = self._began_s = 0.0
        self._unpatch = weakref.finalize(self, wrappers.install_frequent().close)

    def consider(self, step: FollowedStep) -> None:
        """Note a training step that was not simply native."""
        statistics = self._store.statistics
        if step.first is None or not self._store.policy.adapts:
            return
        progress = statistics.native_steps + statistics.followed_evaluations + statistics.recordings
        # A small stock module saves about what it costs to decline a call, as of a solver's module around it.
        before, self._surplus = self._surplus, statistics.native_evaluations - statistics.torch_evaluations[TOO_SMALL]
        if progress != self._progress or self._surplus > before:
            self._progress, self._first_step = progress, self._store.early.steps
            self._called.clear()
            self._starts.clear()
        if step.native_calls or not step.is_unprofitable:
            self._starts.clear()
            return
        self._starts.append(weakref.ref(step.first))
        if len(self._starts) == 1:
            self._charged_s = sum(statistics.torch_s.values())
        elif len(self._starts) >= MAX_FAILED_STEPS and step.reason:
            self._reason, self._thread_id = step.reason, step.thread_id
            self._length = self._left = BYPASS_FACTOR * (self._store.early.steps - self._first_step)
            self._step_s = (sum(statistics.torch_s.values()) - self._charged_s) / MAX_FAILED_STEPS
            self._began_s, self.is_active = statistics.read_clock(), True
            interception.bypasses.append(weakref.WeakMethod(self._count_pass))
            bypassed_modules.update(key for key, model in self.models.copy().items() if model in self._called)
            self._unpatch()

    def note_call(self, module: int) -> None:
        """Note that a wrapper has seen a call of the module with this `id`."""
        if (model := self.models.get(module)) not in self._called:
            self._called.add(model)
            self.end()

    def _count_pass(self) -> bool:
        if self._thread_id != threading.get_ident():
            return False
        statistics = self._store.statistics
        statistics.torch_steps[self._reason] += 1
        statistics.charge(max(self._began_s, statistics.read_clock() - self._step_s), TimeAccount(0.0, self._reason))
        self._began_s = statistics.read_clock()
        self._store.early.steps += 1
        self._left -= 1
        if self._left <= 0:
            self.end()
        return True

    def forget(self, module: int) -> None:
        """Note that the module with this `id` is gone."""
        self.models.pop(module, None)
        self._called.discard(module)
        bypassed_modules.discard(module)

    def end(self) -> None:
        """Follow steps again."""
        if self.is_active:
            self._unpatch = weakref.finalize(self, wrappers.install_frequent().close)
            bypassed_modules.difference_update(self.models.copy())
            interception.bypasses[:] = [x for x in interception.bypasses if x() not in (None, self._count_pass)]
            self.is_active = False
            for start in filter(None, (reference() for reference in self._starts)):
                self._store.decisions.end_bypass(start, (self._length - self._left) // MAX_FAILED_STEPS)
        self._starts.clear()

    def close(self) -> None:
        """Remove the patches for good."""
        self.end()
        self._unpatch()
