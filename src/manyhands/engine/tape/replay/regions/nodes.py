"""The autograd nodes of a region, which run its backward programs.

Where a program will not do, as under ``create_graph`` or `torch.vmap`, or where it fails, torch computes the node's
segment again and differentiates it. For that a node holds the inputs that its own calls read, and relies on the nodes
before it for the others. So a metric that outlives its step does not keep the batch alive.
"""

import functools
import operator
import weakref
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor

from manyhands._internal import comparison
from manyhands._internal.torch_compat.autograd import FUNCTION_APPLY, alias_with_history
from manyhands._internal.torch_compat.compiler import hide_from_compiler
from manyhands._internal.torch_compat.contexts import is_backward_for_all_leaves, is_in_forward_ad, is_in_transform
from manyhands._internal.torch_compat.modes import dispatch_mode_count
from manyhands._internal.torch_compat.tensors import allocate_strided, make_kind_check, tensor_version
from manyhands.engine.kernels.bindings import kernels
from manyhands.engine.kernels.bindings import walker as w
from manyhands.engine.kernels.bindings.tensor_list import plan_has_duals
from manyhands.engine.kernels.bindings.walker import WalkerRow
from manyhands.engine.tape.defer import recovery
from manyhands.engine.tape.defer.inputs import is_plain_tensor
from manyhands.engine.tape.ir.calls import SlotRole, iter_slots
from manyhands.engine.tape.ir.functions import PureFunction
from manyhands.engine.tape.ir.instructions import ProgramBuffer, View, get_buffers
from manyhands.engine.tape.ir.memory import copy_with_strides
from manyhands.engine.tape.ir.own_function import OwnFunction
from manyhands.engine.tape.ir.reasons import Cause, Reason, match_step_errors
from manyhands.engine.tape.ir.tables import is_small_block, plan_block_copy, plan_with_strides
from manyhands.engine.tape.replay import check, twins
from manyhands.engine.tape.replay.check import draw_seed
from manyhands.engine.tape.replay.outputs import SECOND_BACKWARD
from manyhands.engine.tape.replay.regions.programs import Memory
from manyhands.engine.tape.replay.regions.recording import RegionRecording
from manyhands.engine.tape.replay.regions.segments import GraphCutter, find_call_slice

SECOND_ORDER = Reason("the backward pass of a region is differentiated or transformed")
NO_GRADIENT = Reason("a custom autograd.Function gets zeros for a missing gradient", Cause.CUSTOM_FUNCTION)
MODIFIED = (
    "one of the variables needed for gradient computation has been modified by an inplace operation: the native engine "
    "needs the inputs and parameters of a region as they were in its forward pass."
)


class RegionCall(NamedTuple):
    """What it takes to compute one run of a region again."""

    sizes: list[int]
    #: The constants, numbers, parameters and weakly the inputs by slot, and the versions of those that are no copies.
    given: dict[int, Any]
    versions: dict[int, int]
    states: dict[int, Tensor]
    #: Under checkpointing, the recomputed memory of each segment that has yet to use it.
    recomputed: dict[int, Memory]

    def collect_given(self) -> dict[int, Any]:
        """Return those of the `given` values that are alive."""
        values = {n: x() if type(x) is weakref.ref else x for n, x in self.given.items()}
        return {n: x for n, x in values.items() if x is not None or self.given[n] is None}


class _WeakValues(NamedTuple):
    """Where the values of a tensor lie, as long as anything else holds them."""

    storage: weakref.ref[torch.UntypedStorage]
    offset: int
    stride: tuple[int, ...]

    @staticmethod
    def take_from(x: Tensor) -> _WeakValues:
        """Leave ``x`` with its history and its shape alone."""
        values = _WeakValues(weakref.ref(x.untyped_storage()), int(x.storage_offset()), x.stride())
        x.data = x.new_empty_strided(x.shape, [0] * x.dim())
        return values

    def restore(self, like: Tensor) -> Tensor:
        if (storage := self.storage()) is None:  # so any pass has to go on through a node that was freed
            raise RuntimeError(SECOND_BACKWARD)
        return like.new_empty(0).set_(storage, self.offset, like.shape, self.stride)


