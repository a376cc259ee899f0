"""A table as training and test sets: its columns as features, or one column of text for a model with a tokenizer."""

from __future__ import annotations

import dataclasses
import itertools
import logging
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import Tensor

from manyhands.data.dataset import Arrays, Dataset, Splits
from manyhands.data.sequences import RaggedRows, TokenSequences
from manyhands.data.user_files import columns
from manyhands.data.user_files.cells import parse_number
from manyhands.data.user_files.decoding import is_unicode
from manyhands.data.user_files.delimited import NO_SEPARATOR
from manyhands.data.user_files.numbers import parse_columns
from manyhands.data.user_files.options import FileOptions, UnreadableFile, as_list, format_names
from manyhands.data.user_files.pretrained import choose_length, load_tokenizer, tokenize_texts
from manyhands.data.user_files.raw_table import RawTable
from manyhands.data.user_files.samples import build_splits
from manyhands.data.user_files.table_files import read_new_rows, read_table

log = logging.getLogger(__name__)


def load_table(path: Path, options: FileOptions) -> Splits:
    """Load a CSV, TSV or Parquet file for a classification or a regression."""
    table = read_table(path, options)
    train: Dataset
    test: Dataset
    if options.pretrained is None:
        if options.text_column is not None or options.length is not None:
            raise UnreadableFile("text_column and length need a model with a tokenizer, such as --model hf:NAME.")
        features, target, encoding = columns.encode_table(table, options)
        parts = torch.from_numpy(features).tensor_split([int((~target.is_test).sum())])
        train, test = (
            Arrays(x, torch.from_numpy(target.values[mask]))
            for x, mask in zip(parts, (~target.is_test, target.is_test), strict=True)
        )
    else:
        (train, test), target, encoding = _tokenize_column(table, options.pretrained, options)
    notation = {"encoding": table.encoding, "separator": table.separator, **encoding.get("notation", {})}
    encoding["notation"] = notation | ({} if table.has_header else {"columns": max(map(int, table.columns))})
    return build_splits(
        train,
        test,
        unit="rows, split at random",
        outputs=1,
        class_names=target.description.get("classes"),
        description={"target": target.description, "has_header": table.has_header, **encoding},
        notes=[*table.notes, *target.notes],
    )


def _tokenize_column(
    table: RawTable, model: str, options: FileOptions
) -> tuple[list[TokenSequences], columns.TableTarget, dict[str, Any]]:
    """Tokenize the column that the user named, or else the one with the most text."""
    tokenizer = load_tokenizer(model)
    if tokenizer is None:
        raise UnreadableFile(
            f"model {model} has no tokenizer, so it cannot read a table. Columns of numbers and categories suit "
            "--model perceptron."
        )
    name = columns.find_target_column(table, options)
    others = [other for other in table.columns if other != name]
    categorical = [*map(table.find_column, as_list(options.categorical))]
    cells = parse_columns(table, options.decimal, categorical, others).columns[name]
    target = columns.encode_target(table, name, cells, options)
    ignored = [*map(table.find_column, as_list(options.ignore))]
    candidates = others if options.text_column is None else [table.find_column(options.text_column)]
    texts = {
        other: cells.array.take(target.rows).to_pylist()
        for other in candidates
        if other not in ignored
        and not isinstance(cells := table.columns[other], np.ndarray)
        and any(cell and parse_number(cell) is None for cell in cells.words.values)
    }
    if not texts:
        raise UnreadableFile(f"model {model} reads text, and there is none in {format_names(candidates)}.")
    chosen = max(texts, key=lambda other: sum(map(len, texts[other])))
    length = choose_length(model, options.length)
    tokens = tokenize_texts(tokenizer, texts[chosen], length)
    sets = [
        TokenSequences(
            {"input_ids": RaggedRows.from_lists(list(itertools.compress(tokens, mask)), tokenizer.pad_token_id)},
            torch.from_numpy(target.values[mask]),
        )
        for mask in (~target.is_test, target.is_test)
    ]
    full = sum(len(row) == length for row in tokens)
    target.notes.append(
        f"text column {chosen}, by the model's tokenizer; {full:,} rows reach the limit of length={length} tokens"
    )
    if len(others) > 1:
        target.notes.append(f"left out: {format_names(other for other in others if other != chosen)}")
    target.notes.append(f"missing values: {texts[chosen].count('') or 'none'}")
    return sets, target, {"text_column": chosen, "length": length}


def read_new_columns(path: Path, names: Sequence[str], description: Mapping[str, Any]) -> RawTable:
    """Read the columns ``names`` of all rows of a table that is laid out like the described one."""
    notation = description.get("notation", {})
    encoding = notation.get("encoding", description["options"].get("encoding"))
    is_legacy = "utf" not in (encoding or "utf-8").lower() and not is_unicode(path)
    has_header = description.get("has_header", True)
    table = read_new_rows(path, names, has_header=has_header, encoding=encoding if is_legacy else None)
    for note in table.notes:
        log.warning("data %s: %s", path, note)
    sources: Sequence[str | int] = names
    if not has_header and len(table.columns) + 1 == notation.get(
        "columns", max(map(int, names))
    ):  # it lacks the target
        sources = [int(name) - (int(name) > int(description["target"]["name"])) for name in names]
    found = {name: table.columns[table.find_column(source)] for name, source in zip(names, sources, strict=True)}
    return dataclasses.replace(table, columns=found)


def encode_new_rows(path: Path, description: Mapping[str, Any]) -> Tensor:
    """Return the features of each row of another table, encoded as the described one was. It needs no target column."""
    inputs, notation = description["inputs"], description.get("notation", {})
    table = read_new_columns(path, [entry["name"] for entry in inputs], description)
    parsed = parse_columns(
        table,
        description["options"].get("decimal"),
        [entry["name"] for entry in inputs if not entry.get("is_numeric", True)],
        # A table with another separator comes from another program, whose decimal mark may differ, too.
        expected_marks=notation.get("decimal") if table.separator in (notation.get("separator"), NO_SEPARATOR) else {},
        numeric=[entry["name"] for entry in inputs if "mean" in entry],
    )
    for name, unit in parsed.units.items():
        trained = notation.get("units", {}).get(name, unit)
        # A bare number is taken to have the unit of training, but 0.5 may be 50 %.
        if unit != trained and (unit or trained == "%"):
            for row in np.flatnonzero(np.nan_to_num(np.asarray(parsed.columns[name])))[:1]:
                raise UnreadableFile(
                    f"{table.locate(name, row)}, but the model was trained on numbers "
                    f"{f'in {trained}' if trained else 'without a unit'}. Convert the column."
                )
    return torch.from_numpy(columns.encode_columns(parsed.columns, inputs, np.arange(len(table.lines))))
