"""Tokenize a prompt, and find the tokens of a text or conversation that belong to its answers.

An answer is learned after the very tokens that its prompt has alone, since those are what a model gets when it is used.
"""

import bisect
import functools
from collections.abc import Sequence
from typing import Any, NamedTuple

import jinja2

from manyhands.errors import shorten
from manyhands.tasks.data.user_files.json_lines import TextRecord
from manyhands.tasks.data.user_files.options import UnreadableFile


def format_chat(tokenizer: Any, record: TextRecord, messages: list[Any], *, is_prompt: bool = False) -> str:
    """Return messages as the chat template writes them, with the record's tools and options."""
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
    return _tokenize(tokenizer, format_chat(tokenizer, record, messages, is_prompt=True), is_chat=True)


def _count_common(first: Sequence[Any], second: Sequence[Any]) -> int:
    """Return the length of the common start of two sequences."""
    most = min(len(first), len(second))
    if first[:most] == second[:most]:
        return most
    return bisect.bisect(range(1, most), False, key=lambda count: first[:count] != second[:count])


def find_end_of_turn(tokenizer: Any) -> int | None:
    """Return the special token that follows an answer in the chat template: its end, or the start of the next turn."""
    messages = [{"role": role, "content": "\u2063"} for role in ("user", "assistant", "user")]
    try:
        after = format_chat(tokenizer, TextRecord(0, {}), messages).split("\u2063")[2]
    except UnreadableFile, IndexError:
        return None
    special = _list_special_tokens(tokenizer)
    return next((token for token in _tokenize(tokenizer, after, is_chat=True) if token in special), None)


def _list_special_tokens(tokenizer: Any) -> set[int]:
    added = {token for token, text in tokenizer.added_tokens_decoder.items() if str(text).strip()}
    return (added | set(tokenizer.all_special_ids)) - {tokenizer.unk_token_id}


def _spell(tokenizer: Any, piece: str) -> list[int] | None:
    """Return the longest tokens that make up the end of another. Tokenizing its text might put a space before it."""
    if not piece:
        return []
    for length in range(len(piece), 0, -1):
        if (token := tokenizer.convert_tokens_to_ids(piece[:length])) not in (None, tokenizer.unk_token_id):
            rest = _spell(tokenizer, piece[length:])
            return None if rest is None else [token, *rest]
    return None


class LabeledTokens(NamedTuple):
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


def label_text(tokenizer: Any, prompt: str, completion: str) -> LabeledTokens:
    """Return the tokens of both texts, and which are learned. One that spans the boundary is."""
    tokens = _tokenize(tokenizer, prompt + completion)
    alone = _tokenize(tokenizer, prompt) if prompt else []
    start = _count_common(tokens, alone)
    if tokenizer.eos_token_id not in (None, *tokens[-1:]):
        tokens.append(tokenizer.eos_token_id)
    return LabeledTokens(tokens, [place >= start for place in range(len(tokens))], [alone])


class ChatLabeler:
    """Labels the answers of conversations. If it ``adds_stops``, each ends in a token at which generation stops."""

    def __init__(self, tokenizer: Any, *, adds_stops: bool) -> None:
        self._tokenizer, self._adds_stops = tokenizer, adds_stops

    @functools.cached_property
    def _special(self) -> set[int]:
        return _list_special_tokens(self._tokenizer)

    @functools.cached_property
    def _stop(self) -> int | None:
        found = find_end_of_turn(self._tokenizer)
        return self._tokenizer.eos_token_id if found is None else found

    def label(self, record: TextRecord, messages: list[Any], first: int) -> list[LabeledTokens]:
        """Label the assistant's messages from number ``first`` on, except those with a ``weight`` of 0.

        That is one sample, or one for each answer if the template rewrites earlier turns.
        """
        answers = [number for number in range(max(first, 1), len(messages)) if messages[number]["role"] == "assistant"]
        if not answers:
            raise record.make_error("has no answer with the role assistant, so there is nothing to learn from it.")
        if self._adds_stops:
            answers = [number for number in answers if messages[number].get("weight") != 0]
        if (whole := self._label_answers(record, messages, answers)) is not None:
            return [whole]
        parts = [self._label_answers(record, messages[: number + 1], [number]) for number in answers]
        return [part for part in parts if part is not None]

    def _label_answers(self, record: TextRecord, messages: list[Any], answers: list[int]) -> LabeledTokens | None:
        tokenizer, end_of_text = self._tokenizer, self._tokenizer.eos_token_id
        text = format_chat(tokenizer, record, messages)
        has_offsets = getattr(tokenizer, "is_fast", False)
        found = tokenizer(text, add_special_tokens=False, verbose=False, return_offsets_mapping=has_offsets)
        tokens = list(found["input_ids"])
        # Text on both sides of a special token is tokenized apart, so a start of the chat needs only its end anew.
        marks = [k for k, token in enumerate(tokens) if has_offsets and token in self._special]
        offsets = found["offset_mapping"] if has_offsets else []

        def tokenize_start(count: int, *, is_prompt: bool = False) -> list[int]:
            start = format_chat(tokenizer, record, messages[:count], is_prompt=is_prompt)
            shared = bisect.bisect(marks, _count_common(text, start), key=lambda k: offsets[k][1])
            kept, place = (marks[shared - 1], offsets[marks[shared - 1]][0]) if shared else (0, 0)
            rest = _tokenize(tokenizer, start[place:], is_chat=True)
            is_exact = not kept or rest[:1] == tokens[kept : kept + 1]
            return tokens[:kept] + rest if is_exact else _tokenize(tokenizer, start, is_chat=True)

        is_learned = [False] * len(tokens)
        prompts = [tokenize_start(number, is_prompt=True) for number in answers]
        for number, prompt in zip(answers, prompts, strict=True):
            through = tokenize_start(number + 1)
            start, end = _count_common(tokens, prompt), _count_common(tokens, through)
            if end + 1 < len(through):  # some templates shorten earlier answers, such as by their reasoning
                if end_of_text not in tokens[start:] or _count_common(prompt, through) > start:
                    return None
                end = tokens.index(end_of_text, start) + 1
            if self._adds_stops and self._stop is not None and not self._has_stop(tokens[start:end]):
                if end == len(tokens):
                    tokens.append(self._stop)
                    is_learned.append(False)
                end += tokens[end] == self._stop
            is_learned[start:end] = [True] * (end - start)
        return LabeledTokens(tokens, is_learned, prompts)

    def _has_stop(self, answer: list[int]) -> bool:
        return not {self._stop, self._tokenizer.eos_token_id}.isdisjoint(answer)
