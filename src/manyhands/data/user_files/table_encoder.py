"""The fitted encoder of a table. Training, further training, `apply` and `evaluate` all get their inputs from it.

Its state is the description that runs and exports store: ``inputs`` (see `columns`) or ``text_column``, the
``notation`` of the training file, and what training has ``seen`` in each column.
"""

from __future__ import annotations

import dataclasses
import itertools
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from manyhands._internal.number_checks import check_memory
from manyhands.data.sequences import RaggedRows
from manyhands.data.user_files import dates
from manyhands.data.user_files.categories import list_categories, list_words
from manyhands.data.user_files.columns import InputEntry
from manyhands.data.user_files.delimited import NO_SEPARATOR
from manyhands.data.user_files.differences import Differences
from manyhands.data.user_files.numbers import blank_unreadable_numbers, parse_columns
from manyhands.data.user_files.options import FileOptions, UnreadableFile, as_list, format_names
from manyhands.data.user_files.pretrained import tokenize_texts
from manyhands.data.user_files.raw_table import Cells, RawTable, TextColumn, map_on_threads

#: Features are computed for blocks of rows of about this size, which stay in the cache.
_BLOCK_B = 2**21
#: A number is far out if it lies beyond the range of training by this share of that range.
FAR_OUT_MARGIN = 0.25
#: The range that is assumed, in standard deviations, for an encoding that has not stored one.
_ASSUMED_RANGE = 8


class ParsedRows(NamedTuple):
    """The inputs of some rows by the names of their entries, and why some of the rows cannot be read."""

    table: RawTable
    columns: dict[str, Cells]
    errors: dict[int, str]

    def require_all(self) -> ParsedRows:
        """Raise `UnreadableFile` for the first row that cannot be read."""
        if self.errors:
            raise UnreadableFile(self.errors[min(self.errors)])
        return self


