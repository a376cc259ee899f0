"""Turns the integers that differ between logs into symbols, and binds those in later steps."""

import collections
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

from manyhands._internal.call_watch import get_function_name
from manyhands.engine.tape.defer.inputs import StepInputs
from manyhands.engine.tape.defer.placeholders import PlaceholderPool
from manyhands.engine.tape.ir.calls import (
    SlotRole,
    TensorMetadata,
    Transcript,
    iter_slots,
    list_integers,
    replace_integers,
)
from manyhands.engine.tape.ir.reasons import Reason
from manyhands.engine.tape.ir.sizes import MIN_SYMBOL, SizeSpace, find_last_symbol
from manyhands.engine.tape.ir.tables import compile_table

#: Larger integers are no sizes, and would not survive the table of a program.
MAX_SYMBOL = 2**40
MAX_SAMPLES = 8
#: The first integer that these get is the first size of their result.
_SHAPING_CALLS = frozenset({"view", "reshape", "expand", "repeat", "new_zeros", "new_ones", "new_full"})

#: The integers of each input and constant argument of one step.
Sample = tuple[tuple[int, ...], ...]


# -- binding -----------------------------------------------------------------------------------------------------------
# Binds the symbols of a recorded step to the sizes of the present one.
#
# A symbol is bound at the first call that supplies it, since a second sequence or a graph's edges may come late. The
# guards on the symbols so far are checked there, and the constants, inputs and placeholders that they determine change.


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
        except LookupError, ZeroDivisionError:  # arguments of another kind, or a guard that relies on a failed one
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


# -- variation ---------------------------------------------------------------------------------------------------------
# Finds the integers that differ between logged steps with the same calls, and makes them symbols.
#
# This only proposes what to keep variable. All other sizes are derived from the symbols when the step is recorded, and
# a replay compares every integer and shape that it is given with its expression.


class SymbolSource(NamedTuple):
    """Where a step supplies an integer: the call's position, the slot, and the place among the slot's integers."""

    position: int
    slot: int
    place: int
    #: That of the integer; symbols are positive.
    sign: int


class Symbols(NamedTuple):
    """The symbols of one recording."""

    space: SizeSpace
    sources: list[SymbolSource]
    #: The `list_integers` of each slot that depends on a symbol. Recording adds the results.
    integers: dict[int, tuple[Any, ...]]
    #: Whether torch should rather run a call for which a symbol has to be constant.
    must_vary: bool
    #: The numbers of the symbols that have not been seen to vary.
    guessed: Sequence[int] = ()


class Variation:
    """The distinct sizes with which one sequence of calls has been logged."""

    def __init__(self) -> None:
        self.hits = 0
        #: Why recording has failed, and whether it has with symbols.
        self.failure: Reason | None = None
        self.needs_constants = False
        self.may_guess = True
        #: Whether the newest sizes recur, so that a program of constant sizes would be used again.
        self.is_repeated = False
        self._counts: collections.Counter[int] = collections.Counter()
        #: The newest last.
        self.samples: list[Sample] = []

    def add(self, transcript: Transcript) -> None:
        """Count a logged step."""
        self.hits += 1
        sample = tuple(list_integers(transcript.slots[number].value) for _, number in _iter_given(transcript))
        self._counts[hash(sample)] += 1
        self.is_repeated = self._counts[hash(sample)] > min(len(self._counts), 2)
        self.samples = [*[x for x in self.samples if x != sample][: MAX_SAMPLES - 1], sample]

    def make_symbols(self, transcript: Transcript, *, may_cut: bool, guesses: bool = False) -> Symbols | None:
        """Return the symbols of the newest step, if it has any. Integers that have always been equal share one.

        With ``guesses``, what looks like the batch size gets one too, since an epoch's last batch is usually shorter.
        """
        guessed: list[int] = []
        symbols = Symbols(SizeSpace(), [], {}, may_cut and len(self.samples) > 2, guessed)
        known: dict[tuple[int, ...], Any] = {}
        imagined = self._double_batch(transcript) if guesses and self.may_guess else self.samples[-1]
        for (position, number), *samples in zip(_iter_given(transcript), imagined, *self.samples, strict=True):
            if len(set(samples)) == 1:
                continue
            series = list(zip(*samples, strict=True))  # the values of each integer
            ndim = len(series) // 2 if isinstance(transcript.slots[number].value, TensorMetadata) else len(series)
            sizes: dict[int, Any] = {}
            for place in (*range(ndim), *sorted(range(ndim, len(series)), key=lambda place: series[place][-1])):
                values = series[place]
                if len(set(values)) == 1 or abs(values[-1]) < MIN_SYMBOL:
                    sizes[place] = values[-1]
                elif (inner := _find_inner_stride(values, series, [n for n in sizes if n >= ndim])) is not None:
                    sizes[place] = sizes[inner] * sizes[inner - ndim]
                else:
                    if values not in known:
                        sign = 1 if values[-1] > 0 else -1
                        known[values] = sign * symbols.space.add_symbol(abs(values[-1]))
                        guessed += [len(symbols.sources)] * (len(set(values[1:])) == 1)
                        symbols.sources.append(SymbolSource(position, number, place, sign))
                    sizes[place] = known[values]
            symbols.integers[number] = tuple(sizes[place] for place in range(len(series)))
        return symbols if symbols.sources else None

    def _double_batch(self, transcript: Transcript) -> Sample:
        """Return the newest sample with twice the batch size, which is taken to be that of the first input."""
        batch, shaped, result = 0, set(), []
        for (position, number), *samples in zip(_iter_given(transcript), *self.samples, strict=True):
            integers, value = samples[-1], transcript.slots[number].value
            name = get_function_name(transcript.calls[position].func)
            if not integers:
                is_batch = False
            elif not isinstance(value, TensorMetadata):
                is_batch = name in _SHAPING_CALLS and position not in shaped and integers[0] == batch
                shaped.add(position)
            elif not batch:
                batch, is_batch = integers[0], True
                if batch < MIN_SYMBOL or any(x[0] != batch for x in samples):
                    return self.samples[-1]
            elif value.dtype.is_floating_point:
                is_batch = integers[0] == batch and not name.endswith("_norm")  # which gets running statistics
            else:  # the labels of all positions may be flattened
                is_batch = integers[0] % batch == 0
            is_batch = is_batch and all(x[0] == integers[0] for x in samples)
            result.append((2 * integers[0], *integers[1:]) if is_batch else integers)
        return tuple(result)


def _find_inner_stride(strides: Sequence[int], series: Sequence[Sequence[int]], places: Sequence[int]) -> int | None:
    """Return the place of the stride of a dim whose end has always been the next step of these ``strides``."""
    for place in places:
        sizes = series[place - len(series) // 2]
        if all(x == max(size, 1) * inner for x, size, inner in zip(strides, sizes, series[place], strict=True)):
            return place if sizes[-1] else None
    return None


def _iter_given(transcript: Transcript) -> Iterator[tuple[int, int]]:
    """Yield the position and the slot of each input and constant argument."""
    for position, call in enumerate(transcript.calls):
        for number in dict.fromkeys(iter_slots(call.arguments)):
            if number >= call.first_slot and transcript.slots[number].role in (SlotRole.INPUT, SlotRole.CONSTANT):
                yield position, number
