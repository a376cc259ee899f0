"""Shards gradients, or also parameters, along the data axis; see the package docstring."""

from __future__ import annotations

import copy
import functools
import weakref
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import ClassVar

from torch import nn

from manyhands.communication import transport_named
from manyhands.communication.communicator import Communicator
from manyhands.errors import Problem
from manyhands.interfaces import Setting
from manyhands.models import losses
from manyhands.optim import optimizers
from manyhands.parallelism.common.single_rank import LoneRank
from manyhands.parallelism.cut import Cut, Division, Held, Workload
from manyhands.parallelism.sharded.replica import ShardedReplica
from manyhands.parallelism.sharded.units import units_of
from manyhands.replica.passes import arguments

#: Results of `ShardCut.units_B` by model, since finding its units takes a forward pass.
_UNITS_B: weakref.WeakKeyDictionary[nn.Module, dict[object, tuple[int, int]]] = weakref.WeakKeyDictionary()


@dataclass(frozen=True)
class ShardCut(Cut):
    """The partition that a plan selects with ``shard=2`` or ``shard=3``."""

    needs_the_loop: ClassVar[str] = ""

    def __str__(self) -> str:
        return f"shard={self.asked.shard}"

    def problems(self, setting: Setting) -> list[Problem]:
        mesh = self.asked.mesh
        problems = super().problems(setting)
        if any(mesh[axis] > 1 for axis in mesh if axis != "data"):
            problems.append(
                Problem(
                    f"{self} on {mesh}",
                    "it divides whole tensors along the data axis, but here they are already split along another axis.",
                    "Use a mesh with a data axis only for shard=2 or 3, or shard=1, which works with every mesh.",
                )
            )
        if transport_named(setting.transport).virtual:
            problems.append(
                Problem(
                    f"{self} in virtual time",
                    "the simulation cannot yet time exchanges within forward and backward.",
                    "Simulate shard=0 or 1; `manyhands plan` shows what shard=2 and 3 hold and send.",
                )
            )
        return problems

    def fit(self, model: nn.Module, workload: Workload, notes: list[str]) -> dict[str, str]:
        notes.append(f"{self}: {units_of(model, arguments(*workload.sample, workload.loss))}")
        return {}

    def units_B(self, model: nn.Module, workload: Workload) -> tuple[int, int]:
        cache = _UNITS_B.setdefault(model, {})
        model_returns_loss = workload.loss is None
        sizes = {name: p.nbytes for name, p in model.named_parameters() if p.requires_grad}
        key = model_returns_loss, tuple(sizes.items())  # a live model may have changed
        if key not in cache:
            inputs = arguments(*workload.sample, losses.build(workload.loss))
            units = units_of(model, inputs, evaluated=not model_returns_loss)
            largest = max((sum(sizes[name] for name in unit.parameters) for unit in units.units), default=0)
            cache[key] = largest, sum(sizes[name] for name in units.kept)
        return cache[key]

    def divide(self, model: nn.Module, workload: Workload, comm: Communicator) -> Division:
        """Leave the model whole: the replica shards the parameters, after the optimizer has been built on them."""
        return Division(
            functools.partial(
                ShardedReplica, stage=self.asked.shard, sample=workload.sample, micro_batches=self.micro_batches
            )
        )

    def stages(self, model: nn.Module, workload: Workload, comm: Communicator) -> Sequence[nn.Module]:
        return [model]

    def outline(self, model: nn.Module, workload: Workload, ranks: Sequence[int]) -> Iterator[Held]:
        for rank in ranks:
            comm = LoneRank.on(self.asked.mesh, rank)
            part = copy.deepcopy(model)
            optimizer = optimizers.build(workload.optimizer, part)
            loss = losses.build(workload.loss)
            division = self.divide(part, workload, comm)
            replica = division.replica(part, optimizer, loss, comm, common=True)
            assert isinstance(replica, ShardedReplica)
            sharded = Division(division.replica, replica.blocks)
            yield Held(rank, part, sharded, replica.sent_B(), keeps_parameters=self.asked.shard == 2)