class TableEncoder:
    """Turns the rows of a table into a model's inputs: features, or the tokens of one or two texts."""

    def __init__(self, description: Mapping[str, Any], tokenizer: Any = None) -> None:
        self.description, self._tokenizer = description, tokenizer
        self.notation: Mapping[str, Any] = description.get("notation", {})
        self._texts: list[str] = as_list(description.get("text_column"))
        self._entries: Sequence[InputEntry] = description.get("inputs", ())
        #: The columns that a table needs.
        self.names = self._texts or list(dict.fromkeys(entry.get("column", entry["name"]) for entry in self._entries))

    # -- reading -------------------------------------------------------------------------------------------------------

    def select(self, table: RawTable) -> RawTable:
        """Return the columns that the model reads, under the names that they had in training."""
        sources: Sequence[str | int] = self.names
        if not table.has_header and not self.description.get("has_header", True):
            sources = self._find_numbered_columns(table)
        elif len(self._texts) == 1 and not table.has_column(self._texts[0]) and table.has_column("text"):
            sources = ["text"]
        found = {name: table.columns[table.find_column(x)] for name, x in zip(self.names, sources, strict=True)}
        return dataclasses.replace(table, columns=found)

    def _find_numbered_columns(self, table: RawTable) -> list[int]:
        numbers, target = list(map(int, self.names)), int(self.description["target"]["name"])
        width = self.notation.get("columns", max(numbers))
        filled = (int(name) for name, cells in table.columns.items() if any(list_words(cells).values))
        found = max(map(int, table.columns))
        found = found if found <= width else max([width, *filled])  # a line may end in a separator
        if found > width and "columns" in self.notation:
            raise UnreadableFile(
                f"it has {found} columns and no header, and the model was trained on {width}, the target included. "
                "Remove the others."
            )
        return [number - (found + 1 == width and number > target) for number in numbers]

    def parse(self, table: RawTable, options: FileOptions) -> ParsedRows:
        """Read the inputs of a table as they were read in training. Only a ``decimal`` or ``day_first`` overrides."""
        table = self.select(table)
        if self._texts:
            return ParsedRows(table, table.columns, dict(table.errors))
        plain = [entry for entry in self._entries if "part" not in entry]
        numeric = [entry["name"] for entry in plain if "mean" in entry]
        coded = [entry["name"] for entry in plain if entry.get("is_numeric")]
        columns, errors = self.parse_numbers(table, numeric, options, coded)
        times: dict[str, NDArray[np.float64]] = {}
        for entry in (entry for entry in self._entries if "part" in entry):
            if (name := entry["column"]) not in times:
                day_first = entry["day_first"] if options.day_first is None else options.day_first
                times[name] = self._parse_times(table, name, day_first, errors)
            columns[entry["name"]] = dates.compute_part(times[name], entry["part"])
        return ParsedRows(table, columns, errors | table.errors)

    def parse_numbers(
        self, table: RawTable, names: Sequence[str], options: FileOptions, coded: Sequence[str] = ()
    ) -> tuple[dict[str, Cells], dict[int, str]]:
        """Return all columns with those of ``names`` as numbers, and the errors by row. ``coded`` ones may be words."""
        columns, errors = dict(table.columns), dict[int, str]()
        for name in reversed(names):
            columns[name], found = blank_unreadable_numbers(table, name, self.notation.get("units", {}).get(name))
            errors |= found
        for name in coded:
            if blank_unreadable_numbers(table, name, None)[1]:  # a word is a category that training has not seen
                coded = [other for other in coded if other != name]
        marks = dict(self.notation.get("decimal", {}))
        if named := self.description.get("options", {}).get("decimal"):
            marks |= dict.fromkeys(names, named)
        # A table with another separator comes from another program, whose decimal mark may differ, too.
        is_alike = table.separator in (self.notation.get("separator", table.separator), NO_SEPARATOR, "")
        parsed = parse_columns(
            dataclasses.replace(table, columns=columns),
            options.decimal,
            [name for name in columns if name not in names and name not in coded],
            expected_marks=marks if is_alike and options.decimal is None else {},
            numeric=[*names, *coded],
        )
        return parsed.columns, errors

    def _parse_times(
        self, table: RawTable, name: str, day_first: bool | None, errors: dict[int, str]
    ) -> NDArray[np.float64]:
        cells = table.columns[name]
        if not isinstance(cells, TextColumn):
            cells = TextColumn.from_texts(list_words(cells).look_up(str, object).tolist())
        times = dates.read_times(cells, day_first)
        cause = "whose order of day and month is unclear (day_first= names it)" if times.is_ambiguous else "no date"
        if times.is_ambiguous or 100 * times.is_invalid.sum() >= np.isfinite(times.seconds).sum():
            for row in np.flatnonzero(times.is_invalid).tolist():
                errors.setdefault(
                    row, f"{table.locate(name, row)}, {'' if times.is_ambiguous else 'which is '}{cause}."
                )
        return times.seconds

    # -- encoding ------------------------------------------------------------------------------------------------------

    def encode(self, columns: Mapping[str, Cells], rows: NDArray[np.intp]) -> Tensor | dict[str, RaggedRows]:
        """Return the features of ``rows``, ``(rows, features)``, or their tokens."""
        if not self._texts:
            return torch.from_numpy(_compute_features(columns, self._entries, rows))
        texts = [list_words(columns[name]).look_up(str, object)[rows].tolist() for name in self._texts]
        return tokenize_texts(self._tokenizer, self.description["length"], *texts)

    # -- comparing -----------------------------------------------------------------------------------------------------

    def observe(self, columns: Mapping[str, Cells], rows: NDArray[np.intp]) -> dict[str, dict[str, float]]:
        """Return what the model has ``seen`` once it has also been trained on these rows."""
        seen = {}
        for entry in self._entries or [{"name": name} for name in self._texts]:
            cells, earlier = columns[entry["name"]], self.description.get("seen", {}).get(entry["name"], {})
            facts = {kind: float(mask[rows].mean()) for kind, mask in _mark_cells(entry, cells).items()}
            if "mean" in entry and facts["missing"] < 1:
                values = np.asarray(cells).take(rows)
                facts |= {"min": float(np.nanmin(values)), "max": float(np.nanmax(values))}
            facts |= {k: (min if k == "min" else max)(x, facts.get(k, x)) for k, x in earlier.items()}
            seen[entry["name"]] = facts | ({"unseen": earlier["unseen"]} if "unseen" in earlier else {})
        return seen

    def compare(self, parsed: ParsedRows, differences: Differences) -> None:
        """Add how the readable rows differ from those of training."""
        rows = np.setdiff1d(np.arange(len(parsed.table.lines)), list(parsed.errors))
        for entry in self._entries or [{"name": name} for name in self._texts]:
            cells, seen = parsed.columns[entry["name"]], self.description.get("seen", {}).get(entry["name"], {})
            marks, column = _mark_cells(entry, cells), str(entry.get("column", entry["name"]))
            found = []
            if entry.get("part", dates.TIME_PART) == dates.TIME_PART:
                usual = seen.get("missing", 0.0 if entry.get("marks_missing") is False else 0.5)
                found.append(("are missing", marks["missing"], usual))
            if "categories" in entry:
                problem = f"count as missing, since the model knows only {format_names(entry['categories'], 6)}"
                found.append((problem, marks["unseen"], seen.get("unseen", 0.0)))
            elif "mean" in entry and "part" not in entry:
                values, mean, std = np.asarray(cells), entry["mean"], entry["std"]
                low, high = seen.get("min", mean - _ASSUMED_RANGE * std), seen.get("max", mean + _ASSUMED_RANGE * std)
                margin = FAR_OUT_MARGIN * (high - low)
                is_far = (values < (low - margin if low < 0 else max(low - margin, 0))) | (values > high + margin)
                usual_range = f"the range of training, {low:.6g} to {high:.6g}" if "min" in seen else "the usual range"
                found.append((f"lie far outside {usual_range}", is_far, 0.0))
                differences.add_numbers(f"column {column}", values[rows][~(is_far | marks["missing"])[rows]], mean, std)
            for problem, mask, usual in found:
                hits = rows[mask[rows]]
                example = parsed.table.locate(column, hits[0]).removesuffix(f" in column {column}") if len(hits) else ""
                differences.add(f"column {entry['name']}", problem, len(hits), len(rows), example, usual)


