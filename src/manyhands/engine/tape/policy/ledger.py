"""Counts and times what a `Follower` has seen, for reports. No decision reads these times."""

import collections
import math
import operator
import sys
import weakref
from collections.abc import Callable
from dataclasses import dataclass, field
from time import perf_counter, process_time
from typing import NamedTuple

from manyhands._internal.call_stack import find_user_frames, format_line
from manyhands._internal.host.cpus import read_queued_s
from manyhands._internal.torch_times import TorchTime
from manyhands.engine.kernels.bindings import walker as w
from manyhands.engine.kernels.bindings.kernels import kernel_clock
from manyhands.engine.kernels.bindings.walker import WalkerRow
from manyhands.engine.tape.ir.reasons import Cause, Reason

#: Takes the place of a reason for the time of steps that were logged or recorded.
RECORDING = Reason("a step is being recorded", Cause.RECORDING)
#: The same for the calls of a replayed step that are no part of its program.
BESIDE_PROGRAM = Reason("calls use neither a parameter nor a result of the step")
MAX_PLACES = 256
#: A step may take this much longer than the process has computed or waited for a core. Any more is a pause, as between
#: a notebook's cells.
MAX_IDLE_S = 0.05
#: Between two steps, this much idle time is still a wait for data.
MAX_DATA_WAIT_S = 3.0
#: Each is called when a step is logged or checked, which takes several times as long as a replay.
slow_step_listeners: list[Callable[[], None]] = []


class CodePlace(NamedTuple):
    """The innermost line of the user's own code, and of a library that this has called, each as ``file:line``."""

    user: str = ""
    library: str = ""


class TimeAccount(NamedTuple):
    """How a time divides: a share belongs to programs, and the rest is torch's for a reason."""

    native_share: float = 1.0
    reason: Reason | None = None


NATIVE = TimeAccount()
_OUTSIDE_KERNELS = w.call(operator.sub, w.call(perf_counter), w.fields(kernel_clock).total_s)


@dataclass
class ReplayStatistics:
    """Counts of the training steps computed natively or by torch, and of the recorded programs and their operators."""

    #: The steps of which programs have computed at least half of the calls, and the others by their reason.
    native_steps: int = 0
    torch_steps: collections.Counter[Reason] = field(default_factory=collections.Counter)
    #: The native steps that torch has computed too, for a recording.
    recorded_steps: int = 0
    #: The same for calls of a model without gradients, and for the steps of optimizers.
    native_evaluations: int = 0
    torch_evaluations: collections.Counter[Reason] = field(default_factory=collections.Counter)
    native_updates: int = 0
    torch_updates: collections.Counter[str] = field(default_factory=collections.Counter)
    #: The native evaluations that were followed call by call. The others are those of small stock modules.
    followed_evaluations: int = 0
    #: The native steps that were not one program, by the first reason.
    divided_steps: collections.Counter[Reason] = field(default_factory=collections.Counter)
    #: The calls of compiled code that have run without torch's compiler.
    uncompiled_calls: int = 0
    recordings: int = 0
    #: The native steps and regions that were checked.
    checks: int = 0
    #: The recordings that have become programs, their operators, and those of them that stay torch's.
    programs: int = 0
    operators: int = 0
    torch_operators: collections.Counter[str] = field(default_factory=collections.Counter)
    #: The time of all steps, evaluations and updates outside the `kernel_clock`, and torch's part of it by reason.
    charged_s: float = 0.0
    torch_s: dict[Reason, float] = field(default_factory=lambda: collections.defaultdict(float))
    #: The part of torch's time in which the engine has watched its calls, and so may have slowed them. Where a bypass
    #: has shown by how much, that is in ``lost_s`` instead.
    watched_s: float = 0.0
    lost_s: float = 0.0
    #: Where each reason has first come up.
    places: dict[Reason, CodePlace] = field(default_factory=dict)
    #: What torch would have taken for each program and update, and for those that are gone.
    torch_times: dict[TorchTime, weakref.ref[object]] = field(default_factory=dict)
    dropped_s: float = 0.0
    #: The time of kernels for which that is not known.
    untimed_s: float = 0.0
    #: The time of day at which the first step has begun, later by all pauses, and that at which the last has ended.
    first_s: float = 0.0
    last_s: float = 0.0
    #: A recent time of day, and the processor time until then.
    _sample_s: tuple[float, float] = (-math.inf, 0.0)

    def read_clock(self) -> float:
        """Return a clock that leaves out kernels and all charged time, so that nested work counts once."""
        return perf_counter() - self.charged_s - kernel_clock.total_s

    def charge(self, began_s: float, account: TimeAccount, passed_s: float = 0.0, *, is_watched: bool = False) -> None:
        """Count the time since a result of `read_clock`, of which calls that were passed on to torch took a part. If it
        ``is_watched``, the rest of torch's share includes the engine's wrappers and modes.
        """
        now_s = perf_counter()
        if (time_s := now_s - self.charged_s - kernel_clock.total_s - began_s) < 0.0:
            time_s = 0.0
        if now_s > self._sample_s[0] + MAX_IDLE_S:  # asking the system in each step would take a hundredth of it
            (then_s, earlier_s), self._sample_s = self._sample_s, (now_s, process_time() + read_queued_s())
            if not self.first_s:
                self.first_s = now_s - time_s
            elif (idle_s := now_s - then_s - (self._sample_s[1] - earlier_s)) > MAX_DATA_WAIT_S:
                self.first_s += idle_s
            time_s = min(time_s, max(self._sample_s[1] - earlier_s, 0.0) + MAX_IDLE_S)
        self.charged_s += time_s
        self.last_s = now_s
        if account.reason or passed_s:
            reason, passed_s = account.reason or BESIDE_PROGRAM, min(passed_s, time_s)
            around_s = (time_s - passed_s) * (1 - account.native_share)
            self.torch_s[reason] += passed_s + around_s
            self.watched_s += around_s * (is_watched and reason is not RECORDING)
            self.note_place(reason)

    def keep_time(self, times: TorchTime, owner: object) -> None:
        """Include an owner's times in the estimate. Those of owners that are gone shrink to a sum."""
        if times not in self.torch_times:
            for old in [x for x, ref in self.torch_times.copy().items() if ref() is None]:
                self.dropped_s += old.estimate_s() if self.torch_times.pop(old, None) else 0.0
            self.torch_times[times] = weakref.ref(owner)

    def reset(self) -> None:
        """Count from zero again. Tables refer to this object."""
        for times in self.torch_times:
            times.restart()
        vars(self).update(vars(ReplayStatistics(torch_times=self.torch_times)))

    def plan_clock(self) -> WalkerRow:
        """Return `read_clock` as a row."""
        return w.call(operator.sub, _OUTSIDE_KERNELS, w.fields(self).charged_s)

    def plan_charge(self, began_s: WalkerRow) -> WalkerRow:
        """Return the row that counts the time since then for a program."""
        return w.set_(w.fields(self).charged_s, w.call(operator.sub, _OUTSIDE_KERNELS, began_s))

    def note_slow_step(self) -> None:
        """Tell the `slow_step_listeners`."""
        for listener in slow_step_listeners:
            listener()

    def note_place(self, reason: Reason) -> None:
        """Remember the code that is running, if ``reason`` is new."""
        if reason not in self.places and len(self.places) < MAX_PLACES:
            self.places[reason] = CodePlace(*map(format_line, find_user_frames(sys._getframe(1))))
