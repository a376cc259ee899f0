"""Store a validation's results, from which the tables of docs/results.md are generated."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Mapping

from benchmarks.harness import results
from benchmarks.harness.reporting import ROOT, describe_machine


def write(name: str, claims: Mapping[str, tuple[str, bool]]) -> None:
    """Store each claim's value, but not whether it is within the command's own bound, and rewrite the page."""
    figures = {claim: {"result": value} for claim, (value, _) in claims.items()}
    results.store(f"validation_{name}", describe_machine(), figures)
    subprocess.run([sys.executable, "docs/results.py"], cwd=ROOT, check=True)
