"""Find the column of a table that names images, and the files that its cells stand for. Nothing here imports torch.

A path is relative to the table, or absolute. If no image is there, they are looked for around the table, never in the
current folder, so that a run finds the same files from any directory and on any host.
"""

import contextlib
import itertools
import os
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path, PureWindowsPath
from typing import Any, NamedTuple

from manyhands._internal.host_paths import OUTSIDE_FOLDER, get_local_path
from manyhands._internal.model_names import ModelFiles, parse_pretrained
from manyhands.errors import BadInput
from manyhands.tasks.data.user_files.limits import check_file
from manyhands.tasks.data.user_files.options import (
    FileOptions,
    UnreadableFile,
    format_names,
    format_option_hint,
    shorten_path,
)
from manyhands.tasks.data.user_files.raw_table import Cells, RawTable, TextColumn
from manyhands.tasks.data.user_files.spec import IMAGE_SUFFIXES, get_file_kind, parse_file_spec
from manyhands.tasks.data.user_files.table_files import read_table
from manyhands.tasks.data.user_files.table_source import TableSource

#: So many cells, spread over a column, show what it holds and where its images are.
_SAMPLED_CELLS = 100
FOLDER_HINT = format_option_hint("image_folder='FOLDER'")


def is_image_path(cell: str) -> bool:
    """Return whether a cell looks like the path of an image, and not like its address on the web."""
    return cell.lower().endswith(IMAGE_SUFFIXES) and "://" not in cell


