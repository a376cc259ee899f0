"""The fitted encoder of a table. Training, further training, `apply` and `evaluate` all get their inputs from it.

Its state is the description that runs and exports store: ``inputs`` (see `columns`) or ``text_column``, the
``notation`` of the training file, and what training has ``seen`` in each column.
"""

import dataclasses
import functools
import itertools
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from manyhands.tasks.data.sequences import RaggedRows
from manyhands.tasks.data.user_files import dates
from manyhands.tasks.data.user_files.cells import MISSING_AMONG_NUMBERS
from manyhands.tasks.data.user_files.columns import InputEntry
from manyhands.tasks.data.user_files.delimited import NO_SEPARATOR
from manyhands.tasks.data.user_files.hashes import SampleFields, hash_texts
from manyhands.tasks.data.user_files.limits import check_content
from manyhands.tasks.data.user_files.numbers import blank_unreadable_numbers, parse_columns
from manyhands.tasks.data.user_files.options import FileOptions, UnreadableFile, as_list
from manyhands.tasks.data.user_files.pretrained import tokenize_texts
from manyhands.tasks.data.user_files.raw_table import Cells, RawTable, list_categories, list_words, map_on_threads
from manyhands.tasks.data.user_files.table_source import list_input_columns

#: Features are computed for blocks of rows of about this size, which stay in the cache.
_BLOCK_B = 2**21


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


class _DateEvidence(NamedTuple):
    """What all blocks of a file show of one column."""

    day_votes: int
    has_few_invalid: Callable[[], bool]


def _has_few_invalid(blocks: Iterable[dates.Times]) -> bool:
    """Return whether so few cells are no dates that they count as missing, as 0000-00-00 does."""
    return sum(100 * int(x.is_invalid.sum()) - int(np.isfinite(x.seconds).sum()) for x in blocks) < 0


