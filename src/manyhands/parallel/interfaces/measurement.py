"""The record of what a run cost, or is predicted to cost: step time in parts, memory, bytes."""

import dataclasses
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any

from manyhands._internal.records import JsonRecord


@dataclass(frozen=True)
class Spread:
    """The median, 10th and 90th percentile of a set of timings, in seconds."""

    median: float
    p10: float
    p90: float

    @classmethod
    def from_values(cls, values: Sequence[float]) -> Spread:
        """Compute the median, 10th and 90th percentile of the values; all zero if there are none."""
        if not values:
            return cls(0.0, 0.0, 0.0)
        ordered = sorted(values)
        quantiles = [ordered[min(len(ordered) - 1, int(q * len(ordered)))] for q in (0.5, 0.1, 0.9)]
        return cls(*quantiles)


@dataclass(frozen=True)
class StepParts:
    """Where a step's time goes, in seconds (means over the steps of rank 0)."""

    compute: float = 0.0
    communicate: float = 0.0
    wait: float = 0.0
    update: float = 0.0
    fetch: float = 0.0  # waiting for samples


@dataclass(frozen=True)
class Measurement(JsonRecord):
    """What ``summary.json`` holds: the measured or predicted result of one plan on one task."""

    strategy: str
    model: str
    data: str
    workers: int
    transport: str
    device: str
    parameters: int
    global_batch: int
    steps: int
    epochs: float
    seed: int
    train_loss: float | None
    test_accuracy: float | None
    samples_per_s: float
    step_s: Spread  # of the slowest worker, unless all wait for each other in every step
    step_parts_s: StepParts
    sent_B_per_step: float  # payload under the reference algorithms: the same on every transport
    moved_B_per_step: float | None  # what the transport really moved; None if it does not know
    peak_memory_B: int
    wall_s: float
    versions: dict[str, str] = field(default_factory=dict)
    #: Mean time that each worker spent waiting for others in a step, in rank order (of those left at the end).
    wait_s_by_worker: list[float] = field(default_factory=list)
    #: How many updates of other workers (under ssp: steps) the parameters of a gradient lacked; None: not counted.
    staleness_mean: float | None = None
    staleness_max: int | None = None
    #: Pipelines only. ``bubble_by_worker``: the fraction of a step's time in which a worker computed nothing (neither
    #: forward, backward nor update), as the median over the steps, in rank order. ``bubble_of_schedule``: the same of
    #: the schedule with stages of equal cost. ``bubble_of_flush``: (p − 1)/(m + p − 1).
    bubble_by_worker: list[float] = field(default_factory=list)
    bubble_of_schedule: float | None = None
    bubble_of_flush: float | None = None
    #: Worker 0's compressed exchanges (see `communication.compression.common.meter`); None: nothing was compressed.
    #: - ``compression_ratio``: bytes of dense exchanges over bytes sent.
    #: - ``compression_error``, ``compression_kept``: ‖x − C(x)‖ / ‖x‖ and ‖C(x)‖² / ‖x‖² in the exchanges that were
    #:   examined.
    #: - ``compression_s``: seconds of a step spent writing and reading payloads.
    compression_ratio: float | None = None
    compression_error: float | None = None
    compression_kept: float | None = None
    compression_s: float | None = None
    #: The metrics of ``Task(metrics=…)`` on the test set, by name.
    metrics: dict[str, float | None] = field(default_factory=dict)
    #: Steps left out because their loss was not finite, with ``nonfinite="skip"``.
    skipped_steps: int = 0
    #: The most bytes of tensors that a worker had on its GPU, without CUDA's context and torch's cache; None: no GPU.
    peak_gpu_memory_B: int | None = None
    #: The engine that computed the gradients; None in summaries that were written without it.
    engine: str | None = None
    #: Of a run on several hosts, whether they pay: the fields of `communication.payoff.HostPayoff`.
    payoff: dict[str, Any] | None = None

    def as_dict(self) -> dict[str, Any]:
        """Return the fields as JSON-serializable values; `payoff` only if there is one."""
        return {name: x for name, x in dataclasses.asdict(self).items() if x is not None or name != "payoff"}

    @classmethod
    def from_dict(cls, values: dict[str, Any]) -> Measurement:
        """Create a measurement from the result of `as_dict`."""
        nested = {"step_s": Spread(**values["step_s"]), "step_parts_s": StepParts(**values["step_parts_s"])}
        return cls(**{**values, **nested})
