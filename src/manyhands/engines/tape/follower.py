"""Intercepts the torch calls from a model's call to the next ``backward()``, and decides whether that training step is
replayed natively, logged for recording, or left to torch.

The user's Python runs in every step, so branches, hooks, counters and annealed weights need no analysis. Calls that
involve neither a parameter nor a result of the step, such as slicing a batch, are torch's; their results are inputs.
"""

from __future__ import annotations

import operator
import weakref
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor, nn
from torch.overrides import TorchFunctionMode

from manyhands._internal.torch_compat import (
    dispatch_mode_count,
    function_mode_count,
    has_storage,
    is_any_autocast_enabled,
    is_in_backward,
    is_in_ddp_forward,
    list_dispatch_modes,
    push_function_mode,
    remove_function_mode,
    storage_id,
)
from manyhands.engines.tape import interception
from manyhands.engines.tape.calls import END_OF_STEP, get_function_name
from manyhands.engines.tape.gradients import GRAD, GradientBuffers
from manyhands.engines.tape.ir import UnrecordableStep, flatten
from manyhands.engines.tape.log import DESCRIPTIONS, FOREIGN_DRAWS, CallLog, call_or_undo_draws
from manyhands.engines.tape.native_pass import NativePass
from manyhands.engines.tape.replay import RecordingStartedLate, TapeReplay
from manyhands.engines.tape.store import RARE, ProgramStore, StepStartRecord
from manyhands.engines.tape.tape import MISS, Tape
from manyhands.operators.bindings import kernels

STEP_DIFFERS_REASON = "the step differs from the recorded ones"
NO_BACKWARD_REASON = "no backward pass follows the forward pass"

#: Calls on parameters that begin no step.
_PASSIVE = DESCRIPTIONS | {"__set__", "detach", "requires_grad_", "data_ptr", "is_set_to", "untyped_storage"}
_GRAD_ACCESS = (GRAD.__get__, GRAD.__set__)
_NUMBERS_AND_NONE = frozenset({int, float, bool, type(None)})
_is_grad_enabled = torch.is_grad_enabled
_is = operator.is_
_requires_grad = operator.attrgetter("requires_grad")


