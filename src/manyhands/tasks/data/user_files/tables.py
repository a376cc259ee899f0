"""A table as training and test sets. Its `TableEncoder` is fitted to it, or is that of an earlier model."""

import dataclasses
import shlex
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from manyhands.tasks.data.dataset import Arrays, Dataset, Splits
from manyhands.tasks.data.sequences import TokenSequences
from manyhands.tasks.data.user_files import column_split, columns, split, table_comparison, targets
from manyhands.tasks.data.user_files.cells import normalize_name, parse_number
from manyhands.tasks.data.user_files.columns import InputEntry
from manyhands.tasks.data.user_files.differences import Differences
from manyhands.tasks.data.user_files.hashes import Hashes, SampleFields, hash_texts
from manyhands.tasks.data.user_files.image_paths import find_image_column
from manyhands.tasks.data.user_files.image_tables import load_image_table
from manyhands.tasks.data.user_files.known import without_encoding
from manyhands.tasks.data.user_files.numbers import ParsedColumns, parse_columns
from manyhands.tasks.data.user_files.options import (
    FileOptions,
    UnreadableFile,
    as_list,
    format_names,
    format_option_hint,
)
from manyhands.tasks.data.user_files.pretrained import choose_length, load_tokenizer
from manyhands.tasks.data.user_files.raw_table import (
    Cells,
    RawTable,
    TextColumn,
    list_categories,
    list_words,
    map_on_threads,
)
from manyhands.tasks.data.user_files.split import build_splits
from manyhands.tasks.data.user_files.table_encoder import TableEncoder, list_fields
from manyhands.tasks.data.user_files.table_files import read_table
from manyhands.tasks.data.user_files.table_source import TableSource
from manyhands.tasks.data.user_files.targets import TableTarget


class _FittedTable(NamedTuple):
    """A table's inputs and target as they were read, and the state of its encoder."""

    columns: Mapping[str, Cells]
    target: TableTarget
    sides: split.SampleSplit
    description: dict[str, Any]
    notes: list[str]
    differences: Sequence[str] = ()


def load_table(path: Path, options: FileOptions, known: Mapping[str, Any]) -> Splits:
    """Load a table, or the images that it names, to classify or regress. What is ``known`` of its encoding is kept."""
    is_kept = known.get("kind") == "images" or ("inputs" if options.pretrained is None else "text_column") in known
    earlier, known = known, known if is_kept else without_encoding(known)
    table = read_table(source := TableSource(path, options, known))
    layout = _describe_layout(table, source, options)
    if (column := find_image_column(table, options, earlier)) is not None:
        target = _read_target(table, _find_image_target(table, column, options, known), options, known)
        return load_image_table(table, column, target, path=path, layout=layout, options=options, known=known)
    if options.size is not None:
        raise UnreadableFile("size does not apply to tables without a column of images.")
    tokenizer = _load_tokenizer(options)
    name = targets.find_target_column(table, options, known)
    if name in table.find_columns(options.ignore if "target" not in known else None):
        raise UnreadableFile(f"the target column {name} is among those to ignore.")
    if tokenizer is not None:
        fitted = _fit_texts(table, name, options, known)
    elif "inputs" in known:
        fitted = _keep_columns(table, name, options, known)
    else:
        fitted = _fit_columns(table, name, options, known)
    is_test = fitted.sides.is_test
    values, encoding, notes = fitted.target.encode(is_test)
    description = {"target": encoding, "has_header": table.has_header, **fitted.description}
    description["notation"] = layout | description.get("notation", {})
    encoder = TableEncoder(description, tokenizer)
    sets: list[Dataset] = []
    for mask in (~is_test, is_test):
        inputs, labels = encoder.encode(fitted.columns, fitted.target.rows[mask]), torch.from_numpy(values[mask])
        sets.append(Arrays(inputs, labels) if isinstance(inputs, Tensor) else TokenSequences(inputs, labels))
    description["seen"] = table_comparison.observe(encoder, fitted.columns, fitted.target.rows[~is_test])
    if lengths := [part.inputs["input_ids"].bounds.diff() for part in sets if isinstance(part, TokenSequences)]:
        full = int((torch.cat(lengths) == description["length"]).sum())
        fitted.notes[0] += f"; {full:,} rows reach the limit of length={description['length']} tokens"
    return build_splits(
        *sets,
        sides=fitted.sides,
        known=known,
        unit=f"rows, split {fitted.sides.method}",
        outputs=1,
        class_names=fitted.target.classes,
        description=description,
        notes=[*table.notes, *notes, *fitted.notes],
        test_places=fitted.target.rows[is_test],
        differences=fitted.differences,
    )


