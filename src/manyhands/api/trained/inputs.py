"""Read new samples for a trained model in batches, and encode them as its training data was. None is ever left out."""

from __future__ import annotations

import functools
import itertools
import logging
import os
import unicodedata
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np
import torch
from torch import Tensor

from manyhands._internal.factories import call_factory
from manyhands.api.trained.stored import StoredModel
from manyhands.errors import BadInput
from manyhands.tasks.data.sequences import pad_tokens
from manyhands.tasks.data.user_files import archives, images, pretrained
from manyhands.tasks.data.user_files.answer_tokens import tokenize_prompt
from manyhands.tasks.data.user_files.decoding import iter_lines
from manyhands.tasks.data.user_files.differences import Differences
from manyhands.tasks.data.user_files.json_lines import TextRecord, iter_records
from manyhands.tasks.data.user_files.options import KEY_OPTIONS, FileOptions, UnreadableFile, as_list, format_names
from manyhands.tasks.data.user_files.records import complete_prompt
from manyhands.tasks.data.user_files.spec import FILE_SPEC, get_file_kind, parse_file_spec

if TYPE_CHECKING:  # pyarrow is imported only for tables
    from manyhands.tasks.data.user_files.raw_table import RawTable

log = logging.getLogger(__name__)

#: A file or folder, also as ``file('a.csv', decimal=',')``; a data frame; or a list of rows, texts, records or images.
SampleSource = Any
#: Samples in a batch: rows of a table, texts or images, and texts to continue, which are sorted by length within it.
TABLE_BATCH_SIZE, SAMPLE_BATCH_SIZE, PROMPT_BATCH_SIZE = 4096, 32, 64


@dataclass(frozen=True)
class SampleBatch:
    """Consecutive samples: the inputs of those that could be read, and the reason for each of the others."""

    count: int
    inputs: Any
    errors: Mapping[int, str] = field(default_factory=dict)
    labels: Mapping[str, Sequence[str]] = field(default_factory=dict)  # an image's ``file``, and copied columns


def parse_source(source: SampleSource) -> tuple[Path | None, FileOptions]:
    """Return the path and the options of a file; no path for samples in memory."""
    if not isinstance(source, str | os.PathLike):
        return None, FileOptions()
    is_spec = isinstance(source, str) and source.lstrip().startswith(f"{FILE_SPEC}(") and not os.path.exists(source)
    path, given = (parse_file_spec(source) if is_spec else None) or (Path(source), {})
    return path, call_factory("data", FILE_SPEC, FileOptions, kwargs=given)


def _iter_groups(items: Iterable[Any], size: int) -> Iterator[list[Any]]:
    iterator = iter(items)
    return iter(lambda: list(itertools.islice(iterator, size)), [])


def _collect(items: Sequence[Any], encode: Callable[[Any], Any]) -> tuple[list[Any], dict[int, str]]:
    """Return what ``encode`` returns for the items that it accepts, and its reasons for the others."""
    encoded, errors = [], {}
    for place, item in enumerate(items):
        try:
            encoded.append(encode(item))
        except BadInput as e:
            errors[place] = str(e)
    return encoded, errors


