"""Decides, from a model's call to the next ``backward()``, whether a step is followed, logged or left to torch.

The user's Python runs in every step, so branches, hooks, counters and annealed weights need no analysis. Calls that
involve neither a parameter nor a result of the step, such as slicing a batch, are torch's; their results are inputs.

Which steps are recorded depends on counts alone, not on times, so a run repeats bit for bit.
"""

from __future__ import annotations

import collections
import operator
import weakref
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

import torch
from torch import Tensor, nn
from torch.overrides import TorchFunctionMode

from manyhands._internal.torch_compat import (
    dispatch_mode_count,
    function_mode_count,
    has_storage,
    is_in_backward,
    is_in_ddp_forward,
    push_function_mode,
    remove_function_mode,
    storage_id,
)
from manyhands.engines.tape import interception
from manyhands.engines.tape.arena import Arena
from manyhands.engines.tape.calls import END_OF_STEP, name_of
from manyhands.engines.tape.gradients import GradientHomes
from manyhands.engines.tape.ir import Unrecordable, flatten
from manyhands.engines.tape.log import DESCRIPTIONS, FOREIGN_DRAWS, Log, call_or_undo_draws
from manyhands.engines.tape.native_pass import NativePass
from manyhands.engines.tape.replay import LateStart, Replay
from manyhands.engines.tape.tape import MISS, Tape
from manyhands.operators import kernels

#: So many kinds of step are recorded at first sight; further ones when they have come `MIN_SIGHTINGS` times.
FREE_RECORDINGS = 4
MIN_SIGHTINGS = 3
#: Limits of all programs together. They share their arena, but each has a copy of its inputs.
MAX_PROGRAMS = 256
MAX_INPUTS_B = 2**28
#: After more steps than this in torch, each further one doubles the number of steps that are not even logged.
MAX_DEBT = 3
MAX_SKIPPED_STEPS = 4096
#: A step that is only logged to count its form costs less, and may pay later.
RARE, RARE_DEBT = "a step of this form is rare", 1 / 8
#: The memory of first calls and of sightings is cleared at this size.
MAX_REMEMBERED = 4096

DIFFERS = "the step differs from the recorded ones"

#: Calls on parameters that begin no step.
_PASSIVE = DESCRIPTIONS | {"__set__", "detach", "requires_grad_", "data_ptr", "is_set_to", "untyped_storage"}
_GRAD_ACCESS = (Tensor.grad.__get__, Tensor.grad.__set__)  # type: ignore[attr-defined]
_NUMBERS_AND_NONE = frozenset({int, float, bool, type(None)})
_is_grad_enabled = torch.is_grad_enabled
_is_autocast_enabled = torch.is_autocast_enabled
_is = operator.is_
_requires_grad = operator.attrgetter("requires_grad")


@dataclass
class Start:
    """What is known of the steps that begin with the same call."""

    replays: list[Replay] = field(default_factory=list)  # the last used one first
    sightings: int = 0
    debt: float = 0.0
    skips: int = 0
    reason: str = ""  # of the last step that torch has finished


@dataclass
class Statistics:
    """How the backward passes so far were computed."""

    native_steps: int = 0
    recordings: int = 0
    #: The recordings that have become programs, their operators, and those of them that stay torch's.
    programs: int = 0
    operators: int = 0
    torch_operators: collections.Counter[str] = field(default_factory=collections.Counter)
    #: The steps that torch has computed, by their reason.
    torch_steps: collections.Counter[str] = field(default_factory=collections.Counter)


