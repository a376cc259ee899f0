"""Bounds what following a script can lose, by taking the engine out of its calls while that does not pay.

Each *round*, which is a step or a call outside any step, sets what following it has cost against what it has saved.
Once the rounds since the last net gain have lost `MAX_LOSS_S`, a bypass begins. It lasts at least as many rounds as
have passed since that gain, so the looks in between come ever more rarely. Logs, recordings and checks are paid from
the policy's budget, and so is each look. All costs are estimates from counts, since a bypass changes how steps round.

A new model gets a look at once. But if models keep coming and none gains, as in an evolutionary search, they share
their looks, and those that appear during a bypass are not even wrapped.
"""

import dataclasses
import threading
import weakref
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field

from torch import is_grad_enabled, nn

from manyhands._internal.patching import can_skip_wrappers, skip_wrappers
from manyhands.engine.tape.defer import cached_casts
from manyhands.engine.tape.defer.bounds import TOO_COSTLY
from manyhands.engine.tape.defer.costs import (
    ADOPTION_S,
    DECLINE_S,
    OPERATOR_S,
    PASS_S,
    RECOVERY_S,
    ROUND_S,
    SWITCH_S,
    TRANSITION_S,
    WRAPPER_S,
)
from manyhands.engine.tape.follow import interception, wrappers
from manyhands.engine.tape.follow.free_calls import FreeCalls
from manyhands.engine.tape.follow.step import FollowedStep, Scope
from manyhands.engine.tape.ir.reasons import Reason
from manyhands.engine.tape.policy.backoff import RARE
from manyhands.engine.tape.policy.decisions import BUDGET_SHARE, TOO_DIVIDED, StepStartRecord
from manyhands.engine.tape.policy.ledger import RECORDING
from manyhands.engine.tape.policy.look_times import LookTimes
from manyhands.engine.tape.policy.store import ProgramStore

#: A look ends once it has lost this much time, in at least `MIN_LOSING_ROUNDS`. Fewer may be an epoch's last batch.
MAX_LOSS_S, MIN_LOSING_ROUNDS = 0.05, 4
#: It also ends after this many losing steps in a row, since nothing counts the patched calls in them.
MAX_LOSING_STEPS = 64
#: A step is idle if nothing in it could gain, and the policy has backed off from it. It counts as this many losing
#: steps, and the patches are taken to add this share to its time.
IDLE_STEP_WEIGHT, IDLE_STEP_SHARE = 16, 0.05
#: A bypass lasts until the budget's share of its time has paid for the look. The time of calls that were never logged
#: is unknown, so it ends after this many times the rounds since the last gain, or `MAX_FIRST_BYPASS` if that is more.
MAX_BYPASS_FACTOR, MAX_FIRST_BYPASS = 8, 256
#: On steps of small calls, looks have lost up to this many times their estimate.
COST_MARGIN = 3
#: Between two backward passes, a bypass notices at most this many calls of the modules that begin rounds.
MAX_NOTICED_CALLS = 8
#: Noticing a call takes a twentieth of a small layer's time, so after this many a bypass grants `FreeCalls`.
MAX_SINGLE_CALLS = 1024
#: This many models in a row get a look of their own although none has gained.
MAX_NEW_MODELS = 8
#: The table of a stock module keeps no account. It saves the time of two layers or more.
STOCK_GAIN_S = 2 * OPERATOR_S
_STEP = Scope.STEP

#: The `id` of a module whose call has begun a round, and whether gradients were on.
Entry = tuple[int, bool]


@dataclass
class _Round:
    """What has come up since the last judgment, in seconds by estimate."""

    cost_s: float = 0.0
    saved_s: float = 0.0
    #: Whether it is a hit of calls that wait for their program.
    is_waiting: bool = False
    is_idle: bool = False