def _describe_layout(table: RawTable, source: TableSource, options: FileOptions) -> dict[str, Any]:
    layout: dict[str, Any] = {
        "encoding": table.encoding,
        "separator": table.separator,
        "reads_types": source.reads_types,
    }
    layout |= {"sheet": table.sheet, "header": source.header} if options.version >= 3 else {}
    return layout | ({} if table.has_header else {"columns": max(map(int, table.columns))})


def _find_image_target(table: RawTable, images: str, options: FileOptions, known: Mapping[str, Any]) -> str:
    """Return the target of a table of images. If there is only one other column, it needs no usual name."""
    others = [name for name in table.columns if name != images]
    if len(others) == 1 and options.target_column is None and "name" not in known.get("target", {}):
        return others[0]
    if (name := targets.find_target_column(table, options, known)) == images:
        raise UnreadableFile(
            f"the target column {name} has the paths of the images. Name another with --target-column."
        )
    return name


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


def _split_rows(
    table: RawTable,
    fields: SampleFields,
    hash_inputs: Callable[[], Hashes],
    target: TableTarget,
    options: FileOptions,
    known: Mapping[str, Any],
) -> split.SampleSplit:
    fields = column_split.add_groups(table, target.rows, fields, options, known)
    return column_split.split_by_column(table, target.rows, fields, options, known) or split.choose_test_samples(
        fields, lambda: hash_inputs() + target.compute_hashes(), target.groups, options, known
    )


def _is_constant(entry: InputEntry, cells: Cells, rows: NDArray[np.intp]) -> bool:
    if isinstance(cells, np.ndarray):
        values = cells.take(rows)
        return bool(np.isnan(values).all() or (values == values[0]).all())
    return len(list_categories(cells, keep_case=entry["keep_case"]).count(rows)) < 2


# -- columns as features -----------------------------------------------------------------------------------------------


def _parse(
    table: RawTable, target: str, options: FileOptions, categorical: Sequence[str], ignored: Sequence[str]
) -> ParsedColumns:
    blanks, version = options.bad_cells == "missing", options.version
    return parse_columns(
        table, options.decimal, categorical, ignored, target=target, blanks_bad_cells=blanks, version=version
    )


