"""Joins the reports that the processes of one command leave in a folder. It loads no torch."""

import contextlib
import dataclasses
import json
import os
import sys
from pathlib import Path

from manyhands._internal.wrapping import wrap_for
from manyhands.engine.acceleration_report import AccelerationReport, join_reports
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


@dataclasses.dataclass(frozen=True)
class ExchangeReport:
    """What one rank has exchanged for its `DistributedDataParallel` modules."""

    count: int
    route: str
    communicate_s: float
    wait_s: float
    #: The strategy, if it averages parameters, and the steps since it last did.
    strategy: str = ""
    own_steps: int = 0
    #: On rank 0 of several hosts, whether they pay.
    payoff: str = ""

    def publish(self, folder: str) -> None:
        """Leave this in a command's folder, which may be gone."""
        with contextlib.suppress(OSError):
            Path(folder, f"{os.getpid()}.exchange").write_text(json.dumps(vars(self)), encoding="utf-8")


def _describe_exchanges(folder: str) -> list[str]:
    parts = []
    for path in Path(folder).glob("*.exchange") if folder else ():
        with contextlib.suppress(OSError, ValueError, TypeError):
            parts.append(ExchangeReport(**json.loads(path.read_text(encoding="utf-8"))))
    if not parts:
        return []
    most = max(parts, key=lambda part: part.count)
    moving_s, waiting_s = sum(x.communicate_s for x in parts) / len(parts), sum(x.wait_s for x in parts) / len(parts)
    subject = f"Under {most.strategy}, parameters" if most.strategy else "Gradients"
    lines = [
        f"{subject} went {'once' if most.count == 1 else f'{most.count:,} times'} through {most.route}. A worker spent "
        f"{moving_s:,.1f} s on that, and {waiting_s:,.1f} s waiting."
    ]
    if most.own_steps:
        steps = f"{most.own_steps:,} steps" if most.own_steps > 1 else "step"
        lines.append(f"The workers' models differ: each has taken its last {steps} without the others.")
    return lines + [part.payoff for part in parts if part.payoff]


def format_reports(own: AccelerationReport, folder: str, *, prints: str = "always") -> tuple[str, str]:
    """Return the summary and the JSON document of this process and its children. ``prints`` is as in `StartRecord`."""
    children = []
    for path in list_reports(folder):
        with contextlib.suppress(OSError, ValueError, TypeError):  # another version of manyhands may have written it
            children.append(AccelerationReport.from_dict(json.loads(path.read_text(encoding="utf-8"))))
    report = join_reports(own, children)
    lines = _describe_exchanges(folder)
    if prints == "always" or report.has_work:
        lines.insert(0, report.summarize())
    elif lines:
        lines[0] = f"manyhands: {lines[0][0].lower()}{lines[0][1:]}"
    summary = "" if prints == "never" else wrap_for(sys.__stderr__, escape_controls("\n  ".join(lines)))
    return summary, json.dumps(dataclasses.asdict(report), indent=2)
