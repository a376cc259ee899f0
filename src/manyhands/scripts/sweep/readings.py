"""Finds the values of one name in a trial's output, or in a file of JSON, CSV or TensorBoard's events.

Each reader yields them from the last to the first, since mostly only the last is wanted.
"""

import contextlib
import csv
import io
import json
import math
import os
import re
import struct
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from manyhands._internal import files

_DIGITS = r"0,\d+|(?:[1-9]\d{0,2}(?:,\d{3})+(?!\d)|\d+)(?:\.\d*)?|\.\d+"
NUMBER = rf"[-+]?(?:(?:{_DIGITS})(?:e[-+]?\d+)?|nan\b|inf(?:inity)?\b)"
#: The names under which scripts count their progress, the preferred one first.
AXES = "epoch", "step", "global_step", "iteration", "iter"
_POSITION = re.compile(rf"""(?i)(?<!best )(?<!per )\b({"|".join(AXES)})[\s"':=\[#]*(\d+(?:\.\d+)?)""")
_ESCAPE_SEQUENCE = re.compile(r"\x1b\[[0-9;?]*[A-Za-z]")
_BLOCK_B = 2**18
#: The formats of TensorFlow's dtypes float32, float64, int32, int64 and float16.
_FORMATS_BY_DTYPE = {1: "<f", 2: "<d", 3: "<i", 9: "<q", 19: "<e"}


class MetricReading(NamedTuple):
    """A value, the line or file that it comes from, and the epoch or step if that is stated there."""

    value: float
    source: str
    axis: str = ""
    position: float = 0.0
    #: Where it stands. The values of one line, row or entry have the same. The output has no ``file``.
    file: str = ""
    place: tuple[int, ...] = ()
    #: The words before it in its line, which tell one ``print`` from another.
    wording: str = ""
    #: How often the epochs have begun anew before it.
    stage: int = 0
    #: How often the trial has been interrupted before it.
    attempt: int = 0


class EpochHeading(NamedTuple):
    """The first of the lines that name an epoch, and the words before that."""

    place: tuple[int, ...]
    epoch: float
    wording: str


def is_metric_file(path: str) -> bool:
    """Return whether `iter_file_readings` knows a file's format."""
    return path.endswith((".json", ".jsonl", ".csv", ".tsv")) or "tfevents" in os.path.basename(path)


def iter_output_readings(path: Path, pattern: re.Pattern[str]) -> Iterator[MetricReading]:
    """Yield the last match in each line."""
    for number, line in enumerate(iter_lines_backward(path)):
        if found := list(pattern.finditer(line)):
            stated = {name.lower(): position for name, position in reversed(_POSITION.findall(line))}
            value, wording = _convert(found[-1][1]), _keep_words(line[: found[-1].start()])
            yield MetricReading(value, line.strip(), *_locate(stated), place=(-number,), wording=wording)


def list_headings(path: Path) -> list[EpochHeading]:
    """Return the lines of the output at which another epoch is named, from the first."""
    headings: list[EpochHeading] = []
    for number, line in enumerate(iter_lines_backward(path)):
        if "epoch" in line.lower() and (found := [x for x in _POSITION.finditer(line) if x[1].lower() == "epoch"]):
            if headings and headings[-1].epoch == float(found[0][2]):
                headings.pop()
            headings.append(EpochHeading((-number,), float(found[0][2]), _keep_words(line[: found[0].start()])))
    return headings[::-1]


def _keep_words(text: str) -> str:
    return " ".join(re.findall(r"(?i)\b(?!nan\b|inf\b)[^\W\d]{2,}", text))


def iter_file_readings(path: Path, key: str, source: str) -> Iterator[MetricReading]:
    """Yield the values of a key, a column or a tag, until the file turns out to be damaged."""
    with contextlib.suppress(OSError, ValueError, RecursionError, csv.Error):
        if path.suffix in (".csv", ".tsv"):
            for number, row in enumerate(_read_rows(path)):
                if (cell := (row.get(key) or "").strip()) not in ("", key):  # loggers skip cells, and repeat the header
                    yield MetricReading(_convert(cell), source, *_locate(row), file=source, place=(-number,))
        elif path.suffix in (".json", ".jsonl"):
            for number, text in enumerate(iter_lines_backward(path) if path.suffix == ".jsonl" else [files.read(path)]):
                yield from _look_up(
                    json.loads(text), key, MetricReading(math.nan, source, file=source, place=(-number,))
                )
        else:
            for number, (step, value) in enumerate(_read_events(path, key)[::-1]):
                yield MetricReading(value, source, "step", step, file=f"{source}:{key}", place=(-number,))


