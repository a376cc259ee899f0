"""Read a table or text in whatever character encoding it was saved."""

import codecs
import re
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

from manyhands._internal.files import detect_unicode_encoding
from manyhands.tasks.data.user_files.options import UnreadableFile, format_option_hint

#: The characters in each block of a file that is read in blocks, before the rest of a line or of a quoted cell.
BLOCK_CHARACTERS = 2**20
_MAX_QUOTED_LINES = 1000
_BINARY_FORMATS = {b"PK\x03\x04": "an Excel workbook or ZIP archive", b"\xd0\xcf\x11\xe0": "an Excel workbook"}
_BINARY_FORMATS |= {b"\x1f\x8b": "compressed with gzip", b"PAR1": "a Parquet file, whose name must end in .parquet"}


def read_text(path: Path, encoding: str | None) -> tuple[str, list[str], str | None]:
    """Return a file's text with every line end as a newline, notes, and the encoding if it was named or guessed."""
    return _decode(path.read_bytes(), encoding)


def _decode(raw: bytes, encoding: str | None, first_line: int = 1) -> tuple[str, list[str], str | None]:
    notes = []
    if binary := next((name for mark, name in _BINARY_FORMATS.items() if raw.startswith(mark)), None):
        raise UnreadableFile(f"it is not text but {binary}. Unpack it, or save it as CSV or plain text.")
    chosen = encoding or detect_unicode_encoding(raw)
    try:
        text = raw.decode(chosen)
    except UnicodeDecodeError as e:
        guess = _guess_legacy_encoding(raw) if encoding is None and chosen == "utf-8" else None
        if guess is None:
            line = raw.count(b"\n", 0, e.start) + first_line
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


def iter_text(path: Path, encoding: str | None, notes: list[str]) -> Iterator[str]:
    """Yield the text of `read_text` in blocks of whole lines. What the user should know is appended to ``notes``."""
    if path.stat().st_size <= 2 * BLOCK_CHARACTERS:
        text, found, _ = read_text(path, encoding)
        notes += found
        yield text
        return
    with path.open("rb") as file:
        chosen = encoding or detect_unicode_encoding(file.read(4))
    for attempt in encoding, "":  # a guess has to hold for the whole file, too
        if (failure := _find_undecodable(path, chosen)) is not None:
            _, found, guess = _decode(
                failure[1], chosen if attempt is not None or chosen != "utf-8" else None, failure[0]
            )
            chosen = guess or chosen
            notes += found
    with path.open(encoding=chosen) as file:
        text = file.read(1).removeprefix("\ufeff")
        while text := text + file.read(BLOCK_CHARACTERS) + file.readline():
            rest, is_quoted = list[str](), text.count('"') % 2
            while is_quoted and len(rest) < _MAX_QUOTED_LINES:
                rest.append(file.readline())
                is_quoted ^= rest[-1].count('"') % 2
            yield (text + "".join(rest)).replace("\0", "")
            text = ""


def iter_lines(path: Path, encoding: str | None, notes: list[str]) -> Iterator[str]:
    """Yield the lines of a file, as `iter_text` reads it. Only a newline ends one: JSON allows U+2028 in a string."""
    for block in iter_text(path, encoding, notes):
        yield from block.removesuffix("\n").split("\n")


def _find_undecodable(path: Path, encoding: str, *, rejects_escapes: bool = False) -> tuple[int, bytes] | None:
    """Return the first block of lines that is not in an encoding, with the number of its first line."""
    decoder, line = codecs.getincrementaldecoder(encoding)(), 1
    with path.open("rb") as file:
        while raw := file.read(BLOCK_CHARACTERS) + file.readline(BLOCK_CHARACTERS):
            try:
                text = decoder.decode(raw, final=not file.peek(1))
            except UnicodeError:
                return line, raw
            if rejects_escapes and "\x1b" in text:
                return line, raw
            line += raw.count(b"\n")
    return None


def choose_known_encoding(path: Path, description: Mapping[str, Any]) -> str | None:
    """Return the legacy encoding of a model's training file, unless this one is valid UTF-8 or UTF-16."""
    encoding = description.get("notation", {}).get("encoding", description.get("options", {}).get("encoding"))
    if "utf" in (encoding or "utf-8").lower() or not path.is_file():
        return None
    with path.open("rb") as file:
        unicode = detect_unicode_encoding(file.read(4))
    # ISO-2022 has 7 bits and escapes.
    return None if _find_undecodable(path, unicode, rejects_escapes=True) is None else str(encoding)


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
