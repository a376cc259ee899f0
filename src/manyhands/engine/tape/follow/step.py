"""The state of one step: its open region, which a program or a log handles, and the way back to torch.

Three modules of functions work on a step:

    routing     decides for each torch call whether it is replayed, logged, or left to torch
    endings     ends a region or the whole step, with its program or by recording one
    accounting  adds the counts and times of a finished step to the statistics
"""

import enum
import functools
import threading
import weakref
from collections.abc import Callable, Collection, Container, Hashable, Iterable, Mapping, Sequence
from time import perf_counter
from typing import Any

import torch
from torch import Tensor

from manyhands._internal.call_watch import list_modes_above, push_below_watchers
from manyhands._internal.patching import replaying_threads
from manyhands._internal.tensor_trees import is_parameter_type
from manyhands._internal.torch_compat.modes import (
    function_mode_count,
    list_dispatch_modes,
    list_function_modes,
    remove_function_mode,
)
from manyhands._internal.torch_compat.placeholders import is_deferred_tensor
from manyhands._internal.torch_compat.tensors import has_storage, storage_id
from manyhands.engine.kernels.bindings import kernels
from manyhands.engine.tape.backends import choose_backend
from manyhands.engine.tape.compile.program import ShapeDependsOnValues
from manyhands.engine.tape.defer import cached_casts, surroundings
from manyhands.engine.tape.defer.bounds import NO_BACKWARD_REASON, TOO_COSTLY
from manyhands.engine.tape.defer.costs import LOG_S
from manyhands.engine.tape.defer.device_tensors import DeviceInputs
from manyhands.engine.tape.defer.placeholders import Computation
from manyhands.engine.tape.follow import boundaries, interception
from manyhands.engine.tape.ir.calls import CallEffect
from manyhands.engine.tape.ir.functions import PureFunction
from manyhands.engine.tape.ir.reasons import Cause, ConcurrentDraw, Reason
from manyhands.engine.tape.ir.switches import read_autocast
from manyhands.engine.tape.match.log import EARLIER_GRAPH, CallLog
from manyhands.engine.tape.match.subclasses import CastResults
from manyhands.engine.tape.match.tape import Tape
from manyhands.engine.tape.match.thresholds import STEERED
from manyhands.engine.tape.policy.backoff import TOO_SMALL
from manyhands.engine.tape.policy.decisions import TOO_DIVIDED, StepStartRecord
from manyhands.engine.tape.policy.store import ProgramStore
from manyhands.engine.tape.replay.steps import ProgramReplay


class Scope(enum.Enum):
    """What is followed."""

    STEP = enum.auto()  # from a model's call to backward
    CALL = enum.auto()  # one call of a module, such as an evaluation
    CHECKPOINT = enum.auto()  # a checkpointed function, which is one region or none


class RegionState(enum.Enum):
    """What happens to a step's calls. Once the step has a ``reason``, it stays `CLOSED`."""

    CLOSED = enum.auto()  # torch computes them, and one of them may open a region
    OPENING = enum.auto()  # the policy decides about the first
    LOGGING = enum.auto()  # torch computes them, and a log notes them
    RECORDING = enum.auto()  # the log has become a tape, whose program is being made
    REPLAYING = enum.auto()  # a tape matches and defers them


CLOSED, OPENING, LOGGING, RECORDING_TAPE, REPLAYING = RegionState
#: The states from which each can be entered. After a deviation, another tape takes over or the calls are logged anew.
SOURCES = {
    CLOSED: tuple(RegionState),
    OPENING: (CLOSED,),
    LOGGING: (OPENING, CLOSED),
    RECORDING_TAPE: (LOGGING,),
    REPLAYING: (OPENING, LOGGING, RECORDING_TAPE, REPLAYING),
}


#: After this many steps in a row that began with frozen layers and got no program, such layers run on their own.
MAX_FROZEN_FAILURES = 8
STEP_DIFFERS_REASON = Reason("the step differs from the recorded ones", Cause.VARYING_CALLS)
_STEP, _CALL = Scope.STEP, Scope.CALL
NUMBERS_AND_NONE = frozenset({int, float, bool, type(None)})
NO_IDS: frozenset[int] = frozenset()


