"""Fail if a package has more lines of Python than its budget in ``pyproject.toml``. `make lint` runs this."""

import collections
import sys
import tomllib
from pathlib import Path

ROOT = Path(__file__).parents[1]
#: The name under which the modules outside all packages count.
TOP = "manyhands"


def count_lines(folder):
    """Return the lines of each package in a folder."""
    counts = collections.Counter()
    for path in folder.rglob("*.py"):
        first, *others = path.relative_to(folder).parts
        counts[first if others else TOP] += len(path.read_bytes().splitlines())
    return counts


def list_excesses(counts, budgets):
    """Return a sentence for each package that exceeds its budget. One without a budget may have no line."""
    return [
        f"{name} has {count:,} lines, and a budget of {budgets.get(name, 0):,}."
        for name, count in sorted(counts.items())
        if count > budgets.get(name, 0)
    ]


if __name__ == "__main__":
    config = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))
    if excesses := list_excesses(count_lines(ROOT / "src" / TOP), config["tool"]["line-budgets"]):
        advice = "Remove what your change replaces, or raise the budget in a commit of its own that gives the reason."
        sys.exit("\n".join([*excesses, advice]))