class TableEncoder:
    """Turns the rows of a table into a model's inputs: features, or the tokens of one or two texts."""

    def __init__(self, description: Mapping[str, Any], tokenizer: Any = None) -> None:
        self.description, self._tokenizer = description, tokenizer
        self.notation: Mapping[str, Any] = description.get("notation", {})
        self._texts: list[str] = as_list(description.get("text_column"))
        self._entries: Sequence[InputEntry] = description.get("inputs", ())
        #: The entries of all inputs, also of texts.
        self.inputs = self._entries or [{"name": name, "is_text": True} for name in self._texts]
        #: The columns that a table needs.
        self.names = list_input_columns(description)

    # -- reading -------------------------------------------------------------------------------------------------------

    def select(self, table: RawTable) -> RawTable:
        """Return the columns that the model reads, under the names that they had in training."""
        is_numbered, aliases = not self.description.get("has_header", True), self.notation.get("aliases", {})
        sources: Sequence[str | int] = [
            aliases[x] if x in aliases and not table.has_column(x, by_number=False) else x for x in self.names
        ]
        if not table.has_header and is_numbered:
            sources = self._find_numbered_columns(table)
        elif not table.has_header:
            raise UnreadableFile(f"it has no columns named {self.names[0]!r}. {table.format_columns()}")
        elif len(self._texts) == 1 and not table.has_column(self._texts[0]) and table.has_column("text"):
            sources = ["text"]
        found = [table.columns[table.find_column(x, by_number=is_numbered)] for x in sources]
        return dataclasses.replace(table, columns=dict(zip(self.names, found, strict=True)))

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

    def iter_parsed(
        self, read_blocks: Callable[[], Iterable[RawTable]], options: FileOptions
    ) -> Iterator[tuple[RawTable, ParsedRows]]:
        """Yield each block of a file with its inputs. If its dates need that, the whole file is looked at first."""

        @functools.cache
        def survey(name: str) -> _DateEvidence:
            def iter_times(votes: int | None) -> Iterator[dates.Times]:
                return (self._read_times(self.select(block), name, options, votes) for block in read_blocks())

            @functools.cache
            def has_few_invalid() -> bool:
                return _has_few_invalid(iter_times(votes))

            votes = sum(times.day_votes or 0 for times in iter_times(None))
            return _DateEvidence(votes, has_few_invalid)

        blocks = iter(read_blocks())
        first = list(itertools.islice(blocks, 2))
        for block in itertools.chain(first, blocks):
            yield block, self.parse(block, options, survey if len(first) > 1 else None)

    def parse(
        self, table: RawTable, options: FileOptions, survey: Callable[[str], _DateEvidence] | None = None
    ) -> ParsedRows:
        """Read the inputs of a table as they were read in training, unless ``options`` name another notation."""
        table = self.select(table)
        if self._texts:
            return ParsedRows(table, table.columns, dict(table.errors))
        plain = [entry for entry in self._entries if "part" not in entry]
        numeric = [entry["name"] for entry in plain if "mean" in entry]
        coded = [entry["name"] for entry in plain if entry.get("is_numeric")]
        columns, errors = self.parse_numbers(table, numeric, options, coded)
        times: dict[str, dates.PlacedTimes] = {}
        for entry in (entry for entry in self._entries if "part" in entry):
            if (name := entry["column"]) not in times:
                written = self._parse_times(table, name, options, errors, survey)
                times[name] = dates.place_times(written, entry.get("zones_s", ()))
            columns[entry["name"]] = times[name].compute(entry["part"])
        return ParsedRows(table, columns, errors | table.errors)

    def parse_numbers(
        self, table: RawTable, names: Sequence[str], options: FileOptions, coded: Sequence[str] = ()
    ) -> tuple[dict[str, Cells], dict[int, str]]:
        """Return all columns with those of ``names`` as numbers, and the errors by row. ``coded`` ones may be words."""
        columns, errors = dict(table.columns), dict[int, str]()
        blanks_bad_cells = (options.bad_cells or self.description.get("options", {}).get("bad_cells")) == "missing"
        for name in reversed(names):
            columns[name], found = blank_unreadable_numbers(table, name, self.notation.get("units", {}).get(name))
            errors |= {} if blanks_bad_cells else found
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

    def _read_times(self, table: RawTable, name: str, options: FileOptions, votes: int | None) -> dates.Times:
        entry = next(entry for entry in self._entries if entry.get("column") == name)
        return dates.read_times(
            table.columns[name],
            entry["day_first"] if options.day_first is None else options.day_first,
            last_year=options.last_year or entry.get("last_year", dates.DEFAULT_LAST_YEAR),
            blanks={*entry.get("blanks", ()), *MISSING_AMONG_NUMBERS},
            file_votes=votes,
            has_other_forms=options.version >= 3,
        )

    def _parse_times(
        self,
        table: RawTable,
        name: str,
        options: FileOptions,
        errors: dict[int, str],
        survey: Callable[[str], _DateEvidence] | None,
    ) -> dates.Times:
        times = self._read_times(table, name, options, None)
        if survey is not None and times.day_votes is not None:
            times = self._read_times(table, name, options, survey(name).day_votes)
        if not times.is_invalid.any():
            return times
        cause = "whose order of day and month is unclear (day_first= names it)" if times.is_ambiguous else "no date"
        if times.is_ambiguous or not (_has_few_invalid([times]) if survey is None else survey(name).has_few_invalid()):
            for row in np.flatnonzero(times.is_invalid).tolist():
                errors.setdefault(
                    row, f"{table.locate(name, row)}, {'' if times.is_ambiguous else 'which is '}{cause}."
                )
        return times

    # -- encoding ------------------------------------------------------------------------------------------------------

    def encode(self, columns: Mapping[str, Cells], rows: NDArray[np.intp]) -> Tensor | dict[str, RaggedRows]:
        """Return the features of ``rows``, ``(rows, features)``, or their tokens."""
        if not self._texts:
            return torch.from_numpy(_compute_features(columns, self._entries, rows))
        texts = [list_words(columns[name]).look_up(str, object)[rows].tolist() for name in self._texts]
        return tokenize_texts(self._tokenizer, self.description["length"], *texts)


def list_fields(entries: Sequence[InputEntry], columns: Mapping[str, Cells], rows: NDArray[np.intp]) -> SampleFields:
    """Return the inputs of ascending ``rows`` in the form that is hashed. Other spellings of a value have the same."""

    def convert(entry: InputEntry) -> NDArray[Any]:
        cells = columns[entry["name"]]
        if "keep_case" in entry or "is_text" in entry:
            words = list_categories(cells, keep_case=entry.get("keep_case", False))
            return np.asarray(hash_texts(words.values).take(words.codes.take(rows)))
        return np.asarray(cells) if len(rows) == len(cells) else np.asarray(cells).take(rows)

    names = (f"text {k}" if "is_text" in entry else entry["name"] for k, entry in enumerate(entries, 1))
    values = dict(zip(names, map_on_threads(convert, entries), strict=True))
    times = [entry["name"] for entry in entries if entry.get("part") == dates.TIME_PART]
    return SampleFields(values, times=times, are_columns=not any("is_text" in entry for entry in entries))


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
    check_content("the table's features", 8 * len(rows) * width, "Leave out columns with ignore=[…].")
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
