"""Binds the symbols of a recorded step to the sizes of the present one.

A symbol is bound at the first call that supplies it, since a second sequence or a graph's edges may come late. The
guards on the symbols so far are checked there, and the constants, inputs and placeholders that they determine change.
"""

from __future__ import annotations

import collections
from collections.abc import Sequence
from typing import Any

from manyhands.engine.tape.defer.inputs import StepInputs
from manyhands.engine.tape.defer.placeholders import PlaceholderPool
from manyhands.engine.tape.ir.calls import SlotRole, Transcript, list_integers, replace_integers
from manyhands.engine.tape.ir.sizes import MIN_SYMBOL, find_last_symbol
from manyhands.engine.tape.ir.tables import compile_table
from manyhands.engine.tape.match.variation import Symbols

#: Larger integers are no sizes, and would not survive the table of a program.
MAX_SYMBOL = 2**40


class _Stage:
    """The symbols that one call supplies, and what depends on them but on no later one."""

    def __init__(self, transcript: Transcript, symbols: Symbols, numbers: Sequence[int], slots: Sequence[int]) -> None:
        self.start, self.stop = numbers[0], numbers[-1] + 1
        self.sources = symbols.sources[self.start : self.stop]
        self.check = compile_table(guard for guard in symbols.space.guards if guard.size.last_symbol in numbers)
        groups = collections.defaultdict(list)
        for number in slots:
            role, value, *_ = transcript.slots[number]
            groups[symbols.integers[number], role, repr(value)].append(number)
        self.compute = compile_table(integers for integers, *_ in groups)
        #: For each entry of that table, a slot as it was logged, and the numbers of all that equal it.
        self.groups = [(transcript.slots[group[0]], group) for group in groups.values()]


class StepShapes:
    """Keeps a tape's ``values``, ``inputs`` and ``placeholders`` at the sizes of the present step."""

    def __init__(
        self,
        transcript: Transcript,
        symbols: Symbols,
        values: list[Any],
        inputs: StepInputs,
        placeholders: PlaceholderPool,
        *,
        sizes: Sequence[int],
    ) -> None:
        self._values = values
        self._inputs = inputs
        self._placeholders = placeholders
        #: The values of the first symbols. Those of later calls stay from the last step while the earlier ones do.
        self.sizes = symbols.space.bound = list(sizes)
        numbers, slots = collections.defaultdict(list), collections.defaultdict(list)
        for number, source in enumerate(symbols.sources):
            numbers[source.position].append(number)
        for slot, integers in symbols.integers.items():
            if (last := find_last_symbol(integers)) >= 0:
                slots[symbols.sources[last].position].append(slot)
        #: By the position of the call.
        self.stages = {at: _Stage(transcript, symbols, numbers[at], slots[at]) for at in numbers}

    def bind(self, position: int, given: Any) -> bool:
        """Bind the symbols of a call, whose arguments are ``given`` by slot; return whether they meet the guards."""
        stage = self.stages[position]
        try:
            new = [sign * list_integers(given[slot])[place] for _, slot, place, sign in stage.sources]
            if new == self.sizes[stage.start : stage.stop]:
                return True
            sizes = self.sizes[: stage.start] + new
            if min(new) < MIN_SYMBOL or max(new) > MAX_SYMBOL or not all(stage.check(sizes)):
                return False
        except (LookupError, ZeroDivisionError):  # arguments of another kind, or a guard that relies on a failed one
            return False
        del self.sizes[stage.start :]
        results = []
        for (slot, numbers), integers in zip(stage.groups, stage.compute(sizes), strict=True):
            value = replace_integers(slot.value, integers)
            if slot.role is SlotRole.RESULT:
                results.append((numbers, value))
            else:
                table: Any = self._values if slot.role is SlotRole.CONSTANT else self._inputs.forms
                for number in numbers:
                    table[number] = value
        self._placeholders.resize(results)
        self.sizes += new
        return True


def solve_sizes(
    transcript: Transcript,
    symbols: Symbols | None,
    recorded: Sequence[tuple[int, ...]],
    logged: Sequence[tuple[int, ...]],
) -> list[int] | None:
    """Return the values of the symbols for which the ``recorded`` integers of each slot become the ``logged`` ones of
    a transcript with the same structure; None if there are none.
    """
    if symbols is None:
        return [] if recorded == logged else None
    sizes = [sign * logged[slot][place] for _, slot, place, sign in symbols.sources]
    try:
        if min(sizes) < MIN_SYMBOL or max(sizes) > MAX_SYMBOL or not all(compile_table(symbols.space.guards)(sizes)):
            return None
        derived = dict(zip(symbols.integers, compile_table(symbols.integers.values())(sizes), strict=True))
    except ZeroDivisionError:  # a guard that relies on a failed one
        return None
    for number, slot in enumerate(transcript.slots):
        expected, actual = derived.get(number, recorded[number]), logged[number]
        if expected != actual:
            shape = slot.value.shape if slot.role is SlotRole.RESULT else ()
            idle = {len(shape) + dim for dim, size in enumerate(shape) if size <= 1}  # strides that reach nothing
            if any(x != y and place not in idle for place, (x, y) in enumerate(zip(expected, actual, strict=True))):
                return None
    return sizes
