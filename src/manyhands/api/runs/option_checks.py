"""Checks the options of `train` that say when a run is evaluated and stored."""

from __future__ import annotations

from manyhands._internal.number_checks import is_int_at_least
from manyhands.errors import BadInput
from manyhands.training.checkpoints.interval import parse_interval_s
from manyhands.training.task import Task


def check_run_options(
    task: Task, evaluate: str | int, checkpoint: str | int, keep: int, *, resume: bool, has_out: bool
) -> None:
    """Raise `BadInput` for an invalid value or combination."""
    _check_evaluation(evaluate, task)
    if resume and not has_out:
        raise BadInput("resume without out: name the folder of the run to continue, e.g. out='runs/first' (--out).")
    if checkpoint not in ("epoch", "end") and not is_int_at_least(checkpoint, 1) and not parse_interval_s(checkpoint):
        raise BadInput(
            f"checkpoint={checkpoint!r}: it is epoch, end, or a positive integer number of steps, or a time such as "
            "30s, 5m or 1h."
        )
    if not is_int_at_least(keep, 1):
        raise BadInput(f"keep={keep!r}: the number of checkpoints to keep is a positive integer.")


def _check_evaluation(evaluate: str | int, task: Task) -> None:
    if evaluate not in ("epoch", "end", "never") and not is_int_at_least(evaluate, 1):
        raise BadInput(f"evaluate={evaluate!r}: it is epoch, end, never, or a positive integer number of steps.")
    if task.target_accuracy is not None and evaluate in ("end", "never"):
        raise BadInput(
            f"target_accuracy={task.target_accuracy} with evaluate={evaluate}: a run ends at its target only if it is "
            "evaluated during the run. Use evaluate='epoch', or a number of steps, e.g. evaluate=100."
        )
