"""Computes deferred elementwise calls with one program, on the tensors where they lie."""

import functools
import sys
import weakref
from collections.abc import Callable, Collection, Mapping, Sequence
from types import SimpleNamespace
from typing import Any, NamedTuple

import torch
from torch import Tensor

from manyhands.engine.kernels.bindings import walker as w
from manyhands.engine.kernels.bindings.kernels import count_threads
from manyhands.engine.patches.checks import ElementSample
from manyhands.engine.tape.compile.arena import Arena
from manyhands.engine.tape.compile.executable import Executable
from manyhands.engine.tape.compile.passes import optimize
from manyhands.engine.tape.ir.instructions import Formula, View
from manyhands.engine.tape.lower.builder import Builder
from manyhands.engine.tape.lower.rules.elementwise import ARITHMETIC

#: The formula of each function that is deferred, by its name without underscores at either end.
FORMULAS: Mapping[str, Callable[..., Any]] = {
    **{name: ARITHMETIC[name] for name in ("add", "sub", "rsub", "mul", "div", "pow", "lerp", "addcmul", "addcdiv")},
    **{name: ARITHMETIC[name] for name in ("abs", "neg", "sqrt", "rsqrt", "reciprocal", "sign", "sgn", "exp", "tanh")},
    **{name: ARITHMETIC[name] for name in ("clamp", "clamp_min", "clamp_max", "maximum", "minimum")},
    "square": lambda x: x * x,
    "rdiv": lambda x, factor: 1 / x * factor,
    "clone": lambda x: x,
    "copy": lambda _, x: x,
    "zero": lambda _: 0.0,
}


class DeferredCall(NamedTuple):
    """A call whose arguments and result are numbered slots. The values of the ``keywords`` are the last arguments."""

    func: Callable[..., Any]
    formula: Callable[..., Any]
    arguments: Sequence[int]
    keywords: Sequence[str]
    result: int
    #: Holds the placeholder for the result; empty if the call writes an argument.
    placeholder: list[Tensor]

    def apply(self, function: Callable[..., Any], values: Any) -> Any:
        """Call a function with the arguments that ``values`` has by slot."""
        given, split = [values[n] for n in self.arguments], len(self.arguments) - len(self.keywords)
        return function(*given[:split], **dict(zip(self.keywords, given[split:], strict=True)))


def play(calls: Sequence[DeferredCall], given: Sequence[Any], kept: Collection[int]) -> list[Any]:
    """Let torch make the calls, and return the values of all slots. Only the ``kept`` results stay alive."""
    values = list(given)
    last_uses = {n: call for call in calls for n in (*call.arguments, call.result)}
    temporary = {call.result for call in calls if call.placeholder} - set(kept)
    with torch.no_grad():
        for call in calls:
            values[call.result] = call.apply(call.func, values)
            for number in temporary.intersection((*call.arguments, call.result)):
                values[number] = None if last_uses[number] is call else values[number]
    return values


class CallSlots:
    """What the slots of some calls hold. ``values`` has the first example."""

    def __init__(self, calls: Sequence[DeferredCall], values: Sequence[Any]) -> None:
        self.cells = {call.result: call.placeholder for call in calls if call.placeholder}
        self.tensors = [n for n, x in enumerate(values) if isinstance(x, Tensor) and n not in self.cells]
        self.written = sorted({call.result for call in calls} - self.cells.keys())
        #: The numbers that have never changed, which are a part of the program, and the other numbers.
        self.constants = {n: x for n, x in enumerate(values) if isinstance(x, int | float)}
        self.varying: list[int] = []
        #: Those that torch would write, less those that a program has to.
        self.elements = sum(values[call.result].numel() for call in calls) - sum(
            values[n].numel() for n in self.written
        )

    def note_numbers(self, values: Sequence[Any]) -> bool:
        """Return whether a number has changed for the first time."""
        if list(map(values.__getitem__, self.constants)) == list(self.constants.values()):
            return False
        self.varying += [n for n, x in self.constants.items() if values[n] != x]
        self.constants = {n: x for n, x in self.constants.items() if values[n] == x}
        return True

    def find_held(self, values: Sequence[Any]) -> tuple[int, ...]:
        """Return the results that anything but their cell and ``values`` refers to, or that have been marked."""
        counts = _count_users(values, self.cells)
        return tuple([n for n, count in zip(self.cells, counts, strict=True) if count != _OWN_USERS])


