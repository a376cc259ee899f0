"""Joins the reports that the processes of one command leave in a folder. It loads no torch."""

from __future__ import annotations

import contextlib
import dataclasses
import json
import os
from pathlib import Path

from manyhands.engines.acceleration_report import AccelerationReport, join_reports
from manyhands.errors import escape_controls


def publish_report(path: Path, report: AccelerationReport, *, busy_until_s: float) -> None:
    """Replace a child's report, whose time stamp says until when it expects to train. The folder may be gone."""
    with contextlib.suppress(OSError):
        (partial := path.with_suffix(".part")).write_text(json.dumps(dataclasses.asdict(report)), encoding="utf-8")
        os.utime(partial, (busy_until_s, busy_until_s))
        partial.replace(path)


def list_reports(folder: str | Path) -> list[Path]:
    """Return the files that children have published."""
    return sorted(Path(folder).glob("*.json")) if folder else []


def format_reports(own: AccelerationReport, folder: str) -> tuple[str, str]:
    """Return the summary and the JSON document of this process together with its children."""
    children = []
    for path in list_reports(folder):
        with contextlib.suppress(OSError, ValueError, TypeError):  # another version of manyhands may have written it
            children.append(AccelerationReport.from_dict(json.loads(path.read_text(encoding="utf-8"))))
    report = join_reports(own, children)
    return escape_controls(report.summarize()), json.dumps(dataclasses.asdict(report), indent=2)
