"""The messages from a run's workers to its launcher: status reports, and a final `RunOutcome` or `RunHandover`."""

from dataclasses import dataclass, field
from typing import Any

from torch import Tensor

from manyhands.launch.transfer.messages import message_type
from manyhands.training.attribute_changes import AttributeChange
from manyhands.training.evaluation.best import BestEvaluation

#: Reported by each worker that has stopped because the run is interrupted.
HALTED = "halted"
#: Reported when a worker group has stopped training for a handover, and when the next has taken the run over.
PAUSED, TAKEN_OVER = "paused", "taken over"


@message_type
@dataclass(frozen=True)
class JoinRejected:
    """Reported by worker 0 when the run cannot be handed over, so that its workers continue."""

    reason: str


@message_type
@dataclass(frozen=True, kw_only=True)
class WeightFiles:
    """Temporary safetensors files with the final weights and, if there are any, the averaged ones."""

    paths: list[str]
    stored_names: dict[str, str]  # as in `RunSetup`


@message_type
@dataclass(frozen=True, kw_only=True)
class RunOutcome:
    """Rank 0's result of a completed run."""

    summary: dict[str, Any]  # the content of ``summary.json``
    history: list[dict[str, Any]]
    best: BestEvaluation | None
    model: dict[str, Tensor]  # the whole model's ``state_dict``
    ema: dict[str, Tensor] | None  # the same for the averaged weights
    mean_step_s: float  # after the warm-up
    was_complete: bool  # the run was resumed, and no step was left
    checkpoint_error: str  # why the folder does not hold the final model
    trace_error: str  # why the requested trace was not written
    files: WeightFiles | None = None  # in the place of ``model`` and ``ema``, if no rank holds the whole model
    attributes: list[AttributeChange] = field(default_factory=list)  # what the ``state_dict`` leaves out


@message_type
@dataclass(frozen=True, kw_only=True)
class WorkerTotals:
    """The accumulated step times and traffic of a worker and of the workers that it has replaced."""

    first_step: int
    began: float  # by `time.perf_counter`
    trained_s: float
    sent_B: int
    parts_s: list[float]  # in the order of `StepParts`
    warm_up: int  # the first steps, whose times do not count
    times: Tensor  # of each step; empty except on rank 0
    seen: int  # samples, of all ranks
    moved_B: int
    compression: dict[str, Any]  # the fields of a `CompressionMeter`
    staleness: dict[int, int]
    peak_B: int


@message_type
@dataclass(frozen=True, kw_only=True)
class RunHandover:
    """The state beyond the checkpoint that rank 0 passes to the next worker group when a worker is added to a run."""

    step: int
    workers: list[WorkerTotals]
    callbacks: Any  # packed by `object_transfer`
