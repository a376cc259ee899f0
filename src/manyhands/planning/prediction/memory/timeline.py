"""Simulates a worker's run as blocks of memory that are allocated and freed: steps, updates and evaluations.

A block is named ``(kind, …)``. The kinds are the parts that a `PlanMemory` reports: ``activations``, ``optimizer``,
``buffers``, ``temporaries``. A block of no bytes is ignored.
"""

import itertools
from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field

from manyhands.parallel.partitions.pipeline.scheduling.schedule import PipelineAction
from manyhands.planning.prediction.memory.copies import OptimizerMemory
from manyhands.planning.prediction.memory.heap import SimulatedHeap
from manyhands.planning.prediction.memory.liveness import MemoryEvent, MemoryEvents, PassMemory

#: Marks the end of the first step.
FIRST_STEP_END = "settled"
#: Steps to simulate: the optimizer's state exists from the second on, and the heap's layout is stable from the third.
SIMULATED_STEPS = 3


@dataclass(frozen=True)
class WorkerAllocations:
    """The sizes and the order of the allocations in one worker's run."""

    batch_B: int  # the samples of a step
    #: The actions of a step: a row of the pipeline's schedule, or forward and backward of each micro-batch.
    actions: Sequence[PipelineAction]
    stages: dict[int, PassMemory]
    #: Bytes of each parameter that the worker updates, by name in the model's order.
    trained_B: dict[str, int]
    update: OptimizerMemory
    updated: float = 1.0  # the fraction of its parameters that it updates
    recompute: bool = False
    by_message: bool = False  # stages hand over by messages, which are received into memory of their own
    kept_B: int = 0  # the strategy's copies, from the start
    transient_B: int = 0  # allocated by strategy and transport in a step
    gathered_B: int = 0  # in a step of a sharded model: a gathered unit, and the slices of its gradients
    whole_B: int = 0  # the gathered parameters in an evaluation of a sharded model
    stashed: int = 0  # versions of the parameters besides the newest
    consensus_B: int = 0  # copies for computing consensus parameters
    consensus_transport_B: int = 0  # allocated by the transport for that
    evaluation_events: Sequence[MemoryEvents] = ()  # an evaluation: a chunk through each stage on this worker
    chunk_B: int = 0
    checked_B: int = 0  # gradients beside the flat ones, in a step in which torch checks the native engine


@dataclass
class MemoryPeak:
    """The result of a simulated run: peak live bytes, their breakdown by kind, and the peak size of the heap."""

    live_B: int = 0
    parts_B: dict[str, int] = field(default_factory=dict)
    reached_B: int = 0

    def with_mapping(self, size_B: int) -> MemoryPeak:
        """Return a copy of this peak with ``size_B`` more bytes of activations, which stay mapped outside the heap."""
        parts_B = self.parts_B | {"activations": self.parts_B.get("activations", 0) + size_B}
        return MemoryPeak(self.live_B + size_B, parts_B, self.reached_B + size_B)


def replay_run(allocations: WorkerAllocations) -> MemoryPeak:
    """Simulate a few steps, with an evaluation after each but the first, and return the peak memory."""
    heap = SimulatedHeap()
    replay = MemoryPeak()
    kinds: Counter[str] = Counter()
    sizes: dict[object, tuple[str, int]] = {}
    live = 0
    for block, size in iter_run_events(allocations):
        if block == FIRST_STEP_END:
            heap.pin_top()
        elif size > 0:
            kind = str(block[0])  # type: ignore[index]
            heap.allocate(block, size)
            sizes[block] = kind, size
            kinds[kind] += size
            live += size
            if live > replay.live_B:
                replay.live_B = live
                replay.parts_B = dict(kinds)
        elif size < 0:
            heap.free(block)
            kind, size = sizes.pop(block)
            kinds[kind] -= size
            live -= size
    replay.reached_B = heap.reached
    return replay


def iter_run_events(allocations: WorkerAllocations) -> Iterable[MemoryEvent]:
    """Yield all allocations and frees of a worker's run."""
    yield ("buffers", "kept"), allocations.kept_B
    for version in range(allocations.stashed):
        yield ("buffers", "stash", version), sum(allocations.trained_B.values())
    for k in range(SIMULATED_STEPS):
        yield from _iter_step_events(allocations, k)
        if k == 0:
            yield FIRST_STEP_END, 0
        elif allocations.evaluation_events:
            yield from _iter_evaluation_events(allocations, k)