def _count_users(values: Sequence[Any], numbers: Collection[int]) -> list[int]:
    return [sys.getrefcount(x) + weakref.getweakrefcount(x) + len(vars(x)) for x in map(values.__getitem__, numbers)]


_OWN_USERS = _count_users([SimpleNamespace()] * 2, [0])[0]


class UpdateProgram:
    """The program of some calls. ``owners`` has for each of their tensors the first slot with the same memory, and
    ``held`` the results that Python goes on to use.
    """

    def __init__(
        self,
        calls: Sequence[DeferredCall],
        slots: CallSlots,
        values: Sequence[Any],
        arena: Arena,
        *,
        owners: Sequence[int],
        held: Sequence[int],
    ) -> None:
        self.uses = 0
        self._movable = [*dict.fromkeys(owners), *held]
        self._varying, numbers = list(slots.varying), torch.zeros(len(slots.varying), dtype=torch.float32, device="cpu")
        self._numbers, vector = numbers.numpy(), View.of(numbers)
        views: dict[int, Any] = {n: x for n, x in enumerate(values) if not isinstance(x, Tensor)}
        views |= {n: View(vector.buffer, index, (), ()) for index, n in enumerate(self._varying)}
        views |= {n: View.new([values[n].numel()] * bool(values[n].dim())) for n in (*owners, *slots.cells)}
        views |= {n: views[owner] for n, owner in zip(slots.tensors, owners, strict=True)}
        for buffer in (views[n].buffer for n in owners):  # it has values before the program runs, but no fixed place
            buffer.storage = torch.empty(buffer.size_B, dtype=torch.uint8, device="meta").untyped_storage()
        builder = Builder(count_threads())
        for call in _group_by_parameter(calls, views):
            formula = call.apply(functools.partial(_ignore_out, call.formula), views)
            builder.assign(views[call.result], formula if isinstance(formula, Formula) else Formula("copy", formula))
        buffers = [views[n].buffer for n in self._movable]
        code = optimize(builder.code, buffers, builder.threads)
        self._code = Executable(code, arena, threads=builder.threads, kept=buffers, movable=buffers)
        self._code.bind([])
        tensors = {b: w.item(w.argument(0), n) for b, n in zip(buffers, self._movable, strict=True)}
        rows = self._code.plan_move(self._code, tensors), self._code.plan_run(0), self._code.plan_release(buffers)
        #: Given the values of all slots, with new tensors for the held results, computes. Call `set_numbers` first.
        self.run = w.make_table("run_update", ["values"], *rows)

    def set_numbers(self, values: Sequence[Any]) -> None:
        """Take the numbers that change."""
        self._numbers[:] = list(map(values.__getitem__, self._varying))


def _ignore_out(formula: Callable[..., Any], /, *args: Any, out: object = None, **kwargs: Any) -> Any:
    return formula(*args, **kwargs)


def _group_by_parameter(calls: Sequence[DeferredCall], views: Mapping[int, Any]) -> list[DeferredCall]:
    """Put the calls that depend on each other side by side, so that they fuse. A foreach function interleaves them."""
    leaders = {views[call.result].buffer: views[call.result].buffer for call in calls}

    def find(number: int) -> Any:
        buffer = getattr(views[number], "buffer", None)
        while buffer in leaders and leaders[buffer] is not buffer:
            buffer = leaders[buffer]
        return buffer

    for call in calls:
        for number in call.arguments:
            if (other := find(number)) in leaders:
                leaders[find(call.result)] = other
    return sorted(calls, key=lambda call: find(call.result).serial)


class ProgramCheck:
    """What torch computes from a sample of the elements, before a program runs."""

    def __init__(
        self, calls: Sequence[DeferredCall], slots: CallSlots, values: Sequence[Any], owners: Sequence[int], held: Any
    ) -> None:
        self._sample = ElementSample(values[n] for n in set(owners))
        copies = {n: self._sample.select(values[n]).clone() for n in set(owners)}
        given = dict(enumerate(values)) | {n: copies[owner] for n, owner in zip(slots.tensors, owners, strict=True)}
        self._before = {n: given[n].clone() for n in slots.written} | dict.fromkeys(held, torch.zeros((), device="cpu"))
        self._expected = play(calls, list(given.values()), held)

    def agrees(self, values: Sequence[Any], subject: str) -> bool:
        """Return whether the program has written the same. If not, correct its results as far as possible."""
        pairs = [(values[n], self._expected[n]) for n in self._before]
        return self._sample.check(pairs, self._before.values(), subject)
