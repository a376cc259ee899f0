"""The state of a run on one rank, and the options for watching and saving it."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, Final, Literal, NamedTuple

import torch

from manyhands.communication.communicator import Communicator
from manyhands.communication.gpus import select_gpu
from manyhands.launch import environment
from manyhands.launch.transfer.messages import message_type
from manyhands.parallel.interfaces import Worker
from manyhands.parallel.replica.data_replica import DataReplica
from manyhands.parallel.strategies.common.buffers import synchronize_buffers
from manyhands.tasks.data import Splits
from manyhands.tasks.models.losses import LossTerms
from manyhands.training.attribute_changes import AttributeTracker
from manyhands.training.callbacks import CallbackRunner, get_evaluation_metrics
from manyhands.training.checkpoints.byte_stream import GatherFn, gather_in_chunks
from manyhands.training.checkpoints.compatibility import TensorSignature
from manyhands.training.checkpoints.host_folders import HostFolders
from manyhands.training.checkpoints.lineage import begin_lineage
from manyhands.training.checkpoints.schema import Lineage, ModelRecord
from manyhands.training.evaluation.best import BestEvaluation, find_best_evaluation
from manyhands.training.evaluation.weight_average import WeightAverage
from manyhands.training.json_collectives import gather
from manyhands.training.plan import ResolvedPlan
from manyhands.training.results import RunHandover
from manyhands.training.sampling.sampler import START, BatchShare, Cursor, Sampler
from manyhands.training.task import Task

#: The seed under which a data factory is called; None leaves the generators as they are.
DataSeed = int | Literal["task"] | None


@message_type
@dataclass(frozen=True, kw_only=True)
class RunOptions:
    """How a run is evaluated, saved and shown. It is sent to the workers."""

    out: str | None = None
    resume: bool = False
    data_dir: str | None = None
    data_seed: DataSeed = "task"
    evaluate: str | int = "epoch"  # epoch | end | never | steps between evaluations
    checkpoint: str | int = "epoch"  # epoch | end | steps or time (``5m``) between checkpoints
    keep: int = 3
    keep_best: str | None = None  # the metric whose best checkpoint is kept, too
    patience: int | None = None  # end the run after this many evaluations without a better one
    judge: str | None = None  # the metric by which these two compare evaluations
    progress: bool = True
    described: str = ""  # content of plan.toml
    inherited: dict[str, list[str]] | None = None  # a resumed run's defaults (`plan.defaults.format_defaults`)
    data: list[Any] | None = None  # the launcher's `get_data_signature` of the data; None: rank 0's is used
    log: list[str] | None = None  # trackers; None: TensorBoard, if it is installed
    trace: str | None = None  # file that will show what each worker did when
    first_steps: int | None = None  # take this many steps instead of the task's, with the task's schedule
    short_s: float | None = None  # end when steps have been timed for this long (`training.short_run`)
    warned: bool = False  # the launcher has warned that there is no accuracy to reach
    handover: RunHandover | None = None  # from the previous worker group, if a worker has joined (`training.handover`)
    in_parts: bool = False  # no process is to hold the whole model (`training.partitioning`)
    fetched: ResumePoint | None = None  # this rank's copy of the checkpoint to resume, if hosts have their own folders
    digests: dict[str, str] | None = None  # of the attributes of the model that receives the result, if there is one


@dataclass
class RunningLoss:
    """This worker's training loss, accumulated since the last entry in the run's history."""

    sums: bool  # the loss is a sum over samples; it is reported per sample, as in evaluation
    total: float = 0.0
    samples: float = 0
    terms: LossTerms = field(default_factory=LossTerms)  # of a loss that names its terms

    def add(self, loss: float, count: float) -> None:
        """Accumulate one step's loss; ``count`` is the number of samples, or other items, that the loss covers."""
        self.total += loss if self.sums else loss * count
        self.samples += count

    def get_totals(self) -> tuple[float, float]:
        """Return the loss total and the sample count."""
        return self.total, float(self.samples)

    def begin(self, total: float = 0.0, samples: float = 0.0, terms: Mapping[str, Any] | None = None) -> None:
        """Reset the accumulated loss to zero, or to values saved in a checkpoint."""
        self.total, self.samples = total, samples
        self.terms.sums = {name: (total, counted) for name, (total, counted) in (terms or {}).items()}

    def state(self) -> list[Any]:
        """Return the arguments with which `begin` restores this state."""
        return [*self.get_totals(), {name: list(pair) for name, pair in self.terms.sums.items()}]


