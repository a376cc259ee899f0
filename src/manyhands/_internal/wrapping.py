"""Breaks long lines between words for a terminal, which would break them anywhere. Files and pipes get whole lines."""

import os
import re
from typing import IO, Any

#: What the user may copy stays in one piece: quoted code, the advice about a file, and a command that ends a line.
_WORD = re.compile(
    r"""\ *(?: `[^`]*` | --data\ (?:"[^"]*"|'.*\)')
    | (?:(?<=:\ )|(?<=\ \ )) (?:\w+=\w+\ )? (?:manyhands|python)\ .*[^.]$ | \S )\S*""",
    re.VERBOSE,
)
_LABEL = re.compile(r" *(?:\S+ )+ +(?=\S)")


def wrap_for(stream: IO[Any] | None, text: str) -> str:
    """Return a text as it should be written to a stream."""
    try:
        width = os.get_terminal_size(stream.fileno()).columns if stream else 0
    except AttributeError, OSError, ValueError:
        return text
    return wrap_lines(text, width) if width >= 40 else text


def wrap_lines(text: str, width: int) -> str:
    """Break each line that is too long. A value goes on below itself, and a table's rows stay whole.

    >>> print(wrap_lines("  step  261 µs, of which most is waiting", 30))
      step  261 µs, of which most
            is waiting
    """
    return "\n".join(_wrap(line, width) if len(line) > width else line for line in text.split("\n"))


def _wrap(line: str, width: int) -> str:
    label = _LABEL.match(line)
    if label and ("  " in line[label.end() :] or label.end() > width // 2):
        return line
    indent = label.end() if label else len(line) - len(line.lstrip()) + 2 * line.startswith("manyhands:")
    lines = [label[0] if label else ""]
    for match in _WORD.finditer(line, len(lines[0])):
        is_full = len(lines[-1]) + len(match[0]) > width and len(lines[-1]) > indent
        lines[-1:] = [lines[-1], " " * indent + match[0].lstrip()] if is_full else [lines[-1] + match[0]]
    return "\n".join(lines)