def _mark_cells(entry: InputEntry, cells: Cells) -> dict[str, NDArray[np.bool_]]:
    """Return which cells are ``missing``, and which have a category that is ``unseen`` or was too rare."""
    if "mean" in entry:
        return {"missing": np.isnan(np.asarray(cells))}
    if "categories" not in entry:
        return {"missing": ~list_words(cells).look_up(bool, bool)}
    categories, known = list_categories(cells, keep_case=entry["keep_case"]), {"", *entry["categories"]}
    return {"missing": ~categories.look_up(bool, bool), "unseen": ~categories.look_up(known.__contains__, bool)}


def count_features(entry: InputEntry) -> int:
    """Return the number of features of one input."""
    return int(1 + entry["marks_missing"] if "mean" in entry else len(entry["categories"]))


def _find_places(cells: Cells, entry: InputEntry) -> NDArray[np.int16]:
    """Return the number of each cell's category, or -1."""
    places = {category: place for place, category in enumerate(entry["categories"])}
    return list_categories(cells, keep_case=entry["keep_case"]).look_up(lambda c: places.get(c, -1), np.int16)


def _compute_features(
    columns: Mapping[str, Any], inputs: Sequence[InputEntry], rows: NDArray[np.intp]
) -> NDArray[np.float32]:
    *starts, width = itertools.accumulate(map(count_features, inputs), initial=0)
    check_memory("the table's features", 8 * len(rows) * width, "Leave out columns with ignore=[…].")
    features = np.zeros((len(rows), width), dtype=np.float32)
    sources = [columns[e["name"]] if "mean" in e else _find_places(columns[e["name"]], e) for e in inputs]
    height = max(_BLOCK_B // (4 * width), 2048)

    def fill(first: int) -> None:
        block = features[first : first + height]
        for entry, source, start in zip(inputs, sources, starts, strict=True):
            values = source.take(rows[first : first + height])
            if "mean" not in entry:
                known = np.flatnonzero(values >= 0)
                block.reshape(-1)[known * width + start + values[known]] = 1
                continue
            is_absent = np.isnan(values)
            values[is_absent] = entry["mean"]
            if "limits" in entry:  # a trend over time says little about the future
                values = values.clip(*entry["limits"])
            block[:, start] = (values - entry["mean"]) / entry["std"]
            if entry["marks_missing"]:
                block[:, start + 1] = is_absent

    map_on_threads(fill, range(0, len(rows), height))
    return features
