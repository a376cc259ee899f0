"""The options of ``file(…)``, and what the messages about all kinds of files share."""

import codecs
import dataclasses
import os
import re
import shlex
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray

from manyhands._internal.grammar import format_call
from manyhands._internal.number_checks import is_int_at_least
from manyhands.errors import BadInput, shorten
from manyhands.tasks.data.user_files.spec import FILE_SPEC

#: The default loss of a regression. It is a mean, so that the learning rate does not depend on the batch size.
REGRESSION_LOSS = "torch.nn:MSELoss"
#: Integer targets with more different values than this are taken for quantities.
MAX_INTEGER_CLASSES = 20
#: The options that name the keys of a record's fields.
KEY_OPTIONS = ("prompt_key", "completion_key", "text_key", "messages_key")
_OPTIONS_BY_KIND = {
    "table": "target_column objective test_fraction ignore categorical keep_case text_column header decimal encoding "
    "length day_first last_year sheet test_data split_by_group split_by_time bad_cells image_column image_folder size",
    "arrays": "target_column objective test_fraction size test_data",
    "text": "test_fraction encoding length test_data",
    "records": "test_fraction encoding length prompt_key completion_key text_key messages_key test_data",
    "images": "test_fraction size test_data",
}
#: The version of the rules by which a file is read and split. Version 1 left out dates, took classes such as 007 for
#: numbers, ignored a record's ``label``, fitted the encoding of an export anew, and split by the number of samples.
#: Version 2 put copies on both sides of the split, read fewer forms of dates, and ignored merged cells and Delta's log.
#: Version 3 split by the order of the columns, took ranges such as 1200-1400 for codes, and did not center pixels.
#: Version 4 took estimates such as "About 5000" for codes, read all files of Iceberg and Hudi, and cut no long line.
#: It also ignored time zones, and gave no feature to a category beyond the 100 most frequent of its column.
#: And it left out a column with the paths of images, and trained on the others.
VERSION = 5
_HINT = re.compile(r"--data \"file\('PATH', (.*?)\)\"")


class UnreadableFile(BadInput):
    """A problem with a data file. `reader.read_file` puts the file's name before the message."""


