"""Predicts each worker's peak memory, broken down by category, before training starts.

    parameters, gradients, optimizer   exact, by dtype and by how the model is partitioned: `training.outline`
    activations                        what is live in forward, backward or evaluation (`liveness`); in a pipeline in
                                       the order of its schedule, so for all micro-batches in flight
    buffers                            of strategy and transport: centers, residuals, rows, gathered units,
                                       stashed weights, what stages hand over (`copies`, `timeline`)
    temporaries                        of the update
    mapped                             shared memory beyond these: a worker reads others' slots
    data                               the data set in memory
    process                            interpreter, torch and the code of kernels run (`get_process_memory`), measured
    allocator                          what malloc keeps beyond what is live (`heap`)

There are two totals. ``tensors_B`` is what a device's memory must hold. ``get_resident_B`` predicts a run's
``peak_memory_B``: the largest resident set while loading, building, or training with its evaluations.

Not included: memory of NumPy (compressors), of checkpoints while they are written, and of messages in an AMPNet graph.
A network that a scheme partitions along the data axis is treated as if it were whole. For a model on the meta device
(`prediction.large`), evaluations are left out, and the workers of a partition are taken to build only their parts.

The ``native`` engine peaks in the steps that torch repeats as a check, with a second copy of the gradients among the
temporaries. The arena of a recorded step, assumed as large as torch's activations, lies outside malloc's heap. A small
one adds to the activations. A large one is released while torch checks, and adds to updates and evaluations; these are
recorded too, and so spread over all of the heap that the check has left.
Partitioned and large published models are checked one block at a time.

Other engines are assumed to need what ``eager`` does: the memory of the compiler of ``compiled`` is not included, nor
is what ``graph`` keeps allocated.
"""

import functools
import weakref
from dataclasses import dataclass, replace
from typing import Any

from torch import nn

from manyhands.communication import get_transport
from manyhands.communication.topology import split_evenly
from manyhands.communication.transports.shared.communicator import STAGING_B
from manyhands.engine.blocks import find_blocks
from manyhands.engine.native import runs_in_blocks
from manyhands.engine.tape import MAX_IDLE_ARENA_B
from manyhands.parallel.interfaces import Strategy
from manyhands.parallel.partitions.common.single_rank import MockCommunicator
from manyhands.parallel.partitions.pipeline.scheduling.schedule import PipelineAction, count_stage_peak_in_flight
from manyhands.planning.prediction.large.layout import PlanLayout, is_on_meta
from manyhands.planning.prediction.memory import copies
from manyhands.planning.prediction.memory.liveness import PassMemory, compute_peak_B, count_tree_B, trace_passes
from manyhands.planning.prediction.memory.parts import PlanMemory, WorkerMemory
from manyhands.planning.prediction.memory.passes import take_largest, trace_whole_pass
from manyhands.planning.prediction.memory.process import (
    LARGE_ACTIVATIONS_B,
    DatasetMemory,
    ProcessMemory,
    get_dataset_memory,
    get_process_memory,
)
from manyhands.planning.prediction.memory.timeline import MemoryPeak, WorkerAllocations, replay_run
from manyhands.planning.prediction.profiles.cache import fingerprint_data, fingerprint_model
from manyhands.tasks.data import Splits
from manyhands.tasks.data.dataset import Arrays
from manyhands.tasks.models import losses
from manyhands.tasks.optim import optimizers
from manyhands.tasks.optim.update_rules import find_local_rule
from manyhands.training.evaluation.evaluator import choose_chunk_size
from manyhands.training.outline import WorkerOutline, build_outline
from manyhands.training.partitioning import make_workload
from manyhands.training.plan import ResolvedPlan
from manyhands.training.plan.partitioning import build_cut
from manyhands.training.task import Task

#: The holes that recording blocks leaves in the heap, as a share of the activations. Fitted to sharded transformers.
RECORDING_HOLES = 0.5


