"""Split delimited text into cells with pyarrow, also where its rows differ in width, and number their lines."""

import contextlib
import re
from collections import Counter
from typing import Any, NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.csv
from numpy.typing import NDArray

from manyhands.tasks.data.user_files.limits import MAX_COLUMNS, check_columns
from manyhands.tasks.data.user_files.options import UnreadableFile
from manyhands.tasks.data.user_files.raw_table import iter_bytes

#: The separator of a file with one column.
NO_SEPARATOR = "\x1f"
#: The rows from which the separator and the header are inferred.
SAMPLE_ROWS = 200
_SAMPLE_CHARACTERS = 100_000
#: A tie goes to the first: commas also occur in numbers.
_SEPARATORS = "\t;|,"
#: A block stays in the cache while its columns are converted. A longer row needs the largest.
_BLOCK_B, _MAX_BLOCK_B = 2**20, 2**30


class GridRow(NamedTuple):
    """The cells of one row, and the line in which it begins."""

    line: int
    cells: list[str]


class CellGrid:
    """The stripped cells of a text that ends with a newline. Rows are numbered from 0, empty ones included.

    pyarrow reads rows of one width, so there is a table for each width. Only those of another width than
    ``usual_width`` pass through Python.
    """

    def __init__(self, data: bytes, separator: str, *, usual_width: int, has_quotes: bool) -> None:
        self._dialect = {"delimiter": separator, "quote_char": has_quotes and '"', "newlines_in_values": has_quotes}
        check_columns(usual_width)
        usual, others = self._parse(data, usual_width)
        self.widths = np.full(len(usual) + len(others), usual_width)
        texts: dict[int, list[str]] = {}
        for row in others:
            self.widths[row.number - 1] = row.actual_columns
            texts.setdefault(row.actual_columns, []).append(row.text + "\n")
        check_columns(max(texts, default=0))
        if sum(texts) > 3 * MAX_COLUMNS:
            raise UnreadableFile(f"it is no table: its rows have {len(texts):,} different numbers of cells.")
        tables = [usual, *(self._parse("".join(rows).encode(), width)[0] for width, rows in texts.items())]
        self._places = np.empty_like(self.widths)  # of each row in the table of its width
        heights = np.ones_like(self.widths)
        has_tall_rows = has_quotes and data.count(b"\n") != len(heights)
        for table in tables:
            is_member = self.widths == table.num_columns
            self._places[is_member] = np.arange(len(table))
            for column in table.columns if has_tall_rows else ():
                heights[is_member] += pc.count_substring(column, "\n").to_numpy()
        self.lines = np.cumsum(heights) - heights + 1
        self._columns = {table.num_columns: list(map(_strip, table.columns)) for table in tables if len(table)}

    def _parse(self, data: bytes, width: int) -> tuple[Any, list[Any]]:
        """Return the rows that have ``width`` cells as a table, and pyarrow's records of the others."""
        names = list(map(str, range(width)))
        others = []

        def set_aside(row: Any) -> str:
            others.append(row)
            return "skip"

        # With threads, rows have no numbers, so they can only read a text whose rows all have this width.
        attempts = [(True, _BLOCK_B), (False, _BLOCK_B)] if len(data) > _BLOCK_B else []
        for use_threads, block_B in [*attempts, (False, _MAX_BLOCK_B)]:
            others.clear()
            handler = None if use_threads else set_aside
            with contextlib.suppress(pa.ArrowInvalid):
                table = pyarrow.csv.read_csv(
                    pa.BufferReader(data),
                    pyarrow.csv.ReadOptions(column_names=names, use_threads=use_threads, block_size=block_B),
                    pyarrow.csv.ParseOptions(**self._dialect, ignore_empty_lines=False, invalid_row_handler=handler),
                    pyarrow.csv.ConvertOptions(column_types=dict.fromkeys(names, pa.string()), check_utf8=False),
                )
                return table, others
        raise UnreadableFile("it has a row of more than a gigabyte.")

    def take_column(self, column: int, rows: NDArray[np.intp]) -> Any:
        """Return one cell of each of the ascending ``rows`` as a chunked array, empty where a row is too short."""
        if not len(rows):
            return pa.chunked_array([], pa.string())
        if len(self._columns) == 1:
            return self._take(int(self.widths[0]), column, rows)
        widths = self.widths[rows]
        groups = [group for width in self._columns if len(group := rows[widths == width])]
        parts = [self._take(int(self.widths[group[0]]), column, self._places[group]) for group in groups]
        joined = pa.chunked_array([chunk for part in parts for chunk in part.chunks], pa.string())
        return joined if len(groups) == 1 else joined.take(np.argsort(np.concatenate(groups), kind="stable"))

    def _take(self, width: int, column: int, places: NDArray[np.intp]) -> Any:
        if column >= width:
            return pa.chunked_array([pa.repeat("", len(places))])
        span = self._columns[width][column][places[0] : places[-1] + 1]
        return span if len(span) == len(places) else span.take(places - places[0])

    def take_rows(self, rows: NDArray[np.intp]) -> list[GridRow]:
        """Return a few ascending rows as lists."""
        cells: dict[int, Any] = {}
        for width in set(self.widths[rows].tolist()):
            group = rows[self.widths[rows] == width]
            columns = [self._take(width, column, self._places[group]).to_pylist() for column in range(width)]
            cells.update(zip(group.tolist(), zip(*columns, strict=True), strict=True))
        return [GridRow(int(self.lines[row]), list(cells[row])) for row in rows.tolist()]

    def find_filled_rows(self, first_column: int = 0) -> NDArray[np.intp]:
        """Return the rows that have any text, from ``first_column`` on."""
        is_filled = np.zeros(len(self.widths), dtype=bool)
        rows, column = np.flatnonzero(self.widths > first_column), first_column
        while len(rows):
            has_text = pc.binary_length(self.take_column(column, rows)).to_numpy() > 0
            is_filled[rows] = has_text
            column += 1
            rows = rows[~has_text]
            rows = rows[self.widths[rows] > column]
        return np.flatnonzero(is_filled)


