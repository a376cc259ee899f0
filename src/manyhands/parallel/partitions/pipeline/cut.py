"""Partitions a model into stages along the pipeline axis, through which micro-batches pass.

The stages of an `nn.Sequential` pass on plain tensors (`splitting.sequential`). For all other models, stages *replay*
the model's own forward (`splitting.replay`).
"""

import contextlib
import dataclasses
import functools
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, ClassVar, cast

import torch
from torch import Tensor, nn

from manyhands._internal.probe import copy_model, probe
from manyhands._internal.registry import Reference
from manyhands._internal.tensor_trees import list_output_tensors
from manyhands._internal.torch_compat.trees import tree_map_only
from manyhands.communication.communicator import Communicator
from manyhands.errors import BadInput, Problem
from manyhands.parallel.interfaces import PlanContext, slice_samples
from manyhands.parallel.partitions.common.inspection import allow_meta_parameters, find_batch_norms, has_meta_parameters
from manyhands.parallel.partitions.common.single_rank import MockCommunicator, use_process_alone
from manyhands.parallel.partitions.cut import LocalPartition, ReplicaFactory, Workload
from manyhands.parallel.partitions.pipeline.options import (
    DEFAULT_MICRO_BATCHES_PER_RANK,
    PipelineOptions,
    parse_pipeline_options,
)
from manyhands.parallel.partitions.pipeline.replica import PipelineReplica, keep_stages, raise_untrainable_stages
from manyhands.parallel.partitions.pipeline.scheduling.schedule import PipelineSchedule
from manyhands.parallel.partitions.pipeline.splitting.replay import Handover, ReplayStage, build_replay_stages
from manyhands.parallel.partitions.pipeline.splitting.replay_layout import ReplayLayout, ReplayPlanner
from manyhands.parallel.partitions.pipeline.splitting.sequential import (
    find_split_points,
    has_plain_stages,
    split_into_stages,
)
from manyhands.parallel.partitions.pipeline.splitting.stages import PipelineStages
from manyhands.parallel.partitions.pipeline.tied_weights import TiedWeights, find_loans
from manyhands.parallel.partitions.pipeline.verification import verify_operators, verify_stages
from manyhands.parallel.partitions.tensor.cut import TensorParallelCut
from manyhands.parallel.replica.passes import get_model_arguments

