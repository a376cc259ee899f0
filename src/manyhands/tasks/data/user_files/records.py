"""A JSON Lines file of texts or conversations for a language model, in the forms that TRL defines.

    {"text": …}                       every token is learned, and then the one that ends a text
    {"prompt": …, "completion": …}    only the completion is learned; both are texts, or both are lists of messages
    {"messages": […]}                 the model's chat template formats them; only the assistant's are learned

Each other key that changes the meaning of a record is honored or rejected.
"""

import itertools
import json
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np

from manyhands._internal.number_checks import IGNORED_LABEL
from manyhands.tasks.data.dataset import Splits
from manyhands.tasks.data.sequences import RaggedRows, TokenSequences
from manyhands.tasks.data.user_files import pretrained, split
from manyhands.tasks.data.user_files.answer_tokens import ChatLabeler, format_chat, label_text, tokenize_prompt
from manyhands.tasks.data.user_files.differences import Differences
from manyhands.tasks.data.user_files.hashes import Hashes, SampleFields, hash_texts
from manyhands.tasks.data.user_files.json_lines import RECORD_FORMS, TextRecord, iter_records
from manyhands.tasks.data.user_files.options import (
    KEY_OPTIONS,
    FileOptions,
    UnreadableFile,
    as_list,
    format_names,
    format_option_hint,
)
from manyhands.tasks.data.user_files.split import build_splits

#: Tokens in a record, unless the user or the model's context limits them. It is TRL's default, too.
DEFAULT_RECORD_TOKENS = 1024
DEFAULT_TEST_FRACTION = 0.1

_Sample = dict[str, list[int]]
#: The keys that go to the chat template.
_TEMPLATE_KEYS = ("tools", "chat_template_kwargs")
USED_KEYS = (*RECORD_FORMS, "completion", "system", *_TEMPLATE_KEYS)
_UNSUPPORTED_KEYS = ("image", "images", "audio", "audios", "video", "videos", "completion_mask", "assistant_masks")
_SYSTEM_ROLES = ("system", "developer")
_REASONING_KEYS = ("reasoning_content", "thinking")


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
    records = [rename_fields(record, keys).require_readable() for record in found]
    form = _check_forms(records)
    if options.version == 1:
        return records, form
    if bad := dict.fromkeys(record.line for record in records if is_undesirable(record)):
        notes.append(f"skipped as bad answers, with label false: line {format_names(bad, 5)}")
        if not (records := [record for record in records if record.line not in bad]):
            raise UnreadableFile("all its records have label false, which marks a bad answer.")
    unused = {key: None for record in records for key in record.fields if key not in USED_KEYS}
    if unused := {key: None for key in unused if key != "label" or not bad}:
        notes.append(f"keys that are left out: {format_names(unused)}")
    return list(map(add_system_field, records)), form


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
    checker = FieldChecker(tokenizer)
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
    description["context"] = describe_context(records)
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


def rename_fields(record: TextRecord, options: Mapping[str, Any]) -> TextRecord:
    """Return a record with the usual names for the keys that ``options`` name, and its ``tools`` as a list."""
    fields, renamed = dict(record.fields), dict[str, Any]()
    for option in KEY_OPTIONS:
        keys = as_list(options.get(option))
        values = [fields.pop(key) for key in keys if key in fields]
        if len(keys) > 1 and values:
            values = ["\n\n".join(str(value) for value in values if value not in (None, ""))]
        renamed |= {option.removesuffix("_key"): value for value in values}
    if renamed.keys() & set(RECORD_FORMS):  # a named field wins over another form
        fields = {key: value for key, value in fields.items() if key not in RECORD_FORMS}
    fields |= renamed
    if isinstance(fields.get("tools"), str):
        try:
            fields["tools"] = json.loads(fields["tools"] or "null")
        except ValueError:
            return record._replace(problem="has tools that are neither a list nor one in JSON.")
    return record._replace(fields=fields)


def _get_messages(record: TextRecord) -> list[Any]:
    """Return the messages of a conversation; none for a plain text."""
    parts = [record.get_content(str(record.form))]
    parts += [record.get_content("completion")] if record.form == "prompt" else []
    return [message for part in parts if isinstance(part, list) for message in part]


def add_system_field(record: TextRecord) -> TextRecord:
    """Return a record whose ``system`` text is the first of its messages."""
    system, content = record.fields.get("system"), record.fields.get(str(record.form))
    if not system or not isinstance(system, str) or not isinstance(content, list):
        return record
    if record.get_content(str(record.form))[0]["role"] in _SYSTEM_ROLES:
        return record
    return record._replace(
        fields={**record.fields, str(record.form): [{"role": "system", "content": system}, *content]}
    )


