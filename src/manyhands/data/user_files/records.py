"""A JSON Lines file of texts or conversations for a language model, in the forms that TRL defines.

    {"text": …}                       every token is learned, and then the one that ends a text
    {"prompt": …, "completion": …}    only the completion is learned; both are texts, or both are lists of messages
    {"messages": […]}                 the model's chat template formats them; only the assistant's are learned

Other keys are ignored, except ``tools`` and ``chat_template_kwargs``, which go to the template.

An answer is learned after the very tokens that its prompt has alone, since those are what a model gets when it is used.
"""

from __future__ import annotations

import itertools
import json
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import jinja2
import numpy as np

from manyhands._internal.number_checks import IGNORED_LABEL
from manyhands.data.dataset import Splits
from manyhands.data.sequences import RaggedRows, TokenSequences
from manyhands.data.user_files import pretrained
from manyhands.data.user_files.decoding import read_text
from manyhands.data.user_files.options import FileOptions, UnreadableFile, choose_test_samples, format_names
from manyhands.data.user_files.samples import build_splits
from manyhands.errors import shorten

#: Tokens in a record, unless the user or the model's context limits them. It is TRL's default, too.
DEFAULT_RECORD_TOKENS = 1024
DEFAULT_TEST_FRACTION = 0.1
#: The key that marks each form of record, and what is learned of it.
_FORMS = {"messages": "the assistant's messages", "prompt": "the completion", "text": "the whole text"}


class TextRecord(NamedTuple):
    """One line of a file."""

    line: int
    fields: Mapping[str, Any]

    @property
    def form(self) -> str | None:
        """``messages``, ``prompt`` or ``text``; None if it has none of these."""
        keys = [key for key in _FORMS if self.fields.get(key) is not None]
        if "prompt" in keys and "completion" in self.fields:
            return "prompt"
        return next(iter(keys), None)

    def make_error(self, problem: str) -> UnreadableFile:
        """Return the error that rejects this line."""
        return UnreadableFile(f"line {self.line} {problem}")

    def get_content(self, key: str) -> Any:
        """Return a field that must be a text or a list of messages."""
        value = self.fields.get(key)
        is_chat = isinstance(value, list) and bool(value) and all(map(_is_message, value))
        if (isinstance(value, str) and key != "messages") or (is_chat and key != "text"):
            return value
        chat = 'a list such as [{"role": "user", "content": "Hello"}]'
        wanted = {"text": "a string", "messages": chat}.get(key, f"a string, or {chat}")
        found = f"no {key}" if value is None else f"{key} = {shorten(json.dumps(value, ensure_ascii=False), 40)}"
        raise self.make_error(f"has {found}; it must be {wanted}.")


def _is_message(value: Any) -> bool:
    if not isinstance(value, dict) or not isinstance(value.get("role"), str):
        return False
    return isinstance(value.get("content"), str | list) or "tool_calls" in value


def read_records(path: Path, encoding: str | None = None) -> tuple[list[TextRecord], list[str]]:
    """Return the objects in the lines that are not blank, and notes."""
    text, notes, _ = read_text(path, encoding)
    records = []
    for number, line in enumerate(text.split("\n"), 1):  # not splitlines: JSON allows U+2028 in a string
        if not (line := line.removeprefix("\ufeff").strip()):
            continue
        try:
            fields = json.loads(line)
            if "\\u" in line:
                json.dumps(fields, ensure_ascii=False).encode()  # no tokenizer takes half of a surrogate pair
        except (ValueError, RecursionError) as e:
            reason = f"{e.msg}, at column {e.colno}" if isinstance(e, json.JSONDecodeError) else shorten(str(e))
            raise UnreadableFile(f"line {number} is not valid JSON ({reason}). Write one object per line.") from None
        if not isinstance(fields, dict):
            raise UnreadableFile(f"line {number} is not an object. Write one object per line, with no list around.")
        records.append(TextRecord(number, fields))
    return records, notes


def _format_chat(tokenizer: Any, record: TextRecord, messages: list[Any], *, is_prompt: bool) -> str:
    if not tokenizer.chat_template:
        raise record.make_error(
            "has messages, and the model has no chat template. Use a model that is tuned for chat, or records with a "
            "prompt and a completion as strings."
        )
    try:
        options = {"tools": record.fields.get("tools"), **(record.fields.get("chat_template_kwargs") or {})}
        return str(tokenizer.apply_chat_template(messages, tokenize=False, add_generation_prompt=is_prompt, **options))
    except (jinja2.TemplateError, TypeError, ValueError, LookupError) as e:
        raise record.make_error(f"is rejected by the model's chat template: {shorten(str(e))}") from None


def _tokenize(tokenizer: Any, text: str, *, is_chat: bool = False) -> list[int]:
    """Return the tokens of a text for a causal model: with the one that begins a text, and not the one that ends it."""
    tokens: list[int] = tokenizer(text, add_special_tokens=not is_chat, verbose=False)["input_ids"]
    has_added_end = not is_chat and tokens[-1:] == [tokenizer.eos_token_id] and not text.endswith(tokenizer.eos_token)
    return tokens[:-1] if has_added_end else tokens


