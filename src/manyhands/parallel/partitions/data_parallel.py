"""Data parallelism: every worker has the whole model and a share of the batch (pattern parallelism)."""

import functools
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import ClassVar

from torch import nn

from manyhands.communication.communicator import Communicator
from manyhands.parallel.interfaces import Block
from manyhands.parallel.partitions.common.single_rank import MockCommunicator
from manyhands.parallel.partitions.cut import Cut, LocalPartition, Workload
from manyhands.parallel.replica.data_replica import DataReplica


@dataclass(frozen=True)
class DataParallelCut(Cut):
    """Replicates the whole model on every worker."""

    user_loop_unsupported_reason: ClassVar[str] = ""

    @property
    def is_partitioned(self) -> bool:
        """Whether the model is split among workers, that is, a mesh axis other than data has several ranks."""
        return any(self.asked.mesh[axis] > 1 for axis in self.asked.mesh if axis != "data")

    @property
    def runs_in_lockstep(self) -> bool:
        return self.asked.strategy.averages_gradients

    def partition_layers(self, model: nn.Module, workload: Workload, comm: Communicator) -> Mapping[str, Block]:
        """Partition layers in place and return this rank's shards; a collective hook for subclasses, a no-op here."""
        return {}

    def divide(self, model: nn.Module, workload: Workload, comm: Communicator) -> LocalPartition:
        blocks = self.partition_layers(model, workload, comm)
        replica = functools.partial(
            DataReplica,
            micro_batches=self.micro_batches,
            sparse=self.asked.strategy.supports_sparse_gradients,
            blocks=blocks,
            in_step=self.runs_in_lockstep,
            engine=self.asked.engine,
        )
        return LocalPartition(replica, blocks)

    def build_stages(self, model: nn.Module, workload: Workload, comm: Communicator) -> Sequence[nn.Module]:
        return super().build_stages(model, workload, comm) if self.is_partitioned else [model]

    def estimate_stage_traffic_B(self, model: nn.Module, workload: Workload, comm: MockCommunicator) -> list[int]:
        return super().estimate_stage_traffic_B(model, workload, comm) if self.is_partitioned else [0]
