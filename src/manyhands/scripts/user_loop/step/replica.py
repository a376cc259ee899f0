"""The replica that a strategy works with when the user's loop runs forward and backward.

A strategy's `Worker.step` calls `gradients` and then `apply`, but here the user's loop is the caller. So the step
runs in a greenlet, and these two methods hand control back to the loop until it has done that part.

The user's own optimizer updates and keeps its state. Only where workers each update a slice does the wrapped replica.
"""

from collections.abc import Mapping, Sequence
from enum import Enum
from typing import Any

import greenlet
import torch
from torch import Tensor

from manyhands.parallel.interfaces import Batch, GradientReadyHook, Piece, StateSlice
from manyhands.parallel.replica.data_replica import DataReplica
from manyhands.parallel.replica.updates.cloned_update import OptimizerState
from manyhands.scripts.user_loop.step.gradients import FlatGradients


class PausePoint(Enum):
    """Where a strategy's step waits for the loop."""

    BETWEEN_STEPS = "before the step"
    GRADIENTS = "for backward"
    UPDATE = "for optimizer.step()"


def pause(where: PausePoint) -> None:
    """Let the user's loop continue; return when it resumes this step."""
    loop = greenlet.getcurrent().parent
    assert loop is not None
    loop.switch(where)


#: The loss that strategies receive. They would stop at one that is not finite; that decision stays with the loop.
NO_LOSS = torch.zeros(())


class LoopReplica:
    """A `Replica` whose gradients come from the user's loop; everything else is delegated to ``inner``.

    - ``sliced``: each worker updates a slice of the parameters
    - ``agreed``: the coordinator synchronizes the set of unused parameters, so the strategy need not
    """

    clip = None  # the loop clips

    def __init__(self, inner: DataReplica, gradients: FlatGradients, *, sliced: bool, agreed: bool) -> None:
        self.inner = inner
        self.pieces = inner.pieces
        self.optimizer = inner.optimizer
        self.sliced = sliced
        self.watching = not agreed
        self.count = 0.0
        #: Set while the strategy wants to hear of gradients during backward.
        self.ready: GradientReadyHook | None = None
        #: Whether the loop has asked for this step's update.
        self.updates = False
        self._gradients = gradients
        self._paused = False

    def __getattr__(self, name: str) -> Any:
        return getattr(self.inner, name)

    def gradients(self, batch: Batch, ready: GradientReadyHook | None = None) -> tuple[Tensor, float]:
        self.ready, self._paused = ready, False
        pause(PausePoint.GRADIENTS)
        return NO_LOSS, self.count

    def apply(self, piece: Piece, lo: int, hi: int) -> None:
        if not self._paused:
            self._paused = True
            pause(PausePoint.UPDATE)
        piece.entries = None  # the loop may have written anywhere
        if self.sliced and self.updates:
            self.inner.apply(piece, lo, hi)

    def reached(self) -> dict[int, Tensor]:
        used = torch.tensor(self._gradients.used(), dtype=torch.float32)
        return dict(enumerate(torch.split(used, [len(spans) for spans in self.inner.spans])))

    def settle(self, reached: Mapping[int, Tensor]) -> None:
        for i, counts in reached.items():
            self.inner.set_used(i, counts.tolist())
        self.watching = any(span.unused for span in self._gradients.spans)

    def watch_every_step(self) -> None:
        return

    def optimizer_state(self) -> list[StateSlice]:
        return self.inner.optimizer_state() if self.sliced else self.get_user_optimizer_state()

    def load_optimizer_state(self, state: Sequence[StateSlice]) -> None:
        if self.sliced:
            self.inner.load_optimizer_state(state)
        else:
            self.load_user_optimizer_state(state)

    def get_user_optimizer_state(self) -> list[StateSlice]:
        """Return the state that the user's optimizer itself holds."""
        return [part for of_piece in self._states() for part in of_piece.state()]

    def load_user_optimizer_state(self, state: Sequence[StateSlice]) -> None:
        """Replace the state that the user's optimizer itself holds."""
        for of_piece in self._states():
            of_piece.load(state)

    def _states(self) -> list[OptimizerState]:
        pairs = zip(self.pieces, self.inner.spans, strict=True)
        return [OptimizerState(self.optimizer, piece, spans) for piece, spans in pairs]
