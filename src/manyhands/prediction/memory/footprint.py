"""Predicts each worker's memory at its peak, in parts, before anything is started.

    parameters, gradients, optimizer   exact, by dtype and by how the model is partitioned: `training.outline`
    activations                        what is live in forward, backward or evaluation (`liveness`); in a pipeline in
                                       the order of its schedule, so for all micro-batches in flight
    buffers                            of strategy and transport: centers, residuals, rows, frames, gathered units,
                                       stashed weights, what stages hand over (`copies`, `timeline`)
    temporaries                        of the update
    mapped                             shared memory beyond these: a worker reads others' slots
    data                               the data set in memory
    process                            interpreter, torch and the code of the kernels that run (`process`), measured
    allocator                          what malloc keeps beyond what is live (`heap`)

There are two totals. ``tensors_B`` is what a device's memory must hold. ``resident_B`` predicts a run's
``peak_memory_B``: the largest resident set while loading, building, or training with its evaluations.

Not included: memory of NumPy (compressors), of checkpoints while they are written, and of messages in an AMPNet graph.
A network that a scheme partitions along the data axis is treated as if it were whole.

The ``native`` engine peaks in the steps that torch repeats as a check, with a second copy of the gradients among the
temporaries. The arena of a recorded step, assumed as large as torch's activations, lies outside malloc's heap. A small
one adds to the activations; a large one is released while torch checks, and adds only to updates and evaluations.

Other engines are assumed to need what ``eager`` does: the memory of the compiler of ``compiled`` is not included, nor
is what ``graph`` keeps allocated.
"""

from __future__ import annotations

import functools
import weakref
from dataclasses import dataclass, replace
from typing import Any

import torch
from torch import nn

from manyhands.communication import transport_named
from manyhands.communication.topology import shares
from manyhands.communication.transports.shared.communicator import STAGING_B
from manyhands.data import Splits
from manyhands.data.dataset import Arrays, tensors
from manyhands.engines.tape.replay import MAX_IDLE_ARENA_B
from manyhands.interfaces import Strategy
from manyhands.models import losses
from manyhands.optim import optimizers
from manyhands.optim.update_rules import vector_rule_of
from manyhands.parallelism.common.single_rank import LoneRank
from manyhands.parallelism.pipeline.scheduling.schedule import Action, in_flight_of_stage
from manyhands.plan import Decided
from manyhands.plan.partitioning import cut_of
from manyhands.prediction.auto.engine_choice import find_chain_gain
from manyhands.prediction.memory import copies
from manyhands.prediction.memory.liveness import Pass, passes, peak_B, tree_B
from manyhands.prediction.memory.parts import Footprint, Memory
from manyhands.prediction.memory.process import LARGE_B, Loaded, Process, loaded, process
from manyhands.prediction.memory.timeline import Held, Replay, replay_run
from manyhands.prediction.profiles.fingerprints import fingerprint_data, fingerprint_model
from manyhands.task import Task
from manyhands.training.evaluation.evaluator import chunk_of
from manyhands.training.outline import Part, outline
from manyhands.training.partitioning import workload


def footprint(
    task: Task,
    plan: Decided,
    model: nn.Module,
    splits: Splits,
    *,
    evaluate: str | int = "epoch",
    data_dir: str | None = None,
    measured: Process | None = None,
    data: Loaded | None = None,
) -> Memory:
    """Predict the peak memory of a resolved plan's workers. ``model`` is as its factory built it, and is not changed.

    ``evaluate`` is as in `api.train`. ``measured`` and ``data`` are the memory of a worker's process and of the data
    set; by default those of this machine, which are looked up or measured (two seconds each, once).
    """
    workers = _Workers(task, plan, model, splits)
    parts = outline(task, plan, (), model, splits, ranks=workers.ranks).parts
    traced = workers.trace(evaluated=evaluate != "never")
    operators = {name for stage in traced.learning for name in stage.operators}
    own_step = vector_rule_of(optimizers.trial(task.optimizer, lambda: model), 0) is None
    base = measured or process(plan.transport, plan.mesh.size)
    large = max(peak_B((*stage.forward, *stage.backward)) for stage in traced.learning) >= LARGE_B
    process_B = base.running_B(operators, own_step=own_step, large=large)
    data_memory = data or _data(task, splits, plan, data_dir)
    return Memory(
        tuple(workers.footprint(part, traced, process_B, base.started_B or process_B, data_memory) for part in parts)
    )


