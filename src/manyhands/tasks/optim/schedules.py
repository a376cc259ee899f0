"""Learning-rate schedules: torch's, by name; all periods are in *steps*.

Without options, ``cosine`` falls over the whole run: where a schedule needs its length and has none, the run's is
filled in.
"""

from collections.abc import Callable
from typing import Any

from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler, ReduceLROnPlateau

from manyhands._internal.factories import call_factory, get_spec_label
from manyhands._internal.grammar import parse_call
from manyhands.errors import BadInput
from manyhands.tasks.optim import schedule_classes

ScheduleSpec = str | Callable[[Optimizer], LRScheduler]


def build(spec: ScheduleSpec | None, optimizer: Optimizer, *, steps: int | None = None) -> LRScheduler | None:
    """Create a learning-rate scheduler for an optimizer from its text or factory; return None if ``spec`` is None.

        build("cosine(T_max=100)", optimizer)
        build("onecycle(max_lr=0.1)", optimizer, steps=600)
        build(lambda o: torch.optim.lr_scheduler.LambdaLR(o, lambda step: 0.9**step), optimizer)

    ``steps`` is the length of the run; it is the default of ``T_max`` and ``total_steps``.
    """
    if spec is None:
        return None
    if not (isinstance(spec, str) or callable(spec)):  # a live LRScheduler is not callable
        raise BadInput(
            f"schedule {spec!r} is a {type(spec).__name__}; a schedule is text such as 'cosine(T_max=100)' or a "
            "callable that takes the optimizer: functools.partial(torch.optim.lr_scheduler.StepLR, step_size=100)"
        )
    schedule: Any
    name = get_spec_label(spec)
    try:
        if isinstance(spec, str):
            parsed = parse_call(spec, kind="schedule")
            name, factory = parsed.name, schedule_classes.load(parsed.name)
            has_length = {"epochs", "steps_per_epoch"} & set(parsed.kwargs)  # onecycle's other options for its length
            offered = {"T_max": steps, "total_steps": None if has_length else steps}
            schedule = call_factory(
                "schedule", name, factory, [optimizer, *parsed.args], parsed.kwargs, offered=offered
            )
        else:
            schedule = call_factory("schedule", name, spec, [optimizer])
    except (TypeError, ValueError) as e:
        raise BadInput(f"schedule {name}: {e}.") from e
    if not isinstance(schedule, LRScheduler) or isinstance(schedule, ReduceLROnPlateau):
        waits = " ReduceLROnPlateau needs a measured loss, which is not passed to it." * isinstance(
            schedule, LRScheduler
        )
        raise BadInput(
            f"schedule {name} returned a {type(schedule).__name__}; the rule is: a schedule factory takes the "
            f"optimizer and returns a torch.optim.lr_scheduler.LRScheduler that is stepped without arguments.{waits}"
        )
    return schedule