@dataclass
class _Look:
    """The rounds that were followed since the last net gain or bypass."""

    #: What the policy's ``gain_s`` was at its start.
    gain_s: float
    loss_s: float = 0.0
    #: What its rounds have cost, as far as the budget has not paid that yet, and what torch takes for them.
    cost_s: float = 0.0
    work_s: float = 0.0
    steps: int = 0
    calls: int = 0
    losing_rounds: int = 0
    losing_streak: int = 0
    has_gains: bool = False
    #: Why torch has computed its rounds: for their count, and for their time.
    reason: Reason | None = None
    cause: Reason | None = None
    starts: dict[int, weakref.ref[StepStartRecord]] = field(default_factory=dict)

    def list_starts(self) -> list[StepStartRecord]:
        return [start for reference in self.starts.values() if (start := reference()) is not None]


class Bypass:
    """While it `is_active`, modules have no wrappers and torch's frequent calls no patches. Native updates, the loading
    of data and the layers that have native kernels of their own stay, since those gain without any step.

    It counts backward passes, or in a loop without those the calls that begin its rounds. Any other kind of call ends
    it early: one of another model, or with gradients switched the other way.
    """

    def __init__(self, store: ProgramStore) -> None:
        self.is_active = False
        #: Whether it has begun between the forward and the backward pass of a step that was counted there.
        self.is_pass_counted = False
        #: None for as long as each round gains.
        self.look: _Look | None = None
        #: The calls that wrappers have seen since the last judgment, and the last one outside any step.
        self.wrapped_calls = 0
        self.entry: Entry = 0, False
        self.times = LookTimes(store.statistics)
        self._store = store
        self._round = _Round()
        #: By the `id` of each of the follower's modules, that module and the `id` of the model with which it came.
        self._modules: dict[int, weakref.ref[nn.Module]] = {}
        self._models: dict[int, int] = {}
        self._native_layers: set[int] = set()
        #: Since the last net gain: the models that were called, and the entries, each with whether it begins steps.
        self._called: set[int | None] = set()
        self._entries: dict[Entry, bool] = {}
        #: The steps since one has paid, those of them that have lost, and the other rounds since any has paid.
        self._steps = self._losing_steps = self._calls = 0
        self._new_models = 0
        #: What the look before a bypass has lost. A call that ends the bypass early has to save that much.
        self._debt_s = 0.0
        self._logs = self._stock_calls = 0
        # The rest describes the active bypass.
        self._counts_steps = False
        self._length = self._left = self._noticed_calls = self._thread_id = 0
        #: The rounds that pay for its look.
        self._paying_length = 0
        self._free = FreeCalls()
        self._reason: Reason = TOO_DIVIDED
        self._last_look = _Look(0.0)
        self._restore: dict[int, Callable[[], None]] = {}
        self._unpatch = weakref.finalize(self, wrappers.install_frequent().close)

    # -- modules ---------------------------------------------------------------------------------------------------

    def add_module(self, module: nn.Module, model: nn.Module) -> None:
        """Note a module of the follower, and the model with which it came."""
        self._modules[id(module)] = weakref.ref(module)
        self._models[id(module)] = id(model)

    def note_native_layer(self, module: int) -> None:
        """Note that the layer with this `id` has run a native kernel outside any program."""
        self._native_layers.add(module)

    def note_call(self, module: int) -> None:
        """Note that a wrapper has seen a call of the module with this `id`."""
        if (model := self._models.get(module)) not in self._called:
            self._called.add(model)
            self.end()

    def forget(self, module: int) -> None:
        """Note that the module with this `id` is gone."""
        self._modules.pop(module, None)
        self._models.pop(module, None)
        self._native_layers.discard(module)
        self._called.discard(module)
        self._free.forget(module)
        for has_grad in False, True:
            self._entries.pop((module, has_grad), None)
        if restore := self._restore.pop(module, None):
            restore()

    # -- counting --------------------------------------------------------------------------------------------------

    def add_declined_call(self) -> None:
        """Add a call that has gone straight to torch, since its like has not gained."""
        if self._store.policy.adapts:
            self._round.cost_s += DECLINE_S
            self._open_look()

    def add_step(self, step: FollowedStep, *, is_inner: bool = False) -> None:
        """Add what a step or a call has done so far. If it ``is_inner``, the step around it has its savings."""
        if not self._store.policy.adapts:  # a resumed run would be bypassed at other steps
            self.wrapped_calls = 0
            return
        own, first, calls = self._round, step.first, step.passed_calls + step.torch_calls
        own.cost_s += (calls - step.judged_calls) * PASS_S + (0.0 if step.native_calls else ROUND_S)
        own.cost_s += step.recovered_calls * RECOVERY_S
        saved_s = step.saved_s - step.judged_s
        step.judged_calls, step.judged_s, step.recovered_calls = calls, step.saved_s, 0
        if step.native_calls and step.scope is _STEP and not step.cause:  # torch's autograd has not even started
            saved_s += TRANSITION_S
        if self.look is None and not is_inner and own.cost_s + self.wrapped_calls * WRAPPER_S < saved_s:
            self._store.decisions.gain_s -= own.cost_s
            own.cost_s, self.wrapped_calls, self._new_models = 0.0, 0, 0
            return
        if first is not None:
            own.is_waiting |= (step.reason or step.cause) == RARE and not first.skips
        if not is_inner:
            own.saved_s += saved_s
            look = self._open_look()
            # A log may have ended early. Torch's calls with gradients take three passes.
            counted_s = (step.passed_calls + 2 * step.torch_calls) * OPERATOR_S
            look.work_s += max(counted_s, first.cost.eager_s if first else 0.0)
            if first is not None:
                look.starts[id(first)] = weakref.ref(first)
                own.is_idle = step.has_idle_wrappers and (first.skips > 0 or step.reason == TOO_COSTLY)
                own.cost_s += own.is_idle * IDLE_STEP_SHARE * first.cost.eager_s

    def judge(self, reason: Reason | None, cause: Reason | None, *, is_step: bool, calls: int = 1) -> bool:
        """End a round; return whether a bypass should `begin`. If torch has computed any of it, reports count it under
        ``reason`` and its time under ``cause``. Unless it is a step, it stands for a number of ``calls``.
        """
        if (look := self.look) is None:
            return False
        own, self._round = self._round, _Round()
        statistics, decisions = self._store.statistics, self._store.decisions
        own.cost_s += self.wrapped_calls * WRAPPER_S
        stock_calls = statistics.native_evaluations - statistics.followed_evaluations
        own.saved_s += max(stock_calls - self._stock_calls, 0) * STOCK_GAIN_S
        is_learning = decisions.logs != self._logs or (own.is_waiting and decisions.has_budget())
        self.wrapped_calls, self._stock_calls, self._logs = 0, stock_calls, decisions.logs
        if self.is_active:  # it has begun within this step
            if is_step:
                self._count_step()
            return False
        if decisions.takes_all:
            return False
        if reason is not None and (reason != RARE or look.reason is None):  # any other says more
            look.reason, look.cause = reason, reason if cause in (None, RECORDING) else cause
        look.steps += is_step
        look.calls += 0 if is_step else calls
        if is_learning:
            decisions.pay_for_following(own.cost_s)
            self._entries.pop(self.entry, None)
            return False
        self._entries[self.entry] = is_step
        look.cost_s += own.cost_s
        look.loss_s += own.cost_s - own.saved_s
        if look.loss_s < -self._debt_s:
            self._note_gain(look, is_step=is_step)
            return False
        if own.saved_s >= own.cost_s:
            look.has_gains = True
            look.losing_streak *= not is_step
            return False
        self._losing_steps += is_step
        look.losing_streak += is_step * (IDLE_STEP_WEIGHT if own.is_idle else 1)
        look.losing_rounds += 1
        has_lost = look.loss_s > MAX_LOSS_S and look.losing_rounds >= MIN_LOSING_ROUNDS
        if not has_lost and look.losing_streak < MAX_LOSING_STEPS:
            return False
        if look.has_gains and decisions.give_up_divided(look.list_starts()):  # the other rounds may pay without those
            look.loss_s = look.losing_streak = 0
            return False
        return True

    def _open_look(self) -> _Look:
        if self.look is None:
            self.look = _Look(self._store.decisions.gain_s)
            if not self.is_active:
                self.times.begin_look()
            if not self._debt_s:
                self._called.clear()
                self._entries.clear()
        return self.look

    def _note_gain(self, look: _Look, *, is_step: bool) -> None:
        self._store.decisions.pay_for_following(look.cost_s)
        self.look, self._debt_s, self._calls, self._new_models = None, 0.0, 0, 0
        if is_step:
            self._steps = self._losing_steps = 0

    # -- bypassing -------------------------------------------------------------------------------------------------

    def begin(self) -> None:
        """Leave the models that have lost. No region may be open."""
        look, decisions = self._open_look(), self._store.decisions
        spent_s = look.gain_s - decisions.gain_s + look.cost_s + SWITCH_S
        decisions.pay_for_following(look.cost_s + SWITCH_S)
        self._steps += look.steps
        self._calls += look.calls
        self._counts_steps = self._losing_steps >= MIN_LOSING_ROUNDS and look.steps > 0
        rounds, past = (look.steps, self._steps) if self._counts_steps else (max(look.calls, 1), max(self._calls, 1))
        self._last_look = dataclasses.replace(look, work_s=look.work_s / rounds)
        needed = COST_MARGIN * spent_s / (BUDGET_SHARE * max(self._last_look.work_s, OPERATOR_S))
        self._paying_length = int(min(needed, max(MAX_BYPASS_FACTOR * past, MAX_FIRST_BYPASS)))
        self._length = self._left = max(self._paying_length, past)
        self._debt_s, self._noticed_calls, self._thread_id = max(look.loss_s, 0.0) + SWITCH_S, 0, threading.get_ident()
        self.look, self.is_active, self._reason = None, True, look.reason or TOO_DIVIDED
        interception.bypasses.append(weakref.WeakMethod(self.count_pass))
        self._unpatch()
        if self._store.statistics.programs:
            self._unpatch = weakref.finalize(self, wrappers.install_for_idle_programs().close)
        self._skip_wrappers()
        self.times.begin_bypass(rounds, look.cause or self._reason)

    def _skip_wrappers(self) -> None:
        entries = {module for module, _ in self._entries}
        self._called.update(map(self._models.get, entries))
        if not self._counts_steps:  # a training is no part of this bypass
            self._entries = {entry: is_step for entry, is_step in self._entries.items() if not is_step}
        for key, reference in self._modules.copy().items() if can_skip_wrappers() else ():
            if self._models.get(key) in self._called and (module := reference()) is not None:
                if key in entries:
                    self._restore[key] = skip_wrappers(module, self._notice_call)
                elif key not in self._native_layers:
                    self._restore[key] = skip_wrappers(module)

    def _notice_call(self, module: nn.Module, has_grad: bool) -> bool:
        """Note the call of a module that has begun rounds; return whether to skip its wrappers."""
        if self._thread_id != threading.get_ident():
            return True
        key = id(module)
        if (key, has_grad) not in self._entries:
            self._entries[key, has_grad] = False
            self.end()
        elif self._counts_steps:
            self._noticed_calls += 1
            if self._noticed_calls > MAX_NOTICED_CALLS and can_skip_wrappers():
                self._restore.pop(key)()
                if key not in self._native_layers:
                    self._restore[key] = skip_wrappers(module)
        else:
            calls, evaluations = self._free.collect(key)
            self._add_calls(calls + 1, evaluations + (not (has_grad or key in self._native_layers)))
            if self._left <= 0:
                self.end()
            elif self._length - self._left > MAX_SINGLE_CALLS and key not in self._native_layers:
                self._free.grant(key, has_grad=has_grad)
        return self.is_active and key not in self._native_layers

    def count_calls(self) -> None:
        """Bring the statistics up to date with the calls that have passed unnoticed."""
        calls, evaluations = self._free.collect_all()
        if calls:
            self._add_calls(calls, evaluations)

    def _add_calls(self, calls: int, evaluations: int) -> None:
        self._store.statistics.torch_evaluations[self._reason] += evaluations
        self._left -= calls
        self.times.count_rounds(calls)

    def count_pass(self) -> bool:
        """Note a backward pass during the bypass, or an update without one; return whether it is of its thread."""
        if self._thread_id != threading.get_ident():
            return False
        if self.is_pass_counted:
            self.is_pass_counted = False
            return True
        self._store.statistics.torch_steps[self._reason] += 1
        self._store.early.steps += 1
        self._count_step()
        return True

    def _count_step(self) -> None:
        if not self._counts_steps:
            self._losing_steps += 1
            return self.end()
        self._noticed_calls = 0
        self._left -= 1
        self.times.count_rounds(1)
        return self.end() if self._left <= 0 else None

    def end(self) -> None:
        """Follow steps again."""
        if not self.is_active:
            return
        self.count_calls()
        self.is_pass_counted = False
        self._unpatch()
        self._unpatch = weakref.finalize(self, wrappers.install_frequent().close)
        while self._restore:
            self._restore.popitem()[1]()
        interception.bypasses[:] = [x for x in interception.bypasses if x() not in (None, self.count_pass)]
        cached_casts.note_unseen_casts()
        self._store.idle_calls.has_missed_calls = True
        rounds, look = self._length - self._left, self._last_look
        self._steps += rounds * self._counts_steps
        self._calls += rounds * (not self._counts_steps)
        self._store.decisions.end_bypass(rounds * look.work_s, look.list_starts() if self._left <= 0 else ())
        self.look, self._round, self.wrapped_calls, self.is_active = None, _Round(), 0, False
        self._open_look()

    # -- new models ------------------------------------------------------------------------------------------------

    @property
    def passes_models(self) -> bool:
        """Whether a model that appears now has to wait for the end of the bypass."""
        is_unpaid = self.is_active and self._length - self._left < self._paying_length
        is_own = self._thread_id == threading.get_ident()
        return is_unpaid and is_own and self._new_models > MAX_NEW_MODELS and can_skip_wrappers()

    def pass_model(self, model: nn.Module, parts: Iterable[nn.Module]) -> None:
        """Hide a model that is being called, and its other modules, until the bypass has paid for its look."""
        self.count_calls()
        self._left -= self._length - self._paying_length
        self._length, key = self._paying_length, id(model)
        undos: list[Callable[[], object]] = [*map(skip_wrappers, parts)]
        undos.append(skip_wrappers(model, None if self._counts_steps else self._notice_call))
        undos.append(weakref.finalize(model, self.forget, key).detach)

        def restore() -> None:
            for undo in undos:
                undo()

        self._restore[key] = restore
        if not self._counts_steps:
            self._entries[key, is_grad_enabled()] = False
            self._notice_call(model, is_grad_enabled())

    def note_new_model(self, modules: int) -> None:
        """Note a model with this many modules. What others have lost says nothing of it, unless they were many."""
        if self.passes_models:
            return
        self.end()
        self._new_models += 1
        if self._new_models <= MAX_NEW_MODELS:
            self.look, self._debt_s = None, 0.0
        else:
            self._round.cost_s += modules * ADOPTION_S

    def close(self) -> None:
        """Remove the patches for good."""
        self.end()
        self._unpatch()
