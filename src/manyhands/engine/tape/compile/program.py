"""What a tape and a replay ask of a program, whichever backend has built it."""

import abc
import collections
import ctypes
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor

from manyhands._internal.draws import GENERATOR
from manyhands._internal.torch_compat.operators import operator_name
from manyhands.engine.kernels.bindings import walker as w
from manyhands.engine.kernels.bindings.walker import Table, WalkerRow
from manyhands.engine.tape.compile.arena import Arena
from manyhands.engine.tape.ir.instructions import Instruction, PauseInstruction, ProgramBuffer, TorchCall, View
from manyhands.engine.tape.ir.printer import format_code
from manyhands.engine.tape.ir.reasons import ConcurrentDraw, Reason, UnrecordableStep
from manyhands.engine.tape.ir.tables import plan_empty

_FIRST_STATE = w.local("state")


class ShapeDependsOnValues(UnrecordableStep):
    """Raised when one of torch's operators returns another shape than the recorded one."""


class BackendProgram(abc.ABC):
    """Instructions that run in parts, which end at each `PauseInstruction`. The last part can also run in stages.

    The caller says where the *movable* buffers lie, with `move`. Others without a storage are placed in the arena,
    and the *kept* ones among those live until after the run.
    """

    #: The bytes that a run needs in its arena.
    arena_B = 0
    #: The present total of the buffers whose sizes depend on symbols.
    varying_B = 0.0
    #: Why it cannot run any more.
    flaw: Reason | None = None
    #: The movable buffers that it allocates in each run, and the outputs that are their buffers' tensors.
    results: Collection[ProgramBuffer] = ()
    whole: Mapping[ProgramBuffer, View]
    parts: Sequence[Any]

    def __init__(self, code: Sequence[Instruction], arena: Arena, threads: int) -> None:
        self.code = code
        self.arena = arena
        self.threads = threads
        #: The state of the host's generator, which the instructions draw from and advance.
        self.generator_state = GENERATOR.get_state()
        #: The values of the symbols.
        self.sizes: list[int] = []
        self._holders: dict[ProgramBuffer, Tensor] = {}
        self._tensors: dict[object, Any] = {}  # of views and torch calls, until something moves
        self._allocations: dict[int, Table] = {}

    def __str__(self) -> str:
        return format_code(self.code)

    def count_torch_calls(self) -> collections.Counter[str]:
        """Count the operators that torch computes, by name."""
        return count_torch_calls(self.code)

    def profile(self, rounds: int = 5) -> list[tuple[Instruction, float]]:
        """Return the time of each instruction in seconds, if they can be timed one by one."""
        return []

    # -- sizes -----------------------------------------------------------------------------------------------------

    def bind(self, sizes: Sequence[int]) -> None:  # noqa: B027
        """Set the values of the first symbols. What has been computed with fewer of them stays valid."""

    def plan_bind(self, program: Any, sizes: Any) -> WalkerRow:
        """Return the row that does what `bind` does. ``program`` is this object."""
        return w.do()

    def evaluate(self, x: Any) -> Any:
        """Return the present value of a size, or of nested tuples of sizes."""
        return x

    # -- memory ----------------------------------------------------------------------------------------------------

    @abc.abstractmethod
    def move(self, tensors: Iterable[tuple[ProgramBuffer, Tensor]]) -> None:
        """Let each of these movable buffers begin at the first element of a tensor, until `release`."""

    def plan_move(self, program: Any, tensors: Mapping[ProgramBuffer, Any]) -> WalkerRow:
        """Return the row that does what `move` does. ``program`` is this object."""
        return w.call(type(self).move, program, w.call(zip, list(tensors), w.list_of(*tensors.values())))

    def allocate_results(self, results: Collection[ProgramBuffer], outputs: Collection[View] = ()) -> None:
        """Let torch allocate these movable buffers in each run; those whose sizes vary, just before the part that
        needs them. Those that one of the ``outputs`` fills are allocated as that tensor.
        """
        self.results = results
        self.whole = {x.buffer: x for x in outputs if x.is_constant and x.size and x.fills_buffer}
        groups = [[buffer for buffer in results if type(buffer.size_B) is int]]
        waiting = set(results).difference(groups[0])
        for instruction in self.code:
            groups[-1] += (new := waiting & (instruction.reads | instruction.writes))
            waiting -= new
            if isinstance(instruction, PauseInstruction):
                groups.append([])
        groups[-1] += waiting
        self._allocations = {part: self._plan_allocation(group) for part, group in enumerate(groups) if group}

    def _plan_allocation(self, buffers: Sequence[ProgramBuffer]) -> Table:
        program = w.argument(0)
        views = (self.whole.get(b) or View(b, 0, (b.size_B,), (1,), torch.uint8) for b in buffers)
        tensors = {view.buffer: plan_empty(view, w.fields(program, BackendProgram).sizes) for view in views}
        return w.make_table("allocate", ["program"], self.plan_move(program, tensors))

    def plan_holder(self, buffer: ProgramBuffer) -> WalkerRow:
        """Return the row that gives the tensor at which a movable buffer begins."""
        return w.item(self._holders, buffer)

    def plan_release(self, buffers: Iterable[ProgramBuffer]) -> WalkerRow:
        """Return the row that lets go of the memory of these movable buffers, which must have some."""
        return w.do(w.call(self._tensors.clear), w.each(self._holders.pop, list(buffers)))

    def release(self, buffers: Iterable[ProgramBuffer] | None = None) -> dict[ProgramBuffer, Tensor]:
        """Let go of the memory of some movable buffers, by default all, and return it."""
        self._tensors.clear()
        holders = self._holders
        return {b: holders.pop(b) for b in (list(holders) if buffers is None else buffers) if b in holders}

    def release_all(self) -> None:
        """Let go of the memory of all movable buffers."""
        self._tensors.clear()
        self._holders.clear()

    @abc.abstractmethod
    def to_tensor(self, view: View) -> Tensor:
        """Return a tensor over the present memory of a view."""

    def to_bytes(self, buffer: ProgramBuffer) -> Tensor:
        """Return a tensor over the present memory of a whole buffer."""
        return self.to_tensor(View(buffer, 0, (buffer.size_B,), (1,), torch.uint8))

    def plan_tensor(self, view: View) -> Any:
        """Return `to_tensor` as an operand of another object's table."""
        return w.call(self.to_tensor, view)

    def plan_address(self, view: View) -> Any:
        """Return the present address of a view with a constant offset, as an operand."""
        return w.call(Tensor.data_ptr, self.plan_tensor(view))

    def plan_clone(self, program: Any, view: View) -> WalkerRow:
        """Return the row that gives a new tensor with the values of a view. ``program`` is this object."""
        return w.call(Tensor.clone, w.call(type(self).to_tensor, program, view))

    # -- running ---------------------------------------------------------------------------------------------------

    def run(self, part: int) -> None:
        """Run one part, up to its next pause. Raises `IndexError` for a tensor index out of range, and whatever torch's
        operators raise.
        """
        if part in self._allocations:
            self._allocations[part](self)
        self._run_part(part)

    def plan_run(self, part: int, program: Any = None) -> WalkerRow:
        """Return the row that does what `run` does. In this object's own tables, ``program`` has to give it."""
        run = self._plan_part(part, program or self)
        return w.do(w.call(self._allocations[part], program or self), run) if part in self._allocations else run

    @abc.abstractmethod
    def _run_part(self, part: int) -> None: ...

    def _plan_part(self, part: int, program: Any) -> WalkerRow:
        return w.count_time(w.call(type(self)._run_part, program, part))

    @abc.abstractmethod
    def run_stage(self, stage: int) -> None:
        """Run one stage of the last part, after those before it. It raises as `run` does."""

    # -- random numbers --------------------------------------------------------------------------------------------

    def draw_from(self, state: Any) -> None:
        """Let the next part draw from this state of a generator, if there is one."""
        if state is not None:
            ctypes.memmove(self.generator_state.data_ptr(), state.data_ptr(), state.nbytes)

    def plan_generator_state(self) -> WalkerRow:
        """Inside `plan_draws`, return the row that gives a copy of the state from which the next part draws."""
        own = self.generator_state
        is_first = w.same_bytes(w.call(Tensor.data_ptr, _FIRST_STATE), own.data_ptr(), own.nbytes)
        return w.choose(is_first, _FIRST_STATE, w.call(Tensor.clone, own))

    def plan_draws(self, run: WalkerRow) -> WalkerRow:
        """Return the row that lets ``run`` draw from the global generator's present state, and then advances that.

        If the row raises an error, such as `ConcurrentDraw`, it has left the generator alone.
        """
        own, size_B = self.generator_state.data_ptr(), self.generator_state.nbytes
        before, present = w.call(Tensor.data_ptr, _FIRST_STATE), w.local("result")
        advance = w.all_of(
            w.let(present, w.call(GENERATOR.get_state)),
            w.same_bytes(before, w.call(Tensor.data_ptr, present), size_B),
            w.call(GENERATOR.set_state, self.generator_state),
        )
        has_not_drawn = w.same_bytes(before, own, size_B)
        begin = w.let(_FIRST_STATE, w.call(GENERATOR.get_state)), w.copy(own, before, size_B)
        return w.do(*begin, run, w.any_of(has_not_drawn, advance, w.call(_reject_draws)))


def _reject_draws() -> None:
    raise ConcurrentDraw


def count_torch_calls(code: Sequence[Instruction]) -> collections.Counter[str]:
    """Count the operators that torch computes, by name."""
    return collections.Counter(operator_name(x.operator) for x in code if isinstance(x, TorchCall))