class _Saved(NamedTuple):
    """What a node holds until autograd frees its saved tensors."""

    call: RegionCall
    memory: Memory
    #: For each input, a tensor that leads to it in the graph, even after a change in place.
    anchors: list[Tensor]
    #: Those of the region that the segment's calls read.
    inputs: list[Tensor]
    #: Of an earlier result that is the segment's only input.
    values: _WeakValues | None
    #: Under checkpointing, the outputs that the loop has got.
    kept: dict[int, weakref.ref[Tensor]]


class _Token:
    """The attribute of the empty tensor that a node saves first."""

    saved: _Saved


class SegmentNodes:
    """Makes and runs the autograd nodes of one segment. ``on_flaw`` hears of passes that torch had to compute."""

    def __init__(self, recording: RegionRecording, head: int, on_flaw: Callable[[Reason], None]) -> None:
        self._recording = recording
        self._head = head
        self._on_flaw = on_flaw
        self.segment = recording.segments[head]
        self._program = program = recording.backward[head]
        self._views = views = recording.given | recording.outputs
        is_recomputed = recording.recomputation is not None
        saved = {} if is_recomputed else recording.saved_by_torch[head]
        # What the program needs of a tensor that Python can reach is read as torch would read it. Autograd checks the
        # versions of all saved ones. Only a saved object follows an assignment to its ``data``; a saved view does not.
        self._objects, self._aliases, self._copied = [], [], []
        for n, view in views.items():
            kinds = saved.get(view.buffer, set()) if recording.transcript.slots[n].base == n else set()
            is_whole = n in recording.given or view.buffer.size_B == view.size * view.dtype.itemsize
            if kinds and recording.has_hooks and n in recording.given:
                self._objects.append(n)
            elif n in kinds and is_whole and n not in self.segment.outputs:
                self._objects.append(n)
                self._aliases += [n] * (len(kinds) > 1)
            elif kinds:
                self._aliases.append(n)
            elif view.buffer in program.needs and not is_recomputed:
                self._copied.append(view)
        late = {*self._objects, *(recording.given.keys() & self._aliases)}
        #: The slots whose memory is taken from a tensor at backward.
        self._late = list(recording.given) if is_recomputed else [n for n in late if views[n].buffer in program.needs]
        self._held = () if is_recomputed else program.needs - get_buffers([*self._copied, *map(views.get, late)])
        self._collect = w.make_table("collect", ["call", "memory", "saved"], *self._plan_collect())
        self._are_usual = w.make_table("are_usual", ["seeds"], self._plan_usual(w.argument(0)))
        transcript, segment = recording.transcript, self.segment
        self._earlier = [n for n in segment.inputs if n not in recording.given]
        self._slice = find_call_slice(transcript, head, segment.outputs, self._earlier)
        self._has_function = any(isinstance(transcript.calls[n].func, PureFunction) for n in self._slice.positions)
        self._inputs = transcript.find_slots(SlotRole.INPUT) if is_recomputed else self._slice.inputs
        #: For each weight whose gradient may be added in place, what autograd gets instead. Unlike None, sparse zeros
        #: let it call the hooks that follow accumulation.
        self._zeros = {
            n: torch.zeros(views[n].shape, dtype=views[n].dtype, layout=torch.sparse_coo, device="cpu")
            for n in program.addends
            if recording.find_gradient and recording.transcript.slots[n].role is SlotRole.PARAMETER
        }

    def plan_connect(
        self,
        call: WalkerRow,
        memory: Mapping[ProgramBuffer, Any],
        real: WalkerRow,
        checked: Any,
        slots: list[Any],
    ) -> Iterator[WalkerRow]:
        """Yield the rows that give the segment's outputs among the ``real`` tensors a node, which also saves those that
        are ``checked``. ``memory`` has a row for the tensor of each buffer, and ``slots`` the tape's placeholders.
        """
        segment, whole = self.segment, self._recording.program.whole
        token, anchors = w.local("token"), w.local("anchors")
        inputs, outputs = ([w.item(real, n) for n in numbers] for numbers in (segment.inputs, segment.outputs))
        own = {b: w.call(Tensor.detach, memory[b]) if b in whole else memory[b] for b in self._held}
        own |= {view.buffer: plan_buffer_copy(view, memory[view.buffer]) for view in self._copied}
        aliases = (
            w.choose(w.fields(x, Tensor).is_leaf, x, w.call(alias_with_history, x, w.fields(x, Tensor).shape))
            for x in inputs
        )
        yield w.let(anchors, w.list_of(*aliases))
        values = w.call(_WeakValues.take_from, w.item(anchors, 0)) if len(inputs) == 1 and self._earlier else None
        read = w.list_of(*(w.call(w.item(w.fields(call, RegionCall).given, n)) for n in self._inputs))
        unsaved = self._recording.transcript.kept.intersection(segment.outputs) if self._recording.recomputation else ()
        kept: Any = w.dict_of({n: w.call(weakref.ref, w.item(slots, n)) for n in unsaved}) if unsaved else {}
        content = w.record_of(
            _Saved, call=call, memory=w.dict_of(own), anchors=anchors, inputs=read, values=values, kept=kept
        )
        yield w.let(token, w.call(allocate_strided, (0,), (1,), torch.float32))
        yield w.set_(w.fields(token, _Token).saved, content)
        objects = [w.item(real, n) for n in self._objects]
        # Autograd saves an output of the node as an alias by itself, and restores its history.
        shared = (
            w.item(real, n) if n in segment.outputs else w.call(Tensor.detach, w.item(real, n)) for n in self._aliases
        )
        saved = w.tuple_of(token, *objects, *shared)
        state = w.tuple_of(
            self, w.fields(call, RegionCall).sizes, w.tuple_of(*outputs), w.call(operator.add, saved, checked)
        )
        yield w.let(results := w.local("result"), w.apply(_apply, w.tuple_of(state, *inputs)))
        yield from (w.put(real, number, w.item(results, index)) for index, number in enumerate(segment.outputs))

    def _plan_usual(self, seeds: WalkerRow) -> WalkerRow:
        """Return whether each output surely has an ordinary gradient, and nothing watches the pass."""
        kinds = (
            torch.empty([0] * len(view.shape), dtype=view.dtype, device=view.buffer.device)
            for view in self._program.seeds
        )
        return w.all_of(
            w.none_of(*map(w.call, (torch.is_grad_enabled, dispatch_mode_count, is_in_transform))),
            w.not_(plan_has_duals()),
            *(w.call(make_kind_check(x), w.item(seeds, index)) for index, x in enumerate(kinds)),
        )

    def _plan_collect(self) -> Iterator[WalkerRow]:
        """Yield the rows that give a node's own ``memory``, with that of the tensors that autograd has ``saved``."""
        call, memory, saved = map(w.argument, range(3))
        tensors: dict[int, WalkerRow] = {}
        if self._recording.recomputation is not None:
            yield w.let(given := w.local("given"), w.call(RegionCall.collect_given, call))
            tensors = {number: w.item(given, number) for number in self._late}
            for number in tensors.keys() & self._recording.transcript.find_slots(SlotRole.NUMBER):
                to_tensor = functools.partial(torch.tensor, dtype=self._views[number].dtype, device="cpu")
                tensors[number] = w.call(to_tensor, tensors[number])
        for index, number in enumerate((*self._objects, *self._aliases), start=1):
            if tensors.setdefault(number, x := w.item(saved, index)) is not x:
                yield w.call(_require_same_data, x, tensors[number])
        views, sizes = self._views, w.fields(call, RegionCall).sizes
        late = {views[n].buffer: plan_with_strides(views[n], tensors[n], sizes) for n in self._late}
        yield w.call(operator.or_, memory, w.dict_of(late))

    def run(self, ctx: Any, seeds: Sequence[Tensor | None]) -> Iterable[Tensor | None]:
        """Return the gradients of a node's inputs."""
        gradients = (
            self._compute(ctx, seeds, is_whole=True) if self._are_usual(seeds) else self._run_unusual(ctx, seeds)
        )
        return map(gradients.get, self.segment.inputs)

    def _compute(self, ctx: Any, seeds: Sequence[Tensor | None], *, is_whole: bool) -> dict[int, Tensor]:
        memory = self._restore(ctx.saved_tensors) if self.segment.saves or self._program.needs else {}
        if not is_whole and all(x is None for x in seeds):
            return {}
        sums = self._find_sums() if self._zeros and is_whole else {}
        try:
            gradients = self._program.compute(ctx.sizes, memory, seeds, sums)
        except match_step_errors() as error:  # if it is the user's, torch raises it in its own words
            if sums:  # they may have got a part of their gradients
                raise
            return self._differentiate(ctx.saved_tensors, seeds, Reason(f"a backward program fails ({error})"))
        return gradients | {number: self._zeros[number] for number in sums} if sums else gradients

    def _run_unusual(self, ctx: Any, seeds: Sequence[Tensor | None]) -> dict[int, Tensor]:
        segment = self.segment
        present = [x for x in seeds if x is not None]
        if not present and self._has_function:
            return self._differentiate(ctx.saved_tensors, seeds, NO_GRADIENT)
        is_plain = all(map(is_plain_tensor, present))
        is_watched = torch.is_grad_enabled() or dispatch_mode_count() or is_in_transform() or is_in_forward_ad()
        if is_watched or not is_plain:
            gradients = self._differentiate(ctx.saved_tensors, seeds, SECOND_ORDER) if present else {}
        else:
            gradients = self._compute(ctx, seeds, is_whole=len(present) == len(seeds))
        if len(present) < len(seeds):
            reached = set().union(*(slots for slots, x in zip(segment.reaches, seeds, strict=True) if x is not None))
            gradients = {number: x for number, x in gradients.items() if number in reached}
        return gradients

    def _find_sums(self) -> dict[int, Tensor]:
        find_gradient, slots = self._recording.find_gradient, self._recording.transcript.slots
        if find_gradient is None or not is_backward_for_all_leaves():
            return {}
        found = ((n, find_gradient(slots[n].value), zeros) for n, zeros in self._zeros.items())
        return {
            n: x
            for n, x, zeros in found
            if x is not None and kernels.is_plain(x) and x.shape == zeros.shape and x.is_contiguous()
        }

    def _restore(self, tensors: Sequence[Any]) -> Memory:
        saved: _Saved = tensors[0].saved
        call, recording = saved.call, self._recording
        if self._head not in call.recomputed:
            memory: Memory = self._collect(call, saved.memory, tensors)
            if recording.recomputation is None:
                return memory
            memory |= recompute(recording, call.sizes, call.states, memory)
            call.recomputed.update({head: {b: memory[b] for b in x.needs} for head, x in recording.backward.items()})
        return call.recomputed.pop(self._head)

    def _differentiate(
        self, tensors: Sequence[Any], seeds: Sequence[Tensor | None], reason: Reason
    ) -> dict[int, Tensor]:
        """Compute the segment in torch, with its inputs tied to the user's graph, and differentiate it."""
        self._on_flaw(reason)
        saved: _Saved = tensors[0].saved
        call, recording = saved.call, self._recording
        given = call.collect_given()
        anchors = dict(zip(self.segment.inputs, saved.anchors, strict=True))

        def tie(number: int, x: Tensor) -> Tensor:
            return _tie([x.detach()], anchors[number]) if number in anchors else x.detach().requires_grad_()

        with recovery.leave_surroundings(), torch.enable_grad():
            values, _ = check.make_leaves(recording.transcript, given)
            # Earlier results are computed again while that is possible, since they may have been changed in place.
            part = find_call_slice(recording.transcript, self._head, self.segment.outputs)
            if not part.inputs <= given.keys():
                part = self._slice
                values |= {n: saved.values.restore(anchors[n]) if saved.values else anchors[n] for n in self._earlier}
            used = {n for index in part.positions for n in iter_slots(recording.transcript.calls[index].arguments)}
            if any(tensor_version(given[n]) != call.versions[n] for n in used & call.versions.keys()):
                raise RuntimeError(MODIFIED)
            values |= (leaves := {number: tie(number, values[number]) for number in anchors if number in values})
            cutter = GraphCutter(recording.parts, values, leaves, tie)
            recording.transcript.play(values, call.states, recording.parts.bases, cutter.cut, positions=part.positions)
            if reason == SECOND_ORDER:
                self._check_graph(cutter, call, tensors)
        is_plain = all(x is None or is_plain_tensor(x) for x in seeds) and not (is_in_transform() or is_in_forward_ad())
        if not (torch.is_grad_enabled() and is_plain):
            return cutter.differentiate(self.segment, seeds, creates_graph=torch.is_grad_enabled())
        inputs = [twins.Twin(cutter.leaves[number], anchor) for number, anchor in anchors.items()]
        if not (outputs := self._find_outputs(tensors)):
            return twins.follow_data(cutter.differentiate(self.segment, seeds, creates_graph=True), inputs)
        # A gradient may depend on an output, as that of tanh does, and a later pass has to come through the real one.
        own = [None if x is None else twins.make_seed_twin(x) for x in seeds]
        gradients = cutter.differentiate(self.segment, [twin and twin.repeated for twin in own], creates_graph=True)
        ends = [*inputs, *filter(None, own), *(twins.Twin(cutter.roots[n], x) for n, x in outputs.items())]
        return {number: twins.connect_gradient(x, ends) for number, x in twins.follow_data(gradients, inputs).items()}

    def _find_outputs(self, tensors: Sequence[Any]) -> dict[int, Tensor]:
        """Return those of a node's outputs that it has saved, or under checkpointing that the loop holds unchanged."""
        found = dict(zip((*self._objects, *self._aliases), tensors[1:], strict=False))
        held = {number: reference() for number, reference in tensors[0].saved.kept.items()}
        found |= {n: x for n, x in held.items() if type(x) is Tensor and x.grad_fn and not tensor_version(x)}
        return {number: x for number, x in found.items() if number in self.segment.outputs}

    @torch.no_grad()
    def _check_graph(self, cutter: GraphCutter, call: RegionCall, tensors: Sequence[Tensor]) -> None:
        """Compare a recomputed graph with the program, since no version counts a write through ``data`` or NumPy."""
        seeds = [draw_seed(x.shape, x.dtype, n, x.device) for n in self.segment.outputs for x in [cutter.roots[n]]]
        expected = comparison.StepResults({}, self._program.compute(call.sizes, self._restore(tensors), seeds))
        actual = comparison.StepResults({}, cutter.differentiate(self.segment, seeds))
        rough = [number for head, number in self._recording.rough_gradients if head == self._head]
        if comparison.describe_difference(actual, expected, rough_gradients=rough):
            raise RuntimeError(MODIFIED)


