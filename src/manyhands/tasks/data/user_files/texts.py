"""A text file as windows of tokens or characters, for the kind of language model that reads it.

causal            the target is the window one further on, as in `data.text`
masked            15 % of the tokens are hidden, the same ones in every epoch; only those have labels
encoder-decoder   the first half of a window is the input, and the second half the target
"""

import unicodedata
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.nn import functional as F

from manyhands._internal.number_checks import IGNORED_LABEL
from manyhands.tasks.data.dataset import Arrays, Splits
from manyhands.tasks.data.text import make_windows
from manyhands.tasks.data.user_files import pretrained, split
from manyhands.tasks.data.user_files.decoding import read_text
from manyhands.tasks.data.user_files.hashes import SampleFields, hash_texts
from manyhands.tasks.data.user_files.options import FileOptions, UnreadableFile
from manyhands.tasks.data.user_files.split import build_splits

DEFAULT_CHARACTERS = 64
#: BERT's share of hidden tokens (Devlin et al. 2019, arXiv:1810.04805).
MASKED_FRACTION = 0.15
#: A tokenizer needs some hundred bytes for each character of its input, so a text is passed in parts of this size.
_PART_CHARACTERS = 2**20
#: Shorter lines repeat in any text. A longer one counts by its start, since the split may cut it.
_MIN_LINE, _HASHED_LINE = 30, 200


def load_text(path: Path, options: FileOptions, known: Mapping[str, Any]) -> Splits:
    """Load a text for a language model; its end is the test set. Windows are shortened if the text is short."""
    text, notes, _ = read_text(path, options.encoding)
    model = options.pretrained
    tokenizer = None if model is None else pretrained.load_tokenizer(model)
    description: dict[str, Any] = {}
    if tokenizer is None:
        codes = np.frombuffer(unicodedata.normalize("NFC", text).encode("utf-32-le"), dtype="<u4")
        vocabulary = np.flatnonzero(np.bincount(codes))
        if "characters" in known:
            vocabulary = np.array(list(map(ord, known["characters"])))
            for place in np.flatnonzero(~np.isin(codes, vocabulary))[:1]:
                raise UnreadableFile(
                    f"line {1 + np.count_nonzero(codes[:place] == 10)} has the character {chr(codes[place])!r}, which "
                    "the model's training text does not have."
                )
        tokens = torch.from_numpy(np.searchsorted(vocabulary, codes).astype(np.int64))
        description["characters"] = "".join(map(chr, vocabulary))
        size, unit = len(vocabulary), "characters"
        remark = "" if model is None else "; the model has no tokenizer"
        notes.append(f"{len(tokens):,} characters, {size:,} different ones{remark}")
    else:
        tokens, size, unit = _tokenize(text, tokenizer, options.version), len(tokenizer), "tokens"
        notes.append(f"{len(tokens):,} tokens, by the model's tokenizer")
    fraction = split.get_test_fraction(options, known, 0.1)
    boundary = len(tokens) - int(len(tokens) * fraction)
    parts = tokens[:boundary], tokens[boundary:]
    longest = min(map(len, parts if fraction else parts[:1])) - 1
    length = options.length or DEFAULT_CHARACTERS if model is None else pretrained.choose_length(model, options.length)
    if longest < (options.length or 2):
        raise UnreadableFile(
            f"it is too short: its {len(tokens):,} {unit} do not fill a training and a test window of "
            f"{options.length or 2}, with {fraction:.0%} for testing."
        )
    objective = "next token"
    config: Any = None
    if model is not None:
        objective, config = pretrained.load_language_config(model, int(tokens.max()) + 1)
    ends = _get_special_tokens(tokenizer) if objective == "masked tokens" else ([], [])
    length = max(1, min(length - len(ends[0]) - len(ends[1]), longest))
    train, test = (make_windows(part if len(part) else tokens[:1], length) for part in parts)
    if objective == "continuation":
        start = pretrained.get_decoder_start(config)
        train, test = (_halve_windows(part.inputs, start) for part in (train, test))
    elif objective == "masked tokens":
        assert model is not None
        mask = getattr(tokenizer, "mask_token_id", None)
        if mask is None:
            mask, size = size, size + 1
            pretrained.load_language_config(model, size)
        train, test = (_mask_windows(part.inputs, mask, ends) for part in (train, test))
    return build_splits(
        train,
        test,
        sides=_split_lines(text, fraction),
        known=known,
        counted="long lines",
        unit=f"windows of {length} {unit}, the test ones from the end",
        outputs=size,
        description={"objective": objective, "length": length, **description},
        notes=[*notes, f"target: the {objective}"],
    )


def _split_lines(text: str, fraction: float) -> split.SampleSplit:
    """Return the sides of the lines, by which a text is recognized: its windows shift with each edit."""
    boundary = len(text) - int(len(text) * fraction)
    train, test = (
        [line for line in map(str.strip, part.split("\n")) if len(line) >= _MIN_LINE] or [part] * bool(part)
        for part in (text[:boundary], text[boundary:])
    )
    hashes = hash_texts(line[:_HASHED_LINE] for line in train + test)
    return split.SampleSplit(SampleFields({"line": hashes}), np.arange(len(hashes)) >= len(train))


def _tokenize(text: str, tokenizer: Any, version: int) -> Tensor:
    parts, start = [], 0
    while start < len(text):
        end = text.find("\n", start + _PART_CHARACTERS) + 1 or len(text)
        if version >= 5 and end - start > 2 * _PART_CHARACTERS:  # a line may be the whole text
            end = max(text.rfind(" ", start, start + 2 * _PART_CHARACTERS), start + _PART_CHARACTERS)
        ids = tokenizer(text[start:end], add_special_tokens=False, verbose=False)["input_ids"]
        parts.append(torch.tensor(ids, dtype=torch.int64))
        start = end
    return torch.cat(parts)


def _get_special_tokens(tokenizer: Any) -> tuple[list[int], list[int]]:
    """Return the tokens that an encoder expects before and after a text."""
    if tokenizer is None or tokenizer.cls_token_id is None or tokenizer.sep_token_id is None:
        return [], []
    return [tokenizer.cls_token_id], [tokenizer.sep_token_id]


def _halve_windows(windows: Tensor, start: int) -> Arrays:
    first, second = windows.tensor_split([windows.shape[1] // 2], dim=1)
    return Arrays({"input_ids": first, "decoder_input_ids": F.pad(second[:, :-1], (1, 0), value=start)}, second)


def _mask_windows(windows: Tensor, mask: int, ends: tuple[list[int], list[int]]) -> Arrays:
    count, length = windows.shape
    ranks = np.random.RandomState(0).random_sample((count, length)).argsort(axis=1)
    is_hidden = torch.from_numpy(ranks < max(1, round(MASKED_FRACTION * length)))
    before, after = (torch.tensor(ids, dtype=torch.int64).expand(count, -1) for ids in ends)
    inputs = torch.cat([before, windows.masked_fill(is_hidden, mask), after], dim=1)
    labels = windows.masked_fill(~is_hidden, IGNORED_LABEL)
    padding = len(ends[0]), len(ends[1])
    return Arrays(inputs, F.pad(labels, padding, value=IGNORED_LABEL))
