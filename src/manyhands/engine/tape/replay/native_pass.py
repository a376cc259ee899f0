"""The handle through which a `Follower`'s caller runs the backward pass of a recorded step."""

from __future__ import annotations

from collections.abc import Callable

import torch
from torch import Tensor

from manyhands.engine.tape.ir.reasons import Reason, UnrecordableStep
from manyhands.engine.tape.replay.gradients import run_torch_backward
from manyhands.engine.tape.replay.steps import TapeReplay


class NativePass:
    """The pending native backward pass of a replayed training step whose forward pass has been computed."""

    def __init__(
        self, replay: TapeReplay, loss: Tensor, give_up: Callable[[Reason], None], finish: Callable[[], None]
    ) -> None:
        self._replay: TapeReplay | None = replay
        self._loss = loss
        self._give_up = give_up
        self._finish = finish
        #: A tensor with the graph of the loss, if the follower keeps graphs; otherwise the loss's placeholder.
        self.root = loss if (root := replay.recording.update_root()) is None else root
        #: The values of the symbols on which the shapes in that graph depend.
        self.sizes = replay.tape.program.sizes
        #: The parameters that get a gradient.
        self.parameters = replay.delivery.parameters

    def list_leaves(self) -> list[Tensor]:
        """Return the user's tensors that get a gradient."""
        assert self._replay is not None
        recording = self._replay.recording
        return [self._replay.tape.values[number] for number in (*recording.gradients, *recording.input_gradients)]

    def leave_to_torch(self, reason: Reason) -> Tensor:
        """Let torch compute the forward pass again, and later the backward pass; return the real loss."""
        if self._replay is not None:
            self._replay = None
            self._give_up(reason)
        return self._loss

    def run(self, factor: float, *, retains: bool = False) -> None:
        """Accumulate the gradients of ``factor`` times the loss; with ``retains``, keep its graph."""
        if (replay := self._replay) is not None:
            try:
                if factor == 1 and not retains and replay.run_simple_backward(self._loss):
                    return self._finish()
                call_hooks = replay.run_backward(factor, retains=retains)
            except UnrecordableStep as error:
                self.leave_to_torch(Reason.of(error))
            else:
                self._finish()
                return call_hooks()
            finally:
                replay.withdraw_factors()
        return run_torch_backward(
            self._loss, None if factor == 1 else torch.full_like(self._loss, factor), retains=retains
        )
