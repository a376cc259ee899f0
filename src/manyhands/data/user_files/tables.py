"""A table as training and test sets. Its `TableEncoder` is fitted to it, or is that of an earlier model."""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from manyhands.data.dataset import Arrays, Dataset, Splits
from manyhands.data.sequences import TokenSequences
from manyhands.data.user_files import columns, split, targets
from manyhands.data.user_files.categories import list_categories, list_words
from manyhands.data.user_files.cells import normalize_name, parse_number
from manyhands.data.user_files.columns import InputEntry
from manyhands.data.user_files.decoding import choose_known_encoding
from manyhands.data.user_files.differences import Differences
from manyhands.data.user_files.numbers import parse_columns
from manyhands.data.user_files.options import FileOptions, UnreadableFile, as_list, format_names, format_option_hint
from manyhands.data.user_files.pretrained import choose_length, load_tokenizer
from manyhands.data.user_files.raw_table import Cells, RawTable, TextColumn, map_on_threads
from manyhands.data.user_files.samples import build_splits
from manyhands.data.user_files.table_encoder import TableEncoder
from manyhands.data.user_files.table_files import read_table
from manyhands.data.user_files.targets import TableTarget

#: So many columns are hashed at once.
_HASHED_COLUMNS = 4


class _FittedTable(NamedTuple):
    """A table's inputs and target as they were read, and the state of its encoder."""

    columns: Mapping[str, Cells]
    target: TableTarget
    is_test: NDArray[np.bool_]
    description: dict[str, Any]
    notes: list[str]
    differences: Sequence[str] = ()


def load_table(path: Path, options: FileOptions, known: Mapping[str, Any]) -> Splits:
    """Load a table for a classification or a regression. What is ``known`` of its encoding is kept."""
    tokenizer = _load_tokenizer(options)
    if ("inputs" if tokenizer is None else "text_column") not in known:
        known = {key: known[key] for key in known.keys() & {"split"}}
    notation = known.get("notation", {})
    reads_types = notation.get("reads_types", False) if "target" in known else options.is_current
    hints: dict[str, Any] = {
        "target_column": options.target_column or known.get("target", {}).get("name"),
        "encoding": options.encoding or choose_known_encoding(path, known),
    }
    table = read_table(path, dataclasses.replace(options, **hints), reads_types=reads_types)
    name = targets.find_target_column(table, options, known.get("target", {}))
    if name in table.find_columns(options.ignore if "target" not in known else None):
        raise UnreadableFile(f"the target column {name} is among those to ignore.")
    if tokenizer is not None:
        fitted = _fit_texts(table, name, options, known)
    else:
        fitted = (
            _keep_columns(table, name, options, known)
            if "inputs" in known
            else _fit_columns(table, name, options, known)
        )
    values, target, notes = fitted.target.encode(fitted.is_test)
    layout = {"encoding": table.encoding, "separator": table.separator, "reads_types": reads_types}
    layout |= {} if table.has_header else {"columns": max(map(int, table.columns))}
    description = {"target": target, "has_header": table.has_header, **fitted.description}
    description["notation"] = layout | description.get("notation", {})
    encoder = TableEncoder(description, tokenizer)
    sets: list[Dataset] = []
    for mask in (~fitted.is_test, fitted.is_test):
        inputs, labels = encoder.encode(fitted.columns, fitted.target.rows[mask]), torch.from_numpy(values[mask])
        sets.append(Arrays(inputs, labels) if isinstance(inputs, Tensor) else TokenSequences(inputs, labels))
    description["seen"] = encoder.observe(fitted.columns, fitted.target.rows[~fitted.is_test])
    if lengths := [part.inputs["input_ids"].bounds.diff() for part in sets if isinstance(part, TokenSequences)]:
        full = int((torch.cat(lengths) == description["length"]).sum())
        fitted.notes[0] += f"; {full:,} rows reach the limit of length={description['length']} tokens"
    return build_splits(
        *sets,
        unit="rows, split at random",
        outputs=1,
        class_names=fitted.target.classes,
        description=description,
        notes=[*table.notes, *notes, *fitted.notes],
        test_places=fitted.target.rows[fitted.is_test],
        differences=fitted.differences,
    )


def _load_tokenizer(options: FileOptions) -> Any:
    if options.pretrained is None:
        if options.text_column is not None or options.length is not None:
            raise UnreadableFile("text_column and length need a model with a tokenizer, such as --model hf:NAME.")
        return None
    if (tokenizer := load_tokenizer(options.pretrained)) is None:
        raise UnreadableFile(
            f"model {options.pretrained} has no tokenizer, so it cannot read a table. Columns of numbers and "
            "categories suit --model perceptron."
        )
    return tokenizer


