"""The synchronous training step on GPUs, where a `StepGuard` checks for non-finite values without a host read.

    ḡ = Σ_p n_p g_p / Σ_p n_p

Each worker multiplies its gradients by n_p in place, and they are summed. The weights are summed once a step, however
many buckets there are: two numbers, counted as ``control``. Several workers wait for the exchange, so that it keeps
its deadline; one worker waits for nothing.
"""

import torch
from torch import Tensor

from manyhands.communication.communicator import Communicator, Work
from manyhands.parallel.interfaces import Batch, Replica, Strategy
from manyhands.parallel.interfaces.guard import StepGuard
from manyhands.parallel.strategies.common.buckets import compute_and_send, count_flat_buffers
from manyhands.parallel.strategies.common.clipping import get_full_bounds, scale_to_limit_, update_all
from manyhands.parallel.strategies.common.step_sync import compute_gradients_in_lockstep
from manyhands.parallel.strategies.synchronous import ReplicatedWorker, Synchronous


def can_guard(strategy: Strategy, workers: int) -> bool:
    """Return whether `GuardedWorker` can run a resolved strategy: only plain `Synchronous` averaging,
    not a subclass.
    """
    if type(strategy) is not Synchronous or strategy.compresses or not strategy.averages_gradients:
        return False
    return workers == 1 or strategy.parameters == "own"


class GuardedWorker(ReplicatedWorker):
    """A synchronous worker that detects non-finite steps on the GPU: the caller reads the guard's reports instead of
    catching `NonFiniteLoss`. ``fused`` means that the optimizer's kernels skip such steps by themselves.
    """

    def __init__(self, replica: Replica, comm: Communicator, guard: StepGuard, *, fused: bool) -> None:
        super().__init__(replica, comm)
        self._guard, self._fused = guard, fused
        self._gradients = [piece.grad for piece in replica.pieces]

    def step(self, batch: Batch) -> Tensor:
        replica, guard, works = self.replica, self._guard, list[Work]()

        def exchange(i: int, lo: int, hi: int, loss: Tensor, count: float) -> None:
            if self.comm.size > 1:
                grad = self._gradients[i][lo:hi]
                works.append(self._groups[i].all_reduce(grad.mul_(count) if count else grad.zero_()))

        if self._overlap:
            loss, count = compute_and_send(replica, self.comm, batch, exchange)
            count_flat_buffers(replica, self.comm)
        else:
            loss, count = compute_gradients_in_lockstep(replica, self.comm, batch)
            for i, grad in enumerate(self._gradients):
                exchange(i, 0, len(grad), loss, count)
        loss = self._on_device(loss)
        all_losses = loss if self.comm.size == 1 else self._average(loss, count, works)
        guard.begin(self._gradients)
        if replica.clip is not None:
            bounds = get_full_bounds(replica)
            replica.add_l2(bounds)
            norm = replica.norm(bounds)
            guard.check_norm(norm)
            scale_to_limit_(replica, bounds, norm)
        guard.decide(loss, all_losses)
        if self._fused or not guard.found_inf.item():
            update_all(replica)
        return loss

    def _on_device(self, loss: Tensor) -> Tensor:
        """Convert ``loss`` to what the guard needs: a 0-dim tensor on its device, in float32 or float64."""
        if loss.is_cpu:  # that of an empty share
            return torch.full_like(self._guard.failed, loss.item())
        return (loss if loss.dtype is torch.float64 else loss.float()).reshape(())

    def _average(self, loss: Tensor, count: float, works: list[Work]) -> Tensor:
        """Finish the all-reduces and divide the summed gradients by the workers' total weight. Return 0, or NaN if some
        worker's loss is not finite.
        """
        sums = torch.stack([loss.new_full((), count, dtype=torch.float64), loss.double() * 0])
        with self.comm.count_as("control"):
            works.append(self.comm.all_reduce(sums))
        for work in works:
            work.wait()
        total, all_losses = sums.unbind()
        total = total.masked_fill(total == 0, 1)
        for grad in self._gradients:
            grad.div_(total)
        return all_losses