def tokenize_prompt(
    tokenizer: Any, record: TextRecord, *, is_chat: bool, has_encoder: bool, end: str | None = None
) -> list[int]:
    """Return the tokens that a model is to continue: those of a record without its completion or last answer.

    For a model that ``is_chat``, a plain text is the user's message. Otherwise ``end`` replaces its last white space.
    """
    content = record.get_content(record.form or "prompt")
    if isinstance(content, str) and not is_chat:
        content = content if end is None else content.rstrip() + end
        tokens = tokenizer(content, verbose=False)["input_ids"] if has_encoder else _tokenize(tokenizer, content)
        return tokens or [tokenizer.eos_token_id if tokenizer.bos_token_id is None else tokenizer.bos_token_id]
    messages = [{"role": "user", "content": content}] if isinstance(content, str) else content
    messages = messages[:-1] if messages[-1]["role"] == "assistant" else messages
    return _tokenize(tokenizer, _format_chat(tokenizer, record, messages, is_prompt=True), is_chat=True)


def _count_common(first: Sequence[Any], second: Sequence[Any]) -> int:
    """Return the length of the common start of two sequences."""
    return sum(1 for _ in itertools.takewhile(lambda pair: pair[0] == pair[1], zip(first, second, strict=False)))


def _spell(tokenizer: Any, piece: str) -> list[int] | None:
    """Return the longest tokens that make up the end of another. Tokenizing its text might put a space before it."""
    if not piece:
        return []
    for length in range(len(piece), 0, -1):
        if (token := tokenizer.convert_tokens_to_ids(piece[:length])) not in (None, tokenizer.unk_token_id):
            rest = _spell(tokenizer, piece[length:])
            return None if rest is None else [token, *rest]
    return None


class _LabeledTokens(NamedTuple):
    """The tokens of a record, and those that the prompt of each of its answers has alone."""

    tokens: list[int]
    is_learned: list[bool]
    prompts: list[list[int]]

    def split_after(self, prompt: list[int], tokenizer: Any) -> bool:
        """Split a token that spans the end of a prompt, as " yes" after "A: "; return whether the prompt is kept."""
        end = start = _count_common(self.tokens, prompt)
        wanted, found = "".join(tokenizer.convert_ids_to_tokens(prompt[start:])), ""
        while len(found) < len(wanted) and end < len(self.tokens):
            found += tokenizer.convert_ids_to_tokens(self.tokens[end])
            end += 1
        if not found.startswith(wanted) or (rest := _spell(tokenizer, found.removeprefix(wanted))) is None:
            return False
        self.tokens[start:end] = prompt[start:] + rest
        self.is_learned[start:end] = [False] * (len(prompt) - start) + [True] * len(rest)
        return True


def _label_text(tokenizer: Any, prompt: str, completion: str) -> _LabeledTokens:
    """Return the tokens of both texts, and which are learned. One that spans the boundary is."""
    tokens = _tokenize(tokenizer, prompt + completion)
    alone = _tokenize(tokenizer, prompt) if prompt else []
    start = _count_common(tokens, alone)
    if tokenizer.eos_token_id not in (None, *tokens[-1:]):
        tokens.append(tokenizer.eos_token_id)
    return _LabeledTokens(tokens, [place >= start for place in range(len(tokens))], [alone])


def _label_chat(tokenizer: Any, record: TextRecord, messages: list[Any], first: int) -> _LabeledTokens:
    """Return the tokens of a conversation, and which belong to the assistant's messages from number ``first`` on."""

    def tokenize(count: int, *, is_prompt: bool = False) -> list[int]:
        return _tokenize(
            tokenizer, _format_chat(tokenizer, record, messages[:count], is_prompt=is_prompt), is_chat=True
        )

    answers = [number for number in range(max(first, 1), len(messages)) if messages[number]["role"] == "assistant"]
    if not answers:
        raise record.make_error("has no answer with the role assistant, so there is nothing to learn from it.")
    tokens = tokenize(len(messages))
    is_learned = [False] * len(tokens)
    prompts = [tokenize(number, is_prompt=True) for number in answers]
    for number, prompt in zip(answers, prompts, strict=True):
        through = tokenize(number + 1)
        start, end = _count_common(tokens, prompt), _count_common(tokens, through)
        if end + 1 < len(through):  # some templates shorten earlier answers, such as by their reasoning
            if tokenizer.eos_token_id not in tokens[start:] or _count_common(prompt, through) > start:
                raise record.make_error(
                    "has several answers, and the model's chat template rewrites earlier turns. Write a record with a "
                    "prompt and a completion for each answer."
                )
            end = tokens.index(tokenizer.eos_token_id, start) + 1
        is_learned[start:end] = [True] * (end - start)
    return _LabeledTokens(tokens, is_learned, prompts)


