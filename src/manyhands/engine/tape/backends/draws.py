"""Lets a GPU's random operators run late, and still draw the numbers that they would have drawn.

CUDA's generator is a seed and an offset on the host, and an operator advances the offset by an amount that its shapes
decide. So a deferred call advances the offset at once, and its graph later starts from the earlier one.
"""

import contextlib
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

from torch import Tensor

from manyhands._internal.torch_compat.modes import without_dispatch_modes, without_function_modes
from manyhands.engine.tape.backends.gpu import Gpu
from manyhands.engine.tape.compile.program import BackendProgram
from manyhands.engine.tape.ir.calls import Transcript
from manyhands.engine.tape.ir.reasons import Reason, UnrecordableStep

OTHER_DRAWS = Reason("the GPU's generator has been used or seeded otherwise than in the recorded step")


class GpuDraw(NamedTuple):
    """The state from which one call has drawn."""

    gpu: Gpu
    seed: int
    offset: int
    #: For a recurrent layer with dropout, the tensor in which cuDNN keeps its own state, and a copy of that.
    dropout: tuple[Tensor, Tensor] | None = None

    def apply_to(self, generator: Any) -> None:
        """Give a generator this state."""
        if generator.initial_seed() != self.seed:
            generator.manual_seed(self.seed)
        generator.set_offset(self.offset)

    @contextlib.contextmanager
    def repeat(self) -> Iterator[None]:
        """Let operators draw from this state inside the context."""
        self.apply_to(generator := self.gpu.make_generator())
        with contextlib.ExitStack() as stack:
            stack.enter_context(self.gpu.use_generator(generator))
            if self.dropout is not None:
                stack.callback(_exchange, self.dropout[0], _exchange(*self.dropout))
            yield


def _exchange(x: Tensor, values: Tensor) -> Tensor:
    """Write to a tensor where no recorder sees it; return its earlier values."""
    with without_function_modes(), without_dispatch_modes():
        earlier = x.clone()
        x.data.copy_(values)
    return earlier


class ReservedDraws:
    """Reserves the random numbers of a tape's calls. Those of one part of its program have to follow each other, and
    ``on_change`` is called if they do not.
    """

    def __init__(
        self, gpu: Gpu, transcript: Transcript, program: BackendProgram, on_change: Callable[[], None]
    ) -> None:
        self._gpu = gpu
        self._transcript = transcript
        self._program = program
        self._on_change = on_change
        #: For each part, the positions of its calls that draw.
        self._parts: list[list[int]] = [[]]
        #: For each of those calls, the one before it in its part.
        self._previous: dict[int, int | None] = {}
        for position, call in enumerate(transcript.calls):
            if call.draws:
                self._previous[position] = next(reversed(self._parts[-1]), None)
                self._parts[-1].append(position)
            if call.pauses:
                self._parts.append([])
        generator = gpu.generator
        self._last_dropout = generator.initial_seed(), generator.get_offset()

    def begin(self, states: dict[int, Any], position: int) -> Any:
        """Note the state from which a call draws, and return the generator for `advance`."""
        generator = self._gpu.generator
        state = GpuDraw(self._gpu, generator.initial_seed(), generator.get_offset())
        if (dropout := self._transcript.dropout_states.get(position)) is not None:
            # After a new seed, torch's next call would give cuDNN another state.
            self._require(state.seed == self._last_dropout[0] and state.offset >= self._last_dropout[1])
            self._last_dropout = state.seed, state.offset
            state = state._replace(dropout=(dropout, dropout.clone()))
        states[position] = state
        self._enter(states, position)
        return generator

    def advance(self, generator: Any, position: int) -> None:
        """Move the generator on as the call would have."""
        generator.set_offset(generator.get_offset() + self._transcript.advances[position])

    def repeat_part(self, states: dict[int, Any], part: int) -> None:
        """Let a part that runs again draw what its calls so far have reserved."""
        for position in self._parts[part]:
            if (state := states.get(position)) is not None:
                self._enter(states, position)
                if state.dropout is not None:
                    _exchange(*state.dropout)

    def _enter(self, states: dict[int, Any], position: int) -> None:
        state = states[position]
        if (previous := self._previous[position]) is None:
            self._program.draw_from(state)
        else:
            self._require(follows(state, states[previous], self._transcript.advances[previous]))

    def _require(self, condition: bool) -> None:
        if not condition:
            self._on_change()
            raise UnrecordableStep(OTHER_DRAWS)


def follows(state: GpuDraw, earlier: GpuDraw, advance: int) -> bool:
    """Return whether nothing has drawn between a call that has advanced the generator so far and the next."""
    return state.seed == earlier.seed and state.offset == earlier.offset + advance
