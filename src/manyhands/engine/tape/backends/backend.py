"""The interface between following a step, which is the same on all devices, and computing it."""

import abc
from collections.abc import Collection, Mapping, Sequence
from typing import Any, ClassVar, NamedTuple

import torch
from torch import Tensor

from manyhands.engine.tape.compile.arena import Arena
from manyhands.engine.tape.compile.program import BackendProgram
from manyhands.engine.tape.defer import costs
from manyhands.engine.tape.defer.inputs import StepInputs
from manyhands.engine.tape.defer.weights import StepWeights
from manyhands.engine.tape.ir import deferrable
from manyhands.engine.tape.ir.calls import CPU, Transcript
from manyhands.engine.tape.ir.instructions import Instruction, ProgramBuffer, View
from manyhands.engine.tape.ir.reasons import Reason
from manyhands.engine.tape.lower.builder import Builder


class Number(NamedTuple):
    """A Python number that a program reads from a ``tensor``. ``cell[()] = value`` changes it."""

    tensor: Tensor
    cell: Any


class ProgramMemory(NamedTuple):
    """Where the buffers of a program lie, other than in its arena. See `BackendProgram`."""

    kept: Collection[ProgramBuffer] = ()
    movable: Collection[ProgramBuffer] = ()
    #: Those of the movable ones that lie elsewhere in each run: what the program gets, and what it computes.
    passed_in: Collection[ProgramBuffer] = ()
    passed_out: Collection[ProgramBuffer] = ()


class Backend(abc.ABC):
    """Builds the programs of one device. The defaults are those of memory that the host can read."""

    #: Whether its programs are the library's kernels. Only those have rewrites and symbolic sizes, follow parameters
    #: that move, and serve other models. Any other program calls the kernels that torch would have called.
    is_native: ClassVar[bool] = False
    #: Whether the host can read the tensors' bytes, and draws their random numbers.
    is_host: ClassVar[bool] = True
    #: What watches the tensors that a program reads late.
    inputs_class: ClassVar[type[StepInputs]] = StepInputs
    weights_class: ClassVar[type[StepWeights]] = StepWeights
    device = CPU

    # -- logging ---------------------------------------------------------------------------------------------------

    def trains(self, dtype: torch.dtype) -> bool:
        """Return whether a step may compute gradients of this type."""
        return True

    def require_listed(self, operator: Any) -> None:
        """Raise `UnrecordableStep` unless a program may contain this operator."""
        deferrable.require_listed(operator)

    def is_deferrable(self, operator: Any, args: Sequence[Any]) -> bool:
        """Return whether an operator may run later than it is called."""
        return deferrable.is_deferrable(operator, args)

    def estimate_operator(self, operator: Any, args: Sequence[Any], result: Any) -> tuple[float, float]:
        """Return the time that torch takes for an operator, and how much of that a program saves."""
        return costs.estimate_operator(operator, args, result)

    def find_obstacle(self, transcript: Transcript) -> Reason | None:
        """Return why a complete log should get no program at its sizes, or None."""
        return None

    # -- building --------------------------------------------------------------------------------------------------

    def make_number(self, value: float) -> Number:
        """Return a float32 number for a program."""
        x = torch.tensor(value, dtype=torch.float32, device="cpu")
        return Number(x, x.numpy())

    def make_arena(self) -> Arena:
        """Return memory for programs that never run at the same time."""
        return Arena()

    @abc.abstractmethod
    def lower(
        self, code: Sequence[Instruction], kept: Collection[ProgramBuffer], leaves: set[ProgramBuffer] | None
    ) -> Builder:
        """Turn recorded operators into instructions. The buffers ``kept`` keep their layout. ``leaves`` are those with
        gradients; None if a custom function's backward pass may read anything.
        """

    @abc.abstractmethod
    def write_gradients(
        self, builder: Builder, gradients: Mapping[int, tuple[View, Tensor]], *, is_awaited: bool
    ) -> dict[int, ProgramBuffer]:
        """Let the code write each view to its tensor, early if an exchange ``is_awaited``; return their buffers."""

    def optimize(self, builder: Builder, kept: Collection[ProgramBuffer]) -> Sequence[Instruction]:
        """Return the final instructions."""
        return builder.code

    @abc.abstractmethod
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
        """Return the program of those instructions, bound to ``sizes`` if there are any."""

    # -- timing ----------------------------------------------------------------------------------------------------

    def synchronize(self) -> None:  # noqa: B027
        """Wait for the device. Only recordings and checks do that."""
