"""Partitions individual layers along the tensor axis, and replicates the others."""

import functools
from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Any, ClassVar

import torch
from torch import nn

from manyhands._internal.registry import Reference
from manyhands.communication.communicator import Communicator
from manyhands.engine.blocks import NativeBlocks
from manyhands.engine.tape import find_unhooked_gradient
from manyhands.errors import Problem, UnknownName
from manyhands.parallel.interfaces import Block, PlanContext
from manyhands.parallel.partitions.cut import LocalPartition, Workload
from manyhands.parallel.partitions.data_parallel import DataParallelCut
from manyhands.parallel.partitions.tensor import check_scheme_exists, parse_scheme
from manyhands.parallel.partitions.tensor.layers import ColumnLinear
from manyhands.parallel.partitions.tensor.planner import TRACE_SAMPLES, TensorPartition, plan_tensor_partition
from manyhands.parallel.replica.data_replica import DataReplica
from manyhands.parallel.replica.passes import get_model_arguments


@dataclass(frozen=True)
class TensorParallelCut(DataParallelCut):
    """Tensor parallelism: shards layers by given or auto-detected rules, or by a scheme for the whole network."""

    paper: ClassVar[Reference | None] = Reference(
        "M. Shoeybi, M. Patwary, R. Puri, P. LeGresley, J. Casper, B. Catanzaro",
        "Megatron-LM: training multi-billion parameter language models using model parallelism",
        2019,
        "arXiv 1909.08053",
        survey="V-B",
    )

    @property
    def supports_engine(self) -> bool:
        """Whether the plan's engine is ``native``, or may still become it."""
        is_by_rules = parse_scheme(self.asked.tensor) is None
        return not self.is_partitioned or (is_by_rules and self.asked.engine in ("eager", "native"))

    def find_problems(self, setting: PlanContext) -> list[Problem]:
        problems = super().find_problems(setting)
        tensor = self.asked.tensor
        mesh = self.asked.mesh
        scheme = parse_scheme(tensor)
        try:
            check_scheme_exists(scheme)
        except UnknownName as e:
            problems.append(Problem(f"tensor={tensor!r}", str(e), "E.g. tensor=auto."))
        if scheme is not None and mesh["pipeline"] > 1:
            problems.append(
                Problem(
                    f"tensor={tensor!r} on {mesh}",
                    "a scheme cuts a whole network, and a pipeline stage is only part of one.",
                    "Leave the pipeline axis out, or split layers by rules, e.g. tensor=auto.",
                )
            )
        return problems

    def fit(self, model: nn.Module, workload: Workload, notes: list[str]) -> dict[str, str]:
        """Verify the partitioned model, and record the layers that ``auto`` leaves whole because of their outputs."""
        size = self.asked.mesh["tensor"]
        if size == 1:
            return {}
        partition = self._plan_partition(model, workload, size, check_outputs=True)
        notes.append(f"cut among {size} workers: {partition}")
        is_changed = partition.rules and partition.text != (self.asked.tensor or "auto").strip()
        return {"tensor": partition.text} if is_changed else {}

    def partition_layers(self, model: nn.Module, workload: Workload, comm: Communicator) -> Mapping[str, Block]:
        group = comm.get_axis_group(frozenset({"tensor"}))
        if group.size == 1:
            return {}
        return self._plan_partition(model, workload, group.size).apply(model, group).blocks

    def divide(self, model: nn.Module, workload: Workload, comm: Communicator) -> LocalPartition:
        division = super().divide(model, workload, comm)
        if self.asked.engine != "native" or not self.is_partitioned:
            return division
        assert isinstance(division.replica, functools.partial)
        return replace(division, replica=functools.partial(NativeShardReplica, **division.replica.keywords))

    def _plan_partition(
        self, model: nn.Module, workload: Workload, size: int, *, check_outputs: bool = False
    ) -> TensorPartition:
        is_by_rules = parse_scheme(self.asked.tensor) is None
        per_pass = -(-self.replica_batch_size(workload) // self.micro_batches)
        samples = min(TRACE_SAMPLES, per_pass) if is_by_rules else 1
        inputs, *extra = get_model_arguments(*workload.train.rows(torch.arange(samples)), workload.loss)
        return plan_tensor_partition(
            model, self.asked.tensor, size, inputs, check_outputs=check_outputs, extra_arguments=tuple(extra)
        )


class NativeShardReplica(DataReplica):
    """Runs native regions from each sharded layer to the next collective.

    Torch computes the replicated layers in between. They are too short to gain, and so they round alike on all ranks.
    """

    def __init__(self, model: nn.Module, *args: Any, **options: Any) -> None:
        super().__init__(model, *args, **{**options, "engine": "eager"})
        self._native_blocks = NativeBlocks(model, find_unhooked_gradient)
        blocks = nn.ModuleList(self._native_blocks.attach_model(model))
        self._native_blocks.ignored = {id(p) for name, p in model.named_parameters() if name not in self.blocks}
        for layer in blocks.modules():
            if isinstance(layer, ColumnLinear):
                layer.overlaps = False
