"""Files: reading text in any encoding that editors save, parsing within limits, and writing atomically."""

import codecs
import contextlib
import errno
import json
import os
import re
import tomllib
import uuid
from collections.abc import Iterator
from pathlib import Path
from typing import Any, TextIO

from manyhands._internal.host import file_system
from manyhands._internal.number_checks import MAX_DEPTH, MAX_FILE_B, MAX_INTEGER

#: Byte-order marks and their encodings; UTF-32 comes first, as its mark begins with UTF-16's.
_BYTE_ORDER_MARKS = (
    (codecs.BOM_UTF8, "utf-8-sig"),
    (codecs.BOM_UTF32_LE, "utf-32"),
    (codecs.BOM_UTF32_BE, "utf-32"),
    (codecs.BOM_UTF16_LE, "utf-16"),
    (codecs.BOM_UTF16_BE, "utf-16"),
)
#: TOML's strings and comments. The closing quotes are optional, so that no text is scanned twice.
_QUOTED = re.compile(
    r'''"""(?:[^"\\]|\\.|"(?!""))*+"{0,5}|"(?:[^"\\\n]|\\.)*+"?|#[^\n]*|''' r"'''(?:[^']|'(?!''))*+'{0,5}|'[^'\n]*+'?",
    re.DOTALL,
)
_DEEP_KEY = re.compile(rf"(?:\.[^.,=\n]*+){{{MAX_DEPTH}}}")
_TOO_DEEP = f"it is nested more than {MAX_DEPTH} levels deep, which is the limit"


def read(path: str | os.PathLike[str]) -> str:
    """Return the text of a file, with every line end as a newline.

    The file may be UTF-8 with or without a byte-order mark, or UTF-16. Raises `OSError`, and for any other encoding
    or a file above `MAX_FILE_B` `ValueError` with the cause and a fix.
    """
    with open(path, "rb") as file:
        raw = file.read(MAX_FILE_B + 1)  # a pipe has no size to check beforehand
    if len(raw) > MAX_FILE_B:
        raise ValueError(
            f"it is larger than {MAX_FILE_B // 10**6} MB, which is the limit. Check that it is the right file"
        )
    try:
        text = raw.decode(detect_unicode_encoding(raw))
    except UnicodeDecodeError as e:
        line = raw.count(b"\n", 0, e.start) + 1
        raise ValueError(
            f"it is not text in UTF-8: line {line} has the byte 0x{raw[e.start]:02x}. Save it as UTF-8 in your editor"
        ) from None
    return text.replace("\r\n", "\n").replace("\r", "\n")


def parse_toml(text: str) -> dict[str, Any]:
    """Parse TOML; raise `ValueError` if it is invalid or beyond the limits."""
    if _DEEP_KEY.search(_QUOTED.sub("", text)):  # tomllib's time and memory are quadratic in the parts of a key
        raise ValueError(_TOO_DEEP)
    try:
        table = tomllib.loads(text)
    except RecursionError:
        raise ValueError(_TOO_DEEP) from None
    _check_values(table)
    return table


def parse_json(text: str) -> Any:
    """Parse JSON; raise `ValueError` if it is invalid or beyond the limits."""
    try:
        document = json.loads(text)
    except RecursionError:
        raise ValueError(_TOO_DEEP) from None
    _check_values(document)
    return document


def _check_values(value: Any, depth: int = 0) -> None:
    if isinstance(value, dict | list):
        if depth > MAX_DEPTH:
            raise ValueError(_TOO_DEEP)
        for item in value.values() if isinstance(value, dict) else value:
            _check_values(item, depth + 1)
    elif isinstance(value, int) and abs(value) > MAX_INTEGER:
        raise ValueError(f"it has an integer beyond {MAX_INTEGER:,}, which is the limit")


def detect_unicode_encoding(raw: bytes) -> str:
    """Return the encoding by the byte-order mark; else UTF-16 if one of the first two bytes is zero, or UTF-8."""
    if marked := next((name for mark, name in _BYTE_ORDER_MARKS if raw.startswith(mark)), None):
        return marked
    if raw[1:2] == b"\0" and raw[:1] != b"\0":
        return "utf-16-le"
    return "utf-16-be" if raw[:1] == b"\0" and raw[1:2] not in (b"", b"\0") else "utf-8"


def check_regular(path: Path) -> None:
    """Raise `OSError` if ``path`` is a folder, pipe or device. As root, renaming would replace even ``/dev/null``."""
    if os.path.exists(path) and not os.path.isfile(path):
        raise OSError(errno.EINVAL, "it is a folder" if os.path.isdir(path) else "it is not a regular file")


@contextlib.contextmanager
def atomic_path(path: Path) -> Iterator[Path]:
    """Yield a temporary path to write to, whose file replaces ``path`` at the end; an exception leaves the old file.

    The new file lies beside the old one, and is forced to disk and renamed. It takes the place of a link, so
    resolve a path that a user has named, such as ``/dev/stdout``.
    """
    check_regular(path)
    new_path = path.with_name(f".{path.name}-{uuid.uuid4().hex[:8]}")
    try:
        yield new_path
        with open(new_path, "r+b") as file:  # Windows syncs only a file that is open for writing
            os.fsync(file.fileno())
        file_system.retry_while_open(new_path.replace, path)
    finally:
        new_path.unlink(missing_ok=True)


@contextlib.contextmanager
def open_atomic(path: Path) -> Iterator[TextIO]:
    """Open a temporary UTF-8 text file that atomically replaces ``path`` on exit; see `atomic_path`."""
    with atomic_path(path) as new_path, open(new_path, "w", encoding="utf-8") as file:
        yield file
