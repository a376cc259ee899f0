"""A backend that calls torch's own operators one by one, without Python of the script's, autograd or autocast.

It gains little by itself. It is what `graphs` captures, and on the CPU it shows without a GPU that the calls are right.
"""

import collections
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor

from manyhands._internal.draws import call_operator, find_seeded_overload, fork_generator
from manyhands._internal.torch_compat.kernels import FOREACH_COPY
from manyhands._internal.torch_compat.operators import operator_name
from manyhands.engine.kernels.bindings.kernels import count_threads
from manyhands.engine.tape.backends.backend import Backend, ProgramMemory
from manyhands.engine.tape.compile.arena import Arena
from manyhands.engine.tape.compile.passes import remove_dead, run_pass
from manyhands.engine.tape.compile.program import BackendProgram, ShapeDependsOnValues
from manyhands.engine.tape.ir.calls import copy_values_
from manyhands.engine.tape.ir.instructions import (
    Instruction,
    PauseInstruction,
    ProgramBuffer,
    TorchCall,
    View,
    flatten,
    get_buffers,
)
from manyhands.engine.tape.ir.memory import make_separate_alias
from manyhands.engine.tape.ir.reasons import Cause
from manyhands.engine.tape.ir.switches import use_autocast
from manyhands.engine.tape.lower.builder import Builder

#: Gradients are copied to their tensors in one call once they have this size together. Until then they exist twice.
GRADIENT_BATCH_B = 2**24


class InterpretedBackend(Backend):
    """Programs that are the recorded operators, less those whose results nothing reads."""

    def lower(
        self, code: Sequence[Instruction], kept: Collection[ProgramBuffer], leaves: set[ProgramBuffer] | None
    ) -> Builder:
        """Drop the dead operators."""
        builder = Builder(count_threads())
        builder.code = list(run_pass("dead_code", remove_dead, code, kept))
        return builder

    def write_gradients(
        self, builder: Builder, gradients: Mapping[int, tuple[View, Tensor]], *, is_awaited: bool
    ) -> dict[int, ProgramBuffer]:
        """Copy the gradients in batches, each as soon as it is final."""
        code = builder.code
        last_pause = max(index for index, x in enumerate(code) if isinstance(x, PauseInstruction))
        last_writes = {buffer: max(index, last_pause) for index, x in enumerate(code) for buffer in x.writes}
        targets = {n: View.of(make_separate_alias(target)) for n, (_, target) in gradients.items()}
        final = collections.defaultdict(list)
        for number, (view, _) in gradients.items():
            final[last_writes.get(view.buffer, last_pause)].append((targets[number], view))
        builder.code = []
        waiting: list[tuple[View, View]] = []
        for index, instruction in enumerate(code):
            builder.code.append(instruction)
            waiting += final.get(index, ())
            if index in final and sum(out.buffer.size_B for out, _ in waiting) >= GRADIENT_BATCH_B:
                builder.code += _build_copies(waiting)
                waiting = []
        builder.code += _build_copies(waiting)
        return {number: view.buffer for number, view in targets.items()}

    def make_program(
        self,
        code: Sequence[Instruction],
        arena: Arena,
        memory: ProgramMemory,
        *,
        threads: int,
        sizes: Sequence[int] | None = None,
        stage_ends: Collection[Instruction] = (),
    ) -> BackendProgram:
        """Return an `Interpreter`."""
        return Interpreter(code, arena, memory, threads=threads, stage_ends=stage_ends)


def _build_copies(pairs: Iterable[tuple[View, View]]) -> Iterator[TorchCall]:
    """Yield the calls that copy each second view to the first. One kernel takes only equal types and layouts."""
    groups: dict[Any, list[tuple[View, View]]] = collections.defaultdict(list)
    for out, source in pairs:
        if out.is_dense(out.order) and source.is_dense(out.order):
            groups[out.dtype, source.dtype].append((out, source.restride(out.shape, out.stride)))
        else:
            yield TorchCall({source.buffer}, {out.buffer}, torch.ops.aten.copy_.default, [out, source], {}, [None])
    for group in groups.values():
        outs, sources = map(list, zip(*group, strict=True))
        yield TorchCall(get_buffers(sources), get_buffers(outs), FOREACH_COPY, [outs, sources], {}, [None])


class CallSequence(NamedTuple):
    """The calls between two pauses or ends of stages, each with the buffers that nothing uses after it."""

    #: Those that the pause before it has used last.
    dead: list[ProgramBuffer]
    calls: list[tuple[TorchCall, list[ProgramBuffer]]]


