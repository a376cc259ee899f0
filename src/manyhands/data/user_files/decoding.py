"""Read a table or text in whatever character encoding it was saved."""

from __future__ import annotations

import re
from pathlib import Path

from manyhands._internal.files import detect_unicode_encoding
from manyhands._internal.number_checks import check_memory
from manyhands.data.user_files.options import UnreadableFile, format_option_hint

#: Memory for each byte of a file while it is parsed, as Python's strings or as int64 tokens.
MEMORY_PER_BYTE = 10
_BINARY_FORMATS = {b"PK\x03\x04": "an Excel workbook or ZIP archive", b"\xd0\xcf\x11\xe0": "an Excel workbook"}
_BINARY_FORMATS |= {b"\x1f\x8b": "compressed with gzip", b"PAR1": "a Parquet file, whose name must end in .parquet"}


def read_text(path: Path, encoding: str | None) -> tuple[str, list[str], str | None]:
    """Return a file's text with every line end as a newline, notes, and the encoding if it was named or guessed."""
    check_memory(f"data {path}: its values", path.stat().st_size * MEMORY_PER_BYTE, "Use a part of the file.")
    raw, notes = path.read_bytes(), []
    if binary := next((name for mark, name in _BINARY_FORMATS.items() if raw.startswith(mark)), None):
        raise UnreadableFile(f"it is not text but {binary}. Unpack it, or save it as CSV or plain text.")
    chosen = encoding or detect_unicode_encoding(raw)
    try:
        text = raw.decode(chosen)
    except UnicodeDecodeError as e:
        guess = _guess_legacy_encoding(raw) if encoding is None and chosen == "utf-8" else None
        if guess is None:
            line = raw.count(b"\n", 0, e.start) + 1
            raise UnreadableFile(
                f"line {line} has the byte 0x{raw[e.start]:02x}, which is not text in {chosen}. Save the file as "
                f"UTF-8, or name its encoding: {format_option_hint('encoding=' + repr('cp1252'))}."
            ) from None
        text = raw.decode(guess)
        encoding = guess
        notes.append(f"not UTF-8, read as {guess} (encoding= names another)")
    if "\0" in text and text.count("\0") > max(1, len(text) // 20):
        raise UnreadableFile("it holds binary data, not text.")
    text = text.removeprefix("\ufeff")
    for old, replacement in (("\0", ""), ("\r\n", "\n"), ("\r", "\n")):
        if old[0] in text:  # many times faster than a replacement that finds nothing
            text = text.replace(old, replacement)
    if not text or text.isspace():
        raise UnreadableFile("it is empty.")
    return text, notes, encoding


def is_unicode(path: Path) -> bool:
    """Return whether a file is valid UTF-8 or UTF-16, and not in a 7-bit encoding with escapes, such as ISO-2022."""
    raw = path.read_bytes()
    try:
        return "\x1b" not in raw.decode(detect_unicode_encoding(raw))
    except UnicodeDecodeError:
        return False


def _guess_legacy_encoding(raw: bytes) -> str | None:
    """Guess an encoding other than Unicode; None for UTF-8 with a few damaged bytes, and for binary data."""
    import charset_normalizer

    as_utf8 = raw.decode("utf-8", errors="replace")
    damaged = as_utf8.count("\ufffd")
    if len(as_utf8) - len(as_utf8.encode("ascii", errors="ignore")) >= 2 * damaged or b"\0" in raw:
        return None
    # A few accents among ASCII letters are too little evidence for a detector, and mostly come from Western Windows.
    is_western = not re.search(rb"[\x81\x8d\x8f\x90\x9d]|[\x80-\xff]{3}", raw)
    match = None if is_western else charset_normalizer.from_bytes(raw).best()
    return "cp1252" if is_western else None if match is None else match.encoding
