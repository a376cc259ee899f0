"""Simulates a worker's run as blocks of memory that are allocated and freed: steps, updates and evaluations.

A block is named ``(kind, …)``. The kinds are the parts that a `Memory` reports: ``activations``, ``optimizer``,
``buffers``, ``temporaries``. A block of no bytes is ignored.
"""

from __future__ import annotations

import itertools
from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field

from manyhands.interfaces import BUCKET_B
from manyhands.parallelism.pipeline.scheduling.schedule import Action
from manyhands.prediction.memory.copies import Update
from manyhands.prediction.memory.heap import Heap
from manyhands.prediction.memory.liveness import Blocks, Event, Pass

#: Marks the end of a step.
SETTLED = "settled"
#: Steps to simulate: the optimizer's state exists from the second on, and the heap's layout is stable from the third.
STEPS = 3


@dataclass(frozen=True)
class Held:
    """The blocks that a worker's run allocates and frees."""

    batch_B: int  # the samples of a step
    #: The actions of a step: a row of the pipeline's schedule, or forward and backward of each micro-batch.
    actions: Sequence[Action]
    stages: dict[int, Pass]
    #: Bytes of each parameter that the worker updates, by name in the model's order.
    trained_B: dict[str, int]
    update: Update
    updated: float = 1.0  # the fraction of its parameters that it updates
    recompute: bool = False
    by_message: bool = False  # stages hand over by messages, which are received into memory of their own
    kept_B: int = 0  # the strategy's copies, from the start
    taken_B: int = 0  # allocated by strategy and transport in a step
    framed: bool = False  # gradients are sent in buckets during backward, each as a copy
    gathered_B: int = 0  # in a step of a sharded model: a gathered unit, and the slices of its gradients
    whole_B: int = 0  # the gathered parameters in an evaluation of a sharded model
    stashed: int = 0  # versions of the parameters besides the newest
    agreed_B: int = 0  # copies to agree on parameters
    carried_B: int = 0  # allocated by the transport for that
    answers: Sequence[Blocks] = ()  # an evaluation: a chunk through each stage on this worker
    chunk_B: int = 0
    checked_B: int = 0  # gradients beside the flat ones, in a step in which torch checks the native engine


@dataclass
class Replay:
    """The most live bytes, their kinds, and the largest size of the heap."""

    live_B: int = 0
    parts_B: dict[str, int] = field(default_factory=dict)
    reached_B: int = 0

    def with_mapping(self, size_B: int) -> Replay:
        """Return this with activations that stay mapped outside the heap."""
        parts_B = self.parts_B | {"activations": self.parts_B.get("activations", 0) + size_B}
        return Replay(self.live_B + size_B, parts_B, self.reached_B + size_B)


def replay_run(held: Held) -> Replay:
    """The peak over some steps, with an evaluation after each except the first."""
    heap, replay = Heap(), Replay()
    kinds: Counter[str] = Counter()
    sizes: dict[object, tuple[str, int]] = {}
    live = 0
    for block, size in run(held):
        if block == SETTLED:
            heap.settle()
        elif size > 0:
            kind = str(block[0])  # type: ignore[index]
            heap.take(block, size)
            sizes[block] = kind, size
            kinds[kind] += size
            live += size
            if live > replay.live_B:
                replay.live_B, replay.parts_B = live, dict(kinds)
        elif size < 0:
            heap.give(block)
            kind, size = sizes.pop(block)
            kinds[kind] -= size
            live -= size
    replay.reached_B = heap.reached
    return replay


def run(held: Held) -> Iterable[Event]:
    """All events of a worker's run."""
    yield ("buffers", "kept"), held.kept_B
    for version in range(held.stashed):
        yield ("buffers", "stash", version), sum(held.trained_B.values())
    for k in range(STEPS):
        yield from _step(held, k)
        if k == 0:
            yield SETTLED, 0
        elif held.answers:
            yield from _evaluation(held, k)


