"""Shards gradients, or also parameters, along the data axis; see the package docstring."""

from __future__ import annotations

import copy
import functools
import weakref
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import ClassVar

from torch import nn

from manyhands.communication import get_transport
from manyhands.communication.communicator import Communicator
from manyhands.errors import Problem
from manyhands.interfaces import PlanContext
from manyhands.models import losses
from manyhands.optim import optimizers
from manyhands.parallelism.common.single_rank import DryRunCommunicator
from manyhands.parallelism.cut import Cut, LocalPartition, RankOutline, Workload
from manyhands.parallelism.sharded.replica import ShardedReplica
from manyhands.parallelism.sharded.units import find_shard_units
from manyhands.replica.passes import get_model_arguments

#: Results of `ShardCut.estimate_gathered_B` by model, since finding its units takes a forward pass.
_GATHERED_B_CACHE: weakref.WeakKeyDictionary[nn.Module, dict[object, tuple[int, int]]] = weakref.WeakKeyDictionary()


@dataclass(frozen=True)
class ShardCut(Cut):
    """ZeRO-style sharding of gradients (``shard=2``), or of gradients and parameters (``shard=3``)."""

    user_loop_unsupported_reason: ClassVar[str] = ""

    def __str__(self) -> str:
        return f"shard={self.asked.shard}"

    def find_problems(self, setting: PlanContext) -> list[Problem]:
        mesh = self.asked.mesh
        problems = super().find_problems(setting)
        if any(mesh[axis] > 1 for axis in mesh if axis != "data"):
            problems.append(
                Problem(
                    f"{self} on {mesh}",
                    "it divides whole tensors along the data axis, but here they are already split along another axis.",
                    "Use a mesh with a data axis only for shard=2 or 3, or shard=1, which works with every mesh.",
                )
            )
        if get_transport(setting.transport).virtual:
            problems.append(
                Problem(
                    f"{self} in virtual time",
                    "the simulation cannot yet time exchanges within forward and backward.",
                    "Simulate shard=0 or 1; `manyhands plan` shows what shard=2 and 3 hold and send.",
                )
            )
        return problems

    def fit(self, model: nn.Module, workload: Workload, notes: list[str]) -> dict[str, str]:
        notes.append(f"{self}: {find_shard_units(model, get_model_arguments(*workload.sample, workload.loss))}")
        return {}

    def estimate_gathered_B(self, model: nn.Module, workload: Workload) -> tuple[int, int]:
        cache = _GATHERED_B_CACHE.setdefault(model, {})
        model_returns_loss = workload.loss is None
        sizes = {name: p.nbytes for name, p in model.named_parameters() if p.requires_grad}
        key = model_returns_loss, tuple(sizes.items())  # a live model may have changed
        if key not in cache:
            inputs = get_model_arguments(*workload.sample, losses.build(workload.loss))
            units = find_shard_units(model, inputs, evaluated=not model_returns_loss)
            largest = max((sum(sizes[name] for name in unit.parameters) for unit in units.units), default=0)
            cache[key] = largest, sum(sizes[name] for name in units.kept)
        return cache[key]

    def divide(self, model: nn.Module, workload: Workload, comm: Communicator) -> LocalPartition:
        """Leave the model whole: the replica shards the parameters, after the optimizer has been built on them."""
        return LocalPartition(
            functools.partial(
                ShardedReplica, stage=self.asked.shard, sample=workload.sample, micro_batches=self.micro_batches
            )
        )

    def build_stages(self, model: nn.Module, workload: Workload, comm: Communicator) -> Sequence[nn.Module]:
        return [model]

    def outline_ranks(self, model: nn.Module, workload: Workload, ranks: Sequence[int]) -> Iterator[RankOutline]:
        for rank in ranks:
            comm = DryRunCommunicator.from_mesh(self.asked.mesh, rank)
            part = copy.deepcopy(model)
            optimizer = optimizers.build(workload.optimizer, part)
            loss = losses.build(workload.loss)
            division = self.divide(part, workload, comm)
            replica = division.replica(part, optimizer, loss, comm, common=True)
            assert isinstance(replica, ShardedReplica)
            sharded = LocalPartition(division.replica, replica.blocks)
            yield RankOutline(rank, part, sharded, replica.sent_B(), keeps_parameters=self.asked.shard == 2)
