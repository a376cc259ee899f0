"""Infer which columns of a table are inputs, and fit their encoding to the training rows.

    number     (x − mean) / std, and 0 if missing; a second feature marks missing values, if training rows have any
    category   one-hot; all zeros if missing, rare or not seen in training
    date       a number within the times of training, and the categories month, weekday and hour (`dates`)
    left out   identifiers, row numbers, free text, and constant or empty columns

The result is plain data, for `table_encoder.TableEncoder`. Nothing here imports torch.
"""

import re
from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from manyhands.errors import shorten
from manyhands.tasks.data.user_files import dates
from manyhands.tasks.data.user_files.cells import ID_NAME, is_date, is_missing, normalize_name
from manyhands.tasks.data.user_files.dates import DATE_NAME, infer_times
from manyhands.tasks.data.user_files.numbers import MAX_RARE_WORDS
from manyhands.tasks.data.user_files.options import FileOptions, UnreadableFile, format_names, format_option_hint
from manyhands.tasks.data.user_files.raw_table import Cells, TextColumn, find_spellings, is_alphabet, list_categories
from manyhands.tasks.data.user_files.spec import IMAGE_SUFFIXES

#: So many of a column's most frequent categories get a feature each, however rare they are.
_FIRST_CATEGORIES = 100
#: Any further one needs this many training rows, from which its effect can be learned.
_MIN_CATEGORY_ROWS = 10
#: Features are stored densely, so the further ones of a table are limited: in number, and in cells (256 MB).
_MAX_FURTHER_FEATURES, _MAX_FURTHER_CELLS = 2_000, 2**26
#: A trend keeps its scale while its range grows by up to this factor. Larger inputs would upset the training.
_MAX_GROWTH = 5
_INDEX_NAME = re.compile(r"unnamed:?\d+|index(level\d+)?|idx|row(names?|number)?|no|nr|#")

#: How one column, or one part of a date, is encoded: an item of ``inputs`` in ``data.json``.
InputEntry = dict[str, Any]


class InputCandidates(NamedTuple):
    """The columns that may be inputs. Their entries say how they are read; those of categories have ``keep_case``."""

    entries: list[InputEntry]
    columns: dict[str, Cells]
    omitted: dict[str, str]  # the reason for each of the others
    notes: list[str]
    warnings: list[str]


