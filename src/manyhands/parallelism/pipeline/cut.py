"""Partitions a model into stages along the pipeline axis, through which micro-batches pass (survey §V-C)."""

from __future__ import annotations

import copy
import functools
import threading
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, ClassVar

import torch
from torch import Tensor, nn

from manyhands._internal.registry import Reference
from manyhands._internal.renamed import keep_old_names
from manyhands._internal.torch_compat import tree_map_only
from manyhands.communication.communicator import Communicator
from manyhands.engines.chain.pipeline_stage import NativeStage
from manyhands.errors import BadInput, Problem
from manyhands.interfaces import PlanContext
from manyhands.parallelism.common.inspection import find_batch_norms
from manyhands.parallelism.cut import LocalPartition, ReplicaFactory, Workload
from manyhands.parallelism.pipeline.dry_run import verify_stages
from manyhands.parallelism.pipeline.options import (
    DEFAULT_MICRO_BATCHES_PER_RANK,
    PipelineOptions,
    parse_pipeline_options,
)
from manyhands.parallelism.pipeline.replica import PipelineReplica, keep_stages
from manyhands.parallelism.pipeline.scheduling.schedule import PipelineSchedule
from manyhands.parallelism.pipeline.splitting.stages import find_split_points, split_into_stages
from manyhands.parallelism.pipeline.state_guard import undo_changes
from manyhands.parallelism.tensor.cut import TensorParallelCut

_TRACING_LOCK = threading.Lock()  # tracing changes how the whole process calls modules, and workers may be threads


