"""A table as training and test sets: its columns as features, or one column of text for a model with a tokenizer."""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import Tensor

from manyhands.data.dataset import Splits
from manyhands.data.user_files import columns
from manyhands.data.user_files.cells import parse_number
from manyhands.data.user_files.decoding import is_unicode
from manyhands.data.user_files.options import FileOptions, UnreadableFile, as_list, format_names
from manyhands.data.user_files.pretrained import choose_length, load_tokenizer
from manyhands.data.user_files.samples import build_splits, split_arrays
from manyhands.data.user_files.table_files import RawTable, read_table


def load_table(path: Path, options: FileOptions) -> Splits:
    """Load a CSV, TSV or Parquet file for a classification or a regression."""
    table = read_table(path, options)
    inputs: Any
    if options.pretrained is None:
        if options.text_column is not None or options.length is not None:
            raise UnreadableFile("text_column and length need a model with a tokenizer, such as --model hf:NAME.")
        features, target, encoding = columns.encode_table(table, options)
        inputs = torch.from_numpy(features)
    else:
        inputs, target, encoding = _tokenize_column(table, options.pretrained, options)
    train, test = split_arrays(inputs, torch.from_numpy(target.values), target.is_test)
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
) -> tuple[dict[str, Tensor], columns.TableTarget, dict[str, Any]]:
    """Tokenize the column that the user named, or else the one with the most text; pad on the right."""
    tokenizer = load_tokenizer(model)
    if tokenizer is None:
        raise UnreadableFile(
            f"model {model} has no tokenizer, so it cannot read a table. Columns of numbers and categories suit "
            "--model perceptron."
        )
    name = columns.find_target_column(table, options)
    others = [other for other in table.columns if other != name]
    categorical = [*map(table.find_column, as_list(options.categorical))]
    cells = columns.parse_columns(table, options.decimal, categorical, others)[0][name]
    target = columns.encode_target(table, name, cells, options)
    ignored = [*map(table.find_column, as_list(options.ignore))]
    candidates = others if options.text_column is None else [table.find_column(options.text_column)]
    texts = {
        other: [cells[row] for row in target.rows.tolist()]
        for other in candidates
        if other not in ignored
        and not isinstance(cells := table.columns[other], np.ndarray)
        and any(cell and parse_number(cell) is None for cell in set(cells))
    }
    if not texts:
        raise UnreadableFile(f"model {model} reads text, and there is none in {format_names(candidates)}.")
    chosen = max(texts, key=lambda other: sum(map(len, texts[other])))
    length = choose_length(model, options.length)
    tokenizer.pad_token = tokenizer.pad_token or tokenizer.eos_token
    tokenizer.padding_side = "right"
    filled = [text or tokenizer.pad_token for text in texts[chosen]]  # attention needs one token
    tokens = tokenizer(filled, truncation=True, max_length=length, padding=True, return_tensors="pt")
    inputs = {key: tokens[key] for key in ("input_ids", "attention_mask")}
    full = int((inputs["attention_mask"].sum(1) == length).sum())
    target.notes.append(
        f"text column {chosen}, by the model's tokenizer; {full:,} rows reach the limit of length={length} tokens"
    )
    if len(others) > 1:
        target.notes.append(f"left out: {format_names(other for other in others if other != chosen)}")
    target.notes.append(f"missing values: {texts[chosen].count('') or 'none'}")
    return inputs, target, {"text_column": chosen, "length": length}


def encode_new_rows(path: Path, description: Mapping[str, Any]) -> Tensor:
    """Return the features of another table, encoded as the described one was. It needs no target column."""
    options = description["options"]
    notation = description.get("notation", {"encoding": options.get("encoding")})
    is_legacy = "utf" not in (notation["encoding"] or "utf-8").lower()
    encoding = notation["encoding"] if is_legacy and not is_unicode(path) else None
    table = read_table(path, FileOptions(header=description["has_header"], encoding=encoding))
    # A table with another separator comes from another program, whose decimal mark may differ, too.
    marks = notation["decimal"] if notation.get("separator") == table.separator else {}
    marks = {table.find_column(e["name"]): marks[e["name"]] for e in description["inputs"] if e["name"] in marks}
    inputs = [entry | {"name": table.find_column(entry["name"])} for entry in description["inputs"]]
    table = dataclasses.replace(table, columns={entry["name"]: table.columns[entry["name"]] for entry in inputs})
    words = [entry["name"] for entry in inputs if not entry.get("is_numeric", True)]
    parsed, _ = columns.parse_columns(table, options.get("decimal"), words, expected_marks=marks)
    return torch.from_numpy(columns.encode_columns(parsed, inputs))
