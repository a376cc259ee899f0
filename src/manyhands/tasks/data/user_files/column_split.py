"""Split a table by a column: whole groups, such as patients, or the latest rows become the test set."""

import dataclasses
from collections.abc import Mapping
from typing import Any

import numpy as np
from numpy.typing import NDArray

from manyhands.tasks.data.user_files import dates, split
from manyhands.tasks.data.user_files.cells import normalize_name
from manyhands.tasks.data.user_files.dates import infer_times
from manyhands.tasks.data.user_files.hashes import SampleFields, draw, hash_texts
from manyhands.tasks.data.user_files.known import get_fingerprints
from manyhands.tasks.data.user_files.numbers import parse_columns
from manyhands.tasks.data.user_files.options import FileOptions, UnreadableFile, format_number, format_option_hint
from manyhands.tasks.data.user_files.raw_table import RawTable, TextColumn, list_categories
from manyhands.tasks.data.user_files.split import SampleSplit

BY_GROUP, BY_TIME = "split_by_group", "split_by_time"


def find_split_column(table: RawTable, options: FileOptions, known: Mapping[str, Any]) -> dict[str, str]:
    """Return the option and its column, as the user has named them or the model's last training had them; or none."""
    if given := {name: x for name in (BY_GROUP, BY_TIME) if (x := getattr(options, name)) is not None}:
        return {name: table.find_column(column) for name, column in given.items() if column is not False}
    earlier = known.get("split", {}) if split.get_test_fraction(options, known) else {}
    for name in earlier.keys() & {BY_GROUP, BY_TIME}:
        if not table.has_column(earlier[name], by_number=False):
            raise UnreadableFile(
                f"it lacks the column {earlier[name]}, by which the model's test set is chosen. Add it, or split at "
                f"random: {format_option_hint(f'{name}=False')}."
            )
        return {name: table.find_column(earlier[name])}
    return {}


def split_by_column(
    table: RawTable, rows: NDArray[np.intp], fields: SampleFields, options: FileOptions, known: Mapping[str, Any]
) -> SampleSplit | None:
    """Split the ``rows`` of a table; None if no column is named for that."""
    named, fraction = find_split_column(table, options, known), split.get_test_fraction(options, known)
    if not named or not fraction:
        return None
    ((option, name),) = named.items()
    rule = {"fraction": fraction, **named}
    earlier = known.get("split", {})
    limit, changed = earlier.get("limit") if rule.items() <= earlier.items() else None, 0
    if option == BY_GROUP:
        assert fields.groups is not None
        groups = fields.groups[1]
        if (is_trained := get_fingerprints(known).find_groups(fields)) is None:
            is_trained, changed = split.find_trained(fields, known)
        ranks = np.where(np.isin(groups, groups[is_trained]), np.nan, draw(groups))
        ranks = draw(groups) if np.isnan(ranks).all() else ranks  # the score will say that it flatters
        is_kept = limit is not None and 0 < (ranks >= limit).sum() < len(ranks)
    else:
        ranks, are_dates = _read_moments(table, name, options, known)
        ranks, is_kept = ranks[rows], False
    if limit is None or not (is_kept or known.get("is_scored")):
        limit = _find_limit(ranks, fraction, option, name)
    is_test = ranks >= limit
    if option == BY_GROUP:
        note = f"tested on {len(np.unique(groups[is_test])):,} of the {len(np.unique(groups)):,} groups of {name}"
    else:
        note = f"tested on the rows with {name} from {(dates.format_time if are_dates else format_number)(limit)} on"
        note += f"; {lacking:,} rows without one are trained on" if (lacking := np.isnan(ranks).sum()) else ""
    return SampleSplit(fields, is_test, rule | {"limit": limit}, (note,), changed, f"by {name}")


def add_groups(
    table: RawTable, rows: NDArray[np.intp], fields: SampleFields, options: FileOptions, known: Mapping[str, Any]
) -> SampleFields:
    """Return the fields with each row's group, if a column has those. A row without one forms one with its copies."""
    name = known.get("split", {}).get(BY_GROUP) if options.split_by_group is None else options.split_by_group
    if not name or not table.has_column(name):
        return fields
    words = list_categories(TextColumn.from_texts(table.copy_texts(name))).map(lambda word: word.removesuffix(".0"))
    groups = hash_texts(words.values)[words.codes[rows]]
    groups = groups if groups.all() else np.where(groups == 0, fields.digest(), groups)
    return dataclasses.replace(fields, groups=(normalize_name(table.find_column(name)), groups))


def _read_moments(
    table: RawTable, name: str, options: FileOptions, known: Mapping[str, Any]
) -> tuple[NDArray[np.float64], bool]:
    """Return a column as seconds or plain numbers, and whether it has dates."""
    cells = parse_columns(table, options.decimal, ignored=[x for x in table.columns if x != name]).columns[name]
    earlier: Mapping[str, Any] = next((x for x in known.get("inputs", ()) if x.get("column") == name), {})
    column = infer_times(name, cells, options, earlier)
    if column is not None and not column.problem:
        return column.place().moments, True
    if isinstance(cells, np.ndarray):
        return cells, False
    cause = f"{table.locate(name, 0)}, which is neither a date nor a number" if column is None else column.warning
    raise UnreadableFile(f"it cannot be split by time: {cause}.")


def _find_limit(ranks: NDArray[np.float64], fraction: float, option: str, name: str) -> float:
    """Return the rank from which on the share of rows is closest to ``fraction``, with some on each side."""
    values, counts = np.unique(ranks[~np.isnan(ranks)], return_counts=True)
    shares = np.cumsum(counts[::-1])[::-1] / len(ranks)
    if not (is_possible := shares < 1).any():
        hint = format_option_hint(f"{option}=False")
        raise UnreadableFile(
            f"all rows have the same {name}, so it cannot be split by that. To split at random: {hint}."
        )
    return float(values[is_possible][np.abs(shares[is_possible] - fraction).argmin()])
