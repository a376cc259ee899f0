"""Point-to-point transfer of activations to the next stage and of gradients back, for each micro-batch.

**As messages.** Shapes and dtypes are sent once for each number of samples, afterwards only the tensors; for stages
whose shapes vary, with every micro-batch. A rank goes on computing during a send. It asks for a gradient
as soon as it has sent the outputs, and for the inputs of its next forward passes ahead, so both travel meanwhile.

**In shared memory.** Where ranks share memory, only the first batch uses messages. Then every boundary gets *slots* in
common memory, as many as the stage before it has micro-batches in flight. A micro-batch takes a slot when its outputs
are written there. The next stage computes on them in place, and then writes their gradient into the same slot, because
it no longer needs its input. The slot is free when the stage before has used that gradient. So a transfer is one copy,
there is always a free slot, and the gradient is the only acknowledgement. Every rank posts on a board how many actions
it has done; the schedule determines which action fills which slot.

1 MiB between two processes takes 0.17 ms in this way, instead of 1.2 to 1.6 ms as a message. It is also complete there
while its sender computes, whereas a message larger than the mailbox goes on only when its sender next waits.

Payload per micro-batch and boundary: the outputs' bytes forward, and those of the outputs that need a gradient
backward.
"""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor, nn

from manyhands.communication.communicator import Board, Communicator, Work
from manyhands.errors import BadInput
from manyhands.parallel.partitions.pipeline.scheduling.schedule import (
    PipelineAction,
    PipelineSchedule,
    count_stage_peak_in_flight,
)

#: The dtypes that outputs may have; messages contain the index.
DTYPES = (
    *(torch.float32, torch.float64, torch.float16, torch.bfloat16, torch.complex64, torch.complex128),
    *(torch.bool, torch.uint8, torch.int8, torch.int16, torch.int32, torch.int64),
)
_VARYING_HEADROOM = 2  # slots for varying shapes are this many times the first batch's size; the rest go as messages
_CACHE_LINE_B = 64  # tensors in a slot begin on cache lines of their own


def get_stages_device(stages: Mapping[int, nn.Module]) -> torch.device | None:
    """Return the device of a rank's pipeline stages, on which tensors are received; None without parameters."""
    return next((p.device for stage in stages.values() for p in stage.parameters()), None)


def validate_stage_outputs(outputs: Any, stage: int, module: nn.Module) -> list[Tensor]:
    """Return a stage's outputs as a list of tensors; raise `BadInput` if they cannot be sent to the next stage."""
    tensors = [outputs] if isinstance(outputs, Tensor) else outputs
    if not isinstance(tensors, tuple | list) or not all(isinstance(x, Tensor) for x in tensors):
        raise BadInput(
            f"Stage {stage} ({type(module).__name__}) returned a {type(outputs).__name__}: a stage must return a "
            "tensor or a tuple of tensors. Split where the model has one."
        )
    for x in tensors:
        if x.dtype not in DTYPES or x.layout is not torch.strided:
            raise BadInput(
                f"Stage {stage} returned {x.dtype} in {x.layout} layout: stages can only pass on dense tensors of "
                "common dtypes."
            )
    return list(tensors)


