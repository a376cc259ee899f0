"""Give a file's classes the numbers that they have in a trained model, and append those that are new."""

from collections.abc import Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from manyhands.tasks.data.user_files.cells import normalize_category, parse_number
from manyhands.tasks.data.user_files.options import format_names


class MatchedClasses(NamedTuple):
    """The classes of a model, and the number among them of each name that was found in a file."""

    names: list[str]
    numbers: NDArray[np.int64]
    notes: list[str]


def get_known_classes(known: Mapping[str, Any]) -> list[str]:
    """Return the classes of a stored encoding; none if it has none."""
    return list(known.get("target", {}).get("classes") or ())


def _iter_forms(name: str, *, keeps_unit: bool) -> Iterator[object]:
    """Yield the forms in which a name is looked up, the strictest first."""
    yield name
    yield (normalize_category(name),)
    if (number := parse_number(name)) is not None:  # a spreadsheet saves 007 as 7
        yield from ((value, number.unit.casefold() * keeps_unit) for value in number.values.values())


def _list_units(names: Sequence[str]) -> set[str]:
    return {number.unit for number in map(parse_number, names) if number is not None}


def match_classes(known: Sequence[str], found: Sequence[str]) -> MatchedClasses | None:
    """Match the names that were ``found``, in any spelling. None if none is known, since that is another task."""
    names: list[str] = []
    places: dict[object, set[int]] = {}
    units = _list_units(known), _list_units(found)
    keeps_unit = {""} not in units or max(map(len, units)) > 1  # 5 is "5 stars" only if all lose the same unit

    def append(name: str) -> int:
        for form in _iter_forms(name, keeps_unit=keeps_unit):
            places.setdefault(form, set()).add(len(names))
        names.append(name)
        return len(names) - 1

    def find(name: str) -> int:
        matches = (places[form] for form in _iter_forms(name, keeps_unit=keeps_unit) if len(places.get(form, ())) == 1)
        match = next(matches, None)
        return append(name) if match is None else min(match)

    for name in known:
        append(name)
    numbers = np.array(list(map(find, found)), dtype=np.int64)
    if not (numbers < len(known)).any():
        return None
    new = names[len(known) :]
    notes = [f"classes that the model has not been trained on: {format_names(new)}"] if new else []
    return MatchedClasses(names, numbers, notes)


def keep_known_classes(known: Mapping[str, Any], found: Sequence[str]) -> MatchedClasses:
    """Return `match_classes` for a stored encoding, or else the distinct names that were ``found`` in their order."""
    classes = get_known_classes(known)
    matched = match_classes(classes, found) if classes else None
    return matched or MatchedClasses(list(found), np.arange(len(found)), [])
