"""Intercepts the torch calls of one training step, which is replayed natively, logged for recording, or left to torch.

The user's Python runs in every step, so branches, hooks, counters and annealed weights need no analysis. Calls that
involve neither a parameter nor a result of the step, such as slicing a batch, are torch's; their results are inputs.
"""

from __future__ import annotations

import operator
import threading
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor, nn
from torch.overrides import TorchFunctionMode

from manyhands._internal.patching import replaying_threads
from manyhands._internal.torch_compat import (
    dispatch_mode_count,
    has_storage,
    is_deferred_tensor,
    list_dispatch_modes,
    list_function_modes,
    push_function_mode,
    remove_function_mode,
    storage_id,
)
from manyhands.engines.tape import surroundings
from manyhands.engines.tape.calls import END_OF_STEP, get_function_name
from manyhands.engines.tape.gradients import GRAD
from manyhands.engines.tape.inputs import CHANGED_INPUT
from manyhands.engines.tape.ir import UnrecordableStep, flatten
from manyhands.engines.tape.log import DESCRIPTIONS, CallLog
from manyhands.engines.tape.replay import TapeReplay
from manyhands.engines.tape.store import RARE, ProgramStore, StepStartRecord
from manyhands.engines.tape.tape import MISS, Tape
from manyhands.operators.bindings import kernels

STEP_DIFFERS_REASON = "the step differs from the recorded ones"

#: Calls on parameters that begin no step.
_PASSIVE = DESCRIPTIONS | {"__set__", "detach", "requires_grad_", "data_ptr", "is_set_to", "untyped_storage"}
_GRAD_ACCESS = (GRAD.__get__, GRAD.__set__)
_NUMBERS_AND_NONE = frozenset({int, float, bool, type(None)})
_PLAIN_TYPES = frozenset({Tensor, nn.Parameter})
_is_grad_enabled = torch.is_grad_enabled
_is = operator.is_
_requires_grad = operator.attrgetter("requires_grad")