def predict_memory(
    task: Task,
    plan: ResolvedPlan,
    model: nn.Module,
    splits: Splits,
    *,
    evaluate: str | int = "epoch",
    data_dir: str | None = None,
    measured: ProcessMemory | None = None,
    data: DatasetMemory | None = None,
) -> PlanMemory:
    """Predict the peak memory of a resolved plan's workers. ``model`` is as its factory built it, and is not changed.

    ``evaluate`` is as in `api.train`. ``measured`` and ``data`` are the memory of a worker's process and of the data
    set; by default those of this machine, which are looked up or measured (a few seconds each, once).
    """
    workers = _MemoryEstimator(task, plan, model, splits)
    if is_on_meta(model):
        layout = PlanLayout(task, plan, model, splits)
        held = layout.outline_ranks(layout.list_fullest_ranks())
        parts = build_outline(task, plan, (), model, splits, held=held).parts
        batch_B = layout.rows * count_tree_B(layout.workload.sample)
        traced = TracedPasses(layout.summarize_memory(), (), batch_B, 0)
    else:
        parts = build_outline(task, plan, (), model, splits, ranks=workers.ranks).parts
        traced = workers.trace(evaluated=evaluate != "never")
    operators = {name for stage in traced.learning for name in stage.operators}
    own_step = find_local_rule(optimizers.build_probe(task.optimizer, lambda: model), 0) is None
    with_transformers = any(type(module).__module__.startswith("transformers.") for module in model.modules())
    base = measured or get_process_memory(plan.transport, plan.mesh.size, with_transformers)
    large = max(compute_peak_B((*stage.forward, *stage.backward)) for stage in traced.learning) >= LARGE_ACTIVATIONS_B
    process_B = base.estimate_running_B(
        operators, own_step=own_step, large=large, records=plan.engine == "native", pipelined=workers.pipelined
    )
    data_memory = data or _estimate_data_memory(task, splits, plan, data_dir)
    return PlanMemory(
        tuple(
            workers.compute_footprint(part, traced, process_B, base.started_B or process_B, data_memory)
            for part in parts
        )
    )


@dataclass(frozen=True)
class TracedPasses:
    """The traced memory events of each stage, for training on a micro-batch and for evaluating a test chunk."""

    learning: tuple[PassMemory, ...]
    evaluation: tuple[PassMemory, ...]
    batch_B: int
    chunk_B: int


_TRACES: weakref.WeakKeyDictionary[nn.Module, dict[Any, TracedPasses]] = weakref.WeakKeyDictionary()


