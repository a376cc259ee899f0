"""Write rows as CSV.

A text that a spreadsheet would take for a formula gets a leading apostrophe, as
`OWASP <https://owasp.org/www-community/attacks/CSV_Injection>`_ advises.
"""

import csv
import io
from collections.abc import Iterable, Sequence

CellValue = str | int | float | bool | None


_FORMULA_PREFIXES = ("=", "+", "-", "@", "\t", "\r")


def format_csv(head: Sequence[CellValue], rows: Iterable[Sequence[CellValue]]) -> str:
    """Format the rows as CSV in which a spreadsheet finds no formulas. None becomes an empty cell."""
    buffer = io.StringIO(newline="")
    writer = csv.writer(buffer)  # lines end in \r\n (RFC 4180), so that a value with either character is quoted
    writer.writerow([_escape_cell(x) for x in head])
    writer.writerows([_escape_cell(x) for x in row] for row in rows)
    return escape_surrogates(buffer.getvalue())


def format_csv_columns(columns: Iterable[Sequence[CellValue]]) -> str:
    """Do the same for many rows without a header, which are given by column."""
    buffer = io.StringIO(newline="")
    escaped = (x if set(map(type, x)) <= {int, float} else map(_escape_cell, x) for x in columns)
    csv.writer(buffer).writerows(zip(*escaped, strict=True))
    return escape_surrogates(buffer.getvalue())


def escape_surrogates(text: str) -> str:
    """Escape lone surrogates, which file names may contain."""
    return text.encode("utf-8", "backslashreplace").decode()


def _escape_cell(value: CellValue) -> CellValue:
    if isinstance(value, bool):
        return str(value).lower()
    return f"'{value}" if isinstance(value, str) and value.startswith(_FORMULA_PREFIXES) else value
