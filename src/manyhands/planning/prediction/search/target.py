"""Finds, by simulated training, how many samples a plan needs to reach a search's target metric.

The plan learns the user's data in a simulation with real gradients, with the task's seed. It is evaluated at growing
intervals, and the samples are interpolated between the last evaluation that misses the target and the first that
reaches it. Approximation: another seed may need more samples or fewer.
"""

import contextlib
import dataclasses
import math
import time
from collections.abc import Mapping
from typing import Any

from manyhands.errors import BadInput, ManyhandsError
from manyhands.planning.prediction.context import PredictionContext
from manyhands.planning.prediction.search.ranking import Ranked
from manyhands.planning.simulation import simulator
from manyhands.planning.simulation.scaling import MetricTarget
from manyhands.training.evaluation.best import BUILTIN_METRICS, get_metric_value
from manyhands.training.plan.engines import EAGER

#: Each evaluation is this much further into the run than the one before, which bounds the error of the samples.
EVALUATION_GROWTH = 1.1
#: The samples that are evaluated in the time of training one. Evaluations take at most as long as the steps between.
EVALUATED_PER_TRAINED = 3
#: A task that names no length learns for up to this many epochs.
MAX_EPOCHS = 100

Record = Mapping[str, Any]


def parse_target(text: object) -> MetricTarget:
    """Parse ``metric=value``. The caller, which knows the task's metrics, decides whether higher is better.

    >>> parse_target("Accuracy = 0.97")
    MetricTarget(figure='test_accuracy', value=0.97, higher=True)
    """
    name, _, number = (part.strip() for part in str(text).partition("="))
    try:
        value = float(number)
    except ValueError:
        value = math.nan
    if not name or not math.isfinite(value):
        raise BadInput(f"target={text!r}: the form is figure=number, e.g. accuracy=0.97, loss=0.3 or f1=0.9.")
    own = "test_" + name.lower().removeprefix("test_")
    if own == "test_accuracy" and not 0 < value <= 1:
        raise BadInput(f"target={text!r}: an accuracy is above 0 and at most 1, e.g. accuracy=0.97.")
    return MetricTarget(own if own in BUILTIN_METRICS else name, value)


class _StopSimulation(ManyhandsError):
    """Ends a simulation early."""


class LearningRun:
    """Runs a simulated training and collects its evaluations, until the target metric, a sample limit or a deadline."""

    def __init__(self, target: MetricTarget, deadline: float, most_samples: float = math.inf) -> None:
        self.history: list[Record] = []
        self.out_of_time = False
        self._target = target
        self._deadline = deadline
        self._most_samples = most_samples
        self._due = {1}
        self._last_due = 1
        self._fewest_steps = 1

    def simulate(self, context: PredictionContext, entry: Ranked) -> float | None:
        """Simulate training with a ranked plan; return the samples needed to reach the target metric, or None if it is
        not reached. Errors of the simulation propagate.
        """
        plan = entry.plan
        parts = entry.prediction.summary.step_parts_s
        task = dataclasses.replace(context.task, seconds=None, target_accuracy=None)
        if task.epochs is None and task.steps is None and task.schedule is None:
            task = dataclasses.replace(task, epochs=MAX_EPOCHS)
        if plan.device != "cpu":  # a simulation computes on the host
            plan = dataclasses.replace(plan, engine=EAGER)
        assert context.splits.test is not None
        self._fewest_steps = math.ceil(len(context.splits.test) / (EVALUATED_PER_TRAINED * task.batch_size))
        options = simulator.SimulationOptions(compute_s=parts.compute, update_s=parts.update, watcher=self)
        with contextlib.suppress(_StopSimulation):
            simulator.run_simulation(task, plan, context.cluster, options, context.model, context.splits)
        return self.samples_to_target

    @property
    def samples_to_target(self) -> float | None:
        """The number of training samples at which the target metric is first reached; None if it never is."""
        return self._target.find_crossing((float(each["samples"]), self._get_value(each)) for each in self.history)

    def is_due(self, step: int) -> bool:
        """Return whether to evaluate after ``step``; all workers get the same answer, whichever asks first."""
        if time.monotonic() > self._deadline:
            self.out_of_time = True
            raise _StopSimulation
        while self._last_due < step:
            self._last_due = max(self._last_due + self._fewest_steps, round(self._last_due * EVALUATION_GROWTH))
            self._due.add(self._last_due)
        return step in self._due

    def see(self, record: Record) -> None:
        """Record an evaluation, and stop the simulation at the target or at the sample limit."""
        self.history.append(record)
        if self._target.compute_gap(self._get_value(record)) <= 0 or record["samples"] > self._most_samples:
            raise _StopSimulation

    @property
    def outcome(self) -> str:
        """A phrase that reports the best metric value of a run that missed its target."""
        best = min(map(self._get_value, self.history), key=self._target.compute_gap, default=math.nan)
        return "no value yet" if math.isnan(best) else f"at best {best:.4g} in {self.history[-1]['step']:,} steps"

    def _get_value(self, record: Record) -> float:
        """Return the target's metric in an evaluation; NaN if it is missing."""
        value = get_metric_value(record, self._target.figure)
        return math.nan if value is None else value
