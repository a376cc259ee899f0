"""Write rows as CSV.

A text that a spreadsheet would take for a formula gets a leading apostrophe, as
`OWASP <https://owasp.org/www-community/attacks/CSV_Injection>`_ advises.
"""

import csv
import io
from collections.abc import Iterable, Sequence

Value = str | int | float | bool | None


_FORMULA = ("=", "+", "-", "@", "\t", "\r")


def as_csv(head: Sequence[str], rows: Iterable[Sequence[Value]]) -> str:
    """Format the rows as CSV in which a spreadsheet finds no formulas. None becomes an empty cell."""
    buffer = io.StringIO(newline="")
    writer = csv.writer(buffer)  # lines end in \r\n (RFC 4180), so that a value with either character is quoted
    writer.writerow([_safe(x) for x in head])
    writer.writerows([_safe(x) for x in row] for row in rows)
    return encodable(buffer.getvalue())


def encodable(text: str) -> str:
    """Escape lone surrogates, which file names may contain."""
    return text.encode("utf-8", "backslashreplace").decode()


def _safe(value: Value) -> Value:
    if isinstance(value, bool):
        return str(value).lower()
    return f"'{value}" if isinstance(value, str) and value.startswith(_FORMULA) else value