@dataclass(frozen=True)
class Traced:
    """The traced memory events of each stage, for training on a micro-batch and for evaluating a test chunk."""

    learning: tuple[Pass, ...]
    evaluation: tuple[Pass, ...]
    batch_B: int
    chunk_B: int


_TRACES: weakref.WeakKeyDictionary[nn.Module, dict[Any, Traced]] = weakref.WeakKeyDictionary()


class _Workers:
    """Computes the memory of a plan's workers, each from its part in `outline`."""

    def __init__(self, task: Task, plan: Decided, model: nn.Module, splits: Splits) -> None:
        self.task = task
        self.plan = plan
        self.model = model
        self.splits = splits
        self.transport = transport_named(plan.transport)
        self.strategy = plan.strategy
        self.cut = cut_of(plan)
        self.schedule = self.cut.schedule
        self.replicas = plan.mesh["data"]
        self.pipelined = plan.mesh["pipeline"] > 1
        self.sharded = plan.shard if (plan.shard or 0) > 1 and self.replicas > 1 else 0
        #: One rank for each group that differs only along the data axis: the first, whose share is the largest.
        self.ranks = [r for r in range(plan.mesh.size) if plan.mesh.coordinates(r).get("data", 0) == 0]
        #: Samples of a worker's step.
        self.rows = self.cut.rows(min(task.batch_size, len(splits.train)))
        self.micro_batches = max(min(plan.micro_batches, self.rows), 1)
        #: Whether there are several workers that can access each other's memory.
        self.common = self.transport.shares_memory and plan.mesh.size > 1
        self.update = copies.update(task.optimizer)

    def trace(self, *, evaluated: bool) -> Traced:
        """Trace the passes over a worker's share of a batch; results are cached as long as the model lives."""
        plan = self.plan
        splits = self.splits
        test = splits.test if evaluated else None
        chunk = 0 if test is None else min(chunk_of(self.rows), shares(len(test), self.replicas)[0][1])
        key = (
            *(self.rows, self.micro_batches, chunk, str(self.task.loss), plan.precision, plan.tensor, plan.pipeline),
            *(plan.mesh["tensor"], plan.mesh["pipeline"], fingerprint_model(self.model), fingerprint_data(splits)),
        )
        traces = _TRACES.setdefault(self.model, {})
        if key not in traces:
            traces[key] = self._trace(chunk)
        return traces[key]

    def _trace(self, chunk: int) -> Traced:
        train = self.splits.train
        test = self.splits.test
        loss = losses.build(self.task.loss)
        stages = self.cut.stages(self.model, workload(self.task, train), LoneRank.on(self.plan.mesh, 0))
        at_once = -(-self.rows // self.micro_batches)
        micro_batch = train.rows(torch.arange(at_once) % len(train))
        learning = passes(stages, *micro_batch, loss, precision=self.plan.precision)
        batch_B = tree_B(micro_batch) * self.rows // at_once
        if not chunk or test is None or loss is None:
            return Traced(tuple(learning), (), batch_B, 0)
        test_batch = test.rows(torch.arange(chunk) % len(test))
        evaluation = passes(stages, *test_batch, loss, learning=False)
        return Traced(tuple(learning), tuple(evaluation), batch_B, tree_B(test_batch))

    # -- a worker ------------------------------------------------------------------------------------------------------

    def footprint(self, part: Part, traced: Traced, process_B: int, started_B: int, data: Loaded) -> Footprint:
        """Compute the peak memory of one worker."""
        replay = self._replay(part, traced)
        mapped_B = self._mapped_B(part, traced)
        permanent_B = part.parameters_B + part.gradients_B + self._permanent_B()
        tuned = self.plan.allocator == "tuned"
        trained_B = permanent_B + mapped_B + (replay.reached_B if tuned else replay.live_B)
        phases = {
            "training": process_B + data.kept_B + trained_B,
            "building": process_B + data.kept_B + self._building_B(part),
            "loading": started_B + data.peak_B,
        }
        phase = max(phases, key=lambda name: phases[name])
        return Footprint(
            rank=part.rank,
            parameters_B=part.parameters_B,
            gradients_B=part.gradients_B,
            optimizer_B=replay.parts_B.get("optimizer", 0),
            activations_B=replay.parts_B.get("activations", 0),
            buffers_B=replay.parts_B.get("buffers", 0) + self._permanent_B(),
            temporaries_B=replay.parts_B.get("temporaries", 0),
            mapped_B=mapped_B,
            data_B=data.kept_B,
            process_B=process_B,
            allocator_B=max(replay.reached_B - replay.live_B, 0) if tuned else 0,
            resident_B=phases[phase],
            phase=phase,
        )

    def _replay(self, part: Part, traced: Traced) -> Replay:
        """Simulate the memory of a worker's run on the plan's engine."""
        held = self._held(part, traced)
        if self.plan.engine != "native" or self.pipelined:
            return replay_run(held)
        checking = replay_run(replace(held, checked_B=part.gradients_B))
        if find_chain_gain(self.task, self.plan, self.model, self.splits) > 1:
            return checking
        arena_B = peak_B((*traced.learning[0].forward, *traced.learning[0].backward))
        if arena_B <= MAX_IDLE_ARENA_B:
            return checking.with_mapping(arena_B)
        replaying = replay_run(replace(held, actions=(), checked_B=part.gradients_B)).with_mapping(arena_B)
        return max(checking, replaying, key=lambda replay: replay.reached_B)

    def _held(self, part: Part, traced: Traced) -> Held:
        plan = self.plan
        strategy = self.strategy
        schedule = self.schedule
        trained_B = self._trained_B(part)
        own_B = sum(trained_B.values())
        stages = {s: traced.learning[s] for s in part.stages} if self.pipelined else {0: traced.learning[0]}
        if schedule is None:
            actions = [Action(kind, 0, i) for i in range(self.micro_batches) for kind in ("F", "B")]
        else:
            actions = list(schedule.rows[schedule.stage_rank(part.stages[0])])
        alone = self.replicas == 1
        strategy_copies = copies.copies(strategy, self.replicas) if _keeps(strategy) and not alone else copies.Copies()
        has_inputs = part.stages[0] == 0 if self.pipelined else True
        replicated = _sends_during_backward(strategy)
        framed = self.transport.copies_gradients and replicated and not alone and not self.sharded
        return Held(
            batch_B=traced.batch_B if has_inputs else 0,
            actions=actions,
            stages=stages,
            trained_B=trained_B,
            update=self.update,
            updated=part.optimizer_B / (own_B * self.update.kept) if self.update.kept and own_B else self._updated(),
            recompute=plan.recompute,
            by_message=self.pipelined and not self.common,
            kept_B=int(strategy_copies.kept * own_B),
            taken_B=int(strategy_copies.taken * own_B) + self._exchange_B(own_B, framed=framed),
            framed=framed and schedule is None,
            gathered_B=self._gathered_B(),
            whole_B=sum(self._units_B) if self.sharded == 3 and not self.common else 0,
            stashed=self.cut.stashed(part.stages[0]),
            agreed_B=int(strategy_copies.agreed * own_B),
            carried_B=own_B if strategy_copies.agreed and self.transport.copies_gradients else 0,
            answers=[
                (*a.forward, *a.backward) for a in (traced.evaluation[s] for s in part.stages if traced.evaluation)
            ],
            chunk_B=traced.chunk_B,
        )

    def _trained_B(self, part: Part) -> dict[str, int]:
        """Return the bytes that this worker holds of each trainable parameter, by name."""
        sizes = {name: p.nbytes for name, p in self.model.named_parameters() if p.requires_grad and name in part.holds}
        total_B = sum(sizes.values())
        return {name: size_B * part.gradients_B // total_B for name, size_B in sizes.items()} if total_B else sizes

    def _updated(self) -> float:
        """Return the fraction of its parameters that a worker updates."""
        shared = self.strategy.parameters == "common" and self.strategy.lockstep and not self.sharded
        return 1 / self.replicas if shared else 1.0

    def _exchange_B(self, own_B: int, *, framed: bool) -> int:
        """Return the bytes that the transport allocates to exchange ``own_B`` bytes of gradients or parameters."""
        if self.replicas == 1 or self.common or self.sharded:
            return 0
        p = self.replicas
        if self.strategy.parameters == "common":  # reduce-scatter: all ranks' slices for this worker
            return own_B * (p - 1) // p if self.transport.copies_gradients else own_B // p
        if not self.transport.copies_gradients or (framed and self.schedule is None):
            return 0
        return own_B

    # -- common memory, and what is gathered ---------------------------------------------------------------------------

    @functools.cached_property
    def _units_B(self) -> tuple[int, int]:
        return self.cut.units_B(self.model, workload(self.task, self.splits.train))

    def _gathered_B(self) -> int:
        """Return the bytes of all-gathered parameters and of gradient shards received from other workers."""
        if self.common:
            return 0
        largest, kept = self._units_B
        others = largest * (self.replicas - 1) // self.replicas
        return others + (largest + kept if self.sharded == 3 else 0)

    def _permanent_B(self) -> int:
        """Return the bytes held for the whole run: space for a sharded unit's gradients, and the model's buffers."""
        largest, kept = self._units_B
        return sum(b.nbytes for b in self.model.buffers()) + 2 * largest + kept

    def _mapped_B(self, part: Part, traced: Traced) -> int:
        """Return the bytes of other workers' shared memory that a worker reads, which count toward its resident set."""
        if not self.common:
            return 0
        p = self.replicas
        own_B = part.gradients_B
        mapped_B = own_B * (p - 1) // p if p > 1 else 0  # others' slices that it adds up, of gradients or parameters
        if self.sharded:
            largest, kept = self._units_B
            mapped_B = (2 * largest + kept) * (p - 1) // p
            whole_B = sum(x.nbytes for x in self.model.parameters())
            mapped_B += whole_B - part.parameters_B  # workers share one copy, and this one reads all of it
        elif not self.strategy.lockstep and p > 1:
            mapped_B += min(own_B, STAGING_B) * (1 if own_B <= STAGING_B else 2) * (2 * p - 1) // p
        if self.schedule is not None and self.pipelined:
            for stage in part.stages:
                for boundary in (stage, stage + 1):
                    if 0 < boundary < self.schedule.stages:
                        slots = in_flight_of_stage(self.schedule, boundary - 1)
                        mapped_B += slots * traced.learning[boundary].inputs_B
        return mapped_B

    def _building_B(self, part: Part) -> int:
        """Return the bytes of the newly built model plus the flat buffers that its parameters are copied into."""
        whole_B = sum(x.nbytes for x in (*self.model.parameters(), *self.model.buffers()))
        common = self.transport.shares_memory and not self.transport.alone()
        flat_B = part.parameters_B + (0 if common else part.gradients_B)
        if self.sharded and self.common:
            flat_B = whole_B
        return whole_B + flat_B


def _keeps(strategy: Strategy) -> bool:
    """Return whether the strategy may keep copies of the parameters; plain gradient averaging does not."""
    plain = strategy.averages_gradients and strategy.compressed_by == "none"
    return not plain and not strategy.updates_within


def _sends_during_backward(strategy: Strategy) -> bool:
    """Return whether gradients are sent as soon as backward has computed them."""
    return strategy.averages_gradients and strategy.parameters == "own" and not _keeps(strategy)


def _data(task: Task, splits: Splits, plan: Decided, folder: str | None) -> Loaded:
    """Estimate the dataset's memory: measured in a worker if it is given by name, else the size of its tensors."""
    order_B = 8 * len(splits.train)  # the order of samples in an epoch
    copies = 1 if transport_named(plan.transport).own_process() else plan.workers
    if isinstance(task.data, str):
        data_set = loaded(task.data, folder, fingerprint_data(splits))
        return Loaded(copies * (data_set.kept_B + order_B), copies * data_set.peak_B)
    kept_B = sum(
        sum(x.nbytes for x in (*tensors(part.inputs), *tensors(part.target)))
        for part in (splits.train, splits.test)
        if isinstance(part, Arrays)
    )
    return Loaded(kept_B + order_B, kept_B)