def _convert(value: Any) -> float:
    """Return NaN for what is no number, such as JSON's null, so that no earlier value is taken for the last."""
    text = re.sub(r"^(?:tensor|np\.\w+)\(([^,)]*).*", r"\1", str(value).strip()).rstrip(".,%")
    text = re.sub(r"^([-+]?0),", r"\1.", text)  # a decimal comma
    return float(text.replace(",", "")) if re.fullmatch(NUMBER, text, re.IGNORECASE) else math.nan


def _locate(values: Mapping[str, Any]) -> tuple[str, float]:
    found = ((axis, _convert(values.get(axis, values.get(axis.title())))) for axis in AXES)
    return next(((axis, position) for axis, position in found if math.isfinite(position)), ("", 0.0))


def _read_rows(path: Path) -> Iterator[dict[str, str]]:
    text = files.read(path)
    separator = max(",;\t", key=text.partition("\n")[0].count)
    head, *rows = list(csv.reader(io.StringIO(text), delimiter=separator)) or [[]]
    for row in reversed(rows):
        cells = [x.replace(",", ".") for x in row] if separator == ";" else row  # which goes with decimal commas
        yield dict(zip(map(str.strip, head), cells, strict=False))


def _look_up(document: Any, key: str, around: MetricReading) -> Iterator[MetricReading]:
    """Follow a key with dots, through all entries of a list. Lists of one length count as columns of a table."""
    if isinstance(document, list):
        for number, entry in enumerate(reversed(document)):
            yield from _look_up(entry, key, around._replace(place=(*around.place, len(document), -number)))
    elif isinstance(document, dict):
        axis, position = _locate({name: x for name, x in document.items() if isinstance(x, int | float)})
        for name, inner in document.items():
            if f"{key}.".startswith(f"{name}."):
                yield from _look_up(
                    inner, key[len(name) + 1 :], around._replace(axis=axis, position=position) if axis else around
                )
    elif not key:
        yield around._replace(value=_convert(document))


def _read_events(path: Path, tag: str) -> list[tuple[int, float]]:
    """Return the steps and values of a scalar. A record is its length, a checksum, an event, and another checksum."""
    from google.protobuf.message import DecodeError  # type: ignore[import-untyped]
    from tensorboard.compat.proto.event_pb2 import Event

    points, name = [], tag.encode()
    with open(path, "rb") as file, contextlib.suppress(DecodeError, struct.error):
        while len(head := file.read(12)) == 12 and (size_B := struct.unpack("<Q4x", head)[0]) < 2**31:
            if name in (record := file.read(size_B + 4)[:size_B]):
                event = Event.FromString(record)
                points += [(event.step, x) for entry in event.summary.value if entry.tag == tag for x in _unpack(entry)]
    return points


def _unpack(entry: Any) -> Sequence[float]:
    """Return the number of a scalar; none for a histogram, an image or a text, which may have the same tag."""
    if entry.WhichOneof("value") == "simple_value":
        return [entry.simple_value]
    tensor = entry.tensor
    if tensor.dtype not in _FORMATS_BY_DTYPE or any(dim.size != 1 for dim in tensor.tensor_shape.dim):
        return ()
    if tensor.tensor_content:  # as TensorFlow writes it
        return struct.unpack(_FORMATS_BY_DTYPE[tensor.dtype], tensor.tensor_content)
    return [*tensor.float_val, *tensor.double_val, *tensor.int_val, *tensor.int64_val]


def iter_lines_backward(path: Path) -> Iterator[str]:
    """Yield the lines of a file that are not blank, from the last and without colors. A progress bar has many."""
    with contextlib.suppress(FileNotFoundError), open(path, "rb") as file:
        end, rest = file.seek(0, os.SEEK_END), b""
        while end:
            start = file.seek(max(end - _BLOCK_B, 0))
            lines = re.split(rb"[\r\n]", file.read(end - start) + rest)
            rest = lines.pop(0)[:_BLOCK_B] if start else b""
            end = start
            yield from filter(
                str.strip, (_ESCAPE_SEQUENCE.sub("", x.decode(errors="replace")) for x in reversed(lines))
            )