def _iter_step_events(allocations: WorkerAllocations, k: int) -> Iterable[MemoryEvent]:
    yield ("activations", "batch", k), allocations.batch_B
    if k:
        yield ("activations", "batch", k - 1), -allocations.batch_B
    yield ("buffers", "unit", k), allocations.gathered_B
    yield ("temporaries", "checked", k), allocations.checked_B
    immediate = {
        a[1:] for a, b in itertools.pairwise(allocations.actions) if a.kind == "F" and b == a._replace(kind="B")
    }
    for action in allocations.actions:
        recompute = allocations.recompute and action[1:] not in immediate
        yield from _iter_action_events(allocations, action, k, again=recompute)
    yield ("temporaries", "checked", k), -allocations.checked_B
    yield from _allocate_and_free(("buffers", "taken", k), allocations.transient_B)
    yield ("buffers", "unit", k), -allocations.gathered_B
    yield from _iter_update_events(allocations, k)


def _iter_action_events(
    allocations: WorkerAllocations, action: PipelineAction, k: int, *, again: bool
) -> Iterable[MemoryEvent]:
    stage = allocations.stages[action.stage]
    at = (k, action.stage, action.micro_batch)
    input_block = ("buffers", "given", *at)
    inputs_B = stage.inputs_B if allocations.by_message and action.stage else 0
    returned_B = stage.returned_B if allocations.by_message else 0
    if action.kind == "F":
        yield input_block, inputs_B
        yield from _label_activations(stage.forward, at)
        if again:
            yield from _free_remaining(stage.forward, at)
    elif action.kind in "BI":
        gradient_block = ("buffers", "returned", *at)
        yield gradient_block, returned_B
        if again:
            yield from _label_activations(stage.forward, at)
        postponed = {b for b, size in stage.forward if size > 0} if action.kind == "I" else set()
        for block, size in stage.backward:
            if size < 0 and block in postponed:
                continue
            if size:
                yield ("activations", *at, block), size
        yield gradient_block, -returned_B
        if action.kind == "B":
            yield input_block, -inputs_B
    else:
        yield from _free_remaining(stage.forward, at)
        yield input_block, -inputs_B


def _label_activations(blocks: MemoryEvents, at: tuple[int, ...]) -> Iterable[MemoryEvent]:
    return ((("activations", *at, block), size) for block, size in blocks)


def _free_remaining(blocks: MemoryEvents, at: tuple[int, ...]) -> Iterable[MemoryEvent]:
    """Return events that free every activation that the given allocation events leave allocated."""
    allocated: dict[object, int] = {}
    for block, size in blocks:
        if size > 0:
            allocated[block] = size
        else:
            allocated.pop(block, None)
    return ((("activations", *at, block), -size) for block, size in allocated.items())


def _iter_update_events(allocations: WorkerAllocations, k: int) -> Iterable[MemoryEvent]:
    update = allocations.update
    part = allocations.updated
    sizes = list(allocations.trained_B.values()) if update.one_by_one else [sum(allocations.trained_B.values())]
    for i, parameter_B in enumerate(sizes):
        size = int(parameter_B * part)
        if k == 0:
            slots = max(round(update.kept), 1)
            for slot in range(slots):
                yield ("optimizer", i, slot), int(size * update.kept / slots)
        yield from _allocate_and_free(("temporaries", k, i), int(size * update.transient))


def _iter_evaluation_events(allocations: WorkerAllocations, k: int) -> Iterable[MemoryEvent]:
    yield ("buffers", "agreed", k), allocations.consensus_B
    yield from _allocate_and_free(("buffers", "carried", k), allocations.consensus_transport_B)
    for n in range(2):
        yield ("buffers", "whole", k, n), allocations.whole_B
        yield ("activations", "chunk", k, n), allocations.chunk_B
        if n:
            yield ("activations", "chunk", k, n - 1), -allocations.chunk_B
        for s, blocks in enumerate(allocations.evaluation_events):
            yield from _label_activations(blocks, (k, n, s, -1))
        yield ("buffers", "whole", k, n), -allocations.whole_B
    yield ("activations", "chunk", k, 1), -allocations.chunk_B
    yield ("buffers", "agreed", k), -allocations.consensus_B


def _allocate_and_free(block: tuple[object, ...], size_B: int) -> MemoryEvents:
    return (block, size_B), (block, -size_B)
