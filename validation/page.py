"""docs/results.md: each command puts its figures into the rows that make its claims."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path

PAGE = Path(__file__).parent.parent / "docs" / "results.md"


def write(figures: Mapping[str, tuple[str, bool]]) -> None:
    """Put each claim's value into the row that begins with the claim.

    Whether a value is within the command's own bound is not written. The machine, which stands beside the tables, is
    not changed.
    """
    lines = PAGE.read_text(encoding="utf-8").splitlines()
    for claim, (figure, _) in figures.items():
        i = row_of(claim, lines)
        first, _, *others = lines[i].split(" | ")
        lines[i] = " | ".join((first, figure, *others))
    PAGE.write_text("\n".join(lines) + "\n", encoding="utf-8")


def row_of(claim: str, lines: list[str]) -> int:
    """Where the row of a claim is; raises `ValueError` if there is none, or more than one."""
    found = [i for i, line in enumerate(lines) if line.startswith(f"| {claim} | ")]
    if len(found) != 1:
        raise ValueError(f"{PAGE.name} has {len(found)} rows that begin with {claim!r}; it needs one.")
    return found[0]
