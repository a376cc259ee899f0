"""Keeps the state of a step: begins each region with a program or a log, and hands it to torch if it cannot go on."""

from __future__ import annotations

import functools
import threading
from collections.abc import Callable, Collection, Container, Hashable, Iterable, Mapping, Sequence
from time import perf_counter
from typing import Any

import torch
from torch import Tensor

from manyhands._internal.patching import replaying_threads
from manyhands._internal.plain_types import is_parameter_type
from manyhands._internal.recording_mode import RecordingMode
from manyhands._internal.torch_compat.placeholders import is_deferred_tensor
from manyhands._internal.torch_compat.storages import has_storage, storage_id
from manyhands.engine.tape.compile.executable import ShapeDependsOnValues
from manyhands.engine.tape.defer import surroundings
from manyhands.engine.tape.defer.bounds import NO_BACKWARD_REASON
from manyhands.engine.tape.defer.costs import BORDER_S, CALL_S, GAIN, LOG_S
from manyhands.engine.tape.defer.placeholders import Computation
from manyhands.engine.tape.follow.states import (
    CLOSED,
    LOGGING,
    OPENING,
    REPLAYING,
    SOURCES,
    RegionState,
    Scope,
)
from manyhands.engine.tape.follow.steady import add_opening
from manyhands.engine.tape.ir.calls import CallEffect
from manyhands.engine.tape.ir.functions import PureFunction
from manyhands.engine.tape.ir.reasons import Cause, ConcurrentDraw, Reason
from manyhands.engine.tape.match.log import EARLIER_GRAPH, CallLog
from manyhands.engine.tape.match.subclasses import CastResults
from manyhands.engine.tape.match.tape import Tape
from manyhands.engine.tape.match.thresholds import THRESHOLD_LOOP
from manyhands.engine.tape.policy.backoff import RARE, TOO_SMALL
from manyhands.engine.tape.policy.decisions import NEVER, TOO_DIVIDED, VARYING_CALLS
from manyhands.engine.tape.policy.ledger import NATIVE, RECORDING, TimeAccount
from manyhands.engine.tape.policy.starts import StepStartRecord
from manyhands.engine.tape.policy.store import ProgramStore
from manyhands.engine.tape.replay.steps import ProgramReplay, TapeReplay

#: After this many steps in a row that began with frozen layers and got no program, such layers run on their own.
MAX_FROZEN_FAILURES = 8
STEP_DIFFERS_REASON = Reason("the step differs from the recorded ones", Cause.VARYING_CALLS)
_STEP, _CALL = Scope.STEP, Scope.CALL
NUMBERS_AND_NONE = frozenset({int, float, bool, type(None)})
NO_IDS: frozenset[int] = frozenset()