def _find_reason_to_omit(name: str, cells: Cells) -> str | None:
    """Return why a column is no input, if it is not."""
    is_index = _INDEX_NAME.fullmatch(normalize_name(name))
    if isinstance(cells, np.ndarray):
        if DATE_NAME.search(name) and not ((cells < 10_000) | (cells > 80_000)).any():  # a spreadsheet's day numbers
            return "dates"
        is_named = (is_index or ID_NAME.fullmatch(name)) and not (cells % 1 > 0).any()
        return "identifiers" if is_named and 2 * len(np.unique(cells)) > len(cells) else None
    distinct = {cell: count for cell, count in cells.words.count().items() if not is_missing(cell)}
    if distinct and all(map(is_date, distinct)):
        return "dates"
    if len(distinct) > max(MAX_RARE_WORDS, sum(distinct.values()) // 2) or len(distinct) == len(cells) > 4:
        return "identifiers or free text"
    return None


def _explain_omission(found: InputCandidates, name: str, cells: TextColumn) -> None:
    """Tell the user if a column of texts that is left out was probably meant as an input."""
    words = [cell for cell in cells.words.values if not is_missing(cell)]
    if words and all(word.lower().endswith(IMAGE_SUFFIXES) for word in words):
        found.omitted[name] = "paths of images"
        found.warnings.append(
            f"column {name} names images, which this model does not see. To train on them instead, give each row "
            f"the path of a file on this machine, and name the column: {format_option_hint(f'image_column={name!r}')}"
        )
    elif not ID_NAME.fullmatch(name) and 0 < 10 * len(odd := [x for x in words if not x.isdigit()]) < len(words):
        found.notes.append(
            f"column {name} counts as codes because of {format_names(odd, 3)}. If it holds amounts, correct those cells"
        )


def _is_row_number(cells: Cells) -> bool:
    if not isinstance(cells, np.ndarray) or len(cells) < 10:
        return False
    return cells[0] in (0, 1) and bool((np.diff(cells) == 1).all())


def _add_times(found: InputCandidates, name: str, cells: Cells, options: FileOptions) -> bool:
    """Add the parts of a column if it has dates or times, or the reason why they cannot be read. Return if so."""
    if (times := infer_times(name, cells, options, {})) is None:
        return False
    found.warnings.extend(filter(None, [times.warning]))
    if times.problem:
        found.omitted[name] = times.problem
        return True
    placed = times.place()
    span = dates.format_range(np.nanmin(placed.moments), np.nanmax(placed.moments))
    found.notes.append(f"column {name}: {span}{times.remark}")
    for part in dates.list_parts(placed.local):
        entry = {"name": f"{name} ({part})", "column": name, "part": part, **times.notation}
        found.entries.append(entry if part == dates.TIME_PART else entry | {"keep_case": False, "is_numeric": True})
        found.columns[f"{name} ({part})"] = placed.compute(part)
    return True


def list_candidates(
    columns: Mapping[str, Cells], categorical: Sequence[str], cased: Sequence[str], options: FileOptions
) -> InputCandidates:
    """Decide what each column holds."""
    found = InputCandidates([], {}, {}, [], [])
    for name, cells in columns.items():
        if name not in categorical:
            if _add_times(found, name, cells, options):
                continue
            reason = _find_reason_to_omit(name, cells)
            if reason or (len(columns) > 1 and _is_row_number(cells)):
                found.omitted[name] = reason or "row numbers"
                if isinstance(cells, TextColumn):
                    _explain_omission(found, name, cells)
                continue
        entry: InputEntry = {"name": name}
        is_numeric = isinstance(cells, np.ndarray)
        if not is_numeric or name in categorical or ID_NAME.fullmatch(name):
            entry |= {"keep_case": is_alphabet(cells) or name in cased, "is_numeric": is_numeric}
        found.entries.append(entry)
        found.columns[name] = cells
    return found


def drop_short_cycles(found: InputCandidates, train_rows: NDArray[np.intp]) -> InputCandidates:
    """Leave out the months or weekdays of dates whose training rows do not cover that cycle."""

    def is_covered(entry: InputEntry) -> bool:
        days = np.asarray(found.columns[f"{entry['column']} ({dates.TIME_PART})"])[train_rows]
        return not np.isnan(days).all() and entry["part"] in dates.list_parts(days * dates.DAY_S)

    cycles = ("month", "weekday")
    return found._replace(entries=[x for x in found.entries if x.get("part") not in cycles or is_covered(x)])


def _fit_numbers(entry: InputEntry, train: NDArray[np.float64]) -> InputEntry | None:
    is_absent = np.isnan(train)
    known = train[~is_absent] if is_absent.any() else train
    if not len(known) or (len(known) == len(train) and known.min() == known.max()):
        return None
    low, high = float(known.min()), float(known.max())
    fitted = {"mean": float(known.mean()), "std": float(known.std()) if low < high else 1.0}
    return (
        entry
        | fitted
        | {"marks_missing": len(known) < len(train)}
        | ({"limits": [low, high]} if "part" in entry else {})
    )


def _choose_categories(counts: Mapping[str, Counter[str]], room: int) -> dict[str, list[str]]:
    """Return by column the categories that get a feature. The ``room`` for further ones goes to the most frequent."""
    chosen, further = {}, []
    for name, of_column in counts.items():
        ranked = [(category, count) for category, count in of_column.most_common() if category]
        chosen[name] = [category for category, _ in ranked[:_FIRST_CATEGORIES]]
        further += [(count, name, x) for x, count in ranked[_FIRST_CATEGORIES:] if count >= _MIN_CATEGORY_ROWS]
    for _, name, category in sorted(further, reverse=True)[:room]:
        chosen[name].append(category)
    return {name: sorted(categories) for name, categories in chosen.items()}


def _describe_rare(name: str, counts: Counter[str], chosen: Sequence[str]) -> list[str]:
    if not (rare := counts.keys() - {"", *chosen}):
        return []
    share = sum(counts[category] for category in rare) / counts.total()
    return [f"column {name}: its {len(rare):,} rarest categories, in {share:.1%} of the rows, count as missing"]


def _count_missing(entry: InputEntry, cells: Cells, rows: NDArray[np.intp]) -> int:
    if isinstance(cells, np.ndarray):
        return int(np.isnan(cells)[rows].sum())
    categories = list_categories(cells, keep_case=entry["keep_case"])
    return categories.count(rows)[""] if "" in categories.values else 0


def fit_inputs(
    candidates: InputCandidates, rows: NDArray[np.intp], train_rows: NDArray[np.intp], version: int
) -> tuple[list[InputEntry], list[str]]:
    """Return the entries of the inputs, from the training rows alone, and notes on all ``rows`` for the user."""
    inputs, omitted, missing, column_notes = [], dict(candidates.omitted), {}, []
    counts = {
        x["name"]: list_categories(candidates.columns[x["name"]], keep_case=x["keep_case"]).count(train_rows)
        for x in candidates.entries
        if "keep_case" in x
    }
    room = min(_MAX_FURTHER_FEATURES, _MAX_FURTHER_CELLS // len(rows)) if version >= 5 else 0
    categories = _choose_categories(counts, room)
    for entry in candidates.entries:
        name, cells = entry["name"], candidates.columns[entry["name"]]
        if "keep_case" in entry:
            fitted = entry | {"categories": categories[name]} if len(counts[name]) > 1 else None
            column_notes += _describe_rare(name, counts[name], categories[name])
        else:
            fitted = _fit_numbers(entry, np.asarray(cells).take(train_rows))
        if isinstance(cells, TextColumn) and (merged := find_spellings(cells, keep_case=entry["keep_case"])[1]):
            hint = "" if entry["keep_case"] else f" (keep_case=[{name!r}] keeps the letter case)"
            column_notes.append(f"column {name}: {merged}{hint}")
        count = _count_missing(entry, cells, rows)
        if fitted is None:
            omitted[name] = "empty" if count == len(rows) else "constant"
        else:
            inputs.append(fitted)
            missing[entry.get("column", name)] = count
    left_out = format_names(f"{shorten(name, 37 - len(why))} ({why})" for name, why in omitted.items())
    if not inputs:
        raise UnreadableFile(
            f"no column is left as an input{f': {left_out}' if omitted else ''}. Text needs a model with a tokenizer, "
            "such as --model hf:NAME."
        )
    plain = [entry for entry in inputs if "part" not in entry]
    lists = {
        "numbers, standardized": format_names(c["name"] for c in plain if "mean" in c),
        "categories, one-hot": format_names(f"{c['name']} ({len(c['categories'])})" for c in plain if "mean" not in c),
        "dates and times": format_names(c["name"] for c in inputs if "part" in c),
        "left out": left_out,
        "missing values": format_names(f"{name} ({count:,})" for name, count in missing.items() if count) or "none",
    }
    return inputs, [f"{title}: {names}" for title, names in lists.items() if names] + candidates.notes + column_notes


def extend_times(entry: InputEntry, train: NDArray[np.float64]) -> InputEntry:
    """Return the entry of a date's trend with the range of a further training, and its scale if the old one is tiny."""
    if np.isnan(train).all():
        return entry
    low, high = min(entry["limits"][0], float(np.nanmin(train))), max(entry["limits"][1], float(np.nanmax(train)))
    if high - low > _MAX_GROWTH * (entry["limits"][1] - entry["limits"][0]):
        entry = entry | {"mean": (low + high) / 2, "std": (high - low) / 12**0.5}
    return entry | {"limits": [low, high]}
