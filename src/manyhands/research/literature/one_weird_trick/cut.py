"""The partition for ``tensor=one_weird_trick``: data-parallel convolutions and model-parallel dense layers."""

import functools
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import ClassVar

from torch import nn

from manyhands._internal.probe import copy_model
from manyhands._internal.registry import Reference
from manyhands.communication.autograd_collectives import compute_shard_lengths
from manyhands.communication.communicator import Communicator
from manyhands.errors import BadInput, Problem
from manyhands.parallel.interfaces import PlanContext
from manyhands.parallel.partitions.common.single_rank import MockCommunicator, use_process_alone
from manyhands.parallel.partitions.cut import Cut, LocalPartition, RankOutline, Workload, make_whole_tensor_problem
from manyhands.parallel.partitions.data_parallel import DataParallelCut
from manyhands.parallel.partitions.tensor.planner import TensorPartition, verify_scheme
from manyhands.research.literature.one_weird_trick.network import SplitNetwork, split_network
from manyhands.research.literature.one_weird_trick.replica import SplitNetworkReplica


@dataclass(frozen=True)
class OneWeirdTrick(DataParallelCut):
    """Convolutions divided by images and dense layers by neurons, on the same workers: those of the data axis.

    - ``scheme``: the passes in which images go through the dense layers, a, b or c
    - ``updates``: when dense layers are updated, once a step (``step``) or after every pass (``each``)
    - ``dense``: the module with which the dense layers begin; by default they are the Linear layers at the end of an
      `nn.Sequential` with only functions of single elements between them
    """

    user_loop_unsupported_reason: ClassVar[str] = Cut.user_loop_unsupported_reason
    scheme: str = "a"
    updates: str = "step"
    dense: str = ""

    axis: ClassVar[str] = "data"
    paper: ClassVar[Reference] = Reference(
        "A. Krizhevsky",
        "One weird trick for parallelizing convolutional neural networks",
        2014,
        "arXiv:1404.5997",
        survey="V-D",
    )

    def __str__(self) -> str:
        return f"tensor={self.asked.tensor}"

    @property
    def is_partitioned(self) -> bool:
        """Whether the dense layers are sharded, which is the case with more than one worker."""
        return self.asked.mesh["data"] > 1

    @property
    def runs_in_lockstep(self) -> bool:
        return not self.is_partitioned

    def max_local_batch_size(self, batch: int) -> int:
        """Return the whole ``batch``, because all images pass through every worker's dense layers."""
        return batch

    def find_problems(self, setting: PlanContext) -> list[Problem]:
        return [*super().find_problems(setting), *self._iter_conflicts(setting)]

    def _iter_conflicts(self, setting: PlanContext) -> Iterator[Problem]:
        options = self.asked
        mesh = options.mesh
        if any(mesh[axis] > 1 for axis in mesh if axis != "data"):
            yield Problem(
                f"{self} on {mesh}",
                "the workers that share the batch also share the dense layers.",
                f"Use a mesh with a data axis only, e.g. mesh=data={mesh.size} (--mesh data={mesh.size}).",
            )
        if options.shard:
            yield Problem(
                f"shard={options.shard} with {self}",
                "both divide tensors along the data axis.",
                "Use only one of them; shard=1 works with tensor=one_weird_trick.",
            )
        if not options.strategy.averages_gradients:
            yield Problem(
                f"{self} with {options.strategy}",
                "all workers pass through the dense layers together in every step, and average all other gradients.",
                "Use strategy=synchronous.",
            )
        if options.micro_batches not in (None, 1):
            yield Problem(
                f"{self} with micro_batches={options.micro_batches}",
                "a worker's share passes through the convolutions at once, and the scheme sets the passes of the "
                "dense layers.",
                "Leave micro_batches out, or use scheme=b or c for smaller passes.",
            )
        if not setting.elementwise and mesh["data"] > 1:
            yield make_whole_tensor_problem(str(self))
        if setting.clip and self.updates == "each":
            yield Problem(
                f"{self} with clip",
                "the norm of all gradients is known after the last pass, but the dense layers are updated before it.",
                "Leave clip out, or use updates=step.",
            )

    def fit(self, model: nn.Module, workload: Workload, notes: list[str]) -> dict[str, str]:
        if workload.loss is None:
            raise BadInput(
                f"{self} with loss=None: the outputs go to the task's loss. Give the loss to the task and let the "
                "model return outputs."
            )
        if self.is_partitioned:
            partition = self.dry_run(model, workload.sample[0])
            notes.append(f"cut among {self.asked.mesh['data']} workers: {partition}")
        return {}

    def dry_run(self, model: nn.Module, inputs: object) -> TensorPartition:
        """Try the partition on ``inputs`` without changing ``model``, and return it. Raises `BadInput` if it fails."""
        size = self.asked.mesh["data"]
        text = str(self.asked.tensor)
        return verify_scheme(
            model, functools.partial(self._split, inputs=inputs), size, inputs, text=text, same_rng=False
        )

    def _split(self, model: nn.Module, group: Communicator, inputs: object) -> SplitNetwork:
        return split_network(model, group, self.scheme, self.updates, self.dense, inputs=inputs)

    def divide(self, model: nn.Module, workload: Workload, comm: Communicator) -> LocalPartition:
        if not self.is_partitioned:
            return super().divide(model, workload, comm)
        group = comm.get_axis_group(frozenset({"data"}))
        with use_process_alone(comm):
            network = self._split(model, group, workload.sample[0])
        return LocalPartition(
            functools.partial(SplitNetworkReplica, network=network, blocks=network.blocks), network.blocks
        )

    def build_stages(self, model: nn.Module, workload: Workload, comm: Communicator) -> Sequence[nn.Module]:
        """Return the whole network, on which the memory prediction is based."""
        return [model]

    def outline_ranks(self, model: nn.Module, workload: Workload, ranks: Sequence[int]) -> Iterator[RankOutline]:
        """Yield each rank's model part and traffic, computed by formula as a dry run has only one worker's images."""
        if not self.is_partitioned:
            yield from super().outline_ranks(model, workload, ranks)
            return
        mesh = self.asked.mesh
        images = min(len(workload.train), workload.batch_size)
        counts = compute_shard_lengths(images, mesh.size)
        for rank in ranks:
            part = copy_model(model)
            network = self._split(part, MockCommunicator.from_mesh(mesh, rank), workload.sample[0])
            division = LocalPartition(SplitNetworkReplica, network.blocks)
            yield RankOutline(rank, part, division, network.sent_B(counts, rank))