def _strip(array: Any) -> Any:
    may_have_spaces = any(part.min() <= ord(" ") for part in iter_bytes(array))
    return pc.utf8_trim_whitespace(array) if may_have_spaces else array


def _count_widths(text: str, separator: str) -> Counter[int]:
    """Count the first rows that are not empty by their number of cells."""
    unquoted = re.sub(rf'(?<![^{separator}\n]) *"(?:[^"]++|"")*+"?', "text", text[:_SAMPLE_CHARACTERS])
    rows = [row for row in unquoted.split("\n") if row.replace(separator, "").strip()]
    return Counter(row.count(separator) + 1 for row in rows[:SAMPLE_ROWS])


def choose_separator(text: str) -> str:
    """Return the separator that gives the most rows the same number of cells; `NO_SEPARATOR` if none occurs."""

    def score(separator: str) -> float:
        counts = _count_widths(text, separator)
        return max((count for width, count in counts.items() if width > 1), default=0) / max(counts.total(), 1)

    if hint := re.match(r'"?sep=([\t;|,])', text):  # Excel's; the line is then skipped like a title
        return hint[1]
    return max(NO_SEPARATOR + _SEPARATORS, key=score)


def name_row_names(text: str, separator: str) -> str:
    """Add an empty name to a header as R's ``write.table`` leaves it: in quotes, and without one for the row names."""
    mark = re.escape(separator)
    header = re.match(rf'"[^"\n]*"(?:{mark}"[^"\n]*")*\n(?="[^"\n]+"{mark})', text)
    if header is None:
        return text
    (width,) = _count_widths(header[0], separator)
    rows = text[header.end() : _SAMPLE_CHARACTERS].rpartition("\n")[0]
    return separator + text if set(_count_widths(rows, separator)) == {width + 1} else text


def split_cells(text: str, separator: str, *, first_line: int = 1, errors: dict[int, str] | None = None) -> CellGrid:
    """Split a text into cells. For a quote that is not closed, add to ``errors`` by line or raise `UnreadableFile`."""
    counts = _count_widths(text, separator)
    data = (text if text.endswith("\n") else text + "\n").encode()

    def split(*, has_quotes: bool, errors: dict[int, str] | None = errors) -> CellGrid:
        tidy = _tidy_quotes(data, separator, first_line, errors) if has_quotes else data
        width = max(counts, key=counts.__getitem__, default=1)
        grid = CellGrid(tidy, separator, usual_width=width, has_quotes=has_quotes)
        grid.lines += first_line - 1
        return grid

    if separator != "\t" or '"' not in text:
        return split(has_quotes='"' in text)
    # Many TSV files have no quoting, and a quote at the start of a text is a part of it.
    unquoted = split(has_quotes=False)
    rows = unquoted.find_filled_rows()
    if np.ptp(unquoted.widths[rows]):
        return split(has_quotes=True)
    with contextlib.suppress(UnreadableFile):
        if len((quoted := split(has_quotes=True, errors=None)).find_filled_rows()) >= len(rows):
            return quoted
    return unquoted


def _tidy_quotes(data: bytes, separator: str, first_line: int, errors: dict[int, str] | None) -> bytes:
    """Remove the spaces around quoted cells, and reject an open quote, after which pyarrow would silently join rows."""
    ends = rf"{separator}\n"
    tidy_cells = rf'\A(?:(?:"(?:[^"]|"")*"| *(?:[^" {ends}][^{ends}]*)?)[{ends}])*\z'
    quoted = data[: data.find(b"\n", data.rfind(b'"')) + 1]  # often only the header
    if pc.match_substring_regex(pa.scalar(quoted, pa.large_binary()), tidy_cells).as_py():
        return data

    line, counted = first_line, 0

    def tidy(match: re.Match[bytes]) -> bytes:
        nonlocal line, counted
        if match[1] is not None:
            return match[1]
        line, counted = line + data.count(b"\n", counted, match.start()), match.start()
        error = f'the cell that begins in line {line} cannot be read. Close every quote, and write one inside as "".'
        if errors is None:
            raise UnreadableFile(error)
        errors[line] = error
        return b"'"

    return re.sub(rf'(?<![^{ends}]) *(?:("(?:[^"]++|"")*+") *(?=[{ends}])|")'.encode(), tidy, data)
