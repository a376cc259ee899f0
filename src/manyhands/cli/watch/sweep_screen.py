"""Lay out a sweep's snapshot as lines of text that fit a terminal."""

import dataclasses
import textwrap
from collections.abc import Iterable

from manyhands._internal.reports.table import Table
from manyhands.cli.watch.screen import ScreenLine, clean, fit_lines, format_bar, truncate
from manyhands.scripts.sweep.live import SweepSnapshot
from manyhands.scripts.sweep.settings import format_settings

MAX_FAILURES, MAX_VERDICTS = 3, 50
#: Running trials keep this many lines before the verdict gets any.
MIN_TABLE_HEIGHT = 8
#: A narrow terminal shortens names and values down to this width before it omits a column.
MIN_CELL_WIDTH = 12


def format_sweep(
    sweep: SweepSnapshot, *, width: int, height: int | None = None, is_ascii: bool = False
) -> list[ScreenLine]:
    """Return the view of a sweep. To fit ``height``, it gives up failures first, then running trials and verdicts."""
    total = sweep.total
    title_style = "bold yellow" if sweep.state == "interrupted" else "bold"
    top = _wrap([f"{sweep.folder.shown}: {sweep.state}, a sweep of {sweep.sweep.words[0]}"], width, title_style)
    progress = f"{sweep.ended.total():,} of {total:,}: {sweep.format_progress()}"
    top += map(ScreenLine, format_bar(progress, sweep.ended.total(), total, width))
    top += _wrap(sweep.remarks, width, "yellow")
    verdict = _format_verdict(sweep, width)
    failures = [ScreenLine(clean(f"{format_settings(x.settings)} {x.reason}"), "red") for x in sweep.failures]
    failures = _separate(failures[-MAX_FAILURES:])
    if height is None:
        return fit_lines(
            [*top, *verdict, *_format_running(sweep, width, total + 3), *failures], width, is_ascii=is_ascii
        )
    room = height - len(top) - min(len(sweep.running) + 2, MIN_TABLE_HEIGHT) * bool(sweep.running)
    if len(verdict) > room:
        verdict = [*verdict[: max(room - 1, 0)], ScreenLine("--once shows more", "dim")]
    running = _format_running(sweep, width, height - len(top) - len(verdict))
    return fit_lines([*top, *verdict, *running, *failures][:height], width, is_ascii=is_ascii)


def _format_verdict(sweep: SweepSnapshot, width: int) -> list[ScreenLine]:
    if sweep.standings is None:
        return []
    parts = [f"{name}: {text}" for name, text in sweep.standings.list_verdicts(MAX_VERDICTS, is_brief=True)]
    return _separate([*_wrap(sweep.standings.conclude(), width, "green"), *_wrap(parts, width, indent="  ")])


def _format_running(sweep: SweepSnapshot, width: int, room: int) -> list[ScreenLine]:
    if not sweep.running:
        return []
    count = len(sweep.running) if len(sweep.running) <= room - 2 else max(room - 3, 1)
    header, *body = _narrow(sweep.format_running(count), width)
    more = [ScreenLine(f"{len(sweep.running) - count:,} more; --once shows all", "dim")] * (count < len(sweep.running))
    return _separate([ScreenLine(header, "bold"), *map(ScreenLine, body), *more])


def _narrow(table: Table, width: int) -> list[str]:
    """Return the lines of a table, with shorter texts and then fewer columns if it is too wide."""
    rows = [list(map(clean, row)) for row in (table.head, *table.body)]
    shown = list(range(len(table.head)))
    optional = [list(table.head).index(name) for name in table.optional_columns]
    limit = width
    while True:
        head, *body = ([truncate(row[i], limit) for i in shown] for row in rows)
        left = frozenset(n for n, i in enumerate(shown) if table.is_left_aligned(i))
        lines = dataclasses.replace(table, head=head, body=body, left=left, remarks=()).plain().split("\n")
        if max(map(len, lines)) <= width or (limit <= MIN_CELL_WIDTH and not optional):
            return lines
        if limit > MIN_CELL_WIDTH:
            limit = max(limit - 2, MIN_CELL_WIDTH)
        else:
            dropped = optional.pop(0)
            shown = [i for i in shown if i != dropped]


def _wrap(texts: Iterable[str], width: int, style: str = "", *, indent: str = "") -> list[ScreenLine]:
    wrapper = textwrap.TextWrapper(width, subsequent_indent=indent, break_on_hyphens=False)
    return [ScreenLine(line, style) for text in texts for line in wrapper.wrap(clean(text))]


def _separate(lines: list[ScreenLine]) -> list[ScreenLine]:
    return [ScreenLine(), *lines] if lines else []