def _fit_columns(table: RawTable, name: str, options: FileOptions, known: Mapping[str, Any]) -> _FittedTable:
    categorical = [*table.find_columns(options.categorical), *table.categorical]
    categorical += [name] * targets.has_digit_codes(table.columns[name], options)
    ignored, split_column = table.find_columns(options.ignore), column_split.find_split_column(table, options, known)
    if name in split_column.values():
        raise UnreadableFile(f"the target column {name} cannot choose the test set. Split by another one.")
    if column_split.BY_GROUP in split_column:  # its values in the test set are all new to the model
        ignored.append(split_column[column_split.BY_GROUP])
    cells, marks, units, blanked = _parse(table, name, options, categorical, ignored)
    target = targets.infer_target(table, name, cells.pop(name), options)
    found = columns.list_candidates(cells, categorical, table.find_columns(options.keep_case), options)
    are_constant = map_on_threads(lambda e: _is_constant(e, found.columns[e["name"]], target.rows), found.entries)
    hashed = [entry for entry, is_constant in zip(found.entries, are_constant, strict=True) if not is_constant]
    found.omitted.update({x: "groups" for option, x in split_column.items() if option == column_split.BY_GROUP})
    fields = list_fields(hashed, found.columns, target.rows)
    sides = split.SampleSplit(fields, np.zeros(len(target.rows), dtype=bool))
    places = split.place_columns(fields, options, has_names=table.has_header)
    if hashed:
        sides = _split_rows(table, fields, lambda: fields.hash_for_split(places), target, options, known)
    if column_split.BY_TIME in sides.rule:
        found = columns.drop_short_cycles(found, target.rows[~sides.is_test])
    inputs, notes = columns.fit_inputs(found, target.rows, target.rows[~sides.is_test], options.version)
    # Columns that vary only among the test rows are no inputs, so their part in the hash of a training row is stored.
    rule = {**sides.rule, "places": [places.pop(entry["name"]) for entry in inputs]}
    rule["offset"] = f"{int(fields.hash_for_split(places)[sides.is_test.argmin()]) if places else 0:x}"
    kept = {name: x for name, x in fields.values.items() if name not in places}
    sides = sides._replace(rule=rule, fields=dataclasses.replace(sides.fields, values=kept) if places else sides.fields)
    if (dated := [x["column"] for x in inputs if "limits" in x]) and sides.is_test.any() and not split_column:
        option = f"--split-by-time {shlex.quote(dated[0])}"
        notes.append(f"test rows lie between training rows in time. To score a forecast, give {option}")
    if blanked:
        notes.append(f"bad cells, read as missing: {format_names(f'{x} ({n:,})' for x, n in blanked.items())}")
    description = {"inputs": inputs, "notation": {"decimal": marks, "units": units}}
    return _FittedTable(found.columns, target, sides, description, notes, found.warnings)


def _find_renamed(table: RawTable, name: str, options: FileOptions, known: Mapping[str, Any]) -> dict[str, str]:
    """Return the new names of the model's columns that a table lacks, if other inputs stand in exactly their places."""
    encoder = TableEncoder(known)
    aliases = encoder.notation.get("aliases", {})
    places = {x: [y for y in (x, aliases.get(x, x)) if table.has_column(y, by_number=False)] for x in encoder.names}
    if all(places.values()) or known.get("is_scored") or not (table.has_header and known.get("has_header", True)):
        return {}
    present = {x: table.find_column(found[0]) for x, found in places.items() if found}
    ignored = [name, *present.values(), *table.find_columns(options.ignore)]
    others = columns.list_candidates(_parse(table, name, options, (), ignored).columns, (), (), options)
    usable = {*present.values(), *(entry.get("column", entry["name"]) for entry in others.entries)}
    pairs = dict(zip(encoder.names, (x for x in table.columns if x in usable), strict=False))
    if len(usable) != len(places) or not present.items() <= pairs.items():
        lacking = next(x for x in places if x not in present)
        raise UnreadableFile(
            f"it has no columns named {lacking!r}, which the model reads. {table.format_columns()} Rename one, add an "
            f"empty one, or encode the table anew: {format_option_hint('exported=False')}."
        )
    return {x: y for x, y in pairs.items() if x not in present}