@dataclass(frozen=True)
class FileOptions:
    """What a user may write after the path in ``file('table.csv', …)``. None means that it is inferred.

    target_column  the column of a table, by name or by number from 1, or the array of an archive, to predict
    objective      ``classification`` or ``regression``
    test_fraction  the share of samples to test on, unless the data has a test set: 0.2, or the last 0.1 of a text
    test_data      another file, which is the test set; also as ``file(…)`` with options of its own
    split_by_group a column whose groups, such as patients, are either trained or tested on
    split_by_time  a column of dates or numbers, whose latest rows are the test set
    ignore         columns to leave out
    categorical    columns that hold categories, even if they look like numbers, dates or identifiers
    keep_case      columns whose categories or classes differ by letter case, such as AA, Aa and aa
    text_column    the column that a model with a tokenizer reads, or a pair of columns
    image_column   the column with the paths of the images to train on
    image_folder   the folder in which those paths begin, if it is not that of the table
    header         whether a table has a row of column names
    decimal        the decimal mark, ``.`` or ``,``
    bad_cells      ``missing`` reads a cell that is no number, or has another unit, as missing in a column of numbers
    day_first      whether 01/02/2024 is the first of February
    last_year      the latest year that two digits stand for: with 2030, 55 is 1955
    sheet          the sheet of a workbook, by name or by number from 1
    encoding       the character encoding, by Python's name
    length         tokens or characters in a sample
    size           the side, or (height, width), to which images are scaled
    prompt_key     the key of a record's prompt, or several whose texts are joined by blank lines
    completion_key, text_key, messages_key
                   the keys of those fields, if they have other names
    exported       the exported folder whose encoding is kept; a `Task` fills it in. False fits the encoding anew
    base           that folder if the encoding is fitted anew; a `Task` fills it in
    centers        whether pixels are standardized by the training images; a `Task` with a built-in model fills it in
                   for a folder. Those of a table are, unless the model is published, or a `Task` has the user's own
    version        an earlier `VERSION`, as for a resumed run that has begun with it
    pretrained     the ``hf:`` or ``timm:`` model whose tokenizer or image format is used; a `Task` fills it in
    """

    target_column: str | int | None = None
    objective: str | None = None
    test_fraction: float | None = None
    ignore: Any = None
    categorical: Any = None
    text_column: Any = None
    header: bool | None = None
    decimal: str | None = None
    encoding: str | None = None
    length: int | None = None
    size: Any = None
    pretrained: str | None = None
    keep_case: Any = None
    test_data: str | None = None
    day_first: bool | None = None
    sheet: str | int | None = None
    prompt_key: Any = None
    completion_key: str | None = None
    text_key: str | None = None
    messages_key: str | None = None
    exported: Any = None
    version: int = VERSION
    split_by_group: str | int | None = None
    split_by_time: str | int | None = None
    last_year: int | None = None
    base: str | None = None
    bad_cells: str | None = None
    centers: bool | None = None
    image_column: str | int | None = None
    image_folder: str | None = None

    def get_given(self) -> dict[str, Any]:
        """Return the options that are set, except those that follow from the model and the run."""
        derived = ("pretrained", "exported", "base", "version", "centers")
        return {k: v for k, v in dataclasses.asdict(self).items() if v is not None and k not in derived}

    def check(self, kind: str) -> None:
        """Raise `UnreadableFile` for an option with an invalid value, or one that this kind of file does not have."""
        fraction, sides = self.test_fraction, as_list(self.size)
        rules = {
            "objective": (self.objective in ("classification", "regression"), "'classification' or 'regression'"),
            "test_fraction": (isinstance(fraction, int | float) and 0 <= fraction < 1, "a number from 0 to below 1"),
            "bad_cells": (self.bad_cells in ("missing", "error"), "'missing' or 'error'"),
            "header": (isinstance(self.header, bool), "True or False"),
            "day_first": (isinstance(self.day_first, bool), "True or False"),
            "test_data": (isinstance(self.test_data, str) and not fraction, "a path, and comes without test_fraction"),
            "image_folder": (isinstance(self.image_folder, str) and os.path.isdir(self.image_folder), "a folder"),
            "last_year": (is_int_at_least(self.last_year, 1000), "a year with four digits"),
            "text_column": (len(as_list(self.text_column)) in (1, 2), "one column, or a pair of them"),
            "decimal": (self.decimal in (".", ","), "'.' or ','"),
            "encoding": (_is_encoding(self.encoding), "the name of an encoding, such as 'cp1252'"),
            "length": (is_int_at_least(self.length, 2), "an integer of at least 2"),
            "size": (
                len(sides) in (1, 2) and all(is_int_at_least(side, 1) for side in sides),
                "a number of pixels, or (height, width)",
            ),
        }
        if self.version not in range(1, VERSION + 1):
            raise UnreadableFile(f"version={self.version!r}; this manyhands reads by the versions 1 to {VERSION}.")
        if len(ways := [x for x in ("test_data", "split_by_group", "split_by_time") if getattr(self, x)]) > 1:
            raise UnreadableFile(f"{ways[0]} and {ways[1]} each choose the test set. Give one of them.")
        allowed = _OPTIONS_BY_KIND[kind].split()
        for name, value in self.get_given().items():
            if name not in allowed:
                raise UnreadableFile(f"{name} does not apply to {kind}, whose options are {', '.join(allowed)}.")
            if name in rules and not rules[name][0]:
                raise UnreadableFile(f"{name}={value!r}; it must be {rules[name][1]}.")


def _is_encoding(name: Any) -> bool:
    try:
        "".encode(codecs.lookup(name).name)
    except LookupError, TypeError, ValueError:
        return False
    return True


def as_list(value: Any) -> list[Any]:
    """Return an option that holds no, one or several values as a list."""
    return list(value) if isinstance(value, list | tuple) else [] if value is None else [value]


def format_option_hint(option: str) -> str:
    """Return how an option of `FileOptions` is written on the command line. `complete_hints` fills in the file."""
    return f"--data \"file('PATH', {option})\""


def complete_hints(text: str, path: object, given: Mapping[str, Any]) -> str:
    """Give each `format_option_hint` in a message its file and the options that were given, quoted for a shell."""

    def complete(hint: re.Match[str]) -> str:
        kept = {name: value for name, value in given.items() if f"{name}=" not in hint[1]}
        spec = f"{format_call(FILE_SPEC, shorten_path(path), **kept)[:-1]}, {hint[1]})"
        return f"--data {shlex.quote(spec)}" if set(spec) & set('"$`!\\') else f'--data "{spec}"'

    return _HINT.sub(complete, text)


def shorten_path(path: object) -> str:
    """Return a path relative to the working folder, if it lies there."""
    return str(path).removeprefix(os.path.join(os.getcwd(), ""))


def format_names(names: Iterable[object], limit: int = 12) -> str:
    """Join the first ``limit`` names for a message."""
    texts = [shorten(" ".join(str(name).split()), 40) for name in names]
    return ", ".join(texts[:limit]) + (f" and {len(texts) - limit:,} more" if len(texts) > limit else "")


def has_few_integers(values: NDArray[Any]) -> bool:
    """Return whether numeric targets look like classes: a few integers that repeat."""
    distinct = np.unique(values)
    return bool((distinct % 1 == 0).all()) and len(distinct) <= min(MAX_INTEGER_CLASSES, max(2, len(values) // 2))


def format_number(value: float) -> str:
    """Format a number as the name of a class or category, so that 1 and 1.0 have the same name."""
    return str(int(value)) if float(value).is_integer() else repr(float(value))
