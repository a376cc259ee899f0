"""The `Table` used by all reports, and its layout as text. rich is imported only to draw a table on a terminal."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING

from manyhands.errors import escape_controls

if TYPE_CHECKING:
    from rich.console import Console
    from rich.text import Text


@dataclass(frozen=True)
class Table:
    """Rows of formatted cells, with the remarks that explain them."""

    head: Sequence[str]  # empty for a table without a header row
    body: Sequence[Sequence[str]]
    left: frozenset[int] | None = None  # the left-aligned columns; None: all of them
    remarks: tuple[str, ...] = ()
    title: str = ""
    optional_columns: tuple[str, ...] = ()  # headers of the columns that a narrow terminal omits, in this order
    row_statuses: tuple[str, ...] = ()  # one for each row, if any; a page dims "failed" and "refused" rows

    def is_left_aligned(self, column: int) -> bool:
        """Return whether the column holds words, not numbers."""
        return self.left is None or column in self.left

    def plain(self) -> str:
        """Format the table as text, aligned by spaces."""
        widths = self._measure_columns()
        pads = [str.ljust if self.is_left_aligned(i) else str.rjust for i in range(len(widths))]
        lines = [self.title, ""] if self.title else []
        for row in self._rows:
            cells = (pad(cell, width) for pad, cell, width in zip(pads, row, widths, strict=True))
            lines.append("  ".join(cells).rstrip())
        if self.remarks:
            lines += ["", *self.remarks]
        return "\n".join(lines)

    def show(self, console: Console) -> None:
        """Print the table: styled and fitted to the width of a terminal, or as plain text to a file or a pipe."""
        import rich.table

        if not console.is_terminal or not self.head:
            console.print(escape_for_rich(self.plain()), soft_wrap=True)
            return
        if self.title:
            console.print(escape_for_rich(self.title, style="bold"))
        shown = self._select_columns(console.width)
        drawn = rich.table.Table(box=None, header_style="bold", pad_edge=False)
        for i in shown:
            header = escape_for_rich(self.head[i])
            drawn.add_column(header, justify="left" if self.is_left_aligned(i) else "right", overflow="fold")
        for row in self.body:
            drawn.add_row(*(escape_for_rich(row[i]) for i in shown))
        console.print(drawn)
        hidden = [title for i, title in enumerate(self.head) if i not in shown]
        remarks = (*self.remarks, *([f"A wider terminal also shows {', '.join(hidden)}."] if hidden else []))
        for remark in ("", *remarks) if remarks else ():
            console.print(escape_for_rich(remark, style="dim"))

    @property
    def _rows(self) -> Sequence[Sequence[str]]:
        return (self.head, *self.body) if self.head else self.body

    def _measure_columns(self) -> list[int]:
        return [max(map(len, column)) for column in zip(*self._rows, strict=True)]

    def _select_columns(self, width: int) -> list[int]:
        """Return the indices of the columns to show, dropping optional ones until the table fits ``width``."""
        widths = self._measure_columns()
        shown = list(range(len(self.head)))
        for title in self.optional_columns:
            if sum(widths[i] + 1 for i in shown) > width and title in self.head:
                shown.remove(self.head.index(title))
        return shown


def escape_for_rich(text: str, style: str = "") -> Text:
    """Wrap ``text`` so that rich reads no markup in it, and escape its control characters."""
    from rich.text import Text

    return Text(escape_controls(text), style=style)
