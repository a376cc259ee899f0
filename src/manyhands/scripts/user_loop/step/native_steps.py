"""The native engine in a user's loop: a recorded step's backward pass goes through the coordinator like any other.

The coordinator reads the weight of the loss from the graph of the recorded step, which returns this step's masks and
factors. The program writes gradients straight into the flat buffers.
"""

import logging

import torch
from torch import Tensor, nn

from manyhands.engine.adoption import Adopter
from manyhands.engine.tape import REPEATABLE, WEIGHTED, Follower, GradientBuffers, NativePass, Reason, UnreadableValue
from manyhands.scripts.user_loop.coordination.coordinator import Coordinator
from manyhands.scripts.user_loop.losses.terms import LossTerm
from manyhands.scripts.user_loop.step.torch_hooks import BackwardCall

log = logging.getLogger(__name__)


class NativeSteps:
    """Records one worker's steps and replays them with the native engine. Close ``adopter`` with the worker."""

    def __init__(self, coordinator: Coordinator) -> None:
        self._coordinator = coordinator
        self._declared: LossTerm | None = None
        comm, plan = coordinator.comm, coordinator.plan
        self._level = logging.WARNING if plan.engine == "native" and comm.rank == 0 else logging.DEBUG
        self.follower = Follower(
            GradientBuffers(self._find_view),
            run_pass=self._run_pass,
            policy=WEIGHTED if comm.size > 1 or plan.micro_batches > 1 else REPEATABLE,
            on_reason=self._log_reason,
        )
        self.adopter = Adopter(self.follower)

    def backward(self, loss: Tensor, declared: LossTerm | None) -> bool:
        """Run a loss's backward pass on the native engine; return False if torch has to run it instead. ``declared`` is
        the user's statement of how the loss combines over workers.
        """
        self._declared = declared
        try:
            return self.follower.is_in_step and self.follower.backward(loss)
        finally:
            self._declared = None

    def _find_view(self, parameter: nn.Parameter) -> Tensor | None:
        for learner in self._coordinator.learners:
            for own, view in zip(learner.gradients.parameters, learner.gradients.views, strict=True):
                if own is parameter:
                    return view
        return None

    def _log_reason(self, reason: Reason) -> None:
        log.log(self._level, "engine=%s: torch computes a step, since %s", self._coordinator.plan.engine, reason)

    def _run_pass(self, native: NativePass) -> None:
        coordinator, grad_buffers = self._coordinator, self.follower.grad_buffers
        is_fresh = coordinator.comm.overlaps and all(p.grad is None for p in native.parameters)

        def run(factor: float) -> None:
            grad_buffers.are_zero = is_fresh and any(learner.gradients.take_zero() for learner in coordinator.learners)
            try:
                native.run(factor)
            finally:
                grad_buffers.are_zero = False
            for learner in coordinator.learners:
                learner.gradients.note_reached(native.parameters)

        try:
            coordinator.backward(BackwardCall((native.root,), (None,), recorded=native), run, self._declared)
        except UnreadableValue as error:  # while the loss was read, so before any communication
            loss = native.leave_to_torch(Reason.of(error))
            call = BackwardCall((loss,), (None,))
            coordinator.backward(
                call, lambda factor: torch.autograd.backward(loss, call.scale_gradients(factor)), self._declared
            )
