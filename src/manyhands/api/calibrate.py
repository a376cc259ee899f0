"""Measure this machine once, for the API functions that make predictions."""

from __future__ import annotations

import os
from collections.abc import Sequence
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from manyhands.prediction.calibration import Calibration


def calibrate(
    *,
    out: str | os.PathLike[str] | None = None,
    quick: bool = False,
    transports: Sequence[str] | None = None,
    progress: bool = True,
) -> Calibration:
    """Measure this machine, and write a cluster file with tables. Takes two minutes; ``quick`` measures less in 20 s.

        api.calibrate().path

    This measures the time of each operation of ``transports`` (default: all that work here), the host's memory and
    arithmetic, and torch's operators. The file goes to the user's cache, where `predict` finds it, or to ``out``, and
    is written only after everything is measured. Leave the machine idle meanwhile: noisy measurements are repeated, and
    noise that remains widens the spreads.

    Raises `BadInput` before anything is measured.
    """
    from rich.console import Console

    from manyhands.prediction import calibration

    console = Console(stderr=True) if progress else None
    return calibration.calibrate(out=out, quick=quick, wanted=transports, console=console)