class StepProgress:
    """The present region of a step. Only its own methods write its fields. Any thread with ``lock`` may `give_up`."""

    #: The ids of the parameters that never begin a region.
    ignored: Container[int] = ()
    #: Whether the model with which it has begun is garbage.
    is_orphaned = False
    #: Whether any call may begin the next region, and whether the call that has just ended one begins it.
    is_after_cut = begins_again = False
    #: Whether the last region has ended between two rounds of a loop.
    is_in_loop = False
    #: The place of the model's call that has begun the step.
    site: Hashable = None
    #: Whether its first call has had only frozen parameters.
    begins_frozen = False
    #: The place of its last backward pass after which it has gone on.
    retaining_site: Hashable = None
    #: The result of a single native call on a parameter.
    product: Tensor | None = None
    #: The time of the calls that were passed on to torch.
    passed_s = 0.0
    #: When it has turned out to have no backward pass. It may stay open for long, so only modules' calls count then.
    idle_since_s: float | None = None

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
        self.passed = NO_IDS
        self.native_calls = self.torch_calls = 0
        #: Those of them that were logged.
        self.logged_calls = 0
        #: Whether it has begun in the parent process, which counts it.
        self._is_inherited = False
        #: All calls that were intercepted only to be passed on to torch, and what the programs have saved by estimate.
        self.passed_calls = 0
        self.saved_s = 0.0
        #: Whether any region has had a program or a log, and whether any has had a cast.
        self.was_followed = self.has_casts = False
        self.thread = threading.current_thread()
        self.thread_id = threading.get_ident()
        self.lock = lock
        self.scope = scope
        self.context = context
        self.store = store
        self._computation = computation
        self.casts = CastResults()
        self.began_s = store.statistics.read_clock()
        self.has_regions = scope is _CALL or scope is _STEP
        # Torch computes the step that finds a cut, so a resumed run would round differently.
        self._may_learn_cuts = self.has_regions and not store.policy.may_resume

    @property
    def is_native(self) -> bool:
        """Whether programs have computed at least half of the calls."""
        return not self.reason and self.native_calls >= (self.torch_calls or 1)

    @property
    def takes_frozen_layers(self) -> bool:
        """Whether the frozen layers with which its model begins are a part of it, and not calls of their own."""
        return self.site is not None and not self.reason and self.store.frozen_failures < MAX_FROZEN_FAILURES

    @property
    def is_hopeless(self) -> bool:
        """Whether torch computes it, and its layers are too small for native kernels of their own."""
        return self.reason in (TOO_DIVIDED, TOO_SMALL) or bool(self.reason and self.first and self.first.is_light)

    def is_divided(self) -> bool:
        """Return whether it is more than one program. So is one whose other calls take longer to intercept than torch
        would take for the program's.
        """
        return bool(not self.reason and (self.cause or self.has_casts)) or GAIN * CALL_S * self.passed_calls > max(
            self.saved_s, BORDER_S
        )

    @property
    def takes_side_calls(self) -> bool:
        """Whether it uses `side_calls`."""
        return (
            self.scope is not Scope.CHECKPOINT and self.store.policy.adapts and "side_calls" not in self.store.disabled
        )

    def has_result(self, x: Tensor) -> bool:
        """Return whether the open region computes a tensor."""
        if self.state is CLOSED or type(x) is not Tensor:
            return False
        return self.log.is_result(x) if self.log else is_deferred_tensor(x)

    def has_part_in(self, arguments: Iterable[Any]) -> bool:
        """Return whether a call with these arguments belongs to the step."""
        for x in arguments:
            kind = type(x)
            if kind in NUMBERS_AND_NONE:
                continue
            if isinstance(x, Tensor):
                if x.requires_grad or is_parameter_type(kind) or x is self.product or self.shares_memory(x):
                    return True
            elif self.has_part_in(_list_parts(x)):
                return True
        return False

    def shares_memory(self, x: Tensor) -> bool:
        """Return whether a tensor is a result of the step, or shares memory with a parameter or with what it writes."""
        tape = self.tape
        if tape is None:
            return self.log is not None and (self.log.is_shared_with_step(x) or is_deferred_tensor(x))
        if not has_storage(x):
            return False
        storage = storage_id(x)
        return (
            storage in tape.weights.storages
            or storage in tape.inputs.written_storages
            or storage in tape.placeholders.storages
        )

    def pass_on(self, func: Any, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Any:
        """Let torch compute a call that is no part of the step."""
        began_s = perf_counter()
        result = func(*args, **kwargs)
        self.passed_s += perf_counter() - began_s
        return result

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

    @property
    def was_logged(self) -> bool:
        """Whether logs take much of its time. A logged call takes about as long as twenty replayed ones."""
        return 20 * self.logged_calls > self.native_calls

    def find_account(self) -> TimeAccount:
        """Return how the time of this step divides. After `give_up`, the calls that torch computes are not counted."""
        reason = self.reason or self.cause
        if self.native_calls and not (reason or self.torch_calls or self.was_logged):
            return NATIVE
        # A log alone adds little to a step of large operators.
        is_large = self.first is not None and self.first.cost.log_s < self.first.cost.eager_s
        is_log_costly = reason in (RARE, STEP_DIFFERS_REASON, VARYING_CALLS) and not is_large
        if self.was_logged and (self.is_native or is_log_costly):
            return TimeAccount(0.0, RECORDING)
        if self.reason or not self.native_calls:
            return TimeAccount(0.0, reason or TOO_SMALL)
        return TimeAccount(self.native_calls / (self.native_calls + self.torch_calls), reason)

    def begin_region(self, func: Any, key: tuple[int, ...], tensors: Sequence[Tensor], *, is_anywhere: bool) -> None:
        """Replay or log from this call on ``tensors`` on, unless that is not worth it."""
        store, has_grad = self.store, torch.is_grad_enabled()
        start = store.find_start(
            (func, key, has_grad, self.scope, self.context.is_inference, self.is_in_loop), key, is_training=has_grad
        )
        self._move(OPENING, start)
        self.is_after_cut, start.is_anywhere = False, is_anywhere and self.first is not None
        start.is_in_loop = self.is_in_loop
        if self.first is None:
            self._note_first(start)
        if self.scope is _CALL or self._may_learn_cuts:
            start.size = sum(map(Tensor.numel, tensors))
        if start is self.first and store.decisions.has_lost(start):
            self._move(CLOSED)
            self.give_up(TOO_DIVIDED)
        elif start.small_sizes and (reason := store.decisions.recall_small(start)):
            self._move(CLOSED)
            self.passed, self.cause = start.parameters, self.cause or reason
            self.passed_calls += 1
        elif not start.skips and (replay := store.find_replay(start)):
            self.begin_replay(start, replay)
        elif reason := start.cuts.get((0, func)):
            self._move(CLOSED)
            self.cause, self.is_after_cut = self.cause or reason, self._may_learn_cuts
        elif store.decisions.is_worth_logging(start):
            store.make_way(start)
            self._move(LOGGING, start, self._open_log(start, self.context))
            self.was_followed = True
        else:
            self._pass_region(NEVER if store.decisions.mode is RecordingMode.NEVER else start.reason or RARE)

    def _open_log(self, start: StepStartRecord, context: surroundings.Surroundings) -> CallLog:
        log = CallLog(context)
        log.changing = start.changing
        return log

    # -- what its owner tells it -----------------------------------------------------------------------------------

    def ignore(self, parameters: Container[int]) -> None:
        """Begin no region at the parameters with these ids."""
        self.ignored = parameters

    def note_garbage(self, parameters: Collection[int]) -> None:
        """Note that the module of the parameters with these ids is gone."""
        self.is_orphaned |= self.first is not None and not self.first.used.isdisjoint(parameters)

    def note_inner_pass(self, site: Hashable) -> None:
        """Note that it goes on after a backward pass at this place."""
        self.retaining_site = site

    def enter_child(self, lock: threading.RLock) -> None:
        """Take the lock of a forked process."""
        self.lock, self._is_inherited = lock, True

    def report_to(self, outer: StepProgress | None) -> None:
        """At the end of a call that was followed on its own, add its counts to the step that has waited for it."""
        self.cause = self.reason or self.cause
        if outer is not None:
            outer.native_calls += self.native_calls
            outer.torch_calls += self.torch_calls
            outer.saved_s += self.saved_s
            outer.was_followed |= self.was_followed
            outer.logged_calls += self.logged_calls * (self.scope is Scope.CHECKPOINT)

    def close(self, reason: Reason, account: TimeAccount, on_reason: Callable[[Reason], object]) -> None:
        """Count it, and pass on any further call for ``reason``. ``on_reason`` hears of a new one for a whole step."""
        if self._is_inherited:
            self.store.homes.are_zero = False
        elif (self.first or self.reason) if self.scope is _STEP else self.scope is _CALL:
            idle_s = 0.0 if self.idle_since_s is None else self.store.statistics.read_clock() - self.idle_since_s
            self.store.statistics.charge(self.began_s + idle_s, account, self.passed_s)
        if self.scope is _STEP and not self._is_inherited:
            self._count(on_reason)
        self.reason = self.reason or reason  # its mode may be handling a call

    def _count(self, on_reason: Callable[[Reason], object]) -> None:
        store, statistics, first, reason = self.store, self.store.statistics, self.first, self.reason or self.cause
        store.homes.are_zero = False
        if first is not None:
            first.leads_on &= self.was_followed
            if not self.was_logged and (first.loss_s or self.is_divided()):
                store.decisions.count_divided(first, self.saved_s, self.passed_calls)
        if first or reason:
            store.early.count_step(None if self.native_calls else reason)
        if self.retaining_site is not None and reason and reason.cause not in (Cause.RARE, Cause.VARYING_CALLS):
            store.second_passes.revoke(self.retaining_site)
        if self.begins_frozen:
            store.frozen_failures = 0 if self.native_calls else store.frozen_failures + 1
        if self.is_native:
            statistics.native_steps += 1
            statistics.recorded_steps += self.was_logged
            if self.cause:
                statistics.divided_steps[self.cause] += 1
        elif reason:
            if reason not in statistics.torch_steps:
                on_reason(reason)
            statistics.torch_steps[reason] += 1

    # -- leaving calls to torch ------------------------------------------------------------------------------------

    def give_up(self, reason: Reason) -> None:
        """Let torch compute the open region and the rest of the step."""
        if not self.reason:
            self.reason = reason
            self.store.statistics.note_place(reason)
            if self.start is not None and self.store.policy.may_resume:
                self.start.gives_up = True
            self._abandon(reason)
            if reason == NO_BACKWARD_REASON and self.scope is _STEP:
                self.idle_since_s = self.store.statistics.read_clock()

    def _abandon(self, reason: Reason, *, logs: bool = False, counts: bool = True) -> None:
        """Let torch compute the calls of the open region so far. With ``logs``, go on by logging it."""
        tape, log, replay, start = self.tape, self.log, self.replay, self.start
        self._move(CLOSED)
        if start is None:
            return
        self.store.early.is_needed |= reason == EARLIER_GRAPH and start is self.first and self.scope is Scope.STEP
        replaying_threads.discard(self.thread_id)
        if log is not None:
            self.logged_calls += len(log.transcript.calls) or 1
            log.reason = log.reason or reason
            log.close()
            calls = log.transcript.calls
            self.torch_calls += len(calls)
            if not calls or calls[-1].effect is not CallEffect.ENDS:
                self.store.decisions.count_log(start, log.transcript, is_typical=reason == THRESHOLD_LOOP)
        if replay is not None:
            replay.discard_run()
            if replay.flaw:
                self.store.drop(start, replay)
        waste = 0.0
        if tape is not None:
            position = tape.position
            waste = position * LOG_S / max(replay.cost.gain_s, LOG_S) if replay else 0.0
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
        counted = (self.cause if reason == TOO_SMALL else reason) if counts else None
        self.store.decisions.count_torch(start, counted, waste)
        if not self.has_regions:
            self.reason = self.reason or reason

    def _pass_region(self, reason: Reason, *, logs: bool = False) -> None:
        """Abandon the open region before its end, and watch for the next one if there may be any."""
        start = self.start
        assert start is not None
        self.store.make_way(start)
        self.passed_calls += 1
        self._abandon(reason, logs=logs)
        if self.state is CLOSED:
            self.passed = start.parameters
            goes_on = (start.leads_on or start.is_anywhere or self.native_calls) and not start.gives_up
            self.reason = self.reason or (None if goes_on else reason)

    def fail(self, func: Any, error: Exception) -> None:
        """Give up after an error of the tape, which torch raises in its own words if it is the user's."""
        if isinstance(error, ConcurrentDraw) and self.tape and self.replay and self.start:
            position = max(self.tape.states)  # a jump has several calls
            if self._learn_cut(position, self.tape.transcript.calls[position].func, error.reason):
                self.store.drop(self.start, self.replay)
        elif isinstance(error, ShapeDependsOnValues) and self.tape and self.replay and self.start:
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
        if isinstance(func, PureFunction):  # a loop may call it in many places
            func.is_declined = True
        self.start.cuts[position, func] = reason
        self.start.leads_on = True
        return True

    # -- replaying -----------------------------------------------------------------------------------------------------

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
            add_opening(self, start, replay)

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


def _list_parts(argument: Any) -> Iterable[Any]:
    """Return the items of a list, tuple, slice or dict argument; an empty tuple for any other value."""
    if isinstance(argument, list | tuple):
        return argument
    if isinstance(argument, slice):
        return argument.start, argument.stop, argument.step
    return argument.values() if isinstance(argument, dict) else ()