def plan_buffer_copy(view: View, x: Any) -> WalkerRow:
    """Return the row that copies ``x``, the tensor at which the buffer of a view begins."""
    if is_small_block(view) and type(view.buffer.size_B) is int and view.fills_buffer:
        return plan_block_copy(view, w.call(Tensor.data_ptr, x))
    return w.call(copy_with_strides, x)


def _require_same_data(x: Tensor, other: Tensor) -> None:
    if x is not other and not x.is_set_to(other):
        raise RuntimeError(MODIFIED)  # torch would read both the old and the new data


def recompute(recording: RegionRecording, sizes: list[int], states: Mapping[int, Tensor], given: Memory) -> Memory:
    """Return the saved buffers of a checkpointed region, with the random numbers that it has drawn."""
    program = recording.recomputation
    assert program is not None
    pauses = (index for index, call in enumerate(recording.transcript.calls) if call.pauses)
    with program.arena:
        try:
            program.bind(sizes)
            program.move(given.items())
            for part, index in zip(range(len(program.parts)), pauses, strict=False):
                program.draw_from(states.get(index))
                program.run(part)
            return program.release(program.results)
        finally:
            program.release()


class NativeRegion(OwnFunction):
    """The node of a segment, whose outputs have been computed already."""

    @staticmethod
    def forward(ctx: Any, state: tuple[Any, ...], *_: Tensor) -> Any:
        """Return the outputs."""
        ctx.nodes, ctx.sizes, outputs, saved = state
        ctx.save_for_backward(*saved)
        ctx.set_materialize_grads(False)
        return outputs

    @staticmethod
    @hide_from_compiler
    def backward(ctx: Any, *seeds: Tensor | None) -> tuple[Tensor | None, ...]:
        """Run the segment's backward pass."""
        return None, *ctx.nodes.run(ctx, seeds)


class _Tie(OwnFunction):
    """Has the values of one tensor, and passes its gradient to another."""

    @staticmethod
    def forward(ctx: Any, values: list[Tensor], _: Tensor) -> Tensor:
        return values[0]

    @staticmethod
    def backward(ctx: Any, gradient: Tensor) -> tuple[None, Tensor]:
        return None, gradient


# Unlike ``apply``, these are not intercepted.
_apply = FUNCTION_APPLY.__get__(None, NativeRegion)
_tie: Callable[..., Tensor] = FUNCTION_APPLY.__get__(None, _Tie)
