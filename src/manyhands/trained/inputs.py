"""Read new samples for a trained model, and preprocess them as its training data was. None is ever left out."""

from __future__ import annotations

import logging
import os
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import Tensor

from manyhands.data.sequences import RaggedRows
from manyhands.data.user_files import archives, images, pretrained
from manyhands.data.user_files.decoding import read_text
from manyhands.data.user_files.options import UnreadableFile, format_names, format_number
from manyhands.data.user_files.records import TextRecord, read_records
from manyhands.data.user_files.spec import get_file_kind
from manyhands.trained.stored import StoredModel

log = logging.getLogger(__name__)

#: A file or folder, or a list of texts, records or paths of images.
SampleSource = str | os.PathLike[str] | Sequence[Any]


@dataclass(frozen=True)
class NewSamples:
    """Samples that are preprocessed one batch at a time."""

    count: int
    take: Callable[[Tensor], Any]  # from indices to the model's inputs
    files: Sequence[str] | None = None  # of images


def read_samples(source: SampleSource, stored: StoredModel, tokenizer: Any) -> NewSamples:
    """Read the inputs of a classifier or regressor, or tokenize texts."""
    path, description = _find_path(source), stored.description
    kind = None if path is None else get_file_kind(path)
    if "inputs" in description:
        from manyhands.data.user_files.tables import encode_new_rows

        if path is None or kind not in ("table", "text"):
            names = format_names(entry["name"] for entry in description["inputs"])
            raise UnreadableFile(f"the model takes a .csv, .tsv or .parquet table with the columns {names}.")
        features = encode_new_rows(path, description)
        return NewSamples(len(features), features.__getitem__)
    if path is not None and kind == "arrays" and tokenizer is None:
        return _read_arrays(path, stored)
    if "images" in description:
        return _read_images(path or source, pretrained.ImageFormat.from_description(description))
    if tokenizer is None or stored.pretrained_spec is None:
        raise UnreadableFile("the model takes an .npz archive of samples that are preprocessed as in training.")
    length = description.get("length") or pretrained.choose_length(stored.pretrained_spec.format(), None, 2**16)
    texts = [record.get_content("text") for record in read_texts(source, description)]
    tokens = RaggedRows.from_lists(pretrained.tokenize_texts(tokenizer, texts, length), tokenizer.pad_token_id)
    return NewSamples(
        len(texts), lambda rows: dict(zip(("input_ids", "attention_mask"), tokens.pad(rows), strict=True))
    )


def _find_path(source: SampleSource) -> Path | None:
    if not isinstance(source, str | os.PathLike):
        if not len(source):
            raise UnreadableFile("there are no samples.")
        return None
    if not os.path.exists(source):
        raise UnreadableFile("there is no such file or folder.")
    return Path(source)


def read_texts(source: Any, description: Mapping[str, Any]) -> list[TextRecord]:
    """Read the lines of a text, the text column of a table, records, or a list of texts or records."""
    path = _find_path(source)
    kind = None if path is None else get_file_kind(path)
    if path is None:
        texts = source
    elif kind == "records":
        return read_records(path)[0]
    elif kind == "text":
        texts = read_text(path, None)[0].rstrip("\n").split("\n")
    elif kind == "table":
        from manyhands.data.user_files.tables import read_new_columns

        name = description.get("text_column", "prompt" if description.get("kind") == "records" else "text")
        cells = read_new_columns(path, [name], {"options": {}, **description}).columns[name]
        texts = list(map(format_number, cells)) if isinstance(cells, np.ndarray) else cells.array.to_pylist()
    else:
        raise UnreadableFile("the model takes texts: a .txt file with one in each line, a table, or a .jsonl file.")
    return [
        TextRecord(line, text if isinstance(text, Mapping) else {"text": text}) for line, text in enumerate(texts, 1)
    ]


def _read_images(source: Any, form: pretrained.ImageFormat) -> NewSamples:
    if isinstance(source, Path):
        found = images.list_files(source) if source.is_dir() else [source]
        source = list(filter(images.is_image, found))
        if not source:
            raise UnreadableFile("the model takes an image, or a folder with images.")
        if others := [file.name for file in found if not images.is_image(file)]:
            log.warning("left out, since they are not images: %s", format_names(others, 4))
    files = list(map(os.fspath, source))
    return NewSamples(len(files), _make_decoder(files, form), files)


def _make_decoder(sources: Any, form: pretrained.ImageFormat) -> Callable[[Tensor], Tensor]:
    return lambda rows: torch.stack([images.decode_image(sources[row], form) for row in rows.tolist()])


def _read_arrays(path: Path, stored: StoredModel) -> NewSamples:
    array, form = archives.read_new_array(path, stored.description), stored.description.get("images")
    if form is not None and "mean" in form:
        return NewSamples(len(array), _make_decoder(array, pretrained.ImageFormat.from_description(stored.description)))
    if not stored.description and array.dtype.kind != "f":
        raise UnreadableFile(f"it holds {array.dtype}; the model takes floats that are preprocessed as in training.")
    inputs = torch.from_numpy(array.astype(np.float32))
    inputs = inputs if form is None else inputs.permute(0, 3, 1, 2).contiguous() / 255
    if (shape := stored.record["inputs"]) is not None and shape not in (inputs.shape[1:], (inputs[0].numel(),)):
        raise UnreadableFile(f"its samples have the shape {tuple(inputs.shape[1:])}, and the model takes {shape}.")
    return NewSamples(len(inputs), inputs.__getitem__)
