"""The schema of a checkpoint's training state, for `mh.train` and a user's loop. Fields are keys of ``state.json``.

    mh.train         `TrainState`      = `CommonState` + `TrainEntries`
    worker.save()    `UserLoopState`   = `CommonState` + `OptimizerEntries` + ``loop``

Both store the weights in the same file, so either loop can start from the other's. The rest cannot be carried over:
`mh.train` counts samples in an order of its own, whereas a user's loop has the positions of its loaders, and its own
optimizers and schedulers. Keys marked `NotRequired` are missing in some older checkpoints.
"""

from collections.abc import Container
from typing import Any, NotRequired, TypedDict

from torch import Tensor

from manyhands.training.attribute_changes import AttributeChange


class RankState(TypedDict):
    """The part of a checkpoint's state that differs between ranks."""

    generators: dict[str, Any]  # `random_state.capture`
    buffers: dict[str, Tensor]  # older checkpoints have a list
    strategy: dict[str, Any]  # `Worker.state_dict`
    format: NotRequired[dict[str, Any]]  # of a simulated number format
    since: list[Any]  # the loss since the last record (`RunningLoss.state`)
    attributes: NotRequired[list[AttributeChange]]  # if `mh.train` has changed any
    replica: NotRequired[int]  # to which these belong


class StrategyEntries(TypedDict):
    """The entries that identify the strategy that wrote a checkpoint; see `migrations`."""

    format: NotRequired[int]
    strategy: str
    defaults: NotRequired[dict[str, list[str]]]


class Lineage(TypedDict):
    """The run that wrote a checkpoint, and the attempts that led to it; see `lineage`."""

    run: str
    times_ms: list[int]  # at which each attempt began
    steps: list[int]  # from which each began


class CommonState(StrategyEntries):
    """The state of one optimizer and of the workers that run it (`run_state.collect`)."""

    workers: int
    mesh: NotRequired[str]
    optimizer: list[list[Any]]  # ``[parameter, key, values]`` with whole tensors, so that any number of workers fits
    schedule: dict[str, Any] | None  # the learning-rate schedule's own state
    groups: list[dict[str, Any]] | None  # the hyperparameters of each parameter group, as the schedule left them
    ranks: list[RankState]


class ModelRecord(TypedDict):
    """What is needed to build a run's model without its data."""

    spec: str  # a published model's has the options that the data has decided
    inputs: tuple[int, ...] | None
    classes: int | None
    class_names: tuple[str, ...] | None
    adapter: dict[str, Any] | None  # the fields of a ``LoraConfig``
    base_digest: str | None  # of the stored weights below that adapter


class TrainEntries(TypedDict):
    """The entries that only checkpoints of `mh.train` have."""

    origin: dict[str, Any]  # which run this is (`compatibility.describe_run`)
    cursor: list[int]  # the fields of the sampler's `Cursor`
    place: NotRequired[Any]  # in a stream
    history: list[dict[str, Any]]
    trained_s: float  # time spent in steps so far, on rank 0
    cut_short: bool  # the last record was made because the run ended, not because it was due
    skipped: NotRequired[int]  # steps whose loss was not finite
    loss_scale: NotRequired[Any]  # only with float16
    lineage: NotRequired[Lineage]
    model: NotRequired[ModelRecord]


class TrainState(CommonState, TrainEntries):
    """The state in a checkpoint of `mh.train`."""


class OptimizerEntries(TypedDict):
    """The extra checkpoint entries that are stored for each optimizer of a user's own training loop."""

    kind: str  # `compatibility.format_optimizer_name`
    options: list[dict[str, Any]]  # the hyperparameters of each parameter group
    steps: int


class UserOptimizerState(CommonState, OptimizerEntries):
    """The state of one optimizer of a user's loop."""


class UserLoopEntries(TypedDict):
    """The state of a user's loop, apart from its first optimizer."""

    optimizers: list[UserOptimizerState]  # all further ones
    loaders: list[dict[str, Any]]
    others: list[Any]  # schedulers and other prepared objects
    values: dict[str, Any]  # the keyword arguments of `worker.save`
    draws_alike: NotRequired[bool]  # `RandomStreams.are_identical`


class UserLoopState(UserOptimizerState):
    """The state in a checkpoint of `worker.save`."""

    loop: UserLoopEntries
    lineage: NotRequired[Lineage]


def is_from_user_loop(keys: Container[str]) -> bool:
    """Return whether a state with these keys was written by `worker.save`, and not by `mh.train`."""
    return "loop" in keys
