"""A JSON Lines file of texts or conversations for a language model, in the forms that TRL defines.

    {"text": …}                       every token is learned, and then the one that ends a text
    {"prompt": …, "completion": …}    only the completion is learned; both are texts, or both are lists of messages
    {"messages": […]}                 the model's chat template formats them; only the assistant's are learned

`record_fields` handles the other keys.
"""

from __future__ import annotations

import itertools
import json
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np

from manyhands._internal.number_checks import IGNORED_LABEL
from manyhands.tasks.data.dataset import Splits
from manyhands.tasks.data.sequences import RaggedRows, TokenSequences
from manyhands.tasks.data.user_files import pretrained, record_fields, split
from manyhands.tasks.data.user_files.answer_tokens import ChatLabeler, label_text, tokenize_prompt
from manyhands.tasks.data.user_files.hashes import Hashes, SampleFields, hash_texts
from manyhands.tasks.data.user_files.json_lines import RECORD_FORMS, TextRecord, iter_records
from manyhands.tasks.data.user_files.options import (
    KEY_OPTIONS,
    FileOptions,
    UnreadableFile,
    format_names,
    format_option_hint,
)
from manyhands.tasks.data.user_files.samples import build_splits

#: Tokens in a record, unless the user or the model's context limits them. It is TRL's default, too.
DEFAULT_RECORD_TOKENS = 1024
DEFAULT_TEST_FRACTION = 0.1

_Sample = dict[str, list[int]]


def _encode_causal(tokenizer: Any, labeler: ChatLabeler, record: TextRecord, altered: list[int]) -> list[_Sample]:
    """Return a record's inputs and labels. Add its line to ``altered`` if its last prompt has other tokens alone."""
    content = record.get_content(str(record.form))
    if record.form == "messages":
        parts = labeler.label(record, content, 0)
    elif record.form == "text":
        parts = [label_text(tokenizer, "", content)]
    elif type(completion := record.get_content("completion")) is not type(content):
        raise record.make_error("has a prompt and a completion of which only one is a list of messages.")
    elif isinstance(content, str):
        parts = [label_text(tokenizer, content, completion)]
    else:
        parts = labeler.label(record, content + completion, len(content))
    samples = []
    for labeled in parts:
        tokens, is_learned, prompts = labeled
        are_kept = [labeled.split_after(prompt, tokenizer) for prompt in reversed(prompts)]
        if not all(are_kept[:1]) and record.line not in altered[-1:]:
            altered.append(record.line)
        labels = [token if counts else IGNORED_LABEL for token, counts in zip(tokens, is_learned, strict=True)]
        samples.append({"input_ids": tokens[:-1], "labels": labels[1:]})
    return samples


def _encode_pair(tokenizer: Any, record: TextRecord, start: int) -> _Sample:
    if not all(isinstance(record.fields.get(key), str) for key in ("prompt", "completion")):
        raise record.make_error("needs a prompt and a completion as strings, since the model is an encoder-decoder.")
    labels = tokenizer(text_target=record.fields["completion"], verbose=False)["input_ids"]
    prompt = tokenize_prompt(tokenizer, record, is_chat=False, has_encoder=True)
    return {"input_ids": prompt, "decoder_input_ids": [start, *labels[:-1]], "labels": labels}


def _check_forms(records: Sequence[TextRecord]) -> str:
    """Return the form that all records must have."""
    first = records[0]
    for record in records:
        if record.form is None:
            keys = format_names(record.fields) or "none"
            hint = format_option_hint("prompt_key='…', completion_key='…'")
            raise record.make_error(f"needs text, prompt and completion, or messages. Its keys are {keys}: {hint}.")
        if record.form != first.form:
            raise record.make_error(f"has {record.form}, but line {first.line} has {first.form}. Use one form.")
    if first.form == "text" and "label" in first.fields:
        raise first.make_error(
            "has a label, and records train a language model. Add --target-column label to train a classifier, or "
            "remove the labels."
        )
    return str(first.form)


def _find_common_end(prompts: Sequence[Any]) -> str | None:
    """Return the white space in which all prompts end, which may be empty; None if they differ, or are messages."""
    ends = {prompt[len(prompt.rstrip()) :] if isinstance(prompt, str) else None for prompt in prompts}
    return ends.pop() if len(ends) == 1 else None


