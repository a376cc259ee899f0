"""MapReduce-style learning: independent tasks each sum a statistic over a partition of the data, and a failed task is
run again.

    map       task i ↦ (i, S_i, n_i),   S_i = Σ_{z in part i} s(z)
    reduce    S / n = Σ_i S_i / Σ_i n_i,   each i once

s is a statistic of one sample and n_i the number of samples in part i. This is the *summation form* (Chu, Kim, Lin, Yu,
Bradski, Ng & Olukotun 2006, Map-reduce for machine learning on multicore, NeurIPS). If s is the gradient at θ, the step
θ ← θ − η S/n is gradient descent on all data. If s is the result of SGD over a part, always from the same start and
with n_i = 1, S/n is the average of Zinkevich et al. (2010). So `parallel_sgd` runs on tasks that cannot communicate:
the map is an ordinary `train` on a part of the data, with the same model and seed in each task; the reduce is
`average_models`.

A failed task is run again, and a slow one may be run twice; its part counts once, however many results arrive. Results
are added in task order.

Guarantee: the result is equal bit for bit, whatever the order of the results and however many are repeated; equal up to
summation order, however the data are divided.
"""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor

from manyhands.communication.reduction import reduce_into
from manyhands.parallel.interfaces import from_wire, to_wire


@dataclass(frozen=True, eq=False)
class PartialSum:
    """The result of one map task: a statistic summed over its partition of the data, and the number of samples."""

    task: int
    total: Tensor
    count: float


def reduce_parts(partials: Iterable[PartialSum], tasks: int) -> tuple[Tensor, float]:
    """Add up the map tasks' sums and sample counts, each task once; results may be in any order and repeated."""
    parts = _select_one_per_task(((partial.task, partial) for partial in partials), tasks)
    total = torch.empty_like(parts[0].total)
    reduce_into(total, [part.total for part in parts])
    return total, sum(part.count for part in parts)


def average_models(results: Iterable[tuple[int, Mapping[str, Any]]], tasks: int) -> dict[str, Any]:
    """Average the models that independent tasks have trained, given as ``(task number, state_dict)`` pairs.

        model.load_state_dict(average_models([(1, second.state), (0, first.state)], tasks=2))

    Parameters and floating-point buffers are averaged, in float64; all else is task 0's, as with ``buffers=average``.
    """
    states = _select_one_per_task(results, tasks)
    shapes = [{(name, x.shape) for name, x in state.items() if isinstance(x, Tensor)} for state in states]
    for task, own_shapes in enumerate(shapes):
        if different := own_shapes ^ shapes[0]:
            raise ValueError(f"task {task} differs from task 0 in {min(different)[0]}: all must train the same model")
    mean = dict(states[0])
    for name, x in states[0].items():
        if isinstance(x, Tensor) and (x.is_floating_point() or x.is_complex()):
            parts = [PartialSum(task, to_wire(state[name], name).double(), 1.0) for task, state in enumerate(states)]
            total, count = reduce_parts(parts, tasks)
            mean[name] = from_wire(total / count, x).to(x.dtype)
    return mean


def _select_one_per_task[T](results: Iterable[tuple[int, T]], tasks: int) -> list[T]:
    """Return the first result of each task, in task order."""
    by_task: dict[int, T] = {}
    for task, result in results:
        if not 0 <= task < tasks:
            raise ValueError(f"task {task}: its number must be from 0 to {tasks - 1}")
        by_task.setdefault(task, result)
    missing = [str(task) for task in range(tasks) if task not in by_task]
    if missing or not tasks:
        raise ValueError(f"no result of task {', '.join(missing) or '0'}: the sum needs every part, so run it again")
    return [by_task[task] for task in range(tasks)]
