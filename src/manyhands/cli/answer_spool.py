"""Keep the answers of ``apply`` in a temporary file until all are known, since the columns depend on all of them."""

import contextlib
import csv
import io
import json
import re
import tempfile
from collections.abc import Iterator, Sequence
from decimal import Decimal
from pathlib import Path
from typing import Any, Self

from manyhands._internal.reports.csv import format_csv, format_csv_columns
from manyhands.errors import ManyhandsError

_NEGATIVE_NUMBER = re.compile(r"-(?:[1-9][0-9]{0,14}(?:\.[0-9]+)?|0\.0{0,4}[1-9][0-9]*)")


class AnswerSpool:
    """Answers as CSV or JSON Lines. A table has the column ``error`` only if a sample could not be read."""

    def __init__(self, folder: Path | None, *, is_csv: bool) -> None:
        self._folder, self._is_csv = folder, is_csv
        self._head: list[str] = []
        self._batches: list[tuple[int, bool]] = []  # the bytes of each, and whether it has errors
        self.count = 0

    def __enter__(self) -> Self:
        self._file = tempfile.TemporaryFile(dir=self._folder)
        return self

    def __exit__(self, *_: object) -> None:
        with contextlib.suppress(OSError):  # a full disk has been reported
            self._file.close()

    def add(self, answers: Sequence[dict[str, Any]]) -> None:
        """Append a batch. An interruption keeps all of it or nothing."""
        has_errors = any("error" in answer for answer in answers)
        if self._is_csv:
            rows = list(map(_flatten, answers))
            known = (list(row) for row in rows if "error" not in row)
            self._head = self._head or next(known, [])
            text = json.dumps(rows) if has_errors else _format_rows(rows, self._head)
        else:
            text = "".join(json.dumps(answer) + "\n" for answer in answers)
        try:
            size_B = self._file.write(text.encode())
        except OSError as e:
            raise ManyhandsError(f"the answers cannot be written ({e.strerror or e}).") from None
        self._batches.append((size_B, has_errors))
        self.count += len(answers)

    def iter_texts(self) -> Iterator[str]:
        """Yield the file's content, in parts."""
        adds_errors = self._is_csv and any(has_errors for _, has_errors in self._batches)
        head = self._head + ["error"] * adds_errors
        if self._is_csv:
            yield format_csv(head, [])
        self._file.seek(0)
        for size_B, has_errors in self._batches:
            text = self._file.read(size_B).decode()
            if adds_errors and has_errors:
                text = _format_rows(json.loads(text), head)
            elif adds_errors:
                csv.field_size_limit(max(csv.field_size_limit(), len(text)))
                wider = io.StringIO(newline="")
                csv.writer(wider).writerows([*row, ""] for row in csv.reader(io.StringIO(text, newline="")))
                text = wider.getvalue()
            yield text


def _flatten(answer: dict[str, Any]) -> dict[str, Any]:
    """Return an answer with a column for the probability of each class."""
    if "probabilities" not in answer:
        return answer
    chances = {f"probability_{name}": chance for name, chance in (answer["probabilities"] or {}).items()}
    return {key: value for key, value in answer.items() if key != "probabilities"} | chances


def _format_rows(rows: Sequence[dict[str, Any]], head: Sequence[str]) -> str:
    return format_csv_columns(_convert_column([row.get(key) for row in rows]) for key in head)


def _convert_column(values: list[Any]) -> list[Any]:
    kinds = set(map(type, values))
    if kinds == {str}:  # mostly a few classes
        return list(map({x: _convert(x) for x in set(values)}.__getitem__, values))
    return values if kinds == {int} else list(map(_convert, values))


def _convert(value: Any) -> Any:
    """Return a text such as -1 as a number with the same digits, which is no formula; round floats to float32's."""
    if isinstance(value, str):
        return Decimal(value) if _NEGATIVE_NUMBER.fullmatch(value) else value
    return float(f"{value:.9g}") if isinstance(value, float) else value