def _sample_rows(count: int) -> range:
    return range(0, count, 1 + count // _SAMPLED_CELLS)


def _names_images(cells: Cells, *, may_repeat: bool) -> bool:
    """Return whether most cells are paths of images. A few that repeat, such as icons, are categories."""
    if not isinstance(cells, TextColumn):
        return False
    rows = _sample_rows(len(cells))
    if 2 * sum(is_image_path(cells[row]) for row in rows) <= len(rows):
        return False
    return may_repeat or 2 * len(cells.words.values) > len(cells)


def _reads_text(options: FileOptions) -> bool:
    if options.text_column is not None:
        return True
    spec = None if options.pretrained is None else parse_pretrained(options.pretrained)
    return spec is not None and spec.library == "hf" and ModelFiles(spec, spec.name).has_tokenizer()


def find_image_column(table: RawTable, options: FileOptions, known: Mapping[str, Any]) -> str | None:
    """Return the column whose images are the inputs; None if the model reads the cells of the table themselves."""
    if known.get("kind") == "table":
        if options.image_column is not None:
            raise UnreadableFile("image_column does not apply, since the model is trained on the cells of a table.")
        return None
    if options.image_column is not None:
        return table.find_column(options.image_column)
    earlier = known.get("image_column")
    if earlier is not None and table.has_column(earlier, by_number=False):
        return table.find_column(earlier)
    is_required = "images" in known or options.image_folder is not None
    if options.version < 5 and not is_required:
        return None
    others = table.find_columns(options.ignore) + table.find_columns(options.categorical)
    found = [
        x for x, cells in table.columns.items() if x not in others and _names_images(cells, may_repeat=is_required)
    ]
    if not is_required and (not found or _reads_text(options)):
        return None
    if len(found) != 1:
        problem = f"the columns {format_names(found)} all have" if found else "none of its columns has"
        hint = format_option_hint(f"image_column={found[0] if found else 'COLUMN'!r}")
        raise UnreadableFile(f"{problem} paths of images. Name the one to read: {hint}. {table.format_columns()}")
    if is_image_path(found[0]):
        raise UnreadableFile(
            f"its first row names an image, and not the columns: {format_option_hint('header=False')}."
        )
    return found[0]


def _split_cell(cell: str) -> tuple[str, ...]:
    return Path(os.path.expanduser(cell.replace("\\", "/"))).parts


def _count_shared_folders(cells: Iterable[str]) -> int:
    levels = zip(*{_split_cell(cell)[:-1] for cell in cells if cell}, strict=False)
    return len(list(itertools.takewhile(lambda names: len(set(names)) == 1, levels)))


def _is_absolute(cell: str) -> bool:
    """Return whether a cell is an absolute path on any system."""
    return bool(PureWindowsPath(os.path.expanduser(cell)).anchor)


class ImagePlace(NamedTuple):
    """Where the images of a table are: a cell's path continues ``folder``, without its first ``skipped`` parts."""

    folder: Path
    skipped: int = 0

    def locate(self, cell: str) -> str:
        """Return the file that a cell names, existing or not. An identifier gets the suffix that its image has."""
        file = str(self.folder.joinpath(*_split_cell(cell)[self.skipped :]))
        if is_image_path(cell) or not cell:
            return file
        return next(filter(os.path.isfile, (file + suffix for suffix in IMAGE_SUFFIXES)), file)

    def has_any(self, cells: Iterable[str]) -> bool:
        """Return whether some of the files are here."""
        return any(os.path.isfile(self.locate(cell)) for cell in cells)


def find_image_place(
    cells: Sequence[str], table: Path | None, options: FileOptions, known: Mapping[str, Any]
) -> ImagePlace:
    """Return the first place that has some of the images, or else the expected one. ``table`` is None in memory."""
    earlier = known.get("options", {}).get("image_folder")
    named = options.image_folder or (earlier if table is None or str(table) == known.get("path") else None)
    home = Path(named) if named else Path.cwd() if table is None else table.absolute().parent
    sample = [cells[row] for row in _sample_rows(len(cells)) if cells[row]]
    if (expected := ImagePlace(home)).has_any(sample) or not sample:
        return expected
    # The last two: on a host, the table may be a copy while the images are not, or only they came from outside.
    folders = [home] if named else [home, *home.parents, Path(get_local_path(str(home))), Path.cwd() / OUTSIDE_FOLDER]
    # The paths of a moved folder begin in another way. What tells two images apart is never skipped.
    may_skip = named or _is_absolute(sample[0])
    shared = _count_shared_folders(cells) if may_skip else 0
    for skipped, folder in itertools.product(range(shared + 1), folders):
        if (place := ImagePlace(folder, skipped)).has_any(sample):
            return place
    beside = [] if named or table is None else [x for x in sorted(home.iterdir()) if os.path.isdir(x)]
    others = {os.path.realpath(x): x for x in (*map(Path, filter(None, [earlier])), *beside)}.values()
    found = [folder for folder in others if ImagePlace(folder, shared).has_any(sample)]
    if len(found) > 1:
        raise UnreadableFile(
            f"the folders {format_names((x.name for x in found), 4)} all have images that it names. Name the one to "
            f"read: {format_option_hint(f'image_folder={shorten_path(found[0])!r}')}."
        )
    return ImagePlace(found[0], shared) if found else expected


def describe_absent(table: RawTable, column: str, row: int, file: str) -> str:
    """Return why a row has no image."""
    cell = table.columns[column][row]
    if isinstance(cell, str) and (not cell or "://" in cell):
        return f"{table.locate(column, row)}, which is not the path of a file"
    return f"{table.locate(column, row)}, and there is no file {shorten_path(file)}"


class NamedImages(NamedTuple):
    """The existing files that a table names, and whether it does so by absolute paths."""

    files: list[str]
    are_absolute: bool


def list_named_images(spec: str, known: Mapping[str, Any]) -> list[NamedImages]:
    """Return the images of a spec's table and of its test table. Training reports what is wrong with those."""
    path, given = parse_file_spec(spec) or (None, {})
    found: list[NamedImages] = []
    if path is None or known.get("kind") == "table" or given.keys() - FileOptions.__dataclass_fields__.keys():
        return found
    options = FileOptions(**given)
    with contextlib.suppress(BadInput, OSError, UnicodeDecodeError):
        target = options.target_column or known.get("target", {}).get("name")
        if path.exists() and get_file_kind(path, target) == "table":
            options.check("table")
            check_file(path)
            table = read_table(TableSource(path, options, known))
            if (column := find_image_column(table, options, known)) is None:
                return found
            cells = table.copy_texts(column)
            files = map(find_image_place(cells, path, options, known).locate, cells)
            found.append(NamedImages(list(filter(os.path.isfile, files)), _is_absolute(cells[0])))
            known = {
                "image_column": column,
                "options": given,
                "has_header": table.has_header,
                "target": {"name": target},
            }
    return found + (list_named_images(options.test_data, {**known, "images": {}}) if options.test_data else [])
