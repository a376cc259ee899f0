"""Shards gradients, or also parameters, along the data axis; see the package docstring."""

import functools
import weakref
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import ClassVar

from torch import nn

from manyhands._internal.probe import copy_model
from manyhands.communication.communicator import Communicator
from manyhands.engine.blocks import stop_blocks
from manyhands.errors import Problem
from manyhands.parallel.interfaces import PlanContext
from manyhands.parallel.partitions.common.single_rank import MockCommunicator
from manyhands.parallel.partitions.cut import Cut, LocalPartition, RankOutline, Workload
from manyhands.parallel.partitions.sharded.replica import ShardedReplica
from manyhands.parallel.partitions.sharded.units import ShardUnits, find_shard_units
from manyhands.parallel.replica.passes import get_model_arguments
from manyhands.tasks.models import losses
from manyhands.tasks.optim import optimizers

#: Results of `ShardCut._find_units` by model, since each takes a forward pass.
_UNITS_CACHE: weakref.WeakKeyDictionary[nn.Module, dict[object, ShardUnits]] = weakref.WeakKeyDictionary()


@dataclass(frozen=True)
class ShardCut(Cut):
    """ZeRO-style sharding of gradients (``shard=2``), or of gradients and parameters (``shard=3``)."""

    user_loop_unsupported_reason: ClassVar[str] = ""

    def __str__(self) -> str:
        return f"shard={self.asked.shard}"

    @property
    def supports_engine(self) -> bool:
        """Whether the plan's engine is ``native``, or may still become it."""
        return self.asked.engine in ("eager", "native") and self.asked.mesh["data"] == self.asked.mesh.size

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
        return problems

    def fit(self, model: nn.Module, workload: Workload, notes: list[str]) -> dict[str, str]:
        notes.append(f"{self}: {self._find_units(model, workload)}")
        return {}

    def _find_units(self, model: nn.Module, workload: Workload) -> ShardUnits:
        cache = _UNITS_CACHE.setdefault(model, {})
        evaluated, frozen = workload.loss is not None, self.asked.shard == 3
        # A live model may have changed.
        key = evaluated, frozen, tuple((name, p.nbytes, p.requires_grad) for name, p in model.named_parameters())
        if key not in cache:
            inputs = get_model_arguments(*workload.sample, workload.loss)
            cache[key] = find_shard_units(model, inputs, evaluated=evaluated, frozen=frozen)
        return cache[key]

    def estimate_gathered_B(self, model: nn.Module, workload: Workload) -> tuple[int, int]:
        units = self._find_units(model, workload)
        sizes = {name: p.nbytes for name, p in model.named_parameters()}
        largest = max((sum(sizes[name] for name in unit.parameters) for unit in units.units), default=0)
        return largest, sum(sizes[name] for name in units.kept)

    def divide(self, model: nn.Module, workload: Workload, comm: Communicator) -> LocalPartition:
        """Leave the model whole: the replica shards the parameters, after the optimizer has been built on them."""
        replica = functools.partial(ShardedReplica, stage=self.asked.shard, engine=self.asked.engine)
        return LocalPartition(functools.partial(replica, sample=workload.sample, micro_batches=self.micro_batches))

    def build_stages(self, model: nn.Module, workload: Workload, comm: Communicator) -> Sequence[nn.Module]:
        return [model]

    def outline_ranks(self, model: nn.Module, workload: Workload, ranks: Sequence[int]) -> Iterator[RankOutline]:
        for rank in ranks:
            comm = MockCommunicator.from_mesh(self.asked.mesh, rank)
            part = copy_model(model)
            optimizer = optimizers.build(workload.optimizer, part)
            loss = losses.build(workload.loss)
            division = self.divide(part, workload, comm)
            replica = division.replica(
                part, optimizer, loss, comm, common=True, units=self._find_units(model, workload)
            )
            stop_blocks(part)
            assert isinstance(replica, ShardedReplica)
            sharded = LocalPartition(division.replica, replica.blocks)
            yield RankOutline(rank, part, sharded, replica.sent_B(), keeps_parameters=self.asked.shard == 2)