class SampleReader:
    """Reads one source for one model, and notes the `differences` from its training data."""

    def __init__(self, source: SampleSource, stored: StoredModel, tokenizer: Any, copied: Sequence[str] = ()) -> None:
        self._source, self._stored, self._tokenizer, self._copied = source, stored, tokenizer, copied
        self._description = stored.known
        self._reported: set[str] = set()
        self._path, self._options = parse_source(source)
        self.differences = Differences()
        if self._path is None and not (hasattr(source, "__len__") and len(source)):
            raise UnreadableFile("there are no samples.")
        if self._path is not None and not os.path.exists(self._path):
            raise UnreadableFile("there is no such file or folder.")
        self._kind = None if self._path is None else get_file_kind(self._path)
        if self._path is None and (isinstance(source, Mapping) or hasattr(source, "columns")):
            self._kind = "table"
        if "images" in self._description and self._kind != "table":
            has_rows = all(isinstance(x, Mapping) for x in source) if self._path is None else self._kind == "records"
            self._kind = "table" if has_rows else self._kind
        if self._path is not None and self._kind == "text" and "text_column" in self._description:
            from manyhands.tasks.data.user_files.table_source import TableSource

            is_named = self._options.header is not None or self._options.target_column is not None
            if is_named or TableSource(self._path, self._options, self._description).is_laid_out_as_known():
                self._kind = "table"
        if self._kind is not None and self._options.get_given():
            self._options.check("table" if "inputs" in self._description else self._kind)

    def iter_batches(self) -> Iterator[SampleBatch]:
        """Yield the inputs of a classifier or regressor, or tokenized texts."""
        description, spec = self._description, self._stored.pretrained_spec
        if "inputs" in description:
            if self._kind in ("arrays", "images") or (self._path is not None and self._kind is None):
                names = format_names(dict.fromkeys(x.get("column", x["name"]) for x in description["inputs"]))
                raise UnreadableFile(f"the model takes a .csv, .tsv, .xlsx or .parquet table with the columns {names}.")
            return self._iter_rows(description, TABLE_BATCH_SIZE)
        if "images" in description and self._kind == "table":
            return self._iter_image_rows()
        if self._tokenizer is None and self._copied:
            raise UnreadableFile("only the columns of a table and the keys of records can be copied.")
        if self._path is not None and self._kind == "arrays" and self._tokenizer is None:
            return self._iter_arrays(self._path)
        if "images" in description:
            return self._iter_images(self._list_images(), has_names=True)
        if self._tokenizer is None or spec is None:
            raise UnreadableFile("the model takes an .npz archive of samples that are preprocessed as in training.")
        length = description.get("length") or pretrained.choose_length(spec.format(), None, 2**16)
        is_pair = len(as_list(description.get("text_column"))) > 1
        if is_pair or (self._kind == "table" and "text_column" in description):
            return self._iter_rows(description, SAMPLE_BATCH_SIZE)
        return self._iter_texts(length)

    # -- tables --------------------------------------------------------------------------------------------------------

    def _iter_tables(self, names: Sequence[str], description: Mapping[str, Any]) -> Iterator[RawTable]:
        from manyhands.tasks.data.user_files import table_files, typed_tables
        from manyhands.tasks.data.user_files.table_source import TableSource

        if self._path is not None:
            yield from table_files.iter_new_rows(
                TableSource(self._path, self._options, description, names), self._reported
            )
            return
        table = typed_tables.convert_rows(self._source, names)
        if not table.num_rows:
            raise UnreadableFile("there are no samples.")
        reads_types = description.get("notation", {}).get("reads_types", False)
        yield typed_tables.convert_table(table, reads_types=reads_types)

    def _copy_columns(self, table: RawTable) -> dict[str, list[str]]:
        return {table.find_column(name): table.copy_texts(name) for name in self._copied}

    def _iter_rows(self, description: Mapping[str, Any], size: int) -> Iterator[SampleBatch]:
        from manyhands.tasks.data.user_files import table_comparison
        from manyhands.tasks.data.user_files.table_encoder import TableEncoder

        encoder = TableEncoder(description, self._tokenizer)
        read_blocks = functools.partial(self._iter_tables, encoder.names, description)
        for table, parsed in encoder.iter_parsed(read_blocks, self._options):
            copies = self._copy_columns(table)
            table_comparison.compare(encoder, parsed, self.differences)
            is_readable = np.ones(len(table.lines), dtype=bool)
            is_readable[list(parsed.errors)] = False
            for start in range(0, len(is_readable), size):
                mask = is_readable[start : start + size]
                inputs: Any = encoder.encode(parsed.columns, start + np.flatnonzero(mask)) if mask.any() else None
                if isinstance(inputs, dict):
                    inputs = pad_tokens(inputs, torch.arange(int(mask.sum())))
                errors = {place: parsed.errors[start + place] for place in np.flatnonzero(~mask).tolist()}
                yield SampleBatch(len(mask), inputs, errors, {k: x[start : start + size] for k, x in copies.items()})
        for span in table_comparison.describe_spans(self.differences):
            logging.getLogger("manyhands.tasks.data").info("%s", span)

    # -- texts ---------------------------------------------------------------------------------------------------------

    def _iter_records(self) -> Iterator[TextRecord]:
        """Yield the lines of a text, the rows of a table, records, or a list of texts or records."""
        notes: list[str] = []
        if self._kind == "table":
            yield from self._iter_table_records()
        elif self._path is not None and self._kind == "records":
            yield from iter_records(self._path, self._options.encoding, notes)
        elif self._path is not None and self._kind == "text":
            last = 0
            for line, text in enumerate(iter_lines(self._path, self._options.encoding, notes), 1):
                if text:  # empty lines count unless they are at the end
                    yield from (TextRecord(empty, {"text": ""}) for empty in range(last + 1, line))
                    yield TextRecord(last := line, {"text": text})
        elif self._path is None:
            for line, text in enumerate(self._source, 1):
                yield TextRecord(line, text if isinstance(text, Mapping) else {"text": text})
        else:
            raise UnreadableFile("the model takes texts: a .txt file with one in each line, a table, or a .jsonl file.")
        for note in notes:
            log.warning("data %s: %s", self._path, note)

    def _iter_table_records(self) -> Iterator[TextRecord]:
        keys = self._get_key_options()
        usual = "prompt" if self._description.get("kind") == "records" else "text"
        names = as_list(keys.get("prompt_key") or keys.get("text_key") or usual)
        for table in self._iter_tables(names, {}):
            is_plain = len(names) == 1 and not table.has_column(names[0]) and table.has_column("text")
            columns = {name: table.copy_texts(name) for name in (*(["text"] if is_plain else names), *self._copied)}
            for row, line in enumerate(table.lines.tolist()):
                problem = table.errors.get(row, "").removeprefix(f"line {line} ")
                yield TextRecord(line, {name: texts[row] for name, texts in columns.items()}, problem)

    def _get_key_options(self) -> dict[str, Any]:
        given = {name: x for name, x in self._options.get_given().items() if name in KEY_OPTIONS}
        return given or dict(self._description.get("options", {}))

    def _iter_encoded(self, encode: Callable[[TextRecord], Any], size: int) -> Iterator[SampleBatch]:
        for number, records in enumerate(_iter_groups(self._iter_records(), size)):
            for key in self._copied if not number else ():
                if not any(key in record.fields for record in records):
                    raise UnreadableFile(f"it has no key {key!r} to copy; it has {format_names(records[0].fields)}.")
            copies = {key: [str(record.fields.get(key, "")) for record in records] for key in self._copied}
            yield SampleBatch(len(records), *_collect(records, encode), copies)

    def _iter_texts(self, length: int) -> Iterator[SampleBatch]:
        column = self._description.get("text_column", "text")

        def read(record: TextRecord) -> str:
            renamed = record._replace(fields={"text": record.fields.get(column, record.fields.get("text"))})
            text: str = renamed.get_content("text")
            usual = self._description.get("seen", {}).get(column, {}).get("missing", 0.0)
            self.differences.add(
                "texts", "are empty", not text, 1, f"the first is line {record.line}" * (not text), usual
            )
            return text

        for batch in self._iter_encoded(read, SAMPLE_BATCH_SIZE):
            tokens = pretrained.tokenize_texts(self._tokenizer, length, batch.inputs)
            inputs = pad_tokens(tokens, torch.arange(len(batch.inputs)))
            yield SampleBatch(batch.count, inputs, batch.errors, batch.labels)

    def iter_prompts(self, *, has_encoder: bool, context: int) -> Iterator[SampleBatch]:
        """Yield the tokens that a language model is to continue."""
        description = {**self._description, "options": self._get_key_options()}
        form = {"is_chat": description.get("is_chat", False), "end": description.get("prompt_end")}

        def encode(record: TextRecord) -> list[int]:
            record = complete_prompt(record, description, self.differences)
            tokens = tokenize_prompt(self._tokenizer, record, has_encoder=has_encoder, **form)
            if len(tokens) >= context:
                raise record.make_error(f"has {len(tokens):,} tokens, which fill the model's context of {context:,}.")
            return tokens

        return self._iter_encoded(encode, PROMPT_BATCH_SIZE)

    def iter_characters(self) -> Iterator[SampleBatch]:
        """Yield the texts that a model without a tokenizer is to continue."""
        characters = self._description["characters"]
        if self._description["objective"] != "next token":
            raise BadInput("a model without a tokenizer can only continue texts, which this one has not learned.")

        def encode(record: TextRecord) -> str:
            text: str = unicodedata.normalize("NFC", record.get_content("text")) or characters[0]
            if unknown := sorted(set(text) - set(characters)):
                raise record.make_error(f"has the character {unknown[0]!r}, which the training text does not have.")
            return text

        return self._iter_encoded(encode, SAMPLE_BATCH_SIZE)

    # -- images and arrays ---------------------------------------------------------------------------------------------

    def _list_images(self) -> list[str]:
        if self._path is None:
            if not all(isinstance(item, str | os.PathLike) for item in self._source):
                raise UnreadableFile("the model takes the paths of images.")
            return list(map(os.fspath, self._source))
        found = images.list_files(self._path) if self._path.is_dir() else [self._path]
        if not any(map(images.is_image, found)):
            raise UnreadableFile("the model takes an image, a folder with images, or a table of their paths.")
        if others := [file.name for file in found if not images.is_image(file)]:
            log.warning("left out, since they are not images: %s", format_names(others, 4))
        return list(map(os.fspath, filter(images.is_image, found)))

    def _iter_image_rows(self) -> Iterator[SampleBatch]:
        from manyhands.tasks.data.user_files import image_paths

        known = self._description
        column: str | None = None
        place: image_paths.ImagePlace | None = None  # the first block settles both
        for table in self._iter_tables(as_list(known.get("image_column")), known):
            column = column or image_paths.find_image_column(table, self._options, known)
            assert column is not None
            cells = table.copy_texts(column)
            place = place or image_paths.find_image_place(cells, self._path, self._options, known)
            labels = {column: cells} | self._copy_columns(table)
            decode = functools.partial(self._decode_row, table, column, list(map(place.locate, cells)))
            for rows in _iter_groups(range(len(cells)), SAMPLE_BATCH_SIZE):
                decoded, errors = _collect(rows, decode)
                copies = {name: texts[rows[0] : rows[-1] + 1] for name, texts in labels.items()}
                yield SampleBatch(len(rows), torch.stack(decoded) if decoded else None, errors, copies)

    def _decode_row(self, table: RawTable, column: str, files: Sequence[str], row: int) -> Tensor:
        from manyhands.tasks.data.user_files.image_paths import describe_absent

        if row in table.errors:
            raise UnreadableFile(table.errors[row])
        if not os.path.isfile(files[row]):
            raise UnreadableFile(f"{describe_absent(table, column, row, files[row])}.")
        try:
            return images.decode_image(files[row], pretrained.ImageFormat.from_description(self._description))
        except images.UnreadableImage as e:
            raise UnreadableFile(f"{table.locate(column, row)}, which cannot be read ({e.reason}).") from None

    def _iter_images(self, sources: Iterable[Any], *, has_names: bool) -> Iterator[SampleBatch]:
        form = pretrained.ImageFormat.from_description(self._description)
        for group in _iter_groups(sources, SAMPLE_BATCH_SIZE):
            decoded, errors = _collect(group, lambda source: images.decode_image(source, form))
            inputs = torch.stack(decoded) if decoded else None
            yield SampleBatch(len(group), inputs, errors, {"file": group} if has_names else {})

    def _iter_arrays(self, path: Path) -> Iterator[SampleBatch]:
        array, form = archives.read_new_array(path, self._description), self._description.get("images")
        if form is not None and "mean" in form:
            return self._iter_images(array, has_names=False)
        if not self._description and array.dtype.kind != "f":
            raise UnreadableFile(
                f"it holds {array.dtype}; the model takes floats that are preprocessed as in training."
            )
        inputs = torch.from_numpy(array.astype(np.float32))
        inputs = inputs if form is None else inputs.permute(0, 3, 1, 2).contiguous() / 255
        check_shape(inputs, self._stored)
        return (SampleBatch(len(part), part) for part in torch.split(inputs, SAMPLE_BATCH_SIZE))


def check_shape(inputs: Tensor, stored: StoredModel) -> None:
    """Raise `UnreadableFile` unless a batch has samples of the shape that a model takes."""
    if (shape := stored.record["inputs"]) is not None and shape not in (inputs.shape[1:], (inputs[0].numel(),)):
        raise UnreadableFile(f"its samples have the shape {tuple(inputs.shape[1:])}, and the model takes {shape}.")
