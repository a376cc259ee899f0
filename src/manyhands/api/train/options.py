"""Reject options of `train` that cannot work."""

from manyhands._internal.number_checks import is_int_at_least
from manyhands.errors import BadInput
from manyhands.training.checkpoints.interval import parse_interval_s
from manyhands.training.run import RunOptions
from manyhands.training.task import Task

#: The default of ``checkpoint``, as an object that can be told from the same word.
EACH_EPOCH = type("Default", (str,), {})("epoch")


def check_options(task: Task, options: RunOptions) -> None:
    """Raise `BadInput` for an invalid value or combination."""
    _check_evaluation(options.evaluate, task)
    if options.resume and options.out is None:
        raise BadInput("resume without out: name the folder of the run to continue, e.g. out='runs/first' (--out).")
    _check_checkpoints(options.checkpoint, options.keep)
    _check_best(options)


def _check_evaluation(evaluate: str | int, task: Task) -> None:
    if evaluate not in ("epoch", "end", "never") and not is_int_at_least(evaluate, 1):
        raise BadInput(f"evaluate={evaluate!r}: it is epoch, end, never, or a positive integer number of steps.")
    if task.target_accuracy is not None and evaluate in ("end", "never"):
        raise BadInput(
            f"target_accuracy={task.target_accuracy} with evaluate={evaluate}: a run ends at its target only if it is "
            "evaluated during the run. Use evaluate='epoch', or a number of steps, e.g. evaluate=100."
        )


def _check_checkpoints(checkpoint: str | int, keep: int) -> None:
    if checkpoint not in ("epoch", "end") and not is_int_at_least(checkpoint, 1) and not parse_interval_s(checkpoint):
        raise BadInput(
            f"checkpoint={checkpoint!r}: it is epoch, end, or a positive integer number of steps, or a time such as "
            "30s, 5m or 1h."
        )
    if not is_int_at_least(keep, 1):
        raise BadInput(f"keep={keep!r}: the number of checkpoints to keep is a positive integer.")


def _check_best(options: RunOptions) -> None:
    keep_best, patience = options.keep_best, options.patience
    if patience is not None and not is_int_at_least(patience, 1):
        raise BadInput(f"patience={patience!r}: the number of evaluations is a positive integer.")
    if keep_best is not None and options.out is None and patience is None:
        raise BadInput(
            f"keep_best={keep_best} without out: name the folder in which to keep it, e.g. out='runs/first' (--out)."
        )
    if (keep_best is not None or patience is not None) and options.evaluate in ("end", "never"):
        raise BadInput(
            f"keep_best or patience with evaluate={options.evaluate}: they compare evaluations during the run. Use "
            "evaluate='epoch', or a number of steps, e.g. evaluate=100."
        )
