"""Data parallelism: every worker has the whole model and a share of the batch (survey §V-A, pattern parallelism)."""

from __future__ import annotations

import functools
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import ClassVar

from torch import nn

from manyhands.communication.communicator import Communicator
from manyhands.interfaces import Block
from manyhands.parallelism.common.single_rank import LoneRank
from manyhands.parallelism.cut import Cut, Division, Workload
from manyhands.replica.data_replica import DataReplica


@dataclass(frozen=True)
class Undivided(Cut):
    """Replicates the whole model on every worker."""

    needs_the_loop: ClassVar[str] = ""

    @property
    def divides(self) -> bool:
        """Whether the mesh has an axis other than data."""
        return any(self.asked.mesh[axis] > 1 for axis in self.asked.mesh if axis != "data")

    @property
    def in_step(self) -> bool:
        return self.asked.strategy.averages_gradients

    def cut_layers(self, model: nn.Module, workload: Workload, comm: Communicator) -> Mapping[str, Block]:
        """Partition layers in place and return this rank's shards; this class partitions none. Collective."""
        return {}

    def divide(self, model: nn.Module, workload: Workload, comm: Communicator) -> Division:
        blocks = self.cut_layers(model, workload, comm)
        replica = functools.partial(
            DataReplica,
            micro_batches=self.micro_batches,
            sparse=self.asked.strategy.sparse,
            blocks=blocks,
            in_step=self.in_step,
            engine=self.asked.engine,
        )
        return Division(replica, blocks)

    def stages(self, model: nn.Module, workload: Workload, comm: Communicator) -> Sequence[nn.Module]:
        return super().stages(model, workload, comm) if self.divides else [model]

    def sent_by_stage(self, model: nn.Module, workload: Workload, comm: LoneRank) -> list[int]:
        return super().sent_by_stage(model, workload, comm) if self.divides else [0]