@dataclass(frozen=True, kw_only=True)
class RunSetup:
    """The objects that are built once, before the first step, to train and evaluate the model."""

    model: torch.nn.Module  # this rank's part of it
    loss: Any
    metrics: Mapping[str, Any]  # of the test set, by name
    average: WeightAverage | None  # of the weights
    shapes: dict[str, TensorSignature]  # of the user's whole ``state_dict``
    parameters: int  # elements of the user's whole model
    fetchers: int  # processes that fetch samples for this worker
    #: If no rank holds the whole model: for each name of its ``state_dict``, the first name of the same tensor.
    stored_names: dict[str, str] | None = None
    attributes: AttributeTracker | None = None  # None if no model receives the result
    record: ModelRecord  # how the model is built without its data
    base_parameters: frozenset[str] = frozenset()  # those below an adapter, which checkpoints leave out

    def omit_base(self, state: Mapping[str, Any]) -> dict[str, Any]:
        """Return the entries of a ``state_dict`` that a checkpoint stores."""
        return {name: value for name, value in state.items() if name not in self.base_parameters}


@dataclass(kw_only=True)
class RunProgress:
    """How far training has come; a checkpoint stores it."""

    running_loss: RunningLoss
    cursor: Cursor = START
    history: list[dict[str, Any]] = field(default_factory=list)
    cut_short: bool = False  # the newest record was made because the run ended, not because it was due
    skipped: int = 0  # steps whose loss was not finite
    skipped_in_a_row: int = 0  # not stored


@dataclass(kw_only=True)
class RunTiming:
    """The time that this rank has spent on training and on fetching samples."""

    trained_s: float = 0.0  # in steps of the whole run, without evaluations and checkpoints
    fetch_s: float = 0.0  # waiting for samples, in this process's steps


@message_type
class ResumePoint(NamedTuple):
    """The checkpoint from which a run was resumed."""

    step: int
    path: str
    skipped: list[str]  # why newer ones are damaged


@dataclass(kw_only=True)
class CheckpointStatus:
    """The results of this process's attempts to load and write checkpoints."""

    resumed: ResumePoint | None = None
    write_error: str = ""  # why the newest checkpoint could not be written; on rank 0 only
    lineage: Lineage = field(default_factory=begin_lineage)  # rank 0's is stored
    folders: HostFolders | None = None  # None: all ranks share the run's folder, or only rank 0 has one
    needs_plan: bool = False  # this rank has not been able to write ``plan.toml`` yet
    writer: int | None = 0  # the rank that has written the newest checkpoint, and sent it to the other hosts

    @property
    def gather(self) -> GatherFn:
        """The function that gathers large values: between hosts, the link may be slow."""
        return gather if self.folders is None else gather_in_chunks


class Membership(NamedTuple):
    """The workers that were still alive at the last synchronization, and their communicator."""

    ranks: list[int]  # by their numbers at the start
    comm: Communicator  # the strategy's group