_REPLAY_SAMPLES = 2  # of a traced batch: the fewest that BatchNorm accepts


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
        return self.asked.engine == "native" and self.asked.mesh["tensor"] == 1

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
        _ = self.schedule  # building validates it
        return super().find_problems(setting)

    def fit(self, model: nn.Module, workload: Workload, notes: list[str]) -> dict[str, str]:
        """Choose stage boundaries, unless the plan names them, and verify the stages."""
        ranks = self.asked.mesh["pipeline"]
        micro_batches = self.micro_batches
        resolved = super().fit(model, workload, notes)
        if ranks == 1:
            return resolved
        notes += self._check_micro_batch_size(model, workload)
        if micro_batches < ranks:
            notes.append(
                f"micro_batches={micro_batches} on {ranks} workers never keeps all of them busy; the default is "
                f"{DEFAULT_MICRO_BATCHES_PER_RANK * ranks} (--micro-batches)"
            )
        options = self.pipeline_options
        if options.cut is not None and len(options.cut) != self.schedule.stages - 1:
            raise BadInput(
                f"pipeline={options}: {self.schedule.stages} stages on {ranks} ranks need {self.schedule.stages - 1} "
                f"modules to split before, and cut= names {len(options.cut)}."
            )
        options, stages = self._fit_stages(model, workload)
        notes.append(f"split into {len(stages.stages)} stages: {'; '.join(str(stages).splitlines())}")
        return {**resolved, "pipeline": str(options)}

    def _fit_stages(self, model: nn.Module, workload: Workload) -> tuple[PipelineOptions, PipelineStages]:
        """Return the first that works of: balanced plain stages, stages that replay, and uneven plain stages."""
        if self._replays(model, workload):
            return self._fit_replay(model, workload)
        with contextlib.suppress(BadInput):
            if fitted := self._fit_sequential(model, workload, evenly=True):
                return fitted
        try:
            return self._fit_replay(model, workload)
        except BadInput:
            with contextlib.suppress(BadInput):
                if fitted := self._fit_sequential(model, workload, evenly=False):
                    return fitted
            raise

    def _fit_sequential(
        self, model: nn.Module, workload: Workload, *, evenly: bool
    ) -> tuple[PipelineOptions, PipelineStages] | None:
        """Split into stages that pass on plain tensors, balanced by timing; return None, or raise `BadInput`, if the
        model's forward has to be replayed instead.
        """
        is_meta = has_meta_parameters(model)
        names: Sequence[str] | None = self.pipeline_options.cut
        if names is None and is_meta:
            names = self._find_replay_points(_make_planner(model, workload), workload, refines=False)
        elif names is None:
            inputs = workload.inputs(self._count_micro_batch_rows(workload))
            is_fused = self.asked.engine != "eager"
            names = find_split_points(model, self.schedule.stages, inputs, fused=is_fused, evenly=evenly)
        stages = split_into_stages(model, names)
        has_plain_outputs = is_meta or verify_stages(model, stages, self.schedule, _get_sample_inputs(workload))
        return (dataclasses.replace(self.pipeline_options, cut=tuple(names)), stages) if has_plain_outputs else None

    def _fit_replay(self, model: nn.Module, workload: Workload) -> tuple[PipelineOptions, PipelineStages]:
        """Split into stages that run the model's own forward, balanced by counted operations."""
        planner = _make_planner(model, workload)
        names = self.pipeline_options.cut
        if names is not None:
            return self._check_replay(model, planner, names)
        names = self._find_replay_points(planner, workload, refines=True)
        try:
            return self._check_replay(model, planner, names)
        except BadInput:
            between_blocks = self._find_replay_points(planner, workload, refines=False)
            if between_blocks == names:
                raise
            return self._check_replay(model, planner, between_blocks)

    def _check_replay(
        self, model: nn.Module, planner: ReplayPlanner, names: Sequence[str]
    ) -> tuple[PipelineOptions, PipelineStages]:
        """Return the options and the stages that begin at ``names``; raise `BadInput` if they would train wrongly."""
        layout = planner.build_layout(names, allows_ties=self._allows_ties)
        trained = [layout.find_users(name) for name, p in model.named_parameters() if p.requires_grad]
        owners = {self.schedule.stage_rank(max(users)) for users in trained if users}
        for rank in set(range(self.schedule.ranks)) - owners:
            raise_untrainable_stages(self.schedule.get_rank_stages(rank))
        stages = build_replay_stages(model, layout)
        sample = Handover.unpack(planner.arguments, ())
        if has_meta_parameters(model):
            verify_operators(model, stages, sample)
        else:
            verify_stages(model, stages, self.schedule, sample)
        for loan in find_loans(model, layout, self.schedule):  # so that the note counts them once
            for stage in self.schedule.get_rank_stages(loan.borrower):
                cast(ReplayStage, stages.stages[stage]).disown(loan.name)
        return dataclasses.replace(self.pipeline_options, cut=tuple(names), replay=True), stages

    def _find_replay_points(self, planner: ReplayPlanner, workload: Workload, *, refines: bool) -> tuple[str, ...]:
        names = planner.find_split_points(
            self.schedule.stages,
            scale=self._count_micro_batch_rows(workload) / _REPLAY_SAMPLES,
            micro_batches=self.micro_batches,
            allows_ties=self._allows_ties,
            refines=refines and self.asked.mesh["tensor"] == 1,  # tensor parallelism changes what is inside a block
        )
        return tuple(names)

    @property
    def _allows_ties(self) -> bool:
        """Whether stages may share a trainable parameter, which must then stay unchanged during a batch."""
        return not self.asked.strategy.updates_during_passes

    def _count_micro_batch_rows(self, workload: Workload) -> int:
        return min(len(workload.train), -(-workload.batch_size // (self.asked.mesh["data"] * self.micro_batches)))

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
        layout = None
        if self._replays(model, workload):
            with use_process_alone(comm):
                layout = self._get_layout(model, workload)
        blocks = self.partition_layers(model, workload, comm)
        group = comm.get_axis_group(frozenset({"pipeline"}))
        if layout is not None:
            all_stages = build_replay_stages(model, layout).stages
        elif group.size == 1:
            all_stages = (model,)
        else:
            all_stages = split_into_stages(model, self.pipeline_options.cut or ()).stages
        stages: dict[int, Any] = {s: all_stages[s] for s in self.schedule.get_rank_stages(group.rank)}
        loans = [] if layout is None else find_loans(model, layout, self.schedule, blocks)
        tied = TiedWeights(model, stages, loans, group) if loans else None
        if group.size > 1:
            keep_stages(model, stages, all_stages)
        replica = functools.partial(
            self.replica_factory,
            stages=stages,
            schedule=self.schedule,
            recompute=self.asked.recompute,
            blocks=blocks,
            tied=tied,
            native=self.asked.engine == "native",
        )
        return LocalPartition(replica, blocks, tuple(stages))

    def _replays(self, model: nn.Module, workload: Workload) -> bool:
        options = self.pipeline_options
        is_whole = self.asked.mesh["pipeline"] == 1
        return options.replay or workload.loss is None or not (is_whole or has_plain_stages(model, options.cut or ()))

    @functools.cached_property
    def _layouts(self) -> dict[Any, ReplayLayout]:
        """The layouts found so far, so that the outlines of all ranks trace the model only once."""
        return {}

    def _get_layout(self, model: nn.Module, workload: Workload) -> ReplayLayout:
        """Return the layout of stages that replay ``model``, which must still be whole."""
        key = type(model), id(workload.train), *((name, p.shape) for name, p in model.named_parameters())
        if key not in self._layouts:
            self._layouts[key] = _make_planner(model, workload).build_layout(self.pipeline_options.cut or ())
        return self._layouts[key]

    def build_stages(self, model: nn.Module, workload: Workload, comm: Communicator) -> Sequence[nn.Module]:
        """Return the stages of all ranks."""
        copied = copy_model(model)
        self.partition_layers(copied, workload, comm)
        if self._replays(model, workload):
            return build_replay_stages(copied, self._get_layout(model, workload)).stages
        if self.asked.mesh["pipeline"] == 1:
            return [copied]
        return split_into_stages(copied, self.pipeline_options.cut or ()).stages

    def estimate_stage_traffic_B(self, model: nn.Module, workload: Workload, comm: MockCommunicator) -> list[int]:
        """Estimate the bytes that each stage sends in a step; stages that replay are measured on one micro-batch."""
        if not self._replays(model, workload):
            return super().estimate_stage_traffic_B(model, workload, comm)
        stages = cast(Sequence[ReplayStage], self.build_stages(model, workload, comm))
        samples = self.replica_batch_size(workload)
        batch = workload.train.rows(torch.arange(samples) % len(workload.train))
        rows = -(-samples // self.micro_batches)
        arguments = stages[0].get_arguments(*slice_samples(batch, 0, rows))
        stages_B = [sent_B * samples // rows for sent_B in _measure_replay_traffic_B(stages, arguments, comm)]
        whole_shapes = {name: p.shape for name, p in model.named_parameters()}
        sharded = [name for name, p in stages[0].model.named_parameters() if p.shape != whole_shapes.get(name)]
        for loan in find_loans(stages[0].model, stages[0].layout, self.schedule, sharded):
            for rank in (loan.owner, loan.borrower):
                stages_B[self.schedule.get_rank_stages(rank)[0]] += loan.count_sent_B(batch)
        return stages_B


def _make_planner(model: nn.Module, workload: Workload) -> ReplayPlanner:
    inputs, target = workload.train.rows(torch.arange(_REPLAY_SAMPLES) % len(workload.train))
    return ReplayPlanner(model, get_model_arguments(inputs, target, workload.loss), returns_loss=workload.loss is None)


def _measure_replay_traffic_B(
    stages: Sequence[ReplayStage], arguments: tuple[Any, ...], comm: Communicator
) -> list[int]:
    """Measure the bytes that each stage sends for a micro-batch, to its neighbors and in its own collectives."""
    stages_B = []
    value = Handover.unpack(arguments, ())
    with probe(stages) as stages, allow_meta_parameters(stages[0].model):
        for stage in stages:
            find_batch_norms(stage).eval()  # a micro-batch may have one sample
            sent_B = sum(x.nbytes for x in value.tensors if x.requires_grad) - comm.counters.sent_B("cut")
            value = stage(value)
            if comm.mesh["tensor"] > 1:
                roots = [x for x in list_output_tensors(value) if x.requires_grad]
                torch.autograd.backward(roots, [torch.ones_like(x) for x in roots])
            if isinstance(value, Handover):
                value = tree_map_only(Tensor, lambda x: x.detach().requires_grad_(x.requires_grad).clone(), value)
                sent_B += len(value.context.transcript) + sum(x.nbytes for x in value.tensors)
            stages_B.append(sent_B + comm.counters.sent_B("cut"))
    return stages_B


def _get_sample_inputs(workload: Workload) -> Any:
    """Return the inputs of up to four training samples, on which the pipeline stages are verified."""
    return workload.inputs(min(len(workload.train), workload.batch_size, 4))
