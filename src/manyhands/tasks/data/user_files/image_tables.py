"""A table that has the path of an image and its target in each row. The samples are those of a folder of images."""

import dataclasses
import hashlib
import os
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import torch

from manyhands.tasks.data.dataset import Splits
from manyhands.tasks.data.user_files import column_split, images, split
from manyhands.tasks.data.user_files.hashes import Hashes, hash_texts
from manyhands.tasks.data.user_files.image_paths import FOLDER_HINT, describe_absent, find_image_place
from manyhands.tasks.data.user_files.options import (
    FileOptions,
    UnreadableFile,
    format_names,
    format_option_hint,
    shorten_path,
)
from manyhands.tasks.data.user_files.raw_table import RawTable
from manyhands.tasks.data.user_files.targets import TableTarget


def load_image_table(
    table: RawTable,
    column: str,
    target: TableTarget,
    *,
    path: Path,
    layout: Mapping[str, Any],
    options: FileOptions,
    known: Mapping[str, Any],
) -> Splits:
    """Load the images that a ``column`` names, for a classification or a regression. No other column is an input."""
    split_columns = column_split.find_split_column(table, options, known).values()
    if target.name in split_columns:
        raise UnreadableFile(f"the target column {target.name} cannot choose the test set. Split by another one.")
    written = table.copy_texts(column)
    cells = [written[row] for row in target.rows]
    sources = list(map(find_image_place(cells, path, options, known).locate, cells))
    unused = [name for name in table.columns if name not in (column, target.name, *split_columns)]
    _check_present(table, column, dict(zip(target.rows.tolist(), sources, strict=True)), has_others=bool(unused))
    fields = column_split.add_groups(table, target.rows, images.identify_images(sources), options, known)
    sides = column_split.split_by_column(table, target.rows, fields, options, known) or split.choose_test_samples(
        fields, lambda: _hash_names(cells, sources, target), target.groups, options, known
    )
    values, encoding, notes = target.encode(sides.is_test)
    if options.centers is None:
        options = dataclasses.replace(options, centers=options.pretrained is None)
    try:
        sets, form, description = images.build_image_sets(
            sources, torch.from_numpy(values), sides.is_test, options, known
        )
    except images.UnreadableImage as e:
        cell = table.locate(column, target.rows[sources.index(e.source)])
        raise UnreadableFile(f"{cell}, which cannot be read ({e.reason}). Replace it, or delete that row.") from None
    folder = os.path.commonpath([os.path.dirname(os.path.abspath(source)) for source in sources])
    notes = [*table.notes, *notes, f"inputs: the images of column {column}, in {shorten_path(folder)}", form.describe()]
    if unused:
        notes.append(f"not used, since the model sees only the images: {format_names(unused)}")
    description["notation"] |= layout
    description |= {"kind": "images", "image_column": column, "target": encoding, "has_header": table.has_header}
    description["sha256"] = hashlib.sha256(fields.values["image"].astype("<u8").tobytes()).hexdigest()
    return split.build_splits(
        *sets,
        sides=sides,
        known=known,
        unit=f"images, split {sides.method}",
        outputs=1,
        class_names=target.classes,
        description=description,
        notes=notes,
        test_places=target.rows[sides.is_test],
    )


def _check_present(table: RawTable, column: str, files: Mapping[int, str], *, has_others: bool) -> None:
    """Reject a table if the image of a row is missing. ``files`` has that of each row."""
    if not (absent := [row for row, file in files.items() if not os.path.isfile(file)]):
        return
    problem = describe_absent(table, column, absent[0], files[absent[0]])
    if len(absent) < len(files):
        others = format_names(table.lines[absent[1:]], 5)
        problem += f"; the images of {table.row_word}s {others} are missing too" if len(absent) > 2 else ""
        problem += f"; that of {table.row_word} {others} is missing too" if len(absent) == 2 else ""
        raise UnreadableFile(f"{problem}. Correct or delete each such row.")
    without = f" To train on the other columns instead: {format_option_hint(f'ignore=[{column!r}]')}."
    raise UnreadableFile(
        f"{problem}. None of its images is found. Name their folder: {FOLDER_HINT}.{without * has_others}"
    )


def _hash_names(cells: Sequence[str], sources: Sequence[str], target: TableTarget) -> Hashes:
    """Return the hashes by which images draw their side: those of a folder, unless these confuse different files."""
    classes = [""] * len(cells) if target.classes is None else [target.classes[label] for label in target.values]
    hashes = images.hash_image_names(classes, sources)
    return hashes if len(set(hashes.tolist())) >= len(set(sources)) else hash_texts(cells)