def _encode_causal(tokenizer: Any, record: TextRecord, altered: list[int]) -> dict[str, list[int]]:
    """Return a record's inputs and labels. Add its line to ``altered`` if its last prompt has other tokens alone."""
    content = record.get_content(str(record.form))
    if record.form == "messages":
        labeled = _label_chat(tokenizer, record, content, 0)
    elif record.form == "text":
        labeled = _label_text(tokenizer, "", content)
    elif type(completion := record.get_content("completion")) is not type(content):
        raise record.make_error("has a prompt and a completion of which only one is a list of messages.")
    elif isinstance(content, str):
        labeled = _label_text(tokenizer, content, completion)
    else:
        labeled = _label_chat(tokenizer, record, content + completion, len(content))
    tokens, is_learned, prompts = labeled
    are_kept = [labeled.split_after(prompt, tokenizer) for prompt in reversed(prompts)]
    if not are_kept[0]:
        altered.append(record.line)
    labels = [token if counts else IGNORED_LABEL for token, counts in zip(tokens, is_learned, strict=True)]
    return {"input_ids": tokens[:-1], "labels": labels[1:]}


def _encode_pair(tokenizer: Any, record: TextRecord, start: int) -> dict[str, list[int]]:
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
            raise record.make_error(f"needs text, prompt and completion, or messages. Its keys are {keys}.")
        if record.form != first.form:
            raise record.make_error(f"has {record.form}, but line {first.line} has {first.form}. Use one form.")
    if first.form == "text" and "label" in first.fields:
        raise first.make_error(
            "has a label, and records train a language model. Save them as a .csv table to train a classifier, or "
            "remove the labels."
        )
    return str(first.form)


def _find_common_end(prompts: Sequence[Any]) -> str | None:
    """Return the white space in which all prompts end, which may be empty; None if they differ, or are messages."""
    ends = {prompt[len(prompt.rstrip()) :] if isinstance(prompt, str) else None for prompt in prompts}
    return ends.pop() if len(ends) == 1 else None


def load_records(path: Path, options: FileOptions) -> Splits:
    """Load records for a causal language model, or prompts and completions for an encoder-decoder."""
    records, notes = read_records(path, options.encoding)
    form, model = _check_forms(records), options.pretrained
    if model is None or (tokenizer := pretrained.load_tokenizer(model)) is None:
        raise UnreadableFile(
            "records need a language model with a tokenizer, such as --model hf:distilbert/distilgpt2."
        )
    objective, config = pretrained.load_language_config(model, 0)
    if objective == "masked tokens":
        raise UnreadableFile(
            f"model {model} is an encoder, which does not continue texts. Give it a .txt or .csv file."
        )
    if objective == "continuation":
        whole = [_encode_pair(tokenizer, record, pretrained.get_decoder_start(config)) for record in records]
    else:
        altered: list[int] = []
        whole = [_encode_causal(tokenizer, record, altered) for record in records]
        if altered:
            notes.append(
                "the tokenizer or chat template changes the prompt once its answer follows, so apply may answer worse "
                f"than the test suggests: line {format_names(altered, 5)}"
            )
    length = pretrained.choose_length(model, options.length, DEFAULT_RECORD_TOKENS)
    has_labels = [max(sample["labels"][:length], default=-1) >= 0 for sample in whole]
    samples = list(itertools.compress(whole, has_labels))
    if not samples:
        raise UnreadableFile(f"no record has anything to learn within length={length:,} tokens.")
    pretrained.load_language_config(model, 1 + max(max(row) for sample in samples for row in sample.values()))
    truncated = sum(max(map(len, sample.values())) > length for sample in samples)
    notes.append(f"target: {_FORMS[form]}; {truncated:,} records are truncated to length={length:,} tokens")
    if skipped := [record.line for record, is_kept in zip(records, has_labels, strict=True) if not is_kept]:
        notes.append(f"skipped, with nothing to learn within that length: line {format_names(skipped, 5)}")
    fraction = DEFAULT_TEST_FRACTION if options.test_fraction is None else options.test_fraction
    is_test = choose_test_samples(np.zeros(len(samples)), fraction)
    paddings = dict.fromkeys(samples[0], tokenizer.pad_token_id or 0) | {"labels": IGNORED_LABEL}
    sets = []
    for mask in (~is_test, is_test):
        part = list(itertools.compress(samples, mask))
        rows = {
            key: RaggedRows.from_lists([x[key][:length] for x in part], padding) for key, padding in paddings.items()
        }
        sets.append(TokenSequences(target=rows.pop("labels"), inputs=rows))
    description = {"objective": objective, "length": length, "is_chat": isinstance(records[0].fields[form], list)}
    if form != "text":
        description["prompt_end"] = _find_common_end([record.fields[form] for record in records])
    return build_splits(
        *sets,
        unit="records, split at random",
        outputs=config.get_text_config().vocab_size,
        description=description,
        notes=notes,
    )