def is_undesirable(record: TextRecord) -> bool:
    """Return whether a record is a bad example, as TRL's unpaired preferences mark it."""
    label = record.fields.get("label")
    if not isinstance(label, bool) and str(label).lower() in ("0", "0.0", "false"):
        raise record.make_error(f"has label = {label!r}. Write false if its answer is a bad one, or remove the label.")
    return label is False


class FieldChecker:
    """Rejects records of which the model would learn something else than they say."""

    def __init__(self, tokenizer: Any) -> None:
        self._tokenizer = tokenizer
        self._kept: set[str] = set()  # what the template has shown to write

    def check(self, record: TextRecord) -> None:
        """Raise `UnreadableFile` for a field that cannot be learned, or that the chat template leaves out."""
        for key in (key for key in _UNSUPPORTED_KEYS if record.fields.get(key)):
            raise record.make_error(f"has {key}, which training cannot use. Remove that key if the text suffices.")
        messages = _get_messages(record)
        for key in (key for key in ("system", *_TEMPLATE_KEYS) if record.fields.get(key) and not messages):
            raise record.make_error(f"has {key}, which needs a list of messages. Put it into the text, or remove it.")
        for message in messages:
            if message.get("weight") not in (None, 0, 1):
                raise record.make_error(f"has a message with weight = {message['weight']!r}; it must be 0 or 1.")
            parts = message.get("content") if isinstance(message.get("content"), list) else []
            if any(not isinstance(part, dict) or part.get("type", "text") != "text" for part in parts):
                raise record.make_error("has a message with other content than text, which training cannot use.")
        if record.fields.get("tools"):
            bare = record._replace(fields={**record.fields, "tools": None})
            self._require_written("tools", record, messages, bare, messages)
        for key in ("tool_calls", *_REASONING_KEYS):
            # Templates leave out the reasoning of earlier turns on purpose.
            if any(message.get(key) for message in (messages if key == "tool_calls" else messages[-1:])):
                others = [{name: x for name, x in message.items() if name != key} for message in messages]
                self._require_written(key, record, messages, record, others)
        for role in sorted({message["role"] for message in messages if message.get("content")}):
            others = [message | {"content": ""} if message["role"] == role else message for message in messages]
            self._require_written(f"a message with the role {role}", record, messages, record, others)

    def _require_written(
        self, what: str, record: TextRecord, messages: list[Any], other: TextRecord, other_messages: list[Any]
    ) -> None:
        if what in self._kept:
            return
        text = format_chat(self._tokenizer, record, messages)
        try:
            is_dropped = text == format_chat(self._tokenizer, other, other_messages)
        except UnreadableFile:
            is_dropped = False
        if is_dropped:
            raise record.make_error(
                f"has {what}, which the model's chat template leaves out. Use a model whose template has that, or "
                "write it into the content of the user's and the assistant's messages."
            )
        self._kept.add(what)


def _get_context(record: TextRecord) -> dict[str, Any]:
    """Return what a conversation has besides its turns: the system messages at its start, tools and options."""
    content = record.fields.get(str(record.form))
    turns = content if isinstance(content, list) else []
    count = next((k for k, message in enumerate(turns) if message["role"] not in _SYSTEM_ROLES), 0)
    context = {"system": turns[:count], **{key: record.fields.get(key) for key in _TEMPLATE_KEYS}}
    return {key: value for key, value in context.items() if value}


def describe_context(records: Sequence[TextRecord]) -> dict[str, Any]:
    """Return the parts of the context that all conversations have, by their common value, or None if those differ."""
    first, *others = map(_get_context, records)
    common = [key for key in first if all(key in other for other in others)]
    return {key: first[key] if all(other[key] == first[key] for other in others) else None for key in common}


def complete_prompt(record: TextRecord, description: Mapping[str, Any], differences: Differences) -> TextRecord:
    """Return a new record as a prompt. A plain question gets the context that all of training had."""
    record = rename_fields(record, description.get("options", {}))
    content = record.get_content(record.form or "prompt")
    if not description.get("is_chat"):
        return record
    context = description.get("context", {})
    if isinstance(content, str):
        common = {key: value for key, value in context.items() if value is not None}
        system = [] if record.fields.get("system") else common.get("system", [])
        fields = {key: record.fields.get(key, common.get(key)) for key in _TEMPLATE_KEYS}
        fields |= {"system": record.fields.get("system"), "messages": [*system, {"role": "user", "content": content}]}
        record = record._replace(fields=fields)
    record = add_system_field(record)
    for key in context:
        problem = f"lack the {'system message' if key == 'system' else key} that every training record had"
        is_lacking = key not in _get_context(record)
        differences.add("prompts", problem, is_lacking, 1, f"the first is line {record.line}" * is_lacking)
    return record
