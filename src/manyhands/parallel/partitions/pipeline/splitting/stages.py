"""The stages of a model and their balancing, whether `sequential` or `replay` splits it."""

import itertools
import math
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass

from torch import nn

from manyhands.errors import BadInput


@dataclass(frozen=True)
class PipelineStages:
    """A model split into stages; prints the first module and the parameter count of each."""

    stages: tuple[nn.Module, ...]
    #: The names of the modules with which stages begin.
    first_modules: tuple[str, ...]

    def __str__(self) -> str:
        lines = [
            f"stage {k} from {name}: {sum(p.numel() for p in stage.parameters()):,} parameters"
            for k, (name, stage) in enumerate(zip(self.first_modules, self.stages, strict=True))
        ]
        return "\n".join(lines)


def check_split_order(names: Sequence[str], name: str, start: int, previous_start: int) -> None:
    """Raise `BadInput` unless the stage from ``name``, one of ``names``, begins at a later part than the one before."""
    if start <= previous_start:
        raise BadInput(
            f'cut="{", ".join(names)}": {name} '
            f"{'is the first module' if start == 0 else 'does not come after the module named before it'}. Name "
            "modules in the order of the forward pass, without the first."
        )


# -- balance -----------------------------------------------------------------------------------------------------------
# Balances pipeline stages: splits a sequence into contiguous segments with minimal maximum cost.
#
# Dynamic programming over the last segment finds
#
#     min over starts of max_k cost(segment k)


def balance_stages(
    costs: Sequence[float],
    parameters: Sequence[int],
    stages: int,
    forbidden: Collection[int] = (),
    trains: Sequence[bool] | None = None,
) -> list[int]:
    """Split a sequence of items into contiguous stages that minimize the largest total cost; return their starts.

    Ties go to the smallest maximum of ``parameters``. No stage begins at a ``forbidden`` index, and each contains
    an item that ``trains`` marks (None: all are marked).
    """
    seconds, sizes = _prefix_sums(costs), _prefix_sums(parameters)
    trainable = _prefix_sums([True] * len(costs) if trains is None else trains)

    def is_allowed(lo: int, hi: int) -> bool:
        return trainable[hi] > trainable[lo] and (lo == 0 or lo not in forbidden)

    def cost(lo: int, hi: int) -> float:
        return seconds[hi] - seconds[lo] if is_allowed(lo, hi) else math.inf

    max_cost = minimize_max_run_cost(len(costs), stages, cost)[0] * (1 + 1e-9)

    def size(lo: int, hi: int) -> float:
        return sizes[hi] - sizes[lo] if cost(lo, hi) <= max_cost else math.inf

    return minimize_max_run_cost(len(costs), stages, size)[1]


def _prefix_sums(values: Sequence[float]) -> list[float]:
    """Return the sums of the first 0, 1, 2 … values."""
    return list(itertools.accumulate(values, initial=0))


def minimize_max_run_cost(n: int, count: int, cost: Callable[[int, int], float]) -> tuple[float, list[int]]:
    """Split items into contiguous segments of minimal maximum cost; return that cost and the segments' starts.

    ``cost(lo, hi)`` is infinite for a forbidden segment; some division must be allowed. Takes count · n² steps.
    """
    best: dict[int, tuple[float, list[int]]] = {0: (0.0, [])}  # by the number of items already in segments
    for _ in range(count):
        longer: dict[int, tuple[float, list[int]]] = {}
        for lo in sorted(best):
            highest, starts = best[lo]
            for hi in range(lo + 1, n + 1):
                cost_so_far = max(highest, cost(lo, hi))
                if cost_so_far < (longer[hi][0] if hi in longer else math.inf):
                    longer[hi] = cost_so_far, [*starts, lo]
        best = longer
    return best[n]
