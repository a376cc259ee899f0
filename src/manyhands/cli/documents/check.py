"""Present the verdict of ``manyhands check``."""

import textwrap
from typing import Any

from manyhands._internal.reports.document import Document
from manyhands.scripts.check.verdict import CheckVerdict, format_error

LINE_WIDTH = 110


def build_document(verdict: CheckVerdict) -> Document:
    """Report whether the parallel and the single-process run are equal, else the first difference and its fix."""
    hosts = f" ({', '.join(verdict.hosts)})" if verdict.hosts else ""
    subject = f"{verdict.command[0]} on {verdict.workers} workers{hosts} and in one process"
    finding = verdict.finding
    if finding is None:
        closeness = f"to {format_error(verdict.error)}" if verdict.error else "bit for bit"
        lines = [f"{subject}: equal {closeness} after {verdict.steps} step{'s' * (verdict.steps != 1)}"]
    else:
        lines = [f"{subject}: NOT equal", "", *_wrap(finding.summary, "  ")]
        lines += _wrap(finding.cause, "  Likely cause: ") + _wrap(finding.fix, "  Fix: ")
    for title, items in (
        ("Left out of the comparison, since these differ by design:", verdict.neutralized),
        ("manyhands logged on the workers:", verdict.warnings),
        ("Not covered:", verdict.uncovered),
        ("Notes:", verdict.notes),
    ):
        if items:
            lines += ["", title, *(line for item in items for line in _wrap(item, "  - "))]
    return Document(lines, verdict.as_dict())


def _wrap(text: str, label: str) -> list[str]:
    """Wrap the first line of ``text`` after ``label``; later lines are a script's output and are only indented."""
    first, *rest = text.splitlines() or [""]
    options: dict[str, Any] = {"break_long_words": False, "break_on_hyphens": False, "subsequent_indent": "    "}
    return textwrap.wrap(first, LINE_WIDTH, initial_indent=label, **options) + [f"    {line}" for line in rest]