# -- the split ---------------------------------------------------------------------------------------------------------


def _hash_cells(entry: InputEntry, cells: Cells, place: int) -> split.Hashes:
    """Return one input's part in the hash of each row. Other spellings of a value have the same."""
    if "keep_case" not in entry and isinstance(cells, np.ndarray):
        return split.place_hashes(split.hash_numbers(cells), place)
    words = list_categories(cells, keep_case=entry["keep_case"]) if "keep_case" in entry else list_words(cells)
    return split.place_hashes(split.hash_texts(words.values), place).take(words.codes)


def _split_rows(
    entries: Sequence[InputEntry],
    cells: Mapping[str, Cells],
    target: TableTarget,
    options: FileOptions,
    rule: Mapping[str, Any],
) -> NDArray[np.bool_]:
    """Choose the test rows by the ``fraction`` and the ``places`` and ``offset`` of their hashes."""

    def hash_rows() -> split.Hashes:
        total = np.full(len(next(iter(cells.values()))), int(rule.get("offset", "0"), 16), np.uint64)
        places = rule.get("places", range(1, len(entries) + 1))
        inputs = [(entry, cells[entry["name"]], place) for entry, place in zip(entries, places, strict=True)]
        for start in range(0, len(inputs), _HASHED_COLUMNS):
            for hashes in map_on_threads(lambda x: _hash_cells(*x), inputs[start : start + _HASHED_COLUMNS]):
                total += hashes
        return total[target.rows] + target.compute_hashes()

    return split.choose_test_samples(hash_rows, target.groups, rule["fraction"], options)


def _is_constant(entry: InputEntry, cells: Cells, rows: NDArray[np.intp]) -> bool:
    if isinstance(cells, np.ndarray):
        values = cells.take(rows)
        return bool(np.isnan(values).all() or (values == values[0]).all())
    return len(list_categories(cells, keep_case=entry["keep_case"]).count(rows)) < 2


# -- columns as features -----------------------------------------------------------------------------------------------


def _fit_columns(table: RawTable, name: str, options: FileOptions, known: Mapping[str, Any]) -> _FittedTable:
    categorical = [*table.find_columns(options.categorical), *table.categorical]
    categorical += [name] * targets.has_digit_codes(table.columns[name], options)
    cells, marks, units = parse_columns(table, options.decimal, categorical, table.find_columns(options.ignore))
    target = targets.infer_target(table, name, cells.pop(name), options)
    found = columns.list_candidates(cells, categorical, table.find_columns(options.keep_case), options)
    are_constant = map_on_threads(lambda e: _is_constant(e, found.columns[e["name"]], target.rows), found.entries)
    hashed = [entry for entry, is_constant in zip(found.entries, are_constant, strict=True) if not is_constant]
    rule: dict[str, Any] = {"fraction": split.get_test_fraction(options, known) if hashed else 0}
    is_test = _split_rows(hashed, found.columns, target, options, rule)
    train_rows = target.rows[~is_test]
    inputs, notes = columns.fit_inputs(found, target.rows, train_rows)
    # Columns that vary only among the test rows are no inputs, so their part in the hash of a training row is stored.
    places, offset = {entry["name"]: place for place, entry in enumerate(hashed, 1)}, 0
    rule["places"] = [places.pop(entry["name"]) for entry in inputs]
    for entry in (entry for entry in hashed if entry["name"] in places):
        offset += int(_hash_cells(entry, found.columns[entry["name"]], places[entry["name"]])[train_rows[0]])
    rule["offset"] = f"{offset % 2**64:x}"
    description = {"inputs": inputs, "split": rule, "notation": {"decimal": marks, "units": units}}
    return _FittedTable(found.columns, target, is_test, description, notes)


