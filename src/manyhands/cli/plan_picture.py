"""Draw a plan: which worker holds which shard of each weight matrix, and a pipeline's schedule.

There is a drawing for each replica. Matrices are in the model's order, outputs downwards and inputs across; the sides
are proportional to the square root of their length. Each worker has a color and a pattern; gray matrices are held in
full by several workers of a replica. Copies (redundant neurons) are in the right half, their originals in the left.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from itertools import groupby
from typing import TYPE_CHECKING

from manyhands._internal.reports.svg import (
    BACKGROUND_COLOR,
    FONT_SIZE_PX,
    GRAY,
    MUTED_TEXT_COLOR,
    SERIES_COLORS,
    TEXT_COLOR,
    create_canvas,
    render_svg,
    use_report_style,
)
from manyhands.parallel.interfaces.block import FLAT, Block, Ranges
from manyhands.parallel.partitions.pipeline.scheduling.schedule import (
    UNIT_COSTS,
    PipelineSchedule,
    compute_makespan,
    simulate_schedule,
)
from manyhands.training.outline import Outline, WorkerOutline

if TYPE_CHECKING:
    from matplotlib.axes import Axes

#: How many replicas are drawn; the others look the same.
MAX_REPLICAS_DRAWN = 2
MAX_MATRIX_WIDTH_PX = 200.0
MAX_MATRIX_HEIGHT_PX = 96.0
GAP_PX = 26.0
LABEL_HEIGHT_PX = 18.0
CELL_WIDTH_PX = 22.0  # one time slot of a schedule
LEGEND_COLUMNS = 3
CHAR_WIDTH_PX = 0.62 * FONT_SIZE_PX  # upper bound on the mean width of a letter
_PATTERNS = ("", "////", "\\\\\\\\", "xxxx")
#: A color and a pattern.
FillStyle = tuple[str, str]
_REPLICATED_FILL = GRAY, ""
_PASS_STYLES = {
    "F": ("forward", SERIES_COLORS[4]),
    "B": ("backward", SERIES_COLORS[5]),
    "I": ("backward, inputs", SERIES_COLORS[5]),
    "W": ("backward, weights", SERIES_COLORS[2]),
}


def get_worker_fill(rank: int) -> FillStyle:
    """Return a worker's color and hatch pattern; other colors are reserved for a pipeline's forward and backward."""
    return (SERIES_COLORS[0], SERIES_COLORS[1], SERIES_COLORS[3])[rank % 3], _PATTERNS[rank // 3 % len(_PATTERNS)]


def _draw_box(axes: Axes, x: float, y: float, width: float, height: float, fill: FillStyle) -> None:
    """Draw a box with its top left corner at ``x`` and ``y``."""
    from matplotlib.patches import Rectangle

    axes.add_patch(
        Rectangle((x, y), width, height, facecolor=fill[0], hatch=fill[1], edgecolor=BACKGROUND_COLOR, linewidth=0.8)
    )


def render_plan_svg(outline: Outline) -> str:
    """Render the plan as an SVG document; equal outlines give equal bytes."""
    replicas = _select_replicas(outline)
    matrices = [(name, shape) for name, shape in outline.whole.items() if len(shape) > 1]
    longest = max((math.sqrt(math.prod(shape[1:])) for _, shape in matrices), default=1.0)
    tallest = max((math.sqrt(shape[0]) for _, shape in matrices), default=1.0)
    heights = [max(6.0, MAX_MATRIX_HEIGHT_PX * math.sqrt(shape[0]) / tallest) for _, shape in matrices]
    shown = [part for _, parts in replicas for part in parts]
    has_replicated = any(_is_replicated(name, parts) for name, _ in matrices for _, parts in replicas)
    labels = [_format_worker_label(part) for part in shown] + ["held by several workers"] * has_replicated
    top = 3 * LABEL_HEIGHT_PX + LABEL_HEIGHT_PX * -(-len(labels) // LEGEND_COLUMNS)
    body = sum(height + LABEL_HEIGHT_PX + GAP_PX / 2 for height in heights)
    grid = 0.0 if outline.schedule is None else (outline.schedule.ranks + 2.5) * CELL_WIDTH_PX
    slots = 0 if outline.schedule is None else math.ceil(compute_makespan(outline.schedule))
    legend_width = GAP_PX + LEGEND_COLUMNS * (2 * GAP_PX + max(len(label) for label in labels) * CHAR_WIDTH_PX)
    width = max(
        GAP_PX + len(replicas) * (MAX_MATRIX_WIDTH_PX + 2 * GAP_PX), legend_width, 100.0 + slots * CELL_WIDTH_PX
    )
    with use_report_style():
        figure, axes = create_canvas(width, top + body + grid + LABEL_HEIGHT_PX)
        assert outline.plan.mesh is not None
        axes.text(GAP_PX, LABEL_HEIGHT_PX, f"{outline.plan.mesh}, {outline.plan.strategy}")
        _draw_legend(axes, labels, [*(get_worker_fill(part.rank) for part in shown), _REPLICATED_FILL])
        for k, (title, parts) in enumerate(replicas):
            x, y = GAP_PX + k * (MAX_MATRIX_WIDTH_PX + 2 * GAP_PX), top - LABEL_HEIGHT_PX / 2
            axes.text(x, y, title, color=MUTED_TEXT_COLOR)
            for (name, shape), height in zip(matrices, heights, strict=True):
                y += LABEL_HEIGHT_PX
                axes.text(x, y, _shorten_label(f"{name}  {'×'.join(map(str, shape))}"), color=MUTED_TEXT_COLOR)
                across = max(6.0, MAX_MATRIX_WIDTH_PX * math.sqrt(math.prod(shape[1:])) / longest)
                _draw_matrix(axes, name, parts, x, y + 5, across, height)
                y += height + GAP_PX / 2
        if outline.schedule is not None:
            _draw_schedule(axes, outline.schedule, GAP_PX, top + body + CELL_WIDTH_PX)
        return render_svg(
            figure, "plan", title=str(outline.plan.mesh), description="; ".join(outline.notes) or "nothing is cut"
        )


def _shorten_label(text: str) -> str:
    """Replace the middle of a text that is wider than a matrix by an ellipsis."""
    max_chars = int((MAX_MATRIX_WIDTH_PX + GAP_PX) / CHAR_WIDTH_PX)
    return text if len(text) <= max_chars else f"{text[: max_chars // 2]}…{text[-(max_chars // 2) :]}"


def _select_replicas(outline: Outline) -> list[tuple[str, list[WorkerOutline]]]:
    groups = {k: list(parts) for k, parts in groupby(outline.parts, key=lambda p: p.where.get("data", 0))}
    shown = [
        (f"replica {k}" if len(groups) > 1 else "the model", parts)
        for k, parts in list(groups.items())[:MAX_REPLICAS_DRAWN]
    ]
    if len(groups) > MAX_REPLICAS_DRAWN:
        shown[-1] = (f"{shown[-1][0]}; {len(groups) - MAX_REPLICAS_DRAWN} more like it", shown[-1][1])
    return shown


def _format_worker_label(part: WorkerOutline) -> str:
    where = ", ".join(f"{axis} {at}" for axis, at in part.where.items())
    return f"worker {part.rank}" + (f" ({where})" if where else "")


def _draw_legend(axes: Axes, labels: Sequence[str], fills: Sequence[FillStyle]) -> None:
    step = max(len(label) for label in labels) * CHAR_WIDTH_PX + 2 * GAP_PX
    for i, (label, fill) in enumerate(zip(labels, fills, strict=False)):
        x, y = GAP_PX + i % LEGEND_COLUMNS * step, 2 * LABEL_HEIGHT_PX + i // LEGEND_COLUMNS * LABEL_HEIGHT_PX
        _draw_box(axes, x, y - FONT_SIZE_PX + 2, FONT_SIZE_PX, FONT_SIZE_PX, fill)
        axes.text(x + FONT_SIZE_PX + 5, y, label, color=MUTED_TEXT_COLOR)


def _is_replicated(name: str, parts: Sequence[WorkerOutline]) -> bool:
    return sum(part.holds.get(name, ...) is None for part in parts) > 1


def _draw_matrix(axes: Axes, name: str, parts: Sequence[WorkerOutline], x: float, y: float, w: float, h: float) -> None:
    holders = [part for part in parts if name in part.holds]
    whole = next((part for part in holders if part.holds[name] is None), None)
    if whole is not None:
        _draw_box(axes, x, y, w, h, _REPLICATED_FILL if _is_replicated(name, parts) else get_worker_fill(whole.rank))
        return
    blocks = [(part.rank, block) for part in holders if (block := part.holds[name]) is not None]
    has_copies = any(block.copies for _, block in blocks)  # originals and copies side by side, each half as wide
    for rank, block in blocks:
        for at, dim_ranges in ((0.0, block.ranges), (0.5, block.copies)):
            for (top, bottom), (left, right) in _compute_rectangles(block, dim_ranges):
                start, end = (at + left / 2, at + right / 2) if has_copies else (left, right)
                _draw_box(
                    axes, x + start * w, y + top * h, (end - start) * w, (bottom - top) * h, get_worker_fill(rank)
                )


def _compute_rectangles(
    block: Block, dim_ranges: tuple[tuple[int, Ranges], ...]
) -> list[tuple[tuple[float, float], tuple[float, float]]]:
    """Return the row and column ranges that a worker's shard covers, as fractions of the weight matrix."""
    if not dim_ranges:
        return []
    ranges = dict(dim_ranges)
    if FLAT in ranges:  # a range of the flat tensor, drawn as whole rows
        numel = math.prod(block.shape) or 1
        return [((lo / numel, hi / numel), (0.0, 1.0)) for lo, hi in ranges[FLAT] if lo < hi]
    rows = [(lo / block.shape[0], hi / block.shape[0]) for lo, hi in ranges.get(0, ((0, block.shape[0]),))]
    columns = [(lo / block.shape[1], hi / block.shape[1]) for lo, hi in ranges.get(1, ((0, block.shape[1]),))]
    return [(row, column) for row in rows for column in columns]


