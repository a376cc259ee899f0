"""Present the answer of `manyhands advise`."""

from __future__ import annotations

from manyhands.reports.document import Document, Element, Section
from manyhands.reports.formatting import in_ms
from manyhands.reports.table import Table
from manyhands.user_loop.advise.result import Advice, Row


def build_document(advice: Advice) -> Document:
    """Show where a step's time goes, the table of workers, the notes, and what to change."""
    first = advice.rows[0]
    step = (
        f"A step of {advice.command[0]} takes {in_ms(first.step_s)} ms in one process (mean of {first.steps:,} steps)"
    )
    parts = [(name, f"{in_ms(s)} ms", f"{s / first.step_s:4.0%}") for name, s in first.parts_s.items()]
    head = "workers", "threads", "step", "speed-up", *first.parts_s, ""
    workers = Table(head, [_cells(row, first) for row in advice.rows])
    blocks: list[Element] = [
        Section(step, [Table((), parts)]),
        "",
        Section(f"With the strategy {advice.strategy}, in ms ± one standard deviation", [workers, "", *advice.notes]),
        "",
        advice.sentence,
    ]
    return Document(blocks, advice.as_dict())


def _cells(row: Row, first: Row) -> tuple[str, ...]:
    step = f"{in_ms(row.step_s)} ± {in_ms(row.error_s)}"
    speedup = "as it is" if row is first else "{:.2f} ± {:.2f}".format(*row.speedup(first))
    source = "measured" if row.measured else "predicted"
    return str(row.workers), str(row.threads), step, speedup, *map(in_ms, row.parts_s.values()), source