class FollowedStep(interception.StepMode):
    """One step, which is also the function mode of the thread that has begun it. Any thread with ``lock`` may
    `give_up`. `routing` defines its ``__torch_function__``.
    """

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
    #: The id of that parameter, until the result has begun a region.
    product_weight = 0
    #: The time of the calls that were passed on to torch.
    passed_s = 0.0
    #: What the bypass has counted of its calls in torch, and of its savings.
    judged_calls = 0
    judged_s = 0.0
    #: The deferred calls that torch has computed after all, until the bypass counts them.
    recovered_calls = 0
    #: When it has turned out to have no backward pass. It may stay open for long, so only modules' calls count then.
    idle_since_s: float | None = None
    #: The input of the model's call that has begun the step, if it is so large that arithmetic on it should be native.
    batch: weakref.ref[torch.UntypedStorage] | None = None
    #: Those that the loop had entered within the step, when this mode has left.
    _modes_above: Sequence[Any] = ()
    #: The checkpoints that have begun within it.
    checkpoints = 0
    #: If it follows a checkpointed function: discards what that has noted so far, and returns its new context.
    restart_checkpoint: Callable[[], surroundings.Surroundings] | None = None
    #: Tells that checkpoint from those of other layers, whose first calls may have no parameter.
    checkpoint_key: tuple[int, ...] = ()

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
        self.is_inherited = False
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
        self.computation = computation
        self.casts = CastResults()
        self.began_s = store.statistics.read_clock()
        self.has_regions = scope is _CALL or scope is _STEP
        # Torch computes the step that finds a cut, so a resumed run would round differently.
        self.may_learn_cuts = self.has_regions and not store.policy.may_resume

    def prepare(self, obstacle: Reason | None, batch: Any, site: Hashable) -> None:
        """Note why it cannot be followed, if so, and the input and the place of the call that begins it."""
        self.reason, self.site = obstacle, site
        if (
            self.store.policy.adapts
            and (batch := boundaries.find_large_batch(batch)) is not None
            and "batch_features" not in self.store.disabled
        ):
            self.batch = weakref.ref(batch.untyped_storage())

    def enter(self) -> None:
        """Begin to intercept this thread's calls."""
        kernels.deferral.is_active = True
        push_below_watchers(self, self._modes_above)

    def leave(self) -> bool:
        """Stop intercepting calls; return False if none are intercepted, or one is being handled."""
        replaying_threads.discard(self.thread_id)
        above = list_modes_above(self) if (count := function_mode_count()) > 1 else ()
        if was_active := count > 0 and remove_function_mode(self):
            self._modes_above = above
            kernels.deferral.is_active = False
            if self.reason:  # another thread may have ended the step, and no later call would notice its log
                _close_finished_logs()
        return was_active

    def note_garbage(self, parameters: Collection[int]) -> None:
        """Note that the module of the parameters with these ids is gone."""
        self.is_orphaned |= self.first is not None and not self.first.used.isdisjoint(parameters)

    # -- what belongs to it --------------------------------------------------------------------------------------------

    @property
    def takes_functions(self) -> bool:
        """Whether it also handles a pure `autograd.Function`. Only running one shows whether it has to be declined."""
        return self.may_learn_cuts and not self.reason and "pure_functions" not in self.store.disabled

    @property
    def takes_frozen_layers(self) -> bool:
        """Whether the frozen layers with which its model begins are a part of it, and not calls of their own."""
        return self.site is not None and not self.reason and self.store.frozen_failures < MAX_FROZEN_FAILURES

    @property
    def takes_side_calls(self) -> bool:
        """Whether it uses `side_calls`."""
        return (
            self.scope is not Scope.CHECKPOINT and self.store.policy.adapts and "side_calls" not in self.store.disabled
        )

    @property
    def is_native(self) -> bool:
        """Whether it may use the rewrites that serve the native kernels."""
        return self.first is None or self.first.backend.is_native

    def takes_packed(self, data: Tensor) -> bool:
        """Return whether the rewrites of packed sequences may take a call on this tensor."""
        is_allowed = self.may_learn_cuts and "packed_sequences" not in self.store.disabled
        return is_allowed and self.is_native and not read_autocast() and self.has_result(data)

    @property
    def has_idle_wrappers(self) -> bool:
        """Whether torch computes it, and its layers would get no native kernels of their own."""
        if (reason := self.reason) is None:
            return False
        has_no_kernels = self.first is not None and (self.first.is_light or not self.first.backend.is_native)
        return reason in (TOO_DIVIDED, TOO_SMALL) or reason.cause is Cause.FULL_DEVICE or has_no_kernels

    def has_result(self, x: Tensor) -> bool:
        """Return whether the open region computes a tensor."""
        if self.state is CLOSED or type(x) is not Tensor:
            return False
        return self.log.is_result(x) if self.log else is_deferred_tensor(x)

    def is_input(self, x: Tensor) -> bool:
        """Return whether a call of the open region has already taken a tensor."""
        return id(x) in self.tape.inputs.ids if self.tape else self.log is not None and self.log.has_seen(x)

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

    def call(self, func: Any, *args: Any) -> Any:
        """Handle a call on plain tensors that stands for a part of another."""
        return self.__torch_function__(func, (), args)

    def pass_on(self, func: Any, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Any:
        """Let torch compute a call that is no part of the step."""
        began_s = perf_counter()
        if self.tape is not None and type(inputs := self.tape.inputs) is DeviceInputs:
            result = inputs.watch_call(func, args, kwargs)
        else:
            result = func(*args, **kwargs)
        self.passed_s += perf_counter() - began_s
        return result

    # -- opening a region ----------------------------------------------------------------------------------------------

    def move(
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

    def begin_region(self, func: Any, key: tuple[int, ...], tensors: Sequence[Tensor], *, is_weightless: bool) -> None:
        """Replay or log from this call on ``tensors`` on, unless that is not worth it."""
        store, has_grad = self.store, torch.is_grad_enabled()
        start = store.find_start(
            (func, key, has_grad, self.scope, self.context.is_inference, self.is_in_loop), key, is_training=has_grad
        )
        self.move(OPENING, start)
        self.is_after_cut, start.is_weightless = False, is_weightless and self.first is not None
        start.is_in_loop, start.backend = self.is_in_loop, choose_backend(tensors)
        if self.first is None:
            self._note_first(start)
        if self.scope is _CALL or self.may_learn_cuts or not start.backend.is_native:
            start.size = sum(map(Tensor.numel, tensors))
        if start is self.first and store.decisions.is_too_slow(start):
            self.move(CLOSED)
            self.give_up(TOO_DIVIDED)
        elif start.small_sizes and (reason := store.decisions.find_too_small_reason(start)):
            self.move(CLOSED)
            self.passed, self.cause = start.parameters, self.cause or reason
            self.passed_calls += 1
            if reason.cause is Cause.FULL_DEVICE:
                self.give_up(reason)
        elif not start.skips and (replay := store.find_replay(start)):
            self.begin_replay(start, replay)
        elif reason := start.cuts.get((0, func)):
            self.move(CLOSED)
            self.cause, self.is_after_cut = self.cause or reason, self.may_learn_cuts
        elif store.decisions.is_worth_logging(start):
            store.release_arena_for(start)
            self.move(LOGGING, start, self._open_log(start, self.context))
            self.was_followed = True
        else:
            self.pass_region(store.decisions.explain_miss(start))

    def _open_log(self, start: StepStartRecord, context: surroundings.Surroundings) -> CallLog:
        log = CallLog(context, start.backend)
        log.changing, log.affordable_calls = start.changing, self.store.decisions.count_affordable_calls(start)
        return log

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

    # -- leaving calls to torch ----------------------------------------------------------------------------------------

    def give_up(self, reason: Reason) -> None:
        """Let torch compute the open region and the rest of the step."""
        if not self.reason:
            self.reason = reason
            self.store.statistics.note_place(reason)
            if self.start is not None and self.store.policy.may_resume:
                self.start.has_fallen_back = True
            self.abandon(reason)
            if reason == NO_BACKWARD_REASON and self.scope is _STEP:
                self.idle_since_s = self.store.statistics.read_clock()

    def abandon(self, reason: Reason, *, logs: bool = False, counts: bool = True) -> None:
        """Let torch compute the calls of the open region so far. With ``logs``, go on by logging it."""
        tape, log, replay, start = self.tape, self.log, self.replay, self.start
        self.move(CLOSED)
        if start is None:
            return
        cached_casts.note_reason(reason)
        self.store.early.is_needed |= reason == EARLIER_GRAPH and start is self.first and self.scope is Scope.STEP
        replaying_threads.discard(self.thread_id)
        if log is not None:
            self.logged_calls += len(log.transcript.calls) or 1
            log.reason = log.reason or reason
            log.close()
            calls = log.transcript.calls
            self.torch_calls += len(calls)
            if not calls or calls[-1].effect is not CallEffect.ENDS:
                self.store.decisions.count_log(start, log.transcript, is_typical=reason in (*STEERED, TOO_COSTLY))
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
            cached_casts.note_casts(tape.weights.parameters)
            if log is not None:
                self.move(LOGGING, start, log)
                self.casts.renew()
                return
            self.torch_calls += position
            self.recovered_calls += position
        self.casts.fill()
        self.cause = self.cause or reason
        self.store.statistics.note_place(reason)
        if reason == TOO_SMALL or reason.cause is Cause.FULL_DEVICE:
            start.small_sizes[start.size] = self.cause if reason == TOO_SMALL else reason
        counted = (self.cause if reason == TOO_SMALL else reason) if counts else None
        self.store.decisions.count_torch(start, counted, waste)
        if not self.has_regions:
            self.reason = self.reason or reason

    def pass_region(self, reason: Reason, *, logs: bool = False) -> None:
        """Abandon the open region before its end, and watch for the next one if there may be any."""
        start = self.start
        assert start is not None
        self.store.release_arena_for(start)
        self.passed_calls += 1
        self.abandon(reason, logs=logs)
        if self.state is CLOSED:
            self.passed = start.parameters
            goes_on = (
                start.has_later_regions or start.is_weightless or self.native_calls
            ) and not start.has_fallen_back
            self.reason = self.reason or (None if goes_on else reason)

    def fail(self, func: Any, error: Exception) -> None:
        """Give up after an error of the tape, which torch raises in its own words if it is the user's."""
        if isinstance(error, ConcurrentDraw) and self.tape and self.replay and self.start:
            position = max(self.tape.states)  # a jump has several calls
            if self.learn_cut(position, self.tape.transcript.calls[position].func, error.reason):
                self.store.drop(self.start, self.replay)
        elif isinstance(error, ShapeDependsOnValues) and self.tape and self.replay and self.start:
            position = self.tape.position
            if self.tape.transcript.calls[position].effect is CallEffect.RUNS and self.learn_cut(
                position, func, Reason.of(error)
            ):
                self.store.drop(self.start, self.replay)
        self.give_up(Reason.of(error))

    def learn_cut(self, position: int, func: Any, reason: Reason) -> bool:
        """Let later steps end a region before this call; return False if they may not."""
        if self.start is None or not self.may_learn_cuts:
            return False
        if isinstance(func, PureFunction):  # a loop may call it in many places
            func.is_declined = True
        self.start.cuts[position, func] = reason
        self.start.has_later_regions = True
        return True


def remove_finished_modes() -> None:
    """Remove this thread's modes of steps that were given up inside a torch call, or by another thread."""
    for mode in list_function_modes():
        if isinstance(mode, FollowedStep) and mode.reason:
            mode.leave()
    _close_finished_logs()


def _close_finished_logs() -> None:
    for mode in list_dispatch_modes():
        if isinstance(mode, CallLog) and mode.reason:
            mode.close()


def _list_parts(argument: Any) -> Iterable[Any]:
    """Return the items of a list, tuple, slice or dict argument; an empty tuple for any other value."""
    if isinstance(argument, list | tuple):
        return argument
    if isinstance(argument, slice):
        return argument.start, argument.stop, argument.step
    return argument.values() if isinstance(argument, dict) else ()
