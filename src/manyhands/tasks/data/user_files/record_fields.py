"""Honor or reject each field that changes the meaning of a record, and give new prompts what all of training had."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from typing import Any

from manyhands.tasks.data.user_files.answer_tokens import format_chat
from manyhands.tasks.data.user_files.differences import Differences
from manyhands.tasks.data.user_files.json_lines import RECORD_FORMS, TextRecord
from manyhands.tasks.data.user_files.options import KEY_OPTIONS, UnreadableFile, as_list

#: The keys that go to the chat template.
_TEMPLATE_KEYS = ("tools", "chat_template_kwargs")
USED_KEYS = (*RECORD_FORMS, "completion", "system", *_TEMPLATE_KEYS)
_UNSUPPORTED_KEYS = ("image", "images", "audio", "audios", "video", "videos", "completion_mask", "assistant_masks")
_SYSTEM_ROLES = ("system", "developer")
_REASONING_KEYS = ("reasoning_content", "thinking")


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