class _MemoryEstimator:
    """Computes the peak memory of a plan's workers, each from the part of the model that `build_outline` assigns it."""

    def __init__(self, task: Task, plan: ResolvedPlan, model: nn.Module, splits: Splits) -> None:
        self.task = task
        self.plan = plan
        self.model = model
        self.parameters = dict(model.named_parameters())
        self.is_on_meta = is_on_meta(model)
        self.buffers_B = sum(b.nbytes for b in model.buffers())
        self.splits = splits
        self.transport = get_transport(plan.transport)
        self.strategy = plan.strategy
        self.cut = build_cut(plan)
        self.schedule = self.cut.schedule
        self.replicas = plan.mesh["data"]
        self.pipelined = plan.mesh["pipeline"] > 1
        self.sharded = plan.shard if (plan.shard or 0) > 1 and self.replicas > 1 else 0
        #: One rank for each group that differs only along the data axis: the first, whose share is the largest.
        self.ranks = [r for r in range(plan.mesh.size) if plan.mesh.coordinates(r).get("data", 0) == 0]
        #: Samples of a worker's step.
        self.rows = self.cut.max_local_batch_size(min(task.batch_size, len(splits.train)))
        self.micro_batches = max(min(plan.micro_batches, self.rows), 1)
        #: Whether there are several workers that can access each other's memory.
        self.common = self.transport.shares_memory and plan.mesh.size > 1
        self.update = copies.measure_optimizer_memory(task.optimizer)

    def trace(self, *, evaluated: bool) -> TracedPasses:
        """Trace the allocations of training and evaluation on a worker's share of a batch; cached while the model
        lives.
        """
        plan = self.plan
        splits = self.splits
        test = splits.test if evaluated else None
        size = choose_chunk_size(self.rows, 1 if self.pipelined else self.micro_batches, test)
        chunk = 0 if test is None else min(size, split_evenly(len(test), self.replicas)[0][1])
        key = (
            *(self.rows, self.micro_batches, chunk, str(self.task.loss), plan.precision, plan.tensor, plan.pipeline),
            *(plan.mesh["tensor"], plan.mesh["pipeline"], fingerprint_model(self.model), fingerprint_data(splits)),
            plan.recompute and not self.pipelined,
        )
        traces = _TRACES.setdefault(self.model, {})
        if key not in traces:
            traces[key] = self._trace(chunk)
        return traces[key]

    def _trace(self, chunk: int) -> TracedPasses:
        train = self.splits.train
        test = self.splits.test
        loss = losses.build(self.task.loss)
        stages = self.cut.build_stages(
            self.model, make_workload(self.task, train), MockCommunicator.from_mesh(self.plan.mesh, 0)
        )
        at_once = -(-self.rows // self.micro_batches)
        micro_batch = take_largest(train, at_once)
        if self.cut.is_partitioned:
            learning = trace_passes(stages, *micro_batch, loss, precision=self.plan.precision)
        else:
            options: dict[str, Any] = {"recomputes": self.plan.recompute, "precision": self.plan.precision}
            learning = [trace_whole_pass(stages[0], train, loss, at_once, **options)]
        batch_B = count_tree_B(micro_batch) * self.rows // at_once
        if not chunk or test is None or loss is None:
            return TracedPasses(tuple(learning), (), batch_B, 0)
        test_batch = take_largest(test, chunk)
        evaluation = trace_passes(stages, *test_batch, loss, learning=False)
        return TracedPasses(tuple(learning), tuple(evaluation), batch_B, count_tree_B(test_batch))

    # -- a worker ------------------------------------------------------------------------------------------------------

    def compute_footprint(
        self, part: WorkerOutline, traced: TracedPasses, process_B: int, started_B: int, data: DatasetMemory
    ) -> WorkerMemory:
        """Compute the peak memory of one worker."""
        replay = self._replay(part, traced)
        mapped_B = self._compute_mapped_B(part, traced)
        permanent_B = part.parameters_B + part.gradients_B + self._compute_permanent_B()
        tuned = self.plan.allocator == "tuned"
        trained_B = permanent_B + mapped_B + (replay.reached_B if tuned else replay.live_B)
        phases = {
            "training": process_B + data.kept_B + trained_B,
            "building": process_B + data.kept_B + self._compute_building_B(part),
            "loading": started_B + data.peak_B,
        }
        phase = max(phases, key=lambda name: phases[name])
        return WorkerMemory(
            rank=part.rank,
            parameters_B=part.parameters_B,
            gradients_B=part.gradients_B,
            optimizer_B=replay.parts_B.get("optimizer", 0),
            activations_B=replay.parts_B.get("activations", 0),
            buffers_B=replay.parts_B.get("buffers", 0) + self._compute_permanent_B(),
            temporaries_B=replay.parts_B.get("temporaries", 0),
            mapped_B=mapped_B,
            data_B=data.kept_B,
            process_B=process_B,
            allocator_B=max(replay.reached_B - replay.live_B, 0) if tuned else 0,
            resident_B=phases[phase],
            phase=phase,
        )

    def _replay(self, part: WorkerOutline, traced: TracedPasses) -> MemoryPeak:
        """Simulate a worker's allocations over a few steps on the plan's engine, and return the peak memory."""
        held = self._collect_allocations(part, traced)
        if self.plan.engine != "native" or self.is_on_meta:
            return replay_run(held)
        if self.cut.is_partitioned or runs_in_blocks(self.model):
            return self._replay_blocks(held, traced)
        checking = replay_run(replace(held, checked_B=part.gradients_B))
        arena_B = compute_peak_B((*traced.learning[0].forward, *traced.learning[0].backward))
        if arena_B <= MAX_IDLE_ARENA_B:
            return checking.with_mapping(arena_B)
        if held.evaluation_events:  # without the gradients of weights, which programs write to the flat buffers
            checking = checking.with_mapping(compute_peak_B(traced.learning[0].forward))
        replaying = replay_run(replace(held, actions=(), checked_B=part.gradients_B)).with_mapping(arena_B)
        return max(checking, replaying, key=lambda replay: replay.reached_B)

    def _replay_blocks(self, held: WorkerAllocations, traced: TracedPasses) -> MemoryPeak:
        """Simulate a run in native blocks. A block's check adds its activations, and two copies of its gradients."""
        blocks = find_blocks([self.model])
        is_split = self.schedule is not None and self.schedule.splits_backward
        if not blocks or is_split:
            return replay_run(held)
        stages = range(self.schedule.stages if self.schedule is not None and self.pipelined else 1)
        activations_B = sum(compute_peak_B(traced.learning[s].forward) for s in stages)
        gradients_B = max(sum(p.nbytes for p in block.parameters() if p.requires_grad) for block in blocks)
        checked_B = activations_B // len(blocks) + 2 * gradients_B // self.plan.mesh["tensor"]
        peak = replay_run(replace(held, checked_B=checked_B))
        own_B = sum(compute_peak_B(stage.forward) for stage in held.stages.values())
        return replace(peak, reached_B=peak.reached_B + int(RECORDING_HOLES * own_B))

    def _collect_allocations(self, part: WorkerOutline, traced: TracedPasses) -> WorkerAllocations:
        plan = self.plan
        strategy = self.strategy
        schedule = self.schedule
        trained_B = self._compute_trained_B(part)
        own_B = sum(trained_B.values())
        stages = {s: traced.learning[s] for s in part.stages} if self.pipelined else {0: traced.learning[0]}
        if schedule is None:
            actions = [PipelineAction(kind, 0, i) for i in range(self.micro_batches) for kind in ("F", "B")]
        else:
            actions = list(schedule.rows[schedule.stage_rank(part.stages[0])])
        alone = self.replicas == 1
        strategy_copies = (
            copies.measure_strategy_copies(strategy, self.replicas)
            if _may_keep_copies(strategy) and not alone
            else copies.ParameterCopies()
        )
        has_inputs = part.stages[0] == 0 if self.pipelined else True
        return WorkerAllocations(
            batch_B=traced.batch_B if has_inputs else 0,
            actions=actions,
            stages=stages,
            trained_B=trained_B,
            update=self.update,
            updated=part.optimizer_B / (own_B * self.update.kept)
            if self.update.kept and own_B
            else self._compute_updated_fraction(),
            recompute=plan.recompute and self.pipelined,
            by_message=self.pipelined and not self.common,
            kept_B=int(strategy_copies.kept * own_B),
            transient_B=int(strategy_copies.transient * own_B) + self._compute_exchange_B(own_B),
            gathered_B=self._compute_gathered_B(),
            whole_B=sum(self._units_B) if self.sharded == 3 and not self.common else 0,
            stashed=self.cut.count_stashed_versions(part.stages[0]),
            consensus_B=int(strategy_copies.consensus * own_B),
            consensus_transport_B=own_B if strategy_copies.consensus and self.transport.copies_gradients else 0,
            evaluation_events=[
                (*a.forward, *a.backward) for a in (traced.evaluation[s] for s in part.stages if traced.evaluation)
            ],
            chunk_B=traced.chunk_B,
        )

    def _compute_trained_B(self, part: WorkerOutline) -> dict[str, int]:
        """Return the bytes that this worker holds of each trainable parameter, by name."""
        sizes = {name: p.nbytes for name, p in self.parameters.items() if p.requires_grad and name in part.holds}
        total_B = sum(sizes.values())
        return {name: size_B * part.gradients_B // total_B for name, size_B in sizes.items()} if total_B else sizes

    def _compute_updated_fraction(self) -> float:
        """Return the fraction of its parameters that a worker updates."""
        shared = self.strategy.parameters == "common" and self.strategy.lockstep and not self.sharded
        return 1 / self.replicas if shared else 1.0

    def _compute_exchange_B(self, own_B: int) -> int:
        """Return the bytes that the transport allocates to exchange ``own_B`` bytes of gradients or parameters."""
        if self.replicas == 1 or self.common or self.sharded:
            return 0
        p = self.replicas
        if self.strategy.parameters == "common":  # reduce-scatter: all ranks' slices for this worker
            return own_B * (p - 1) // p if self.transport.copies_gradients else own_B // p
        if not self.transport.copies_gradients or (_sends_during_backward(self.strategy) and self.schedule is None):
            return 0  # buckets are summed in place
        return own_B

    # -- common memory, and what is gathered ---------------------------------------------------------------------------

    @functools.cached_property
    def _units_B(self) -> tuple[int, int]:
        return self.cut.estimate_gathered_B(self.model, make_workload(self.task, self.splits.train))

    def _compute_gathered_B(self) -> int:
        """Return the bytes of all-gathered parameters and of gradient shards received from other workers."""
        if self.common:
            return 0
        largest, kept = self._units_B
        others = largest * (self.replicas - 1) // self.replicas
        return others + (largest + kept if self.sharded == 3 else 0)

    def _compute_permanent_B(self) -> int:
        """Return the bytes held for the whole run by the model's buffers and the gradient buffers of sharded layers."""
        kept = self._units_B[1]
        others_B = kept - kept // self.replicas  # a worker's own gradients of kept parameters lie in their buffer
        return self.buffers_B + self._unit_buffers_B + others_B

    @property
    def _unit_buffers_B(self) -> int:
        return (1 if self.sharded == 3 else 2) * self._units_B[0]

    def _compute_mapped_B(self, part: WorkerOutline, traced: TracedPasses) -> int:
        """Return the bytes of other workers' shared memory that a worker reads, which count toward its resident set."""
        if not self.common:
            return 0
        p = self.replicas
        own_B = part.gradients_B
        mapped_B = own_B * (p - 1) // p if p > 1 else 0  # others' slices that it adds up, of gradients or parameters
        if self.sharded:
            mapped_B = (self._unit_buffers_B + self._units_B[1]) * (p - 1) // p
            whole_B = sum(x.nbytes for x in self.model.parameters())
            mapped_B += whole_B - part.parameters_B  # workers share one copy, and this one reads all of it
        elif not self.strategy.lockstep and p > 1:
            mapped_B += min(own_B, STAGING_B) * (1 if own_B <= STAGING_B else 2) * (2 * p - 1) // p
        if self.schedule is not None and self.pipelined:
            for stage in part.stages:
                for boundary in (stage, stage + 1):
                    if 0 < boundary < self.schedule.stages:
                        slots = count_stage_peak_in_flight(self.schedule, boundary - 1)
                        mapped_B += slots * traced.learning[boundary].inputs_B
        return mapped_B

    def _compute_building_B(self, part: WorkerOutline) -> int:
        """Return the bytes of the newly built model plus the flat buffers that its parameters are copied into."""
        builds_part = self.is_on_meta and self.cut.is_partitioned and self.sharded != 2
        whole_B = self.buffers_B + (
            part.parameters_B if builds_part else sum(p.nbytes for p in self.parameters.values())
        )
        common = self.transport.shares_memory and not self.transport.is_single_worker()
        flat_B = part.parameters_B + (0 if common else part.gradients_B)
        if self.sharded and self.common:
            flat_B = whole_B
        return whole_B + flat_B


def _may_keep_copies(strategy: Strategy) -> bool:
    """Return whether the strategy may keep copies of the parameters; plain gradient averaging does not."""
    plain = strategy.averages_gradients and strategy.compressor_spec == "none"
    return not plain and not strategy.updates_during_passes


def _sends_during_backward(strategy: Strategy) -> bool:
    """Return whether gradients are sent as soon as backward has computed them."""
    return strategy.averages_gradients and strategy.parameters == "own" and not _may_keep_copies(strategy)


def _estimate_data_memory(task: Task, splits: Splits, plan: ResolvedPlan, folder: str | None) -> DatasetMemory:
    """Estimate the dataset's memory: measured in a worker if it is given by name, else the size of its tensors."""
    order_B = 8 * len(splits.train)  # the order of samples in an epoch
    copies = 1 if get_transport(plan.transport).has_process_per_worker() else plan.workers
    if isinstance(task.data, str):
        data_set = get_dataset_memory(task.data, folder, fingerprint_data(splits))
        return DatasetMemory(copies * (data_set.kept_B + order_B), copies * data_set.peak_B)
    in_memory = [part for part in (splits.train, splits.test) if isinstance(part, Arrays)]
    kept_B = count_tree_B([(part.inputs, part.target) for part in in_memory])
    return DatasetMemory(kept_B + order_B, kept_B)