@keep_old_names(makes_replica="replica_factory", pipelining="pipeline_options")
@dataclass(frozen=True)
class PipelineCut(TensorParallelCut):
    """Splits a model into pipeline stages that follow a schedule; their layers may also be tensor-parallel."""

    user_loop_unsupported_reason: ClassVar[str] = (
        "a pipeline interleaves the forward and backward passes of several micro-batches."
    )
    paper: ClassVar[Reference | None] = None  # each schedule has its own

    @property
    def pipeline_options(self) -> PipelineOptions:
        """The schedule's name and options, and where stages begin."""
        return parse_pipeline_options(self.asked.pipeline)

    @property
    def runs_in_lockstep(self) -> bool:
        return False

    @property
    def supports_engine(self) -> bool:
        """Whether the plan's engine can run the stages: only the native one can, without tensor parallelism."""
        return self._is_native and self.asked.mesh["tensor"] == 1

    @property
    def _is_native(self) -> bool:
        return self.asked.engine == "native"

    @property
    def micro_batches(self) -> int:
        """The number of micro-batches: as the plan or a custom schedule sets it, else enough to fill the pipeline."""
        ranks = self.asked.mesh["pipeline"]
        if self.asked.micro_batches is not None or ranks == 1:
            return super().micro_batches
        return self.pipeline_options.micro_batches or DEFAULT_MICRO_BATCHES_PER_RANK * ranks

    @functools.cached_property
    def schedule(self) -> PipelineSchedule:
        return self.pipeline_options.build_schedule(self.asked.mesh["pipeline"], self.micro_batches)

    def find_problems(self, setting: PlanContext) -> list[Problem]:
        """Return the problems with the plan's pipeline options; raise `BadInput` for a schedule that cannot run."""
        self.schedule.validate()
        return super().find_problems(setting)

    def fit(self, model: nn.Module, workload: Workload, notes: list[str]) -> dict[str, str]:
        """Choose stage boundaries by timing, unless the plan names them, and dry-run the stages."""
        ranks = self.asked.mesh["pipeline"]
        micro_batches = self.micro_batches
        if workload.loss is None:
            raise BadInput(
                f"{self.asked.strategy} on {self.asked.mesh} with loss=None: the last stage passes its outputs to a "
                "loss. Give the loss to the task and let the model return outputs."
            )
        resolved = super().fit(model, workload, notes)
        if ranks == 1:
            return resolved
        notes += self._check_micro_batch_size(model, workload)
        options = self.pipeline_options
        schedule = self.schedule
        train = workload.train
        if micro_batches < ranks:
            notes.append(
                f"micro_batches={micro_batches} on {ranks} workers never keeps all of them busy; the default is "
                f"{DEFAULT_MICRO_BATCHES_PER_RANK * ranks} (--micro-batches)"
            )
        if options.cut is None:
            rows = min(len(train), -(-workload.batch_size // (self.asked.mesh["data"] * micro_batches)))
            names = find_split_points(model, schedule.stages, workload.inputs(rows), fused=self._is_native)
            options = options.with_split_points(names)
        stages = split_into_stages(model, options.cut or ())
        if len(stages.stages) != schedule.stages:
            raise BadInput(
                f"pipeline={options}: {schedule.stages} stages on {ranks} ranks need {schedule.stages - 1} modules "
                f"to cut before, and cut= names {len(stages.stages) - 1}."
            )
        verify_stages(model, stages, schedule, _get_sample_inputs(workload))
        notes.append(f"cut into {len(stages.stages)} stages: {'; '.join(str(stages).splitlines())}")
        return {**resolved, "pipeline": str(options)}

    def _check_micro_batch_size(self, model: nn.Module, workload: Workload) -> list[str]:
        """Return notes about small micro-batches; raise `BadInput` if they are too small for BatchNorm."""
        replicas = self.asked.mesh["data"]
        micro_batches = self.micro_batches
        share = min(workload.batch_size, len(workload.train)) // replicas
        min_samples = share // micro_batches
        if find_batch_norms(model):
            if min_samples < 2:
                raise BadInput(
                    f"a batch of {workload.batch_size} as {micro_batches} micro-batches on each of {replicas} "
                    f"replicas: BatchNorm normalizes within a micro-batch, and {min_samples} samples have no "
                    f"variance. Use a larger batch, or at most micro_batches={max(share // 2, 1)} (--micro-batches)."
                )
            return [f"BatchNorm normalises within a micro-batch, of {min_samples} samples here"]
        if min_samples < 1:
            return [f"{share} samples for each replica in {micro_batches} micro-batches: some of them are empty"]
        return []

    @property
    def replica_factory(self) -> ReplicaFactory:
        """The callable that creates the replica which runs a rank's pipeline stages."""
        return PipelineReplica

    def divide(self, model: nn.Module, workload: Workload, comm: Communicator) -> LocalPartition:
        blocks = self.partition_layers(model, workload, comm)
        stages = self._keep_local_stages(model, workload, comm)
        replica = functools.partial(
            self.replica_factory,
            stages=stages,
            schedule=self.schedule,
            recompute=self.asked.recompute,
            blocks=blocks,
        )
        return LocalPartition(replica, blocks, tuple(stages))

    def _keep_local_stages(self, model: nn.Module, workload: Workload, comm: Communicator) -> dict[int, nn.Module]:
        """Return this rank's stages, and remove the tensors of all other stages from ``model``."""
        group = comm.get_axis_group(frozenset({"pipeline"}))
        if group.size == 1:
            return {0: model}
        names = self.pipeline_options.cut
        assert names is not None, "fit() has chosen the stage boundaries"
        with comm.count_as("control"):
            comm.barrier()
        with _TRACING_LOCK:
            all_stages = split_into_stages(model, names).stages
            if self._is_native:
                all_stages = self._make_native(model, all_stages, workload)
        with comm.count_as("control"):
            comm.barrier()
        local_stages = {s: all_stages[s] for s in self.schedule.get_rank_stages(group.rank)}
        keep_stages(model, local_stages, all_stages)
        return local_stages

    def _make_native(self, model: nn.Module, stages: Sequence[nn.Module], workload: Workload) -> tuple[nn.Module, ...]:
        """Wrap all ``stages`` of ``model`` for the native engine, each with an example of its inputs."""
        with undo_changes(model), torch.no_grad():
            examples = [_get_sample_inputs(workload)]
            for stage in stages[:-1]:
                examples.append(stage(tree_map_only(Tensor, Tensor.clone, examples[-1])))
        return tuple(
            NativeStage(stage, example, splits_backward=self.schedule.splits_backward)
            for stage, example in zip(stages, examples, strict=True)
        )

    def build_stages(self, model: nn.Module, workload: Workload, comm: Communicator) -> Sequence[nn.Module]:
        """Return the stages of all ranks."""
        copied = copy.deepcopy(model)
        self.partition_layers(copied, workload, comm)
        if self.asked.mesh["pipeline"] == 1:
            return [copied]
        return split_into_stages(copied, self.pipeline_options.cut or ()).stages


def _get_sample_inputs(workload: Workload) -> Any:
    """Return the inputs of up to four training samples, for dry runs of the pipeline stages."""
    return workload.inputs(min(len(workload.train), workload.batch_size, 4))
