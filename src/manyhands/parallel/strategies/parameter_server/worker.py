"""The base class of parameter-server workers: they compute gradients independently and stop together on divergence."""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Any

from torch import Tensor

from manyhands.communication.communicator import Communicator
from manyhands.parallel.interfaces import Batch, Parameters, Replica
from manyhands.parallel.strategies.common.clipping import clip_local_, get_full_bounds
from manyhands.parallel.strategies.common.independent import UncoupledWorker, copy_all_
from manyhands.parallel.strategies.parameter_server.store import ParameterStore


class ParameterServerWorker(UncoupledWorker):
    """A worker that computes gradients at parameters pulled from servers; subclasses decide when to pull and push."""

    def __init__(self, replica: Replica, comm: Communicator, store: ParameterStore) -> None:
        super().__init__(replica, comm)
        self.store = store

    def gradients(self, batch: Batch) -> tuple[Tensor, bool]:
        """Compute and clip a gradient; return this worker's loss, and whether there is a gradient to apply.

        If loss or gradient are not finite, all workers stop (`NonFiniteLoss`).
        """
        loss, usable, nonfinite = self.compute_local_gradient(batch)
        if nonfinite:
            self.stop_on_divergence(nonfinite)
        return loss, usable

    def compute_local_gradient(self, batch: Batch) -> tuple[Tensor, bool, str]:
        """Compute and clip a gradient. Return the loss, whether the batch had samples, and the name of the non-finite
        quantity: "loss", "gradient", or "" if there is none.
        """
        self.steps += 1
        replica = self.replica
        # The ranks of a replica must stop together, but one stage's servers may know before another's.
        if replica.any_of_us(self.store.stopped):
            self.synchronize()
        loss, count = replica.gradients(batch)
        usable = bool(count and batch.count)
        if not math.isfinite(loss.item()):
            return loss, usable, "loss"
        if not usable:
            return loss, False, ""
        replica.add_l2(get_full_bounds(replica))
        return loss, True, "" if clip_local_(replica) else "gradient"

    def stop_on_divergence(self, what: str) -> None:
        """Stop all workers with `NonFiniteLoss`, because this one's loss or gradient is not finite."""
        self._diverged = self._current_step, what
        self.store.stop(self._current_step)
        self.synchronize()

    @property
    def staleness(self) -> Mapping[int, int]:
        """A histogram of gradient staleness: the number of server updates between this worker's pull and its push."""
        return self.store.staleness

    def consensus(self) -> Parameters:
        """Return the servers' parameters."""
        return self.store.snapshot()

    def regroup(self, comm: Communicator) -> None:
        """Continue with fewer workers. Shards keep their state; a lock that a lost worker held is taken over."""
        super().regroup(comm)
        self.store.regroup(comm)

    def reset_derived_state(self) -> None:
        """Overwrite the servers' parameters with those of the workers' model."""
        self.store.rebase()

    def state_dict(self) -> dict[str, Any]:
        """Return the parameters that this worker has pulled, and the servers' state."""
        return {"steps": self.steps, "pulled": self.clone_parameters(), "store": self.store.state_dict()}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Restore the `state_dict` of the same rank. Collective."""
        self.steps = state["steps"]
        copy_all_(self.flats, state["pulled"])
        self.store.load_state_dict(state["store"])

    def restore_after_join(self, state: Mapping[str, Any], *, is_new: bool) -> None:
        """Restore the servers' state after a worker was added, and pull parameters; compression residuals start at
        zero.
        """
        self.steps = state["steps"]
        self.store.load_state_dict({**state["store"], **self.store.residuals()})
        self.store.pull()