class FollowedStep(TorchFunctionMode):
    """The function mode of one step, on the thread that has begun it. Any thread that holds ``lock`` may `give_up`."""

    def __init__(self, store: ProgramStore, lock: threading.RLock) -> None:
        super().__init__()
        self.thread = threading.current_thread()
        #: Why torch computes the rest of this step.
        self.reason = ""
        #: Set at the first call on a tensor with gradients.
        self.start: StepStartRecord | None = None
        self.replay: TapeReplay | None = None
        self.tape: Tape | None = None  # of the replay, or the one that is being recorded
        self.log: CallLog | None = None
        self._thread_id = threading.get_ident()
        self._store = store
        self._lock = lock

    def enter(self) -> None:
        """Begin to intercept this thread's calls."""
        kernels.deferral.is_active = True
        push_function_mode(self)

    def leave(self) -> None:
        """Stop intercepting calls, unless one is being handled."""
        replaying_threads.discard(self._thread_id)
        if remove_function_mode(self):
            kernels.deferral.is_active = False

    def give_up(self, reason: str, *, logs: bool = False) -> None:
        """Stop replaying or logging, and fall back to torch. With ``logs``, log torch's calls, so that this kind of
        step can be recorded.
        """
        if self.reason:
            return
        tape, log, replay, start = self.tape, self.log, self.replay, self.start
        self.tape = self.log = self.replay = None
        self.reason = reason
        replaying_threads.discard(self._thread_id)
        if log is not None:
            log.reason = log.reason or reason
            log.close()
        if replay is not None and start is not None:
            replay.recording.outcome = None  # it belongs to the recorded step alone
            if replay.flaw:
                self._store.drop(start, replay)
        if tape is not None:
            self.log = tape.recover(logs=logs and start is not None and not start.skips)
            self.reason = reason if self.log is None else ""

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        with self._lock:
            tape = self.tape
            if tape is None or (types and not _PLAIN_TYPES.issuperset(types)):
                result = MISS if self.reason else self._handle(func, types, args, kwargs or {})
            else:  # the usual case: the expected function, on the very objects that it got before
                expected, keywords, has_grad, count, get_arguments, result, computes = tape.expected[tape.position]
                if result is not None and func == expected and has_grad is _is_grad_enabled():
                    given = (*args, *kwargs.values()) if kwargs else args
                    if (
                        len(given) == count
                        and all(map(_is, given, get_arguments(tape.values)))
                        and (tuple(kwargs) if kwargs else ()) == keywords
                        and not (computes and tape.needs_check())
                    ):
                        tape.position += 1
                        return tape.values[result]
                result = self.follow(func, args, kwargs or {})
                if result is MISS and self.log is not None:
                    result = self._handle(func, types, args, kwargs or {})
        if result is not MISS:
            return result
        if self.reason and dispatch_mode_count():
            remove_finished_modes()
        return func(*args, **(kwargs or {}))

    def _handle(self, func: Any, types: Any, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Any:
        """Replay or log a torch call; return `MISS` if it is simply torch's."""
        if func in _GRAD_ACCESS and self._is_outside_gradient(args):
            return MISS
        if self.start is None:
            tensors = [x for x in flatten([*args, *kwargs.values()]) if isinstance(x, Tensor) and not x.is_nested]
            if not _can_start(func, tensors):
                return MISS
            self._choose_start(func, tensors)
        if not _PLAIN_TYPES.issuperset(types or ()) and self._is_part_of_step((*args, *kwargs.values())):
            self.give_up("a tensor is of a subclass")
        if self.tape is not None and (result := self.follow(func, args, kwargs)) is not MISS:
            return result
        log = self.log
        if log is None or not self._is_part_of_step((*args, *kwargs.values())):
            return MISS
        try:
            return log.run(func, args, kwargs)
        except KeyboardInterrupt:
            log.reason = "the step was interrupted"
            raise
        finally:
            if log.reason:
                self.give_up(log.reason)

    def follow(self, func: Any, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Any:
        """Match a torch call against the recorded steps and return its result, or `MISS`. If the call is part of the
        step and matches none, torch first computes the calls so far.
        """
        assert self.tape is not None
        try:
            if (result := self.tape.follow(func, args, kwargs)) is not MISS:
                return result
            if func in _GRAD_ACCESS and self._is_outside_gradient(args):
                return MISS
            if func is END_OF_STEP or self._is_part_of_step((*args, *kwargs.values())):
                if self._switch_tape(func, args, kwargs):
                    return self.tape.follow(func, args, kwargs)
                reason = STEP_DIFFERS_REASON
            elif args and id(args[0]) in self.tape.inputs.ids and _is_in_place(func):
                reason = CHANGED_INPUT  # a copy of its values would not undo a change of its shape
            else:
                return MISS
        except Exception as error:  # if it is the user's, torch raises it in its own words
            reason = str(error) or type(error).__name__
        self.give_up(reason, logs=reason == STEP_DIFFERS_REASON)
        return MISS

    def _is_part_of_step(self, arguments: Iterable[Any]) -> bool:
        for x in arguments:
            kind = type(x)
            if kind in _NUMBERS_AND_NONE:
                continue
            if isinstance(x, Tensor):
                if x.requires_grad or kind is nn.Parameter or self._is_shared_with_step(x):
                    return True
            elif self._is_part_of_step(_list_parts(x)):
                return True
        return False

    def _is_outside_gradient(self, args: Sequence[Any]) -> bool:
        """Return whether an access to a leaf's ``.grad`` is outside the step, like ``zero_grad`` before backward."""
        x = args[0]
        is_leaf = type(x) is nn.Parameter or (x.is_leaf and not self._is_shared_with_step(x))
        return is_leaf and not self._is_part_of_step(args[1:])

    def _is_shared_with_step(self, x: Tensor) -> bool:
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

    def _choose_start(self, func: Any, tensors: Sequence[Tensor]) -> None:
        key = func, *[id(x) if type(x) is nn.Parameter else x.shape for x in tensors]
        self.start = start = self._store.find_start(key)
        if start.skips:
            self.reason = start.reason
        elif start.replays:
            start.replays[0].tape.weights.begin()
            self.replay = start.replays[0]
            self.tape = self.replay.tape
            replaying_threads.add(self._thread_id)
        elif self._store.is_worth_logging(start):
            self.log = CallLog()
        else:
            self.reason = RARE

    def _switch_tape(self, func: Any, args: Sequence[Any], kwargs: Mapping[str, Any] | None) -> bool:
        """Switch to another recorded step that matches the calls so far and this call; return whether one exists."""
        tape, start = self.tape, self.start
        assert tape is not None
        assert start is not None
        for replay in start.replays[1:]:
            if replay.tape.can_take_over(tape, func, args, kwargs) and replay.is_current():
                if obstacle := surroundings.find_obstacle():
                    raise UnrecordableStep(obstacle)
                tape.check_memory()
                replay.tape.take_over(tape)
                start.replays.remove(replay)
                start.replays.insert(0, replay)
                self.replay, self.tape = replay, replay.tape
                replay.tape.catch_up()
                return True
        return False


def remove_finished_modes() -> None:
    """Remove this thread's modes of steps that were given up inside a torch call, or by another thread."""
    for mode in list_function_modes():
        if isinstance(mode, FollowedStep) and mode.reason:
            mode.leave()
    for mode in list_dispatch_modes():
        if isinstance(mode, CallLog) and mode.reason:
            mode.close()


def _is_in_place(func: Any) -> bool:
    name = getattr(func, "__name__", "")
    return name == "__set__" or (name.endswith("_") and not name.endswith("__"))


def _list_parts(argument: Any) -> Iterable[Any]:
    """Return the items of a list, tuple, slice or dict argument; an empty tuple for any other value."""
    if isinstance(argument, list | tuple):
        return argument
    if isinstance(argument, slice):
        return argument.start, argument.stop, argument.step
    return argument.values() if isinstance(argument, dict) else ()


def _can_start(func: Any, tensors: Sequence[Tensor]) -> bool:
    """Return whether a torch call can start a training step, because autograd would record it."""
    if not _is_grad_enabled() or not any(map(_requires_grad, tensors)):
        return False
    name = get_function_name(func)
    return name not in _PASSIVE if getattr(func, "__name__", "") != "__get__" else name in ("T", "mT")