@dataclass(kw_only=True)
class RunState:
    """The state of a run on one rank: its task, plan and options, the training objects, and its progress and timing."""

    task: Final[Task]
    plan: Final[ResolvedPlan]
    options: Final[RunOptions]

    splits: Final[Splits]
    replica: Final[DataReplica]
    schedule: Final[Any]
    worker: Worker  # wrapped in a guard on a GPU
    callbacks: CallbackRunner = field(default_factory=CallbackRunner.none)

    # These three are replaced when a worker is lost.
    comm: Communicator
    sampler: Sampler
    membership: Membership

    setup: Final[RunSetup]
    progress: Final[RunProgress]
    timing: Final[RunTiming] = field(default_factory=RunTiming)
    checkpoints: Final[CheckpointStatus] = field(default_factory=CheckpointStatus)

    @property
    def lr(self) -> float | None:
        """The learning rate of the first parameter group, if it has one."""
        rate = self.replica.optimizer.param_groups[0].get("lr")
        return None if rate is None else float(rate)

    def get_loss_weight(self, share: BatchShare) -> float:
        """Return the weight that the loss of the step just taken has in `running_loss`."""
        return len(share.indices) if self.progress.running_loss.sums else self.replica.count

    def synchronize_buffers(self) -> list[torch.Tensor]:
        """Return the model's buffers, combined over the replicas as the plan asks. Collective."""
        return synchronize_buffers(self.replica.places, get_replica_group(self.comm), self.plan.buffers)  # type: ignore[arg-type]

    def notify_evaluation(self, record: Mapping[str, Any]) -> None:
        """Pass the results of an evaluation to the callbacks."""
        if self.callbacks:
            values = {"step": record["step"], "epoch": record["epoch"], "loss": record["train_loss"], "lr": self.lr}
            self.callbacks.notify("on_evaluate", **values, metrics=get_evaluation_metrics(record))

    @property
    def at_full_length(self) -> bool:
        """Whether all epochs or steps are done."""
        epochs, steps = self.task.length["epochs"], self.task.length["steps"]
        cursor = self.progress.cursor
        return (epochs is not None and cursor.epoch >= epochs) or (steps is not None and cursor.step >= steps)

    @property
    def finished(self) -> bool:
        """Whether the run has reached its length, time limit, target accuracy or early-stopping patience.

        Between a resume and the first step the value is the same on every rank.
        """
        seconds = self.task.seconds
        out_of_time = seconds is not None and self.timing.trained_s >= seconds
        return self.at_full_length or out_of_time or self.reached_target or self.out_of_patience

    @property
    def is_at_resume_point(self) -> bool:
        """Whether the run was resumed and has taken no step since."""
        resumed = self.checkpoints.resumed
        return resumed is not None and self.progress.cursor.step == resumed.step

    @property
    def reached_target(self) -> bool:
        """Whether the newest accuracy has reached the target. All ranks have the same accuracy, so they agree."""
        target = self.task.target_accuracy
        accuracy = self.progress.history[-1]["test_accuracy"] if self.progress.history else None
        return target is not None and accuracy is not None and accuracy >= target

    @property
    def best(self) -> BestEvaluation | None:
        """The best evaluation so far."""
        return self._find_best(self.progress.history)

    @property
    def best_due(self) -> BestEvaluation | None:
        """The best scheduled evaluation. One made only because the run ended is ignored, since a resume drops it."""
        history = self.progress.history
        return self._find_best(history[:-1] if self.progress.cut_short else history)

    def _find_best(self, history: list[dict[str, Any]]) -> BestEvaluation | None:
        judge = self.options.judge
        return None if judge is None else find_best_evaluation(history, judge, self.setup.metrics)

    @property
    def out_of_patience(self) -> bool:
        """Whether too many evaluations have brought no improvement. The same on every rank."""
        best = self.best_due if self.options.patience is not None else None
        return best is not None and best.since >= (self.options.patience or 0)


def get_replica_group(comm: Communicator) -> Communicator:
    """Return the group of ranks that hold the same part of the model as this one, each with its own batches."""
    return comm.get_axis_group(frozenset({"data"}))


def get_device(plan: ResolvedPlan, comm: Communicator) -> str:
    """Return this rank's device: ``cpu``, the GPU that its transport has selected, or one chosen by local rank.

    It keeps that GPU when ranks get new numbers because a worker is lost.
    """
    if plan.device != "cuda":
        return "cpu"
    if comm.context.gpu is None:
        launched = environment.detect_launcher()
        if launched is not None:
            comm.context.gpu = select_gpu(launched.local_rank)
        else:  # a single worker is the user's own process, which may have chosen a GPU
            comm.context.gpu = select_gpu(comm.rank) if comm.size > 1 else torch.cuda.current_device()
    return f"cuda:{comm.context.gpu}"