class Follower(TorchFunctionMode):
    """A torch function mode that records a training loop's steps and replays them as native programs where it can. Call
    `begin` where a step may start, and `close` at the end.

    - ``run_pass``: called in the place of ``backward()`` with a `NativePass`, which it has to run
    - ``keeps_graph``: whether ``run_pass`` reads the graph of the loss
    - ``on_reason``: called once with each reason for which torch computes a step
    """

    def __init__(
        self,
        homes: GradientBuffers | None = None,
        *,
        run_pass: Callable[[NativePass], None] = lambda native: native.run(1.0),
        keeps_graph: bool = False,
        on_reason: Callable[[str], object] = lambda _: None,
    ) -> None:
        super().__init__()
        self.homes = homes or GradientBuffers()
        self._store = ProgramStore(self.homes, keeps_graph=keeps_graph)
        self.statistics = self._store.statistics
        #: Whether steps have to be followed from before the model's call.
        self.starts_early = False
        #: The program of the last native step.
        self.newest: TapeReplay | None = None
        #: An object that is kept alive as long as the modules that call `begin`.
        self.owner: object = None
        self._run_pass = run_pass
        self._keeps_graph = keeps_graph
        self._on_reason = on_reason
        #: Whether a step has begun and not ended.
        self.is_in_step = False
        self._is_pushed = self._is_in_backward = False
        self._start: StepStartRecord | None = None
        self._replay: TapeReplay | None = None
        self._tape: Tape | None = None  # of the replay
        self._log: CallLog | None = None
        self._open_logs: list[CallLog] = []  # given up, but still on the stack of dispatch modes
        self._reason = ""  # why torch computes the rest of this step
        self._uninstall = weakref.finalize(self, interception.install().close)

    def close(self) -> None:
        """Let torch finish the current training step, and free all recorded programs."""
        self.settle()
        self._close_logs()
        self._uninstall()
        self._discard_programs()

    # -- steps -----------------------------------------------------------------------------------------------------

    @property
    def has_calls(self) -> bool:
        """Whether the present step has made its first call on a tensor with gradients."""
        return self._start is not None

    def begin(self) -> None:
        """Begin a training step and intercept this thread's torch calls, unless a step has already begun."""
        if self._open_logs:
            self._close_logs()
        if self.is_in_step:
            if self._reason and self._is_pushed:
                self._pop()
            elif self._start is None and not _is_grad_enabled():  # an early start, but an evaluation follows
                self.settle()
        elif _is_grad_enabled() and interception.state.follower is None and not is_in_backward():
            self.is_in_step = True
            interception.state.follower = self
            if self._is_pushed or function_mode_count() or dispatch_mode_count():
                self._remove_leftovers()
            if function_mode_count() or kernels.is_torch_tracing() or is_in_ddp_forward():
                self._reason = "a mode, a compiler or DistributedDataParallel watches the step"
            elif name := interception.find_replaced_function():
                self._reason = f"{name} was replaced"
            else:
                self._is_pushed = kernels.deferral.is_active = True
                push_function_mode(self)

    def leave_to_torch(self, reason: str) -> None:
        """Fall back to torch for the current training step, including the calls deferred so far."""
        if self._is_pushed:
            self._pop()
            self._give_up(reason)

    def flush_draws(self) -> None:
        """Advance the random generator to the state that it would have in plain torch."""
        step = self._tape or self._log
        if step is not None and step.has_drawn and function_mode_count():
            self.leave_to_torch(FOREIGN_DRAWS)

    def settle(self, reason: str = NO_BACKWARD_REASON) -> None:
        """End the current training step without a native backward pass; torch computes any deferred calls."""
        if self.is_in_step and interception.state.follower is self and not self._is_in_backward:
            try:
                self.leave_to_torch(reason)
            finally:
                self._end_step()

    def backward(self, loss: Tensor) -> bool:
        """End the training step by running ``loss.backward()`` natively; return False if torch has to run it."""
        if self._is_in_backward:
            return False
        self._is_in_backward = True
        try:
            if self._is_pushed:
                self._pop()
            native = None if self._reason else self._prepare_pass(loss)
            if native is not None:
                self._run_pass(native)
            return native is not None
        except KeyboardInterrupt:  # it may have come at any point of a program's bookkeeping
            self._discard_programs()
            raise
        finally:
            try:
                self._give_up("the step has raised an error")
            finally:
                self._is_in_backward = False
                self._end_step()

    def _prepare_pass(self, loss: Tensor) -> NativePass | None:
        if function_mode_count() or dispatch_mode_count() > (self._log is not None):
            self._give_up("a mode watches the backward pass")
        elif self._log is not None and (loss.numel() != 1 or not loss.requires_grad):
            self._give_up("backward is called on something else than a loss")
        if self._replay is not None:
            self._follow_backward(loss)
        if self._log is not None:
            self._record(loss)
        if self._replay is None:
            self._reason = self._reason or "the loss is computed before the model is called"
            return None
        try:
            self._replay.run_forward()
        except Exception as error:  # torch raises the real one in its own words
            self._give_up(str(error))
            return None
        return NativePass(self._replay, loss, self._give_up, self._finish)

    def _follow_backward(self, loss: Tensor) -> None:
        assert self._tape is not None
        is_expected = self._tape.follow(END_OF_STEP, (loss,), None) is not MISS
        if not is_expected and self._switch_tape(END_OF_STEP, (loss,), None):
            is_expected = self._tape.follow(END_OF_STEP, (loss,), None) is not MISS
        assert self._replay is not None
        if obstacle := self._replay.find_obstacle() if is_expected else STEP_DIFFERS_REASON:
            self._give_up(obstacle, logs=True)
        elif self._replay.delivery.is_borrowed():
            self.homes.copies = True
            self._give_up("the loop keeps gradients", logs=True)
            self._discard_programs()

    def _record(self, loss: Tensor) -> None:
        log, start = self._log, self._start
        assert log is not None
        assert start is not None
        log.finish(loss)
        if reason := log.reason or self._check_log(log):
            return self._give_up(reason)
        if not self._store.is_worth_recording(start, log.transcript):
            return self._give_up(RARE)
        self._log = None
        self._tape = Tape(log)
        del log
        try:
            self._replay = self._store.record(start, self._tape)
        except UnrecordableStep as error:
            self.starts_early |= isinstance(error, RecordingStartedLate)
            self._give_up(str(error))
        return None

    def _check_log(self, log: CallLog) -> str:
        """Return why a logged step cannot be recorded, judging by its real autograd graph; empty if it can."""
        if any(isinstance(x.grad_fn, torch.autograd.function.BackwardCFunction) for x in log.find_results().values()):
            return interception.CUSTOM_FUNCTION
        if self._keeps_graph and log.differentiates_by_parameters():
            return "the step calls torch.autograd.grad on parameters"
        return ""

    def _finish(self) -> None:
        replay, start = self._replay, self._start
        assert replay is not None
        assert start is not None
        self._replay = self._tape = None
        self.newest = replay
        self._store.count_native_step(start, replay)
        if replay.flaw:
            self._store.drop(start, replay)

    def _give_up(self, reason: str, *, logs: bool = False) -> None:
        """Stop replaying or logging this step, and fall back to torch. With ``logs``, log torch's calls, so that this
        kind of step can be recorded.
        """
        tape, log, replay, start = self._tape, self._log, self._replay, self._start
        if tape is None and log is None and (start is not None or self._reason):
            return
        self._tape = self._log = self._replay = None
        self._reason = reason
        if log is not None:
            log.reason = log.reason or reason
            self._open_logs.append(log)
            self._close_logs()
        if replay is not None and start is not None:
            replay.recording.outcome = None  # it belongs to the recorded step alone
            if replay.flaw:
                self._store.drop(start, replay)
        if tape is not None:
            self._log = tape.recover(logs=logs and start is not None and not start.skips)
            self._reason = reason if self._log is None else ""

    def _remove_leftovers(self) -> None:
        """Remove the torch modes left behind by a step that ended inside a torch function, or by an interrupt."""
        remove_function_mode(self)
        self._is_pushed = kernels.deferral.is_active = False
        self._open_logs += [mode for mode in list_dispatch_modes() if isinstance(mode, CallLog)]
        self._close_logs()

    def _close_logs(self) -> None:
        # Leaving inference mode restores the dispatcher's state, and with it the keys of a mode that is gone.
        while self._open_logs and not torch.is_inference_mode_enabled():
            self._open_logs.pop().close()

    def _pop(self) -> None:
        if remove_function_mode(self):
            self._is_pushed = kernels.deferral.is_active = False

    def _end_step(self) -> None:
        start, reason = self._start, self._reason
        self._close_logs()
        self.is_in_step = self.homes.are_zero = False
        interception.state.follower = self._start = None
        self._reason = ""
        if reason and (start is not None or reason != NO_BACKWARD_REASON):
            if reason not in self.statistics.torch_steps:
                self._on_reason(reason)
            self._store.count_torch_step(start, reason)

    def _discard_programs(self) -> None:
        self.newest = None
        self._store.clear()

    # -- calls -----------------------------------------------------------------------------------------------------

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        tape = self._tape
        if tape is not None:  # the usual case: the expected function, on the very objects that it got before
            expected, keywords, has_grad, count, get_arguments, result = tape.expected[tape.position]
            if result is not None and func == expected and has_grad is _is_grad_enabled():
                given = (*args, *kwargs.values()) if kwargs else args
                if (
                    len(given) == count
                    and all(map(_is, given, get_arguments(tape.values)))
                    and (tuple(kwargs) if kwargs else ()) == keywords
                    and not is_any_autocast_enabled()
                ):
                    tape.position += 1
                    return tape.values[result]
            if (result := self._follow(tape, func, args, kwargs or {})) is not MISS:
                return result
        return self._handle(func, args, kwargs or {})

    def _handle(self, func: Any, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Any:
        """Handle a torch call outside a replay: start a replay or a log, log the call, or just run it."""
        if self._reason or not self.is_in_step or (func in _GRAD_ACCESS and self._is_outside_gradient(args)):
            return func(*args, **kwargs)
        if self._start is None:
            tensors = [x for x in flatten([*args, *kwargs.values()]) if isinstance(x, Tensor) and not x.is_nested]
            if not _can_start(func, tensors):
                return func(*args, **kwargs)
            self._choose_start(func, tensors)
        if self._tape is not None and (result := self._follow(self._tape, func, args, kwargs)) is not MISS:
            return result
        log = self._log
        if log is None:
            return func(*args, **kwargs)
        try:
            return (log.run if self._is_part_of_step((*args, *kwargs.values())) else log.run_other)(func, args, kwargs)
        except KeyboardInterrupt:
            log.reason = "the step was interrupted"
            raise
        finally:
            if log.reason:
                self._give_up(log.reason)

    def _follow(self, tape: Tape, func: Any, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Any:
        """Match a torch call against the recorded step and return its result; on a mismatch, let torch recompute the
        calls so far and return `MISS`.
        """
        if func in _GRAD_ACCESS and self._is_outside_gradient(args):
            return func(*args)
        try:
            result = tape.follow(func, args, kwargs)
        except Exception as error:  # a read has run the program; torch raises its own error
            self._give_up(str(error))
            return MISS
        if result is not MISS:
            return result
        if not self._is_part_of_step((*args, *kwargs.values())):
            if not tape.has_drawn:
                return func(*args, **kwargs)
            result, is_undone = call_or_undo_draws(func, args, kwargs)
            if not is_undone:
                return result
        if self._switch_tape(func, args, kwargs):
            assert self._tape is not None
            return self._follow(self._tape, func, args, kwargs)
        self._give_up(STEP_DIFFERS_REASON, logs=True)
        return MISS

    def _is_part_of_step(self, arguments: Iterable[Any]) -> bool:
        for x in arguments:
            kind = type(x)
            if kind in _NUMBERS_AND_NONE:
                continue
            if isinstance(x, Tensor):
                if x.is_meta or x.requires_grad or kind is nn.Parameter or self._is_shared_with_step(x):
                    return True
            elif self._is_part_of_step(_list_parts(x)):
                return True
        return False

    def _is_outside_gradient(self, args: Sequence[Any]) -> bool:
        """Return whether an access to a leaf's ``.grad`` is outside the step, like ``zero_grad`` before backward."""
        x = args[0]
        is_leaf = type(x) is nn.Parameter or (x.is_leaf and not x.is_meta and not self._is_shared_with_step(x))
        return is_leaf and not self._is_part_of_step(args[1:])

    def _is_shared_with_step(self, x: Tensor) -> bool:
        """Return whether a real tensor without gradients is a result of the step, or shares the program's memory."""
        if self._tape is None:
            return self._log is not None and self._log.is_shared_with_step(x)
        if not has_storage(x):
            return False
        storage = storage_id(x)
        return storage in self._tape.parameter_storages or storage in self._tape.stale_storages

    def _choose_start(self, func: Any, tensors: Sequence[Tensor]) -> None:
        key = func, *[id(x) if type(x) is nn.Parameter else x.shape for x in tensors]
        self._start = start = self._store.find_start(key)
        if start.skips:
            self._reason = start.reason
        elif start.replays:
            self._replay = start.replays[0]
            self._tape = self._replay.tape
        elif self._store.is_worth_logging(start):
            self._log = CallLog()
        else:
            self._reason = RARE

    def _switch_tape(self, func: Any, args: Sequence[Any], kwargs: Mapping[str, Any] | None) -> bool:
        """Switch to another recorded step that matches the calls so far and this call; return whether one exists."""
        tape, start = self._tape, self._start
        assert tape is not None
        assert start is not None
        for replay in start.replays[1:]:
            if replay.tape.can_take_over(tape, func, args, kwargs) and replay.is_current():
                replay.tape.take_over(tape)
                start.replays.remove(replay)
                start.replays.insert(0, replay)
                self._replay, self._tape = replay, replay.tape
                return True
        return False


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