def _read_records(path: Path, options: FileOptions, notes: list[str]) -> tuple[list[TextRecord], str]:
    """Return the records to learn from, with the usual keys, and their form."""
    found = iter_records(path, options.encoding, notes)
    keys = {name: getattr(options, name) for name in KEY_OPTIONS}
    records = [record_fields.rename_fields(record, keys).require_readable() for record in found]
    form = _check_forms(records)
    if options.version == 1:
        return records, form
    if bad := dict.fromkeys(record.line for record in records if record_fields.is_undesirable(record)):
        notes.append(f"skipped as bad answers, with label false: line {format_names(bad, 5)}")
        if not (records := [record for record in records if record.line not in bad]):
            raise UnreadableFile("all its records have label false, which marks a bad answer.")
    unused = {key: None for record in records for key in record.fields if key not in record_fields.USED_KEYS}
    if unused := {key: None for key in unused if key != "label" or not bad}:
        notes.append(f"keys that are left out: {format_names(unused)}")
    return list(map(record_fields.add_system_field, records)), form


def _hash_records(records: Sequence[TextRecord]) -> Hashes:
    contents = ([record.fields.get(key) for key in (record.form, "completion")] for record in records)  # type: ignore[arg-type]
    return hash_texts(json.dumps(content, sort_keys=True) for content in contents)


def load_records(path: Path, options: FileOptions, known: Mapping[str, Any]) -> Splits:
    """Load records for a causal language model, or prompts and completions for an encoder-decoder."""
    notes: list[str] = []
    (records, form), model = _read_records(path, options, notes), options.pretrained
    if model is None or (tokenizer := pretrained.load_tokenizer(model)) is None:
        raise UnreadableFile(
            "records need a language model with a tokenizer, such as --model hf:distilbert/distilgpt2."
        )
    objective, config = pretrained.load_language_config(model, 0)
    if objective == "masked tokens":
        raise UnreadableFile(
            f"model {model} is an encoder, which does not continue texts. Give it a .txt or .csv file."
        )
    checker = record_fields.FieldChecker(tokenizer)
    for record in records if options.version >= 2 else ():
        checker.check(record)
    if objective == "continuation":
        whole = [[_encode_pair(tokenizer, record, pretrained.get_decoder_start(config))] for record in records]
    else:
        altered: list[int] = []
        labeler = ChatLabeler(tokenizer, adds_stops=options.version >= 2)
        whole = [_encode_causal(tokenizer, labeler, record, altered) for record in records]
        if altered:
            notes.append(
                "the tokenizer or chat template changes the prompt once its answer follows, so apply may answer worse "
                f"than the test suggests: line {format_names(altered, 5)}"
            )
    length = pretrained.choose_length(model, options.length or known.get("length"), DEFAULT_RECORD_TOKENS)
    whole = [[x for x in parts if max(x["labels"][:length], default=-1) >= 0] for parts in whole]
    samples, kept = list(itertools.chain.from_iterable(whole)), list(itertools.compress(records, whole))
    if not samples:
        raise UnreadableFile(f"no record has anything to learn within length={length:,} tokens.")
    pretrained.load_language_config(model, 1 + max(max(row) for sample in samples for row in sample.values()))
    truncated = sum(max(map(len, sample.values())) > length for sample in samples)
    notes.append(f"target: {RECORD_FORMS[form]}; {truncated:,} records are truncated to length={length:,} tokens")
    if len(samples) > len(kept):
        notes.append("the chat template rewrites earlier turns, so each answer is a sample of its own")
    if skipped := [record.line for record, parts in zip(records, whole, strict=True) if not parts]:
        notes.append(f"skipped, with nothing to learn within that length: line {format_names(skipped, 5)}")
    fields, groups = SampleFields({"record": (hashes := _hash_records(kept))}), np.zeros(len(kept), np.int64)
    sides = split.choose_test_samples(fields, lambda: hashes, groups, options, known, DEFAULT_TEST_FRACTION)
    places = np.flatnonzero(list(map(bool, whole)))[sides.is_test]
    is_test = np.repeat(sides.is_test, [len(parts) for parts in whole if parts])
    paddings = dict.fromkeys(samples[0], tokenizer.pad_token_id or 0) | {"labels": IGNORED_LABEL}
    sets = []
    for mask in (~is_test, is_test):
        part = list(itertools.compress(samples, mask))
        rows = {
            key: RaggedRows.from_lists([x[key][:length] for x in part], padding) for key, padding in paddings.items()
        }
        sets.append(TokenSequences(target=rows.pop("labels"), inputs=rows))
    description = {"objective": objective, "length": length, "is_chat": isinstance(records[0].fields[form], list)}
    description["context"] = record_fields.describe_context(records)
    if form != "text":
        description["prompt_end"] = _find_common_end([record.fields[form] for record in records])
    return build_splits(
        *sets,
        sides=sides,
        known=known,
        unit="records, split at random",
        outputs=config.get_text_config().vocab_size,
        description=description,
        notes=notes,
        test_places=places,
    )