class Follower(TorchFunctionMode):
    """Runs the steps of one loop natively where it can. Call `begin` where a step may start, and `close` at the end.

    - ``run_pass``: called in the place of ``backward()`` with a `NativePass`, which it has to run
    - ``keeps_graph``: whether ``run_pass`` reads the graph of the loss
    - ``on_reason``: called once with each reason for which torch computes a step
    """

    def __init__(
        self,
        homes: GradientHomes | None = None,
        *,
        run_pass: Callable[[NativePass], None] = lambda native: native.run(1.0),
        keeps_graph: bool = False,
        on_reason: Callable[[str], object] = lambda _: None,
    ) -> None:
        super().__init__()
        self.homes = homes or GradientHomes()
        self.statistics = Statistics()
        #: Whether steps have to be followed from before the model's call.
        self.starts_early = False
        #: The program of the last native step.
        self.newest: Replay | None = None
        #: Whatever has to live as long as the modules that call `begin`.
        self.owner: object = None
        self._run_pass = run_pass
        self._keeps_graph = keeps_graph
        self._on_reason = on_reason
        self._arena = Arena()
        self._starts: dict[tuple[Any, ...], Start] = {}
        self._sightings: collections.Counter[int] = collections.Counter()
        #: Whether a step has begun and not ended.
        self.is_in_step = False
        self._is_pushed = self._is_in_backward = False
        self._start: Start | None = None
        self._replay: Replay | None = None
        self._tape: Tape | None = None  # of the replay
        self._log: Log | None = None
        self._open_logs: list[Log] = []  # given up, but still on the stack of dispatch modes
        self._reason = ""  # why torch computes the rest of this step
        self._uninstall = weakref.finalize(self, interception.install().close)

    def close(self) -> None:
        """End the present step in torch, and free the programs."""
        self.settle()
        self._close_logs()
        self._uninstall()
        self._discard_programs()

    # -- steps -----------------------------------------------------------------------------------------------------

    def begin(self) -> None:
        """Follow this thread's calls from here on, unless a step has begun already."""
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
            if self._is_pushed:  # the last step has ended inside a torch function
                self._pop()
            if function_mode_count() or kernels.is_watched() or is_in_ddp_forward():
                self._reason = "a mode, a compiler or DistributedDataParallel watches the step"
            else:
                self._is_pushed = kernels.deferral.is_active = True
                push_function_mode(self)

    def leave_to_torch(self, reason: str) -> None:
        """Let torch compute the step, the calls so far included."""
        if self._is_pushed:
            self._pop()
            self._give_up(reason)

    def flush_draws(self) -> None:
        """Bring the generator to the state that it would have in torch."""
        step = self._tape or self._log
        if step is not None and step.has_drawn and function_mode_count():
            self.leave_to_torch(FOREIGN_DRAWS)

    def settle(self, reason: str = "no backward pass follows the forward pass") -> None:
        """End the present step without a native backward pass."""
        if self.is_in_step and interception.state.follower is self and not self._is_in_backward:
            try:
                self.leave_to_torch(reason)
            finally:
                self._end_step()

    def backward(self, loss: Tensor) -> bool:
        """End the step with ``loss.backward()``; return False if torch has to do that."""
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
        if obstacle := self._replay.find_obstacle() if is_expected else DIFFERS:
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
        if reason := log.reason or self._check_budget(log) or self._check_log(log):
            return self._give_up(reason)
        self._log = None
        self._tape = tape = Tape(log)
        for old in [replay for replay in start.replays if replay.tape.transcript.keys == tape.transcript.keys]:
            tape.transcript.kept |= old.tape.transcript.kept
            start.replays.remove(old)
            start.debt += 1
        del log
        self.statistics.recordings += 1
        self._make_room()
        try:
            self._replay = Replay(tape, self.homes, self._arena, keeps_graph=self._keeps_graph)
        except Unrecordable as error:
            self.starts_early |= isinstance(error, LateStart)
            return self._give_up(str(error))
        start.replays.insert(0, self._replay)
        self.statistics.programs += 1
        self.statistics.operators += self._replay.recording.operator_count
        self.statistics.torch_operators += self._replay.recording.program.count_torch_calls()
        return None

    def _check_budget(self, log: Log) -> str:
        if len(self._sightings) > MAX_REMEMBERED:
            self._sightings.clear()
        self._sightings[key := hash(tuple(log.transcript.keys))] += 1
        assert self._start is not None
        is_known_start = not self._start.replays and self._start.sightings == MIN_SIGHTINGS and not self._start.debt
        if (
            self.statistics.recordings >= FREE_RECORDINGS
            and self._sightings[key] < MIN_SIGHTINGS
            and not is_known_start
        ):
            return RARE
        del self._sightings[key]
        return ""

    def _make_room(self) -> None:
        """Drop the programs that were not used for the longest time, until one more fits."""
        programs = [(replay, start) for start in self._starts.values() for replay in start.replays]
        programs.sort(key=lambda pair: -pair[0].last_step)
        while len(programs) >= MAX_PROGRAMS or sum(replay.inputs_B for replay, _ in programs) > MAX_INPUTS_B:
            replay, start = programs.pop()
            start.replays.remove(replay)
            start.sightings = 0

    def _check_log(self, log: Log) -> str:
        """Reject what only the real graph shows."""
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
        self.statistics.native_steps += 1
        replay.last_step = self.statistics.native_steps
        start.debt = max(start.debt - 1, 0.0) if replay.uses > 1 else start.debt
        if replay.flaw:
            self._drop(replay, start)

    def _drop(self, replay: Replay, start: Start) -> None:
        start.replays.remove(replay)
        start.reason = replay.flaw
        start.debt += MAX_DEBT
        start.skips = MAX_SKIPPED_STEPS

    def _give_up(self, reason: str, *, logs: bool = False) -> None:
        """Leave the tape or the log. With ``logs``, torch's calls are logged, so that this kind of step gets a tape."""
        tape, log, replay, start = self._tape, self._log, self._replay, self._start
        if tape is None and log is None and (start is not None or self._reason):
            return
        self._tape = self._log = self._replay = None
        self._reason = reason
        if log is not None:
            log.reason = log.reason or reason
            self._open_logs.append(log)
            self._close_logs()
        if replay is not None and replay.flaw and start is not None:
            self._drop(replay, start)
        if tape is not None:
            self._log = tape.recover(logs=logs and start is not None and not start.skips)
            self._reason = reason if self._log is None else ""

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
        if not reason or (start is None and reason.startswith("no backward")):
            return
        if reason not in self.statistics.torch_steps:
            self._on_reason(reason)
        self.statistics.torch_steps[reason] += 1
        if start is not None and start.skips:
            start.skips -= 1
        elif start is not None and (start.replays or start.sightings >= MIN_SIGHTINGS):
            start.reason = reason
            start.debt += RARE_DEBT if reason == RARE else 1
            if start.debt > MAX_DEBT:
                start.skips = int(min(2 ** (start.debt - MAX_DEBT), MAX_SKIPPED_STEPS))

    def _discard_programs(self) -> None:
        for start in self._starts.values():
            start.replays.clear()
        self.newest = None
        self.homes.clear()
        self._arena = Arena()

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
                    and not _is_autocast_enabled("cpu")
                ):
                    tape.position += 1
                    return tape.values[result]
            if (result := self._follow(tape, func, args, kwargs or {})) is not MISS:
                return result
        return self._handle(func, args, kwargs or {})

    def _handle(self, func: Any, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Any:
        """Handle a call that no tape is being followed for."""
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
        finally:
            if log.reason:
                self._give_up(log.reason)

    def _follow(self, tape: Tape, func: Any, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Any:
        """Return the result of a call, or `MISS` after torch has made up for the calls so far."""
        if func in _GRAD_ACCESS and self._is_outside_gradient(args):
            return func(*args)
        try:
            result = tape.follow(func, args, kwargs)
        except Exception as error:  # a read has run the program; torch raises the error in its own words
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
        self._give_up(DIFFERS, logs=True)
        return MISS

    def _is_part_of_step(self, arguments: Iterable[Any]) -> bool:
        for x in arguments:
            kind = type(x)
            if kind in _NUMBERS_AND_NONE:
                continue
            if kind is Tensor or isinstance(x, Tensor):
                if x.is_meta or x.requires_grad or kind is nn.Parameter or self._is_result(x):
                    return True
            elif isinstance(x, list | tuple):
                if self._is_part_of_step(x):
                    return True
            elif kind is slice and self._is_part_of_step((x.start, x.stop, x.step)):
                return True
            elif kind is dict and self._is_part_of_step(x.values()):
                return True
        return False

    def _is_outside_gradient(self, args: Sequence[Any]) -> bool:
        """Whether a leaf's ``.grad`` is got or set apart from the step, as by ``zero_grad`` before backward."""
        x = args[0]
        is_leaf = type(x) is nn.Parameter or (x.is_leaf and not x.is_meta and not self._is_result(x))
        return is_leaf and not self._is_part_of_step(args[1:])

    def _is_result(self, x: Tensor) -> bool:
        """Whether a real tensor without gradients gets its values from the step."""
        if self._tape is None:
            return self._log is not None and self._log.depends_on_step(x)
        stale = self._tape.stale_storages
        return bool(stale) and has_storage(x) and storage_id(x) in stale

    def _choose_start(self, func: Any, tensors: Sequence[Tensor]) -> None:
        key = func, *[id(x) if type(x) is nn.Parameter else x.shape for x in tensors]
        if key not in self._starts and len(self._starts) > MAX_REMEMBERED:
            self._starts = {key: start for key, start in self._starts.items() if start.replays}
        self._start = start = self._starts.get(key) or self._starts.setdefault(key, Start())
        start.sightings += 1
        if start.replays and not start.replays[0].is_current():
            start.debt += 1
            self._discard_programs()
        if start.skips:
            self._reason = start.reason
        elif start.replays:
            self._replay = start.replays[0]
            self._tape = self._replay.tape
        elif self.statistics.recordings < FREE_RECORDINGS > len(self._starts) - 1 or start.sightings >= MIN_SIGHTINGS:
            self._log = Log()
        else:
            self._reason = RARE

    def _switch_tape(self, func: Any, args: Sequence[Any], kwargs: Mapping[str, Any] | None) -> bool:
        """Continue on another tape that has the calls so far and this one; return whether there is one."""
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


def _can_start(func: Any, tensors: Sequence[Tensor]) -> bool:
    """Whether a call is the first that autograd would record."""
    if not _is_grad_enabled() or not any(map(_requires_grad, tensors)):
        return False
    name = name_of(func)
    return name not in _PASSIVE if getattr(func, "__name__", "") != "__get__" else name in ("T", "mT")
