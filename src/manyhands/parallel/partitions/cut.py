"""The interface for every way to partition a model among workers.

A plan's options (`CutOptions`) select one `Cut`. It validates them, fits the partition to a model, gives each rank its
part, and estimates each rank's memory and traffic. Code outside this package never checks a partition's class.

A new partition is one class in one file, named as ``my_pkg.module:Name`` or registered in:

    `partitions.tensor.schemes`     for a plan's ``tensor``
    `Strategy.cut`                  for a strategy whose updates are part of the partition, such as PipeDream

Only `Cut.divide` has to be implemented; the other methods have defaults based on it.

Traffic is estimated by running the code that will send it, with a `MockCommunicator`.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, ClassVar, NamedTuple

import torch
from torch import Tensor, nn

from manyhands._internal.probe import copy_model, probe
from manyhands._internal.tensor_trees import list_tensors
from manyhands._internal.torch_compat.trees import tree_map_only
from manyhands.communication.communicator import Communicator
from manyhands.communication.topology import Mesh, split_evenly
from manyhands.errors import Problem
from manyhands.parallel.interfaces import Block, PlanContext, Strategy
from manyhands.parallel.partitions.common.inspection import find_batch_norms
from manyhands.parallel.partitions.common.single_rank import MockCommunicator
from manyhands.parallel.replica.data_replica import DataReplica
from manyhands.tasks.data.dataset import Dataset

if TYPE_CHECKING:
    from manyhands.parallel.partitions.pipeline.scheduling.schedule import PipelineSchedule

#: Called as ``(model, optimizer, loss, comm, **options)``; returns the replica of this rank's part of the model.
ReplicaFactory = Callable[..., DataReplica]


@dataclass(frozen=True)
class CutOptions:
    """The options of a plan that determine how the model is partitioned."""

    strategy: Strategy
    mesh: Mesh
    tensor: str | None = None
    pipeline: str | None = None
    shard: int = 0
    micro_batches: int | None = None
    recompute: bool = False
    engine: str = "eager"


@dataclass(frozen=True)
class Workload:
    """The data, batch size, loss and optimizer that a model is partitioned for, as the task specifies them."""

    train: Dataset
    batch_size: int
    steps: int | None
    loss: Any
    optimizer: Any

    @property
    def sample(self) -> tuple[Any, Any]:
        """Inputs and target of one sample."""
        return self.train.rows(torch.tensor([0]))

    def inputs(self, rows: int) -> Any:
        """Return the inputs of the first ``rows`` samples, repeating a smaller dataset."""
        return self.train.rows(torch.arange(rows) % len(self.train))[0]

    def batch_sizes(self) -> set[int]:
        """Return the batch sizes of a run; the last batch of an epoch may be smaller.

        >>> sorted(Workload(range(103), 25, None, None, "sgd").batch_sizes())
        [3, 25]
        """
        full_batches, remainder = divmod(len(self.train), self.batch_size)
        sizes = {self.batch_size} if full_batches else set()
        return sizes | {remainder} if remainder and (self.steps is None or self.steps > full_batches) else sizes


@dataclass(frozen=True)
class LocalPartition:
    """One rank's part of a model that was partitioned in place."""

    replica: ReplicaFactory
    #: By name, the local shard of each of the user's tensors that is partitioned.
    blocks: Mapping[str, Block] = field(default_factory=dict)
    stages: tuple[int, ...] = (0,)
    nodes: tuple[str, ...] = ()  # of an AMPNet graph


class RankOutline(NamedTuple):
    """A preview of one rank: its part of a copy of the model, and the bytes it would send in a step."""

    rank: int
    model: nn.Module  # has only this rank's parameters
    division: LocalPartition
    sent_B: int  # payload of the partition in one step
    keeps_parameters: bool = False  # parameters are whole; only gradients and optimizer state are sharded


