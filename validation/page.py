"""Write validation results into the rows of docs/results.md that state them."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path

PAGE = Path(__file__).parent.parent / "docs" / "results.md"


def write(results: Mapping[str, tuple[str, bool]]) -> None:
    """Put each claim's value into the row that begins with the claim.

    Whether a value is within the command's own bound is not written. The machine, which stands beside the tables, is
    not changed.
    """
    lines = PAGE.read_text(encoding="utf-8").splitlines()
    for claim, (value, _) in results.items():
        i = find_row(claim, lines)
        first, _, *others = lines[i].split(" | ")
        lines[i] = " | ".join((first, value, *others))
    PAGE.write_text("\n".join(lines) + "\n", encoding="utf-8")


def find_row(claim: str, lines: list[str]) -> int:
    """Find the line of a claim's row; raise `ValueError` unless there is exactly one."""
    matches = [i for i, line in enumerate(lines) if line.startswith(f"| {claim} | ")]
    if len(matches) != 1:
        raise ValueError(f"{PAGE.name} has {len(matches)} rows that begin with {claim!r}; it needs one.")
    return matches[0]