class Interpreter(BackendProgram):
    """Calls each operator on views of its buffers. Torch allocates the results, which live until their last use."""

    def __init__(
        self,
        code: Sequence[Instruction],
        arena: Arena,
        memory: ProgramMemory,
        *,
        threads: int,
        stage_ends: Collection[Instruction] = (),
    ) -> None:
        super().__init__(code, arena, threads)
        #: The storages that torch has allocated in this run.
        self._storages: dict[ProgramBuffer, torch.UntypedStorage] = {}
        last_uses = {buffer: index for index, x in enumerate(code) for buffer in x.reads | x.writes}
        lasting = {*memory.kept, *memory.movable}
        dead: dict[int, list[ProgramBuffer]] = collections.defaultdict(list)
        for buffer, index in last_uses.items():
            dead[index] += [buffer] * (buffer not in lasting)
        self.segments = [CallSequence([], [])]
        #: The numbers of the segments of each part.
        self.parts: list[list[int]] = [[0]]
        for index, x in enumerate(code):
            if isinstance(x, TorchCall):
                self.segments[-1].calls.append((x, dead[index]))
            else:
                self.parts.append([])
            if not isinstance(x, TorchCall) or x in stage_ends:
                self.parts[-1].append(len(self.segments))
                self.segments.append(CallSequence([] if isinstance(x, TorchCall) else dead[index], []))

    def move(self, tensors: Iterable[tuple[ProgramBuffer, Tensor]]) -> None:
        """Let each of these movable buffers begin at the first element of a tensor, until `release`."""
        self._holders.update(tensors)

    def to_tensor(self, view: View) -> Tensor:
        """Return a tensor over the present memory of a view."""
        return make_tensor(view, *self._locate(view.buffer))

    def _is_placed(self, buffer: ProgramBuffer) -> bool:
        """Return whether a buffer lies in memory of the caller's."""
        return buffer in self._holders or buffer.storage is not None

    def _locate(self, buffer: ProgramBuffer) -> tuple[torch.UntypedStorage, int]:
        if not self._is_placed(buffer):
            if buffer not in self._storages:  # no operator has returned it, as after `torch.empty`
                self._storages[buffer] = torch.UntypedStorage(buffer.size_B, device=buffer.device)  # type: ignore[no-untyped-call]
            return self._storages[buffer], 0
        if (x := self._holders.get(buffer)) is None:
            return buffer.storage, 0
        return x.untyped_storage(), int(x.storage_offset()) * x.element_size()

    def _run_part(self, part: int) -> None:
        for segment in self.parts[part]:
            self._run_segment(segment)

    def run_stage(self, stage: int) -> None:
        """Run one stage of the last part, after those before it."""
        self._run_segment(self.parts[-1][stage])

    def _run_segment(self, number: int) -> None:
        if not number:
            self._storages.clear()
        with use_autocast(None), torch.enable_grad():  # without which oneDNN's LSTM saves nothing
            self._interpret(self.segments[number])

    def _interpret(self, segment: CallSequence) -> None:
        self._free(segment.dead)
        for call, dead in segment.calls:
            kwargs = {name: self._to_argument(x) for name, x in call.kwargs.items()}
            self._adopt(call, flatten(self._call(call.operator, self._to_argument(call.args), kwargs)))
            self._free(dead)

    def _free(self, buffers: Iterable[ProgramBuffer]) -> None:
        for buffer in buffers:
            self._storages.pop(buffer, None)

    def _to_argument(self, x: Any) -> Any:
        if isinstance(x, list):
            return list(map(self._to_argument, x))
        return make_tensor(x, *self._locate(x.buffer)) if isinstance(x, View) else x

    def _call(self, operator: Any, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Any:
        if not find_seeded_overload(operator):
            return operator(*args, **kwargs)
        result = call_operator(operator, args, kwargs, generator := fork_generator(self.generator_state))
        self.draw_from(generator.get_state())
        return result

    def _adopt(self, call: TorchCall, results: Sequence[Any]) -> None:
        """Take each result's memory for its buffer, or else copy it to where that lies."""
        for view, x in zip(call.results, results, strict=True):
            if view is None:
                continue
            if x.shape != view.shape:
                name = operator_name(call.operator)
                raise ShapeDependsOnValues(f"the shape of the result of {name} changes", Cause.VARYING_SHAPE)
            storage = x.untyped_storage()
            fits = (x.storage_offset(), x.stride(), storage.nbytes()) == (view.offset, view.stride, view.buffer.size_B)
            if (
                self._is_placed(view.buffer)
                or not fits
                or self._storages.setdefault(view.buffer, storage) is not storage
            ):
                copy_values_(self._to_argument(view), x)


def make_tensor(view: View, storage: torch.UntypedStorage, start_B: int = 0) -> Tensor:
    """Return the tensor of a view whose buffer begins at this byte of a storage."""
    x = torch.empty(0, dtype=view.dtype, device=storage.device)
    return x.set_(storage, start_B // view.dtype.itemsize + view.offset, view.shape, view.stride)