@dataclass(frozen=True)
class StageTensorSpec:
    """The dtype and shape of one tensor that a stage sends, and whether it needs a gradient."""

    dtype: torch.dtype
    shape: tuple[int, ...]
    needs_gradient: bool

    @property
    def size_B(self) -> int:
        """The tensor's size in bytes, rounded up to a multiple of the cache line size."""
        return -(-math.prod(self.shape) * self.dtype.itemsize // _CACHE_LINE_B) * _CACHE_LINE_B


@dataclass(frozen=True)
class StageOutputSpec:
    """Describes the outputs of a stage for one micro-batch: a single tensor or a tuple of tensors."""

    is_single_tensor: bool
    tensors: tuple[StageTensorSpec, ...]

    @classmethod
    def from_tensors(cls, tensors: Sequence[Tensor], needs: Sequence[bool], *, alone: bool) -> StageOutputSpec:
        """Describe a stage's output ``tensors``; ``needs`` marks those that need a gradient."""
        return cls(
            alone, tuple(StageTensorSpec(t.dtype, tuple(t.shape), n) for t, n in zip(tensors, needs, strict=True))
        )

    @property
    def size_B(self) -> int:
        """The size in bytes of a shared-memory slot that holds all of the stage's output tensors."""
        return sum(t.size_B for t in self.tensors)

    @property
    def has_gradient(self) -> bool:
        """Whether any of the tensors needs a gradient."""
        return any(t.needs_gradient for t in self.tensors)

    def encode(self) -> list[int]:
        """Encode the outputs' dtypes, shapes and gradient flags as a list of integers that can be sent."""
        numbers = [int(self.is_single_tensor)]
        for t in self.tensors:
            numbers += [DTYPES.index(t.dtype), int(t.needs_gradient), len(t.shape), *t.shape]
        return numbers

    @classmethod
    def decode(cls, numbers: Sequence[int]) -> StageOutputSpec:
        """Rebuild an output specification from the list of integers that `encode` returned."""
        tensors = []
        at = 1
        while at < len(numbers):
            dtype, needs, dims = numbers[at : at + 3]
            tensors.append(StageTensorSpec(DTYPES[dtype], tuple(numbers[at + 3 : at + 3 + dims]), bool(needs)))
            at += 3 + dims
        return cls(bool(numbers[0]), tuple(tensors))

    def __str__(self) -> str:
        texts = [
            f"{str(t.dtype).removeprefix('torch.')}{list(t.shape)}{'' if t.needs_gradient else ' without a gradient'}"
            for t in self.tensors
        ]
        return texts[0] if self.is_single_tensor else f"({', '.join(texts)})"


class _BoundarySlots:
    """The shared memory between two adjacent stages, divided into one slot per micro-batch in flight."""

    def __init__(self, memory: Tensor, count: int) -> None:
        self.size_B = memory.numel() // count
        self._memory = memory
        self._views: dict[tuple[int, int], tuple[StageOutputSpec, list[Tensor]]] = {}

    def get_views(self, slot: int, samples: int, form: StageOutputSpec) -> list[Tensor]:
        """Return tensor views into one shared-memory slot, with the dtypes and shapes of a stage's outputs.

        They are made from ``.data``, because ranks that are threads must not share version counters.
        """
        known_form, views = self._views.get((slot, samples), (None, []))
        if known_form is not form:
            offset_B = slot * self.size_B
            views = []
            for t in form.tensors:
                numel_B = t.dtype.itemsize * math.prod(t.shape)
                views.append(self._memory.data[offset_B : offset_B + numel_B].view(t.dtype).view(t.shape))
                offset_B += t.size_B
            self._views[slot, samples] = form, views
        return views


class _SlotPlan:
    """Each pipeline action's position on its rank, and the shared-memory slot assigned to each micro-batch."""

    def __init__(self, schedule: PipelineSchedule) -> None:
        self.schedule = schedule  # kept alive, because orders are looked up by its id
        self.lengths = [len(row) for row in schedule.rows]
        #: For each action, how many its rank has done when it is over.
        self.position = {a: at + 1 for row in schedule.rows for at, a in enumerate(row)}
        #: The slot of (boundary, micro-batch): taken by a forward, free after its backward.
        self.slots: dict[tuple[int, int], int] = {}
        free = [list(reversed(range(schedule.micro_batches))) for _ in range(schedule.stages)]  # one stack per stage
        for kind, stage, i in self.position:
            if kind == "F":
                self.slots[stage, i] = free[stage].pop()
            elif kind != "W":
                free[stage].append(self.slots[stage, i])

    def get_backward_position(self, stage: int, i: int) -> int:
        """Return the position, in its rank's list, of the action that computes a micro-batch's input gradient."""
        action = self.position.get(PipelineAction("B", stage, i))
        return self.position[PipelineAction("I", stage, i)] if action is None else action


class StageChannel:
    """Sends and receives one rank's activations and gradients; boundary s lies between stages s and s + 1.

    ``keeps``: inputs are still needed when their slot is free again (split backward), so they are copied.
    ``varies``: the outputs of a stage may have other shapes in every micro-batch.
    """

    def __init__(
        self,
        comm: Communicator,
        schedule: PipelineSchedule,
        *,
        keeps: bool,
        device: torch.device | None = None,
        varies: bool = False,
    ) -> None:
        self._varies = varies
        self._device = device  # of this rank's stages
        self._comm = comm
        self._schedule = schedule
        self._copies_inputs = keeps
        self._specs: dict[tuple[int, int], StageOutputSpec] = {}  # by `_get_spec_key`
        self._slots: dict[int, _BoundarySlots] = {}
        self._board: Board | None = None  # how many actions each rank has done since there are slots
        self._done = [0] * comm.size  # the same, before this batch
        self._orders: dict[int, _SlotPlan] = {}  # by the schedule's identity
        self._order = _SlotPlan(schedule)
        self._local: dict[tuple[int, int], list[Tensor]] = {}  # tensors between two stages of this rank
        self._works: list[tuple[Work, Tensor]] = []
        self._expected: dict[int, list[tuple[Work, Tensor]]] = {}  # by the tag
        self._prepared = False

    # -- a batch -------------------------------------------------------------------------------------------------------

    def begin(self, schedule: PipelineSchedule) -> None:
        """Begin a batch that follows the given schedule, from which empty micro-batches have been removed."""
        if id(schedule) not in self._orders:
            self._orders[id(schedule)] = _SlotPlan(schedule)
        self._order = self._orders[id(schedule)]

    def post_progress(self, actions: int) -> None:
        """Publish to the other ranks how many actions of this batch this rank has finished, including their sends."""
        if self._board is not None:
            self._board.post(self._done[self._comm.rank] + actions)

    def finish(self, samples: int) -> None:
        """Wait for all sends, after which the sent tensors may change. Collective after the first nonempty batch."""
        for work, _ in self._works:
            work.wait()
        self._works.clear()
        if self._board is not None:
            self._done = [n + more for n, more in zip(self._done, self._order.lengths, strict=True)]
        elif samples and not self._prepared:
            self._prepared = True
            if self._comm.shares_memory and self._comm.size > 1:
                with self._comm.count_as("control"):
                    self._make_slots()

    # -- forward -------------------------------------------------------------------------------------------------------

    def send(self, stage: int, i: int, samples: int, tensors: Sequence[Tensor], form: StageOutputSpec) -> None:
        """Send the outputs of ``stage`` for micro-batch ``i`` to the next stage."""
        peer = self._schedule.stage_rank(stage + 1)
        tag = self._get_data_tag(stage, i)
        key = self._get_spec_key(stage, i, samples)
        is_new = self._varies or key not in self._specs
        if is_new:
            self._specs[key] = form
        expected = self._specs[key]
        if expected != form:
            raise BadInput(
                f"Stage {stage} returned {form} for {samples} samples, but {expected} before: a stage's outputs must "
                "have the same shapes and dtypes in every batch of equal size, and the same ones must need gradients. "
                "Pad the inputs to one length, and freeze parameters before the run, not during it; or let shapes "
                'vary with pipeline="one_f_one_b(replay=True)".'
            )
        if peer == self._comm.rank:
            self._local[tag, 0] = [t.detach() for t in tensors]
            return
        if is_new:
            numbers = torch.tensor(form.encode())
            with self._comm.count_as("control"):
                self._start_send(torch.tensor([numbers.numel()]), peer, self._get_spec_tag(*key))
                self._start_send(numbers, peer, self._get_spec_tag(*key))
        slots = self._find_slots(stage, form)
        if slots is None:
            for t in tensors:
                self._start_send(t.detach().contiguous(), peer, tag)
            if self._comm.overlaps and form.has_gradient:
                self._expect([t for t in form.tensors if t.needs_gradient], peer, tag + 1)
        else:
            self._write_to_slot(slots.get_views(self._order.slots[stage, i], samples, expected), tensors)

    def prefetch(self, stage: int, i: int, samples: int) -> None:
        """Let the inputs of ``stage`` for micro-batch ``i`` travel before `receive`, if their shapes are known."""
        form, peer = self._specs.get(self._get_spec_key(stage - 1, i, samples)), self._schedule.stage_rank(stage - 1)
        is_known = form is not None and not self._varies and peer != self._comm.rank
        if form and is_known and self._comm.overlaps and self._find_slots(stage - 1, form) is None:
            self._expect(form.tensors, peer, self._get_data_tag(stage - 1, i))

    def receive(self, stage: int, i: int, samples: int) -> tuple[list[Tensor], StageOutputSpec]:
        """Receive the inputs of ``stage`` for micro-batch ``i``, as leaves that may require a gradient."""
        boundary = stage - 1
        peer = self._schedule.stage_rank(boundary)
        tag = self._get_data_tag(boundary, i)
        key = self._get_spec_key(boundary, i, samples)
        if peer != self._comm.rank and (self._varies or key not in self._specs):
            form_tag = self._get_spec_tag(*key)
            length = self._recv(torch.empty(1, dtype=torch.int64), peer, form_tag)
            numbers = self._recv(torch.empty(int(length), dtype=torch.int64), peer, form_tag)
            self._specs[key] = StageOutputSpec.decode(numbers.tolist())
        form = self._specs[key]
        if peer == self._comm.rank:
            return _mark_requires_grad(self._local.pop((tag, 0)), form), form
        slots = self._find_slots(boundary, form)
        if slots is None:
            return _mark_requires_grad(self._take(form.tensors, peer, tag), form), form
        self._wait(
            peer, self._order.position[PipelineAction("F", boundary, i)], f"receiving the outputs of stage {boundary}"
        )
        views = slots.get_views(self._order.slots[boundary, i], samples, form)
        return _mark_requires_grad([v.clone() if self._copies_inputs else v.data for v in views], form), form

    # -- backward ------------------------------------------------------------------------------------------------------

    def send_gradients(
        self, stage: int, i: int, samples: int, gradients: Sequence[Tensor | None], form: StageOutputSpec
    ) -> None:
        """Send a stage's input gradients to the previous stage, for inputs that need one; None is sent as zeros."""
        if not form.has_gradient:
            return
        boundary = stage - 1
        peer = self._schedule.stage_rank(boundary)
        tag = self._get_data_tag(boundary, i)
        needed = [
            torch.zeros(t.shape, dtype=t.dtype, device=self._device) if g is None else g
            for g, t in zip(gradients, form.tensors, strict=True)
            if t.needs_gradient
        ]
        if peer == self._comm.rank:
            self._local[tag, 1] = needed
            return
        slots = self._find_slots(boundary, form)
        if slots is None:
            for g in needed:
                self._start_send(g.contiguous(), peer, tag + 1)
        else:
            self._write_to_slot(
                _select_needing_gradient(slots.get_views(self._order.slots[boundary, i], samples, form), form), needed
            )

    def receive_gradients(self, stage: int, i: int, samples: int) -> list[Tensor]:
        """Receive the gradients of the outputs of ``stage`` that need one; valid until the current action ends."""
        form = self._specs[self._get_spec_key(stage, i, samples)]
        peer = self._schedule.stage_rank(stage + 1)
        tag = self._get_data_tag(stage, i)
        if not form.has_gradient:
            return []
        if peer == self._comm.rank:
            return self._local.pop((tag, 1))
        slots = self._find_slots(stage, form)
        if slots is None:
            return self._take([t for t in form.tensors if t.needs_gradient], peer, tag + 1)
        self._wait(peer, self._order.get_backward_position(stage + 1, i), f"receiving gradients from stage {stage + 1}")
        views = _select_needing_gradient(slots.get_views(self._order.slots[stage, i], samples, form), form)
        return [v.clone() for v in views] if self._copies_inputs else views

    # -- memory and messages -------------------------------------------------------------------------------------------

    def _make_slots(self) -> None:
        """Allocate shared-memory slots for every stage boundary, large enough for all transfers so far. Collective."""
        sizes = torch.zeros(self._schedule.stages - 1, dtype=torch.int64)
        headroom = _VARYING_HEADROOM if self._varies else 1
        for (boundary, _), form in self._specs.items():
            if self._schedule.stage_rank(boundary) == self._comm.rank and form.has_gradient:
                sizes[boundary] = max(int(sizes[boundary]), form.size_B * headroom)
        self._comm.all_reduce(sizes).wait()
        counts = [count_stage_peak_in_flight(self._schedule, s) for s in range(len(sizes))]
        totals_B = [size_B * count for size_B, count in zip(sizes.tolist(), counts, strict=True)]
        memory = self._comm.allocate(sum(totals_B), torch.uint8, common=True).split_with_sizes(totals_B)
        self._slots = {s: _BoundarySlots(part, counts[s]) for s, part in enumerate(memory) if len(part)}
        self._board = self._comm.board()

    def _find_slots(self, boundary: int, form: StageOutputSpec) -> _BoundarySlots | None:
        """Return a stage boundary's shared-memory slots if the outputs fit and need a gradient, else None. Sender and
        receiver reach the same decision.
        """
        slots = self._slots.get(boundary)
        return slots if slots is not None and form.has_gradient and form.size_B <= slots.size_B else None

    def _write_to_slot(self, places: Sequence[Tensor], tensors: Sequence[Tensor]) -> None:
        with torch.no_grad():
            for place, t in zip(places, tensors, strict=True):
                self._comm.record_access("push", t)
                place.copy_(t)

    def _wait(self, peer: int, position: int, doing: str) -> None:
        assert self._board is not None
        self._board.wait(self._done[peer] + position, doing, rank=peer)

    def _start_send(self, x: Tensor, peer: int, tag: int) -> None:
        self._works.append((self._comm.send(x, peer, tag), x))

    def _expect(self, specs: Sequence[StageTensorSpec], peer: int, tag: int) -> None:
        """Ask for the tensors with a tag, unless that was done."""
        if tag not in self._expected:
            buffers = [torch.empty(t.shape, dtype=t.dtype, device=self._device) for t in specs]
            self._expected[tag] = [(self._comm.start_recv(x, peer, tag), x) for x in buffers]

    def _take(self, specs: Sequence[StageTensorSpec], peer: int, tag: int) -> list[Tensor]:
        self._expect(specs, peer, tag)
        for work, _ in (expected := self._expected.pop(tag)):
            work.wait()
        return [x for _, x in expected]

    def _recv(self, like: Tensor, peer: int, tag: int) -> Tensor:
        return self._comm.recv(like, peer, tag).tensor

    def _get_data_tag(self, boundary: int, i: int) -> int:
        """Return the message tag for a micro-batch's activations at a stage boundary; its gradients use tag + 1."""
        return 2 * (boundary * self._schedule.micro_batches + i)

    def _get_spec_key(self, boundary: int, i: int, samples: int) -> tuple[int, int]:
        """Return the key of the description of a micro-batch's outputs, which those of equal size usually share."""
        return boundary, i if self._varies else samples

    def _get_spec_tag(self, boundary: int, samples: int) -> int:
        """Return the tag of the message that describes a stage's outputs.

        It differs from the tags of micro-batches, which the next stage may receive in another order than they are sent.
        """
        return 2 * self._schedule.stages * self._schedule.micro_batches + samples * self._schedule.stages + boundary


def _select_needing_gradient(tensors: Sequence[Tensor], form: StageOutputSpec) -> list[Tensor]:
    return [x for x, t in zip(tensors, form.tensors, strict=True) if t.needs_gradient]


def _mark_requires_grad(tensors: list[Tensor], form: StageOutputSpec) -> list[Tensor]:
    return [x.requires_grad_(t.needs_gradient) for x, t in zip(tensors, form.tensors, strict=True)]
