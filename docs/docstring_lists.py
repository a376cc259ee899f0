"""A griffe extension that renders two-column paragraphs of docstrings as lists in the API reference."""

from __future__ import annotations

import re
from typing import Any

import griffe


class ColumnsToLists(griffe.Extension):
    """Rewrites every docstring with `format_as_list`."""

    def on_object(self, *, obj: griffe.Object, **_: Any) -> None:
        """Rewrite the docstring of one object."""
        if obj.docstring is not None:
            obj.docstring.value = "\n\n".join(map(format_as_list, obj.docstring.value.split("\n\n")))


def format_as_list(paragraph: str) -> str:
    """Convert a paragraph of aligned names and descriptions to a Markdown list; return any other unchanged."""
    first, *_ = lines = paragraph.split("\n")
    gap = re.match(r"\S.*?  +(?=\S)", first)
    if gap is None or any(line[gap.end() - 2 : gap.end()].strip() or not line[gap.end() :].strip() for line in lines):
        return paragraph
    items = []
    for line in lines:
        name, text = line[: gap.end()].strip(), line[gap.end() :]
        items.append(f"- **{name}**: {text}" if name else f"  {text}")
    return "\n".join(items)
