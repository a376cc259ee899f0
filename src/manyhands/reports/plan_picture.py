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

from manyhands.interfaces.block import FLAT, Block, Ranges
from manyhands.parallelism.pipeline.scheduling.schedule import UNIT, Schedule, makespan, simulate
from manyhands.reports.svg import COLOURS, GREY, INK, PAPER, SIZE, SOFT, settings, sheet, svg
from manyhands.training.outline import Outline, Part

if TYPE_CHECKING:
    from matplotlib.axes import Axes

#: How many replicas are drawn; the others look the same.
REPLICAS = 2
WIDE = 200.0
HIGH = 96.0
GAP = 26.0
LABEL = 18.0
CELL = 22.0  # one time slot of a schedule
LABELS = 3
LETTER = 0.62 * SIZE  # upper bound on the mean width of a letter
_PATTERNS = ("", "////", "\\\\\\\\", "xxxx")
#: A color and a pattern.
Look = tuple[str, str]
_SHARED = GREY, ""
_PASSES = {
    "F": ("forward", COLOURS[4]),
    "B": ("backward", COLOURS[5]),
    "I": ("backward, inputs", COLOURS[5]),
    "W": ("backward, weights", COLOURS[2]),
}


def look_of(rank: int) -> Look:
    """Return a worker's color and hatch pattern; the remaining colors are for the passes of a schedule."""
    return (COLOURS[0], COLOURS[1], COLOURS[3])[rank % 3], _PATTERNS[rank // 3 % len(_PATTERNS)]


def _box(axes: Axes, x: float, y: float, width: float, height: float, fill: Look) -> None:
    """Draw a box with its top left corner at ``x`` and ``y``."""
    from matplotlib.patches import Rectangle

    axes.add_patch(Rectangle((x, y), width, height, facecolor=fill[0], hatch=fill[1], edgecolor=PAPER, linewidth=0.8))


def draw(outline: Outline) -> str:
    """Render the plan as an SVG document; equal outlines give equal bytes."""
    replicas = _replicas(outline)
    matrices = [(name, shape) for name, shape in outline.whole.items() if len(shape) > 1]
    longest = max((math.sqrt(math.prod(shape[1:])) for _, shape in matrices), default=1.0)
    tallest = max((math.sqrt(shape[0]) for _, shape in matrices), default=1.0)
    heights = [max(6.0, HIGH * math.sqrt(shape[0]) / tallest) for _, shape in matrices]
    shown = [part for _, parts in replicas for part in parts]
    has_replicated = any(_is_shared(name, parts) for name, _ in matrices for _, parts in replicas)
    labels = [_label(part) for part in shown] + ["held by several workers"] * has_replicated
    top = 3 * LABEL + LABEL * -(-len(labels) // LABELS)
    body = sum(height + LABEL + GAP / 2 for height in heights)
    grid = 0.0 if outline.schedule is None else (outline.schedule.ranks + 2.5) * CELL
    slots = 0 if outline.schedule is None else math.ceil(makespan(outline.schedule))
    legend_width = GAP + LABELS * (2 * GAP + max(len(label) for label in labels) * LETTER)
    width = max(GAP + len(replicas) * (WIDE + 2 * GAP), legend_width, 100.0 + slots * CELL)
    with settings():
        figure, axes = sheet(width, top + body + grid + LABEL)
        assert outline.plan.mesh is not None
        axes.text(GAP, LABEL, f"{outline.plan.mesh}, {outline.plan.strategy}")
        _legend(axes, labels, [*(look_of(part.rank) for part in shown), _SHARED])
        for k, (title, parts) in enumerate(replicas):
            x, y = GAP + k * (WIDE + 2 * GAP), top - LABEL / 2
            axes.text(x, y, title, color=SOFT)
            for (name, shape), height in zip(matrices, heights, strict=True):
                y += LABEL
                axes.text(x, y, _short(f"{name}  {'×'.join(map(str, shape))}"), color=SOFT)
                across = max(6.0, WIDE * math.sqrt(math.prod(shape[1:])) / longest)
                _matrix(axes, name, parts, x, y + 5, across, height)
                y += height + GAP / 2
        if outline.schedule is not None:
            _schedule(axes, outline.schedule, GAP, top + body + CELL)
        return svg(
            figure, "plan", title=str(outline.plan.mesh), description="; ".join(outline.notes) or "nothing is cut"
        )


def _short(text: str) -> str:
    """Replace the middle of a text that is wider than a matrix by an ellipsis."""
    max_chars = int((WIDE + GAP) / LETTER)
    return text if len(text) <= max_chars else f"{text[: max_chars // 2]}…{text[-(max_chars // 2) :]}"


def _replicas(outline: Outline) -> list[tuple[str, list[Part]]]:
    groups = {k: list(parts) for k, parts in groupby(outline.parts, key=lambda p: p.where.get("data", 0))}
    shown = [
        (f"replica {k}" if len(groups) > 1 else "the model", parts) for k, parts in list(groups.items())[:REPLICAS]
    ]
    if len(groups) > REPLICAS:
        shown[-1] = (f"{shown[-1][0]}; {len(groups) - REPLICAS} more like it", shown[-1][1])
    return shown


def _label(part: Part) -> str:
    where = ", ".join(f"{axis} {at}" for axis, at in part.where.items())
    return f"worker {part.rank}" + (f" ({where})" if where else "")


def _legend(axes: Axes, labels: Sequence[str], fills: Sequence[Look]) -> None:
    step = max(len(label) for label in labels) * LETTER + 2 * GAP
    for i, (label, fill) in enumerate(zip(labels, fills, strict=False)):
        x, y = GAP + i % LABELS * step, 2 * LABEL + i // LABELS * LABEL
        _box(axes, x, y - SIZE + 2, SIZE, SIZE, fill)
        axes.text(x + SIZE + 5, y, label, color=SOFT)


def _is_shared(name: str, parts: Sequence[Part]) -> bool:
    return sum(part.holds.get(name, ...) is None for part in parts) > 1


def _matrix(axes: Axes, name: str, parts: Sequence[Part], x: float, y: float, w: float, h: float) -> None:
    holders = [part for part in parts if name in part.holds]
    whole = next((part for part in holders if part.holds[name] is None), None)
    if whole is not None:
        _box(axes, x, y, w, h, _SHARED if _is_shared(name, parts) else look_of(whole.rank))
        return
    blocks = [(part.rank, block) for part in holders if (block := part.holds[name]) is not None]
    has_copies = any(block.copies for _, block in blocks)  # originals and copies side by side, each half as wide
    for rank, block in blocks:
        for at, dim_ranges in ((0.0, block.ranges), (0.5, block.copies)):
            for (top, bottom), (left, right) in _rectangles(block, dim_ranges):
                start, end = (at + left / 2, at + right / 2) if has_copies else (left, right)
                _box(axes, x + start * w, y + top * h, (end - start) * w, (bottom - top) * h, look_of(rank))


def _rectangles(
    block: Block, dim_ranges: tuple[tuple[int, Ranges], ...]
) -> list[tuple[tuple[float, float], tuple[float, float]]]:
    """Return the rows and columns that a block's ranges or copies cover, as fractions of the matrix."""
    if not dim_ranges:
        return []
    ranges = dict(dim_ranges)
    if FLAT in ranges:  # a range of the flat tensor, drawn as whole rows
        numel = math.prod(block.shape) or 1
        return [((lo / numel, hi / numel), (0.0, 1.0)) for lo, hi in ranges[FLAT] if lo < hi]
    rows = [(lo / block.shape[0], hi / block.shape[0]) for lo, hi in ranges.get(0, ((0, block.shape[0]),))]
    columns = [(lo / block.shape[1], hi / block.shape[1]) for lo, hi in ranges.get(1, ((0, block.shape[1]),))]
    return [(row, column) for row in rows for column in columns]


def _schedule(axes: Axes, schedule: Schedule, x: float, y: float) -> None:
    """Draw a row for each rank of the pipeline: passes by color, micro-batches by number."""
    times, _ = simulate(schedule, UNIT)
    used = [kind for kind in _PASSES if any(t.action.kind == kind for row in times for t in row)]
    at = x
    for kind in used:
        _box(axes, at, y - SIZE + 2, SIZE, SIZE, (_PASSES[kind][1], ""))
        axes.text(at + SIZE + 5, y, _PASSES[kind][0], color=SOFT)
        at += 130
    for r, row in enumerate(times):
        top = y + (r + 0.5) * CELL
        axes.text(x, top + CELL * 0.65, f"stage {', '.join(map(str, schedule.stages_of(r)))}", color=SOFT)
        for timed in row:
            left = x + 70 + timed.start * CELL
            _box(axes, left, top, (timed.end - timed.start) * CELL, CELL * 0.9, (_PASSES[timed.action.kind][1], ""))
            axes.text(left + CELL / 2, top + CELL * 0.65, str(timed.action.micro_batch), ha="center", color=INK)
