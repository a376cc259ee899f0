"""The stored results, from which ``docs/results.py`` generates the manual's tables."""

from __future__ import annotations

import json
from collections.abc import Mapping
from pathlib import Path
from typing import Any

FOLDER = Path(__file__).resolve().parents[1] / "results"


def store(
    name: str, machine: Mapping[str, Any], figures: Mapping[str, Mapping[str, Any]], folder: Path | None = None
) -> None:
    """Replace a stored result. ``machine`` is from `describe_machine`, and ``figures`` are by row and quantity."""
    head = {key: machine[key] for key in ("command", "commit", "processor", "cores")}
    head |= {"date": machine["date"][:10], "torch": machine["versions"]["torch"]}
    rows = [f"  {_dump(row)}: {_dump(_round(values))}" for row, values in figures.items()]
    lines = [*(f" {_dump(key)}: {_dump(value)}," for key, value in head.items()), ' "figures": {', ",\n".join(rows)]
    ((folder or FOLDER) / f"{name}.json").write_text("\n".join(["{", *lines, " }", "}", ""]), encoding="utf-8")


def load(name: str) -> dict[str, Any]:
    """Return a stored result."""
    return json.loads((FOLDER / f"{name}.json").read_text(encoding="utf-8"))


def _dump(value: Any) -> str:
    return json.dumps(value, ensure_ascii=False)


def _round(value: Any) -> Any:
    if isinstance(value, Mapping):
        return {key: _round(x) for key, x in value.items()}
    if isinstance(value, list | tuple):
        return list(map(_round, value)) if len(set(value)) > 1 else _round(value[0])
    return float(f"{value:.4g}") if isinstance(value, float) else value
