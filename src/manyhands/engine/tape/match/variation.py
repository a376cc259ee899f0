"""Finds the integers that differ between logged steps with the same calls, and makes them symbols.

This only proposes what to keep variable. All other sizes are derived from the symbols when the step is recorded, and a
replay compares every integer and shape that it is given with its expression.
"""

from __future__ import annotations

import collections
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

from manyhands._internal.call_watch import get_function_name
from manyhands.engine.tape.ir.calls import (
    SlotRole,
    TensorMetadata,
    Transcript,
    iter_slots,
    list_integers,
)
from manyhands.engine.tape.ir.reasons import Reason
from manyhands.engine.tape.ir.sizes import MIN_SYMBOL, SizeSpace

MAX_SAMPLES = 8
#: The first integer that these get is the first size of their result.
_SHAPING_CALLS = frozenset({"view", "reshape", "expand", "repeat", "new_zeros", "new_ones", "new_full"})

#: The integers of each input and constant argument of one step.
Sample = tuple[tuple[int, ...], ...]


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