def _step(held: Held, k: int) -> Iterable[Event]:
    yield ("activations", "batch", k), held.batch_B
    if k:
        yield ("activations", "batch", k - 1), -held.batch_B
    yield ("buffers", "unit", k), held.gathered_B
    yield ("temporaries", "checked", k), held.checked_B
    frames: list[Event] = []
    last = max((a.micro_batch for a in held.actions), default=0)
    immediate = {a[1:] for a, b in itertools.pairwise(held.actions) if a.kind == "F" and b == a._replace(kind="B")}
    for action in held.actions:
        framed = held.framed and action.kind == "B" and action.micro_batch == last
        recompute = held.recompute and action[1:] not in immediate
        yield from _action(held, action, k, again=recompute, frames=frames if framed else None)
    yield ("temporaries", "checked", k), -held.checked_B
    yield from _briefly(("buffers", "taken", k), held.taken_B)
    yield from ((block, -size) for block, size in frames)
    yield ("buffers", "unit", k), -held.gathered_B
    yield from _update(held, k)


def _action(held: Held, action: Action, k: int, *, again: bool, frames: list[Event] | None) -> Iterable[Event]:
    stage, at = held.stages[action.stage], (k, action.stage, action.micro_batch)
    input_block = ("buffers", "given", *at)
    inputs_B = stage.inputs_B if held.by_message and action.stage else 0
    returned_B = stage.returned_B if held.by_message else 0
    if action.kind == "F":
        yield input_block, inputs_B
        yield from _activations(stage.forward, at)
        if again:
            yield from _freed(stage.forward, at)
    elif action.kind in "BI":
        gradient_block = ("buffers", "returned", *at)
        yield gradient_block, returned_B
        if again:
            yield from _activations(stage.forward, at)
        postponed = {b for b, size in stage.forward if size > 0} if action.kind == "I" else set()
        ready = 0
        for block, size in stage.backward:
            if size < 0 and block in postponed:
                continue
            if size:
                yield ("activations", *at, block), size
            elif frames is not None:
                ready += held.trained_B.get(str(block), 0)
                if ready >= BUCKET_B:
                    frames.append((("buffers", "frame", *at, len(frames)), ready))
                    yield frames[-1]
                    ready = 0
        if ready and frames is not None:
            frames.append((("buffers", "frame", *at, len(frames)), ready))
            yield frames[-1]
        yield gradient_block, -returned_B
        if action.kind == "B":
            yield input_block, -inputs_B
    else:
        yield from _freed(stage.forward, at)
        yield input_block, -inputs_B


def _activations(blocks: Blocks, at: tuple[int, ...]) -> Iterable[Event]:
    return ((("activations", *at, block), size) for block, size in blocks)


def _freed(blocks: Blocks, at: tuple[int, ...]) -> Iterable[Event]:
    """Frees the blocks that are still allocated after ``blocks``."""
    allocated: dict[object, int] = {}
    for block, size in blocks:
        if size > 0:
            allocated[block] = size
        else:
            allocated.pop(block, None)
    return ((("activations", *at, block), -size) for block, size in allocated.items())


def _update(held: Held, k: int) -> Iterable[Event]:
    update, part = held.update, held.updated
    sizes = list(held.trained_B.values()) if update.one_by_one else [sum(held.trained_B.values())]
    for i, parameter_B in enumerate(sizes):
        size = int(parameter_B * part)
        if k == 0:
            slots = max(round(update.kept), 1)
            for slot in range(slots):
                yield ("optimizer", i, slot), int(size * update.kept / slots)
        yield from _briefly(("temporaries", k, i), int(size * update.taken))


def _evaluation(held: Held, k: int) -> Iterable[Event]:
    yield ("buffers", "agreed", k), held.agreed_B
    yield from _briefly(("buffers", "carried", k), held.carried_B)
    for n in range(2):
        yield ("buffers", "whole", k, n), held.whole_B
        yield ("activations", "chunk", k, n), held.chunk_B
        if n:
            yield ("activations", "chunk", k, n - 1), -held.chunk_B
        for s, blocks in enumerate(held.answers):
            yield from _activations(blocks, (k, n, s, -1))
        yield ("buffers", "whole", k, n), -held.whole_B
    yield ("activations", "chunk", k, 1), -held.chunk_B
    yield ("buffers", "agreed", k), -held.agreed_B


def _briefly(block: tuple[object, ...], size_B: int) -> Blocks:
    return (block, size_B), (block, -size_B)