def _draw_schedule(axes: Axes, schedule: PipelineSchedule, x: float, y: float) -> None:
    """Draw a pipeline schedule with one row per rank; color marks forward or backward, numbers the micro-batch."""
    times, _ = simulate_schedule(schedule, UNIT_COSTS)
    used = [kind for kind in _PASS_STYLES if any(t.action.kind == kind for row in times for t in row)]
    at = x
    for kind in used:
        _draw_box(axes, at, y - FONT_SIZE_PX + 2, FONT_SIZE_PX, FONT_SIZE_PX, (_PASS_STYLES[kind][1], ""))
        axes.text(at + FONT_SIZE_PX + 5, y, _PASS_STYLES[kind][0], color=MUTED_TEXT_COLOR)
        at += 130
    for r, row in enumerate(times):
        top = y + (r + 0.5) * CELL_WIDTH_PX
        axes.text(
            x,
            top + CELL_WIDTH_PX * 0.65,
            f"stage {', '.join(map(str, schedule.get_rank_stages(r)))}",
            color=MUTED_TEXT_COLOR,
        )
        for timed in row:
            left = x + 70 + timed.start * CELL_WIDTH_PX
            _draw_box(
                axes,
                left,
                top,
                (timed.end - timed.start) * CELL_WIDTH_PX,
                CELL_WIDTH_PX * 0.9,
                (_PASS_STYLES[timed.action.kind][1], ""),
            )
            axes.text(
                left + CELL_WIDTH_PX / 2,
                top + CELL_WIDTH_PX * 0.65,
                str(timed.action.micro_batch),
                ha="center",
                color=TEXT_COLOR,
            )
