"""The scripts of ``trainings.py``. Each has ``train(run)``, which returns its final loss and metrics.

They are written as their communities write them. Never adapt one to the engine: what is slow here is slow for users.
"""

from __future__ import annotations

import contextlib
import math
from collections.abc import Callable, Iterator
from dataclasses import dataclass

from benchmarks.harness.stopwatch import read_clock


@dataclass
class Run:
    """All that a script knows of the benchmark."""

    #: Called once with the models and optimizers, where a user would call ``mh.accelerate``. It starts the clock.
    start: Callable[..., None]
    #: The optimizers' argument of that name.
    fused: bool | None
    scale: float
    has_fixed_shapes: bool
    evaluation_s: float = 0.0

    def scale_length(self, epochs: int, *sizes: int) -> tuple[int, ...]:
        """Scale the number of epochs, rounding up, and shrink the data sets' ``sizes`` to make up for the rounding."""
        scaled = math.ceil(epochs * self.scale)
        return scaled, *(math.ceil(size * epochs * self.scale / scaled) for size in sizes)

    @contextlib.contextmanager
    def time_evaluation(self) -> Iterator[None]:
        """Count the time inside the context as evaluation."""
        began = read_clock()
        yield
        self.evaluation_s += read_clock() - began
