"""Tell a path from other data specs, and write it as ``file('/absolute/path', option=…)``.

That text is all that a worker or a resumed run needs, from any directory. Nothing here imports torch or reads a file.
"""

import os
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from manyhands._internal.grammar import ParsedCall, format_call, parse_call
from manyhands.tasks.data import datasets

FILE_SPEC = "file"
_PARQUET_SUFFIXES, _WORKBOOK_SUFFIXES = (".parquet", ".pq"), (".xlsx", ".xlsm")
IMAGE_SUFFIXES = (".png", ".jpg", ".jpeg", ".jfif", ".bmp", ".gif", ".webp", ".tif", ".tiff", ".ppm", ".pgm", ".avif")
KINDS_BY_SUFFIX = {
    **dict.fromkeys((".csv", ".tsv", ".tab", ".data", *_PARQUET_SUFFIXES, *_WORKBOOK_SUFFIXES), "table"),
    **dict.fromkeys((".txt", ".text", ".md", ".rst", ".tex"), "text"),
    **dict.fromkeys((".jsonl", ".ndjson"), "records"),
    ".npz": "arrays",
}
_FACTORY = re.compile(r"[\w.-]+:[\w.]+(\(.*\))?|\w+\(.*\)", re.DOTALL)


def is_path(spec: object) -> bool:
    """Return whether a data spec is a path, existing or not. A built-in name wins over a folder of that name."""
    if not isinstance(spec, str):
        return isinstance(spec, os.PathLike)
    if spec == "auto" or spec in datasets:
        return False
    if os.path.exists(spec):
        return True
    if _FACTORY.fullmatch(spec.strip()):
        return False
    return os.sep in spec.partition("(")[0] or os.path.splitext(spec)[1].lower() in KINDS_BY_SUFFIX


def parse_file_spec(spec: Any) -> tuple[Path, dict[str, Any]] | None:
    """Return the absolute path and the options of a path or of ``file(…)``; None for any other data."""
    if is_path(spec):
        call = ParsedCall(FILE_SPEC, (os.fspath(spec),))
    elif isinstance(spec, str) and spec.lstrip().startswith(f"{FILE_SPEC}("):
        call = parse_call(spec, kind="data")
    else:
        return None
    options = dict(call.kwargs)
    paths = [*call.args, *([options.pop("path")] if "path" in options else [])]
    if len(paths) != 1 or not isinstance(paths[0], str):
        return None  # reported when it is loaded
    if isinstance(options.get("test_data"), str):
        options["test_data"] = complete_test_spec(options["test_data"])
    if isinstance(options.get("image_folder"), str):
        options["image_folder"] = str(make_absolute(options["image_folder"]))
    return make_absolute(paths[0]), options


def complete_test_spec(spec: str) -> str:
    """Return a test file's path or ``file(…)`` in a form that holds in any directory."""
    has_options = spec.lstrip().startswith(f"{FILE_SPEC}(") and not os.path.exists(spec)
    return str(complete_file_spec(spec) if has_options else make_absolute(spec))


def make_absolute(name: str) -> Path:
    """Return a path that holds in any directory."""
    path = Path(name if os.path.exists(name) else os.path.expanduser(name)).absolute()
    return path.resolve() if ".." in path.parts else path


def complete_file_spec(spec: Any, **options: Any) -> Any:
    """Return a path or ``file(…)`` as text with an absolute path and the ``options`` that are not None.

    Other data is returned unchanged.
    """
    parsed = parse_file_spec(spec)
    if parsed is None:
        return spec
    path, given = parsed
    return format_call(FILE_SPEC, str(path), **given | {k: v for k, v in options.items() if v is not None})


def get_file_kind(path: Path, target_column: object = None) -> str | None:
    """Return ``table``, ``arrays``, ``records``, ``text`` or ``images``; None for a file of another format."""
    if os.path.isdir(path):
        first = next(_iter_data_files(path), None)
        return "table" if first is not None and first.suffix.lower() in _PARQUET_SUFFIXES else "images"
    kind = KINDS_BY_SUFFIX.get(path.suffix.lower()) if path.suffix else "text"
    return "table" if kind in ("text", "records") and target_column is not None else kind


def get_table_format(path: Path) -> str:
    """Return how a table is stored: ``parquet``, ``workbook``, ``records`` or ``delimited``."""
    suffix = path.suffix.lower()
    if suffix in _PARQUET_SUFFIXES or path.is_dir():
        return "parquet"
    if suffix in _WORKBOOK_SUFFIXES:
        return "workbook"
    return "records" if KINDS_BY_SUFFIX.get(suffix) == "records" else "delimited"


def _iter_data_files(folder: Path) -> Iterator[Path]:
    """Yield the files in subfolders, and then those in the folder, without descriptions and what writers hide."""
    try:
        entries = sorted(os.scandir(folder), key=lambda entry: (not entry.is_dir(follow_symlinks=False), entry.name))
    except OSError:  # reported when it is loaded
        return
    for entry in (entry for entry in entries if not entry.name.startswith((".", "_"))):
        if entry.is_dir(follow_symlinks=False):
            yield from _iter_data_files(Path(entry.path))
        elif not entry.name.lower().endswith((".md", ".json", ".txt", ".crc")):
            yield Path(entry.path)


def iter_parquet_files(folder: Path) -> Iterator[Path]:
    """Yield the Parquet files below a folder, in a fixed order."""
    return (file for file in _iter_data_files(folder) if file.suffix.lower() in _PARQUET_SUFFIXES)


def get_spec_kind(spec: Any) -> str | None:
    """Return the `get_file_kind` of the file that a data spec names; None for any other data."""
    parsed = parse_file_spec(spec)
    return None if parsed is None else get_file_kind(parsed[0], parsed[1].get("target_column"))