@dataclass(frozen=True)
class Cut(ABC):
    """Base class for ways to partition a model among workers; see the module docstring."""

    asked: CutOptions

    #: The axis of the mesh along which ranks get different parts, if a plan's ``tensor`` names this class.
    axis: ClassVar[str] = "tensor"
    #: Why this partition cannot run in a user's loop (`manyhands.join`); empty if it can.
    user_loop_unsupported_reason: ClassVar[str] = "this partition runs forward and backward passes itself."

    def __str__(self) -> str:
        """Return the plan's option that selects this partition."""
        return str(self.asked.mesh)

    @property
    def is_partitioned(self) -> bool:
        """Whether some worker holds less than the whole model with its gradients."""
        return True

    @property
    def runs_in_lockstep(self) -> bool:
        """Whether all workers run the whole model in lockstep, so that a forward pass may gather from other ranks."""
        return False

    @property
    def supports_engine(self) -> bool:
        """Whether the plan's non-eager compute engine, such as the native one, can run a worker's part of the model."""
        return not self.is_partitioned

    @property
    def micro_batches(self) -> int:
        """The number of micro-batches that a worker's local batch is split into."""
        return 1 if self.asked.micro_batches is None else self.asked.micro_batches

    @property
    def schedule(self) -> PipelineSchedule | None:
        """The order in which stages compute micro-batches; None without a pipeline."""
        return None

    def max_local_batch_size(self, batch: int) -> int:
        """Return the largest number of samples of a global ``batch`` that one worker processes."""
        if self.asked.strategy.uses_whole_batch:
            return batch
        return max(split_evenly(batch, self.asked.mesh["data"])[0][1], 1)

    def count_stashed_versions(self, stage: int) -> int:
        """Return how many older versions of its parameters a pipeline stage keeps (weight stashing)."""
        return 0

    def estimate_gathered_B(self, model: nn.Module, workload: Workload) -> tuple[int, int]:
        """Estimate the bytes of sharded parameters that a rank all-gathers: for the largest group of modules gathered
        at once, and for the parameters that stay gathered for the whole step.
        """
        return 0, 0

    # -- before anything starts ----------------------------------------------------------------------------------------

    def find_problems(self, setting: PlanContext) -> list[Problem]:
        """Return the problems with the plan's partitioning options that can be found without the model."""
        strategy = self.asked.strategy
        mesh = self.asked.mesh
        problems = []
        axes = [axis for axis in mesh if axis != "data" and mesh[axis] > 1]
        by_stage = strategy.supports_pipeline and axes == ["pipeline"] and setting.servers_in_memory
        if axes and not (strategy.supports_model_parallel or by_stage):
            problems.append(
                Problem(
                    f"{strategy} on {mesh}",
                    f"{strategy.name} needs the whole model on every worker.",
                    "Use synchronous, local, diloco, elastic or gossip; or a mesh with a data axis only.",
                )
            )
        if axes and not setting.elementwise:
            problems.append(make_whole_tensor_problem(str(mesh)))
        return problems

    def fit(self, model: nn.Module, workload: Workload, notes: list[str]) -> dict[str, str]:
        """Try the partition on ``model``, without changing it, and resolve the options that were left open.

        Returns the plan's new values of ``tensor`` and ``pipeline``, and appends messages for the user to ``notes``.
        Raises `BadInput` if the model cannot be partitioned this way.
        """
        return {}

    # -- in a run ------------------------------------------------------------------------------------------------------

    @abstractmethod
    def divide(self, model: nn.Module, workload: Workload, comm: Communicator) -> LocalPartition:
        """Reduce ``model`` to this rank's part, in place. Collective; all ranks start with the same parameters."""

    # -- memory and traffic --------------------------------------------------------------------------------------------

    def build_stages(self, model: nn.Module, workload: Workload, comm: Communicator) -> Sequence[nn.Module]:
        """Return the modules that a batch passes through, partitioned for this rank; the model is not changed."""
        part = copy_model(model)
        self.divide(part, workload, comm)
        return [part]

    def outline_ranks(self, model: nn.Module, workload: Workload, ranks: Sequence[int]) -> Iterator[RankOutline]:
        """Yield the model part that each given rank would hold and the bytes it would send; the model is unchanged."""
        sent_B: dict[int, list[int]] = {}  # for each position along `axis`, the payload of each stage
        for rank in ranks:
            comm = MockCommunicator.from_mesh(self.asked.mesh, rank)
            position = comm.get_axis_group(frozenset({self.axis})).rank
            if position not in sent_B:
                sent_B[position] = self.estimate_stage_traffic_B(model, workload, comm)
            part = copy_model(model)
            division = self.divide(part, workload, comm)
            yield RankOutline(rank, part, division, sum(sent_B[position][stage] for stage in division.stages))

    def estimate_stage_traffic_B(self, model: nn.Module, workload: Workload, comm: MockCommunicator) -> list[int]:
        """Estimate the bytes that each stage sends in a step, by extrapolating from two small batches.

        Traffic grows linearly with the samples. Both batch sizes are multiples of the number of ranks, so that no share
        is rounded.
        """
        probe_rows = self.asked.mesh[self.axis]
        rows = self.replica_batch_size(workload)
        stages = self.build_stages(model, workload, comm)
        small_batch_B, large_batch_B = (
            _measure_stage_traffic_B(stages, workload.inputs(n), comm) for n in (probe_rows, 2 * probe_rows)
        )
        return [
            small_B + (rows - probe_rows) * (large_B - small_B) // probe_rows
            for small_B, large_B in zip(small_batch_B, large_batch_B, strict=True)
        ]

    def replica_batch_size(self, workload: Workload) -> int:
        """Return the number of samples of a batch that the first replica gets."""
        return max(min(len(workload.train), split_evenly(workload.batch_size, self.asked.mesh["data"])[0][1]), 1)


def make_whole_tensor_problem(what: str) -> Problem:
    """Return the problem to report when an optimizer needs whole tensors but workers hold shards."""
    return Problem(
        f"{what} with an optimizer that looks at whole tensors",
        "when the model is split among workers, each updates parts of tensors.",
        "Use an optimizer such as sgd, adam, adamw, adagrad or rmsprop.",
    )


def _measure_stage_traffic_B(stages: Sequence[nn.Module], inputs: Any, comm: MockCommunicator) -> list[int]:
    """Measure the bytes that each stage sends in its own collectives and to its neighbors, forward and backward."""
    stages_B = []
    value = inputs
    with probe(stages) as stages:
        for k, stage in enumerate(stages):
            find_batch_norms(stage).eval()  # a share may have one sample
            before = comm.counters.sent_B("cut")
            received = tree_map_only(Tensor, _detach_as_leaf, value) if k else value
            value = stage(received)
            outputs = list_tensors(value)
            roots = [x for x in outputs if x.requires_grad]
            torch.autograd.backward(roots, [torch.ones_like(x) for x in roots])
            forward_B = sum(x.nbytes for x in outputs) if k + 1 < len(stages) else 0
            backward_B = sum(x.nbytes for x in list_tensors(received) if x.requires_grad) if k else 0
            stages_B.append(comm.counters.sent_B("cut") - before + forward_B + backward_B)
    return stages_B


def _detach_as_leaf(x: Tensor) -> Tensor:
    return x.detach().requires_grad_(x.is_floating_point())