def _keep_columns(table: RawTable, name: str, options: FileOptions, known: Mapping[str, Any]) -> _FittedTable:
    encoder = TableEncoder(known)
    numbers = [entry["name"] for entry in known["inputs"] if "mean" in entry]
    for given, fixed in ([name, *as_list(options.ignore)], encoder.names), (as_list(options.categorical), numbers):
        if clash := set(map(normalize_name, map(str, given))) & set(map(normalize_name, fixed)):
            raise UnreadableFile(
                f"the model reads column {next(x for x in fixed if normalize_name(x) in clash)} as it was trained "
                f"to. To encode the table anew: {format_option_hint('exported=False')}."
            )
    parsed = encoder.parse(table, options).require_all()
    encoder.compare(parsed, differences := Differences())
    target = _read_target(table, name, options, known)
    rule = {**known.get("split", {}), "fraction": split.get_test_fraction(options, known)}
    is_test = _split_rows(known["inputs"], parsed.columns, target, options, rule)
    description = {key: known[key] for key in ("inputs", "seen") if key in known} | {"split": rule}
    notation = encoder.notation
    is_alike = table.separator == notation.get("separator") and options.decimal is None
    description["notation"] = {
        "units": notation.get("units", {}),
        "decimal": notation.get("decimal", {}) if is_alike else {},
    }
    notes = [f"encoded as the model was trained: {format_names(encoder.names)}"]
    used = set(map(normalize_name, [name, *encoder.names]))
    if left_out := [column for column in table.columns if normalize_name(column) not in used]:
        notes.append(f"left out: {format_names(left_out)}")
    return _FittedTable(parsed.columns, target, is_test, description, notes, differences.describe())


def _read_target(table: RawTable, name: str, options: FileOptions, known: Mapping[str, Any]) -> TableTarget:
    """Read the target with the classes or the scale that are ``known``, unless it is another one."""
    earlier = known.get("target", {})
    if earlier.get("classes") and options.objective != "regression":
        if (target := targets.match_target(table, name, earlier["classes"])) is not None:
            return target
    elif "mean" in earlier and options.objective != "classification":
        is_same = normalize_name(name) == normalize_name(earlier["name"]) or options.target_column is None
        if is_same:
            alone = dataclasses.replace(table, columns={earlier["name"]: table.columns[name]})
            cells, errors = TableEncoder(known).parse_numbers(alone, [earlier["name"]], options)
            if errors:
                raise UnreadableFile(errors[min(errors)])
            scale = earlier["mean"], earlier["std"]
            return targets.take_numbers(table, name, np.asarray(cells[earlier["name"]]), scale)
    is_text = name in (*table.find_columns(options.categorical), *table.categorical)
    is_text |= targets.has_digit_codes(table.columns[name], options)
    others = [other for other in table.columns if other != name]
    parsed = parse_columns(table, options.decimal, [name] * is_text, others)
    return targets.infer_target(table, name, parsed.columns[name], options)


# -- texts for a tokenizer ---------------------------------------------------------------------------------------------


def _fit_texts(table: RawTable, name: str, options: FileOptions, known: Mapping[str, Any]) -> _FittedTable:
    """Choose the one or two columns that the user named, those of the known encoding, or that with the most text."""
    model = str(options.pretrained)
    target = _read_target(table, name, options, known)
    others = [other for other in table.columns if other != name]
    earlier = as_list(known.get("text_column"))
    is_kept = options.text_column is None and earlier and (len(earlier) > 1 or table.has_column(earlier[0]))
    named = table.find_columns(earlier if is_kept else options.text_column)
    ignored = table.find_columns(options.ignore)
    sizes = {
        other: sum(len(word) * count for word, count in cells.words.count(target.rows).items())
        for other in named or others
        if other not in ignored
        and isinstance(cells := table.columns[other], TextColumn)
        and (is_kept or any(cell and parse_number(cell) is None for cell in cells.words.values))
    }
    if lacking := [other for other in named if other not in sizes] or ([] if sizes else others):
        raise UnreadableFile(f"model {model} reads text, and there is none in {format_names(lacking)}.")
    chosen = named or [max(sizes, key=sizes.__getitem__)]
    cells_by_name = {column: table.columns[column] for column in chosen}
    rule = {"fraction": split.get_test_fraction(options, known)}
    is_test = _split_rows([{"name": column} for column in chosen], cells_by_name, target, options, rule)
    notes = [f"text column {' and '.join(chosen)}, by the model's tokenizer"]
    if left_out := [other for other in others if other not in chosen]:
        second = max((other for other in left_out if other in sizes), key=sizes.__getitem__, default=None)
        is_long = second is not None and sizes[second] > 10 * len(target.rows)
        hint = f" (text_column={[x for x in others if x in (chosen[0], second)]!r} reads a pair)" if is_long else ""
        notes.append(f"left out: {format_names(left_out)}{hint}")
    empty = sum(list_words(cells).count(target.rows)[""] for cells in cells_by_name.values())
    notes.append(f"missing values: {empty or 'none'}")
    length = choose_length(model, options.length or known.get("length"))
    description = {"text_column": chosen if len(chosen) > 1 else chosen[0], "length": length, "split": rule}
    return _FittedTable(cells_by_name, target, is_test, description, notes)
