"""Present a plan: its resolved settings, and a table of what each worker holds and sends."""

from collections.abc import Sequence
from pathlib import Path

from manyhands._internal.own_files import check_replaceable
from manyhands._internal.reports.document import Document, Element, Section
from manyhands._internal.reports.formatting import format_bytes
from manyhands._internal.reports.table import Table
from manyhands.errors import BadInput
from manyhands.training.outline import Outline, WorkerOutline
from manyhands.training.task import Task, format_spec

#: How many workers are listed; the rest are only counted.
MAX_WORKERS_SHOWN = 16
_HEADER = ("worker", "place", "parameters", "their size", "gradients", "optimizer", "strategy sends", "cut sends")


def build_document(task: Task, outline: Outline) -> Document:
    """Build the output of ``manyhands plan``: settings, each worker's memory and traffic, and a pipeline's schedule."""
    plan = outline.plan
    title = f"{format_spec(task.model)} by {plan.strategy} on {plan.mesh}, {plan.workers} workers, {plan.transport}"
    table = Table(_HEADER, [_format_row(part) for part in outline.parts[:MAX_WORKERS_SHOWN]])
    blocks: list[Element] = [f"engine: {plan.engine}", *outline.notes, table]
    if len(outline.parts) > MAX_WORKERS_SHOWN:
        blocks.append(f"… and {len(outline.parts) - MAX_WORKERS_SHOWN} more")
    blocks.append("bytes sent are the payload of a step; where memory is shared, several workers may use one copy")
    if outline.schedule is not None:
        assert outline.bubble is not None
        blocks.append(f"{plan.pipeline}: bubble {outline.bubble:.3f} with stages of equal cost")
        blocks += str(outline.schedule).splitlines()
    return Document([Section(title, blocks)], outline.as_dict())


def _format_row(part: WorkerOutline) -> Sequence[str]:
    where = " ".join(f"{axis}={at}" for axis, at in part.where.items())
    sizes_B = part.parameters_B, part.gradients_B, part.optimizer_B, part.sent_B, part.cut_B
    return str(part.rank), where or "-", f"{part.parameters:,}", *map(format_bytes, sizes_B)


def check_drawing_file(file: Path) -> None:
    """Raise `BadInput` if the file is no SVG file by its name, or holds anything but an earlier drawing."""
    if file.suffix != ".svg":
        raise BadInput(f"--draw {file}: a drawing is an SVG file. Give a name that ends in .svg.")
    check_replaceable(file, "drawing", rb'<svg [^>]* role="img" aria-label="[^"]*" font-family="system-ui, -apple')


def write_drawing(outline: Outline, file: Path) -> None:
    """Draw the plan's weight shards and pipeline schedule to an SVG file."""
    from manyhands.cli import plan_picture

    try:
        file.write_text(plan_picture.render_plan_svg(outline), encoding="utf-8")
    except OSError as e:
        raise BadInput(f"--draw {file} cannot be written: {e.strerror or e}.") from None
