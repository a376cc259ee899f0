"""Prints a plan: what was decided, and a table of what each worker holds and sends."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from manyhands.cli.summary import align
from manyhands.errors import BadInput
from manyhands.reports.formatting import in_bytes as size
from manyhands.task import Task, described
from manyhands.training.outline import Outline, Part

#: How many workers are listed; the rest are alike.
SHOWN = 16
_HEAD = ("worker", "place", "parameters", "their size", "gradients", "optimizer", "strategy sends", "cut sends")


def lines(task: Task, outline: Outline) -> list[str]:
    """The plan, the notes, the table, and a pipeline's schedule."""
    plan = outline.plan
    text = [f"{described(task.model)} by {plan.strategy} on {plan.mesh}, {plan.workers} workers, {plan.transport}"]
    text.append(f"  engine: {plan.engine}")
    text += [f"  {note}" for note in outline.notes]
    text += align([_HEAD, *map(_row, outline.parts[:SHOWN])], indent="  ")
    if len(outline.parts) > SHOWN:
        text.append(f"  … and {len(outline.parts) - SHOWN} more")
    text.append("  bytes sent are the payload of a step; where memory is shared, several workers may use one copy")
    if outline.schedule is not None:
        assert outline.bubble is not None
        text += [f"  {plan.pipeline}: bubble {outline.bubble:.3f} with stages of equal cost"]
        text += [f"  {line}" for line in str(outline.schedule).splitlines()]
    return text


def _row(part: Part) -> Sequence[str]:
    where = " ".join(f"{axis}={at}" for axis, at in part.where.items())
    sizes_B = part.parameters_B, part.gradients_B, part.optimizer_B, part.sent_B, part.cut_B
    return str(part.rank), where or "-", f"{part.parameters:,}", *map(size, sizes_B)


def draw(outline: Outline, file: Path) -> None:
    """Write the picture as SVG; refuses any other format."""
    from manyhands.reports import plan_picture

    if file.suffix != ".svg":
        raise BadInput(f"--draw {file}: a drawing is an SVG file. Give a name that ends in .svg.")
    try:
        file.write_text(plan_picture.draw(outline), encoding="utf-8")
    except OSError as e:
        raise BadInput(f"--draw {file} cannot be written: {e.strerror or e}.") from None
