"""Render a document as text or as JSON, for a terminal, a file or a pipe. Control characters are escaped."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import TYPE_CHECKING, assert_never

from manyhands._internal.records import format_json
from manyhands._internal.reports.document import (
    Chart,
    CodeBlock,
    Collapsed,
    Definitions,
    Document,
    Element,
    FailureGroup,
    Remark,
    Section,
    Sentences,
    SideBySide,
    Verdict,
)
from manyhands._internal.reports.table import Table, escape_for_rich
from manyhands.errors import escape_controls

if TYPE_CHECKING:
    from rich.console import Console


def render_text(document: Document) -> str:
    """Render the document for this process's standard output, without a final line break."""
    if not document.styled:
        return escape_controls(format_blocks(document.blocks))
    from rich.console import Console

    console = Console()
    with console.capture() as captured:
        print_styled(document, console)
    return captured.get().removesuffix("\n")


def print_styled(document: Document, console: Console) -> None:
    """Print the document with rich: styled and wrapped on a terminal, else as plain text."""
    for block in document.blocks:
        if isinstance(block, Table):
            block.show(console)
        else:
            console.print(escape_for_rich(format_blocks([block])), soft_wrap=not console.is_terminal)


def format_blocks(blocks: Iterable[Element]) -> str:
    """Format document elements as plain text, without escaping control characters."""
    return "\n".join(text for block in blocks for text in _format_block(block))


def _format_block(block: Element) -> Iterator[str]:
    match block:
        case str():
            yield block
        case Sentences():
            yield from block.items
        case Remark():
            yield f"{block.text} {block.command}" if block.command else block.text
        case CodeBlock():
            yield f"{block.title}: {block.text}" if block.title else block.text
        case Table():
            yield block.plain()
        case Definitions():
            yield Table((), block.pairs, title=block.title).plain()
        case Chart():
            yield from _format_block(Section(block.title, [block.format_table(), *filter(None, [block.note])]))
        case Verdict():
            yield from _format_block(Section(f"{block.claim}: {block.outcome}.", block.why.splitlines(), indent=4))
        case FailureGroup():
            details = filter(None, ["; ".join(block.cells), block.traceback])
            yield from _format_block(Section(f"{block.status}: {block.reason}", list(details)))
        case Section():
            if block.title:
                yield block.title
            if block.blocks:
                for line in format_blocks(block.blocks).split("\n"):
                    yield " " * block.indent + line if line else ""
        case Collapsed():
            yield from _format_block(Section(block.title, block.blocks))
        case SideBySide():
            yield format_blocks(block.blocks)
        case _:
            assert_never(block)


def render_json(document: Document) -> str:
    """Render the document's data as valid JSON that is safe to print on a terminal."""
    return escape_controls(format_json(document.data, indent=2))
