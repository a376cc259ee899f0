"""Read a JSON Lines file as objects with their line numbers."""

import json
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any, NamedTuple

from manyhands.errors import shorten
from manyhands.tasks.data.user_files.decoding import iter_lines
from manyhands.tasks.data.user_files.options import UnreadableFile

#: The key that marks each form of record, and what is learned of it.
RECORD_FORMS = {"messages": "the assistant's messages", "prompt": "the completion", "text": "the whole text"}


class TextRecord(NamedTuple):
    """One line of a file."""

    line: int
    fields: Mapping[str, Any]
    problem: str = ""  # why it cannot be read

    @property
    def form(self) -> str | None:
        """``messages``, ``prompt`` or ``text``; None if it has none of these."""
        keys = [key for key in RECORD_FORMS if self.fields.get(key) is not None]
        if "prompt" in keys and "completion" in self.fields:
            return "prompt"
        return next(iter(keys), None)

    def make_error(self, problem: str) -> UnreadableFile:
        """Return the error that rejects this line."""
        return UnreadableFile(f"line {self.line} {problem}")

    def require_readable(self) -> TextRecord:
        """Raise `UnreadableFile` if the line holds no object."""
        if self.problem:
            raise self.make_error(self.problem)
        return self

    def get_content(self, key: str) -> Any:
        """Return a field that must be a text or a list of messages."""
        value = self.require_readable().fields.get(key)
        is_chat = isinstance(value, list) and bool(value) and all(map(_is_message, value))
        if (isinstance(value, str) and key != "messages") or (is_chat and key != "text"):
            return value
        chat = 'a list such as [{"role": "user", "content": "Hello"}]'
        wanted = {"text": "a string", "messages": chat}.get(key, f"a string, or {chat}")
        written = json.dumps(value, ensure_ascii=False, default=str)
        raise self.make_error(
            f"has {f'no {key}' if value is None else f'{key} = {shorten(written, 40)}'}; it must be {wanted}."
        )


def _is_message(value: Any) -> bool:
    if not isinstance(value, dict) or not isinstance(value.get("role"), str):
        return False
    return isinstance(value.get("content"), str | list) or "tool_calls" in value


def iter_records(path: Path, encoding: str | None, notes: list[str]) -> Iterator[TextRecord]:
    """Yield a record for each line that is not blank. What the user should know is appended to ``notes``."""
    for number, line in enumerate(iter_lines(path, encoding, notes), 1):
        if not (line := line.removeprefix("\ufeff").strip()):
            continue
        try:
            fields = json.loads(line)
            if "\\u" in line:
                json.dumps(fields, ensure_ascii=False).encode()  # no tokenizer takes half of a surrogate pair
        except (ValueError, RecursionError) as e:
            reason = f"{e.msg}, at column {e.colno}" if isinstance(e, json.JSONDecodeError) else shorten(str(e))
            yield TextRecord(number, {}, f"is not valid JSON ({reason}). Write one object per line.")
            continue
        if isinstance(fields, dict):
            yield TextRecord(number, fields)
        else:
            yield TextRecord(number, {}, "is not an object. Write one object per line, with no list around.")