def _keep_columns(table: RawTable, name: str, options: FileOptions, known: Mapping[str, Any]) -> _FittedTable:
    renamed, notation = _find_renamed(table, name, options, known), known.get("notation", {})
    aliases = notation.get("aliases", {}) | renamed
    encoder = TableEncoder({**known, "notation": notation | {"aliases": aliases}})
    numbers = [entry["name"] for entry in known["inputs"] if "mean" in entry]
    for given, fixed in ([name, *as_list(options.ignore)], encoder.names), (as_list(options.categorical), numbers):
        if clash := set(map(normalize_name, map(str, given))) & set(map(normalize_name, fixed)):
            raise UnreadableFile(
                f"the model reads column {next(x for x in fixed if normalize_name(x) in clash)} as it was trained "
                f"to. To encode the table anew: {format_option_hint('exported=False')}."
            )
    parsed = encoder.parse(table, options).require_all()
    target = _read_target(table, name, options, known)
    table_comparison.compare(encoder, parsed, differences := Differences(), target.rows)
    warnings = [f"it lacks the column {x}, so {y}, which stands in its place, is read" for x, y in renamed.items()]
    rule = {key: x for key, x in known.get("split", {}).items() if key in ("places", "offset")}
    fields = list_fields(encoder.inputs, parsed.columns, target.rows)
    places = dict(zip(fields.values, rule.get("places", ()), strict=False))
    offset = np.uint64(int(rule.get("offset", "0"), 16))
    sides = _split_rows(table, fields, lambda: fields.hash_for_split(places) + offset, target, options, known)
    sides = sides._replace(rule={**sides.rule, **rule})
    description = {key: known[key] for key in ("inputs", "seen") if key in known}
    if options.version >= 3 and not known.get("is_scored"):
        description["inputs"] = inputs = list(known["inputs"])
        for k, entry in ((k, entry) for k, entry in enumerate(known["inputs"]) if "limits" in entry):
            inputs[k] = columns.extend_times(
                entry, np.asarray(parsed.columns[entry["name"]])[target.rows[~sides.is_test]]
            )
            if inputs[k]["std"] != entry["std"]:
                warnings.append(f"column {entry['column']} spans a much longer time now, so its trend is learned anew")
    is_alike = table.separator == notation.get("separator") and options.decimal is None
    description["notation"] = {
        "aliases": aliases,
        "units": notation.get("units", {}),
        "decimal": notation.get("decimal", {}) if is_alike else {},
    }
    notes = [
        f"encoded as the model was trained: {format_names(encoder.names)}",
        *table_comparison.describe_spans(differences),
    ]
    used = set(map(normalize_name, [name, *encoder.names, *aliases.values()]))
    if left_out := [column for column in table.columns if normalize_name(column) not in used]:
        notes.append(f"left out: {format_names(left_out)}")
    return _FittedTable(parsed.columns, target, sides, description, notes, warnings + differences.describe())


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
    parsed = _parse(table, name, options, [name] * is_text, others)
    return targets.infer_target(table, name, parsed.columns[name], options)


# -- texts for a tokenizer ---------------------------------------------------------------------------------------------


def _fit_texts(table: RawTable, name: str, options: FileOptions, known: Mapping[str, Any]) -> _FittedTable:
    """Choose the one or two columns that the user named, those of the known encoding, or that with the most text."""
    model = str(options.pretrained)
    target = _read_target(table, name, options, known)
    others = [other for other in table.columns if other != name]
    earlier = as_list(known.get("text_column"))
    is_kept = (
        options.text_column is None
        and earlier
        and (len(earlier) > 1 or table.has_column(earlier[0], by_number=not known.get("has_header", True)))
    )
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
    fields = list_fields([{"name": column, "is_text": True} for column in chosen], cells_by_name, target.rows)

    def hash_written() -> Hashes:
        words = {column: list_words(cells) for column, cells in cells_by_name.items()}
        return SampleFields({x: hash_texts(w.values)[w.codes[target.rows]] for x, w in words.items()}).hash_for_split()

    sides = _split_rows(table, fields, hash_written, target, options, known)
    notes = [f"text column {' and '.join(chosen)}, by the model's tokenizer"]
    if left_out := [other for other in others if other not in chosen]:
        second = max((other for other in left_out if other in sizes), key=sizes.__getitem__, default=None)
        is_long = second is not None and sizes[second] > 10 * len(target.rows)
        hint = f" (text_column={[x for x in others if x in (chosen[0], second)]!r} reads a pair)" if is_long else ""
        notes.append(f"left out: {format_names(left_out)}{hint}")
    empty = sum(list_words(cells).count(target.rows)[""] for cells in cells_by_name.values())
    notes.append(f"missing values: {empty or 'none'}")
    length = choose_length(model, options.length or known.get("length"))
    description = {"text_column": chosen if len(chosen) > 1 else chosen[0], "length": length}
    return _FittedTable(cells_by_name, target, sides, description, notes)
