"""Hooks through which a `Worker` handles errors and changes of the worker group."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from manyhands.communication.communicator import Communicator


class RecoveryHooks:
    """The defaults suit workers that communicate in every step and derive no state from the parameters."""

    comm: Communicator
    #: The original ranks of the workers that are still alive.
    ranks: list[int]

    @property
    def stands_still(self) -> bool:
        """Whether this worker has halted after a non-finite loss, and waits for the others to learn of it."""
        return False

    def meet(self) -> None:
        """Wait for the other workers; if an error has stopped one, raise it on all of them. Collective.

        The loop calls this before every evaluation and checkpoint, and at the end. A worker that has to stop calls it
        too, and waits there for the others.
        """

    def leave_out_the_lost(self) -> None:
        """Continue without workers that were killed (see `Strategy.survives`); `meet` calls this first. Collective."""
        lost = self.comm.agree_on_lost()
        if lost:
            self.ranks = [rank for p, rank in enumerate(self.ranks) if p not in lost]
            self.regroup(self.comm.without(lost))

    def regroup(self, comm: Communicator) -> None:
        """Continue with the surviving workers in ``comm``, whose common state is unchanged.

        Called by `leave_out_the_lost` if `Strategy.survives`.
        """
        self.comm = comm

    def rebase(self) -> None:
        """Recompute state that derives from the parameters, after these were replaced on all workers. Collective.

        Examples are a center variable or a server's copy. If the worker group is unchanged, `Worker.load_state_dict`
        follows.
        """

    def take_over(self, state: Mapping[str, Any], *, is_new: bool) -> None:
        """Restore the parts of a state dict that stay valid after a worker has joined; follows `rebase`. Collective.

        The parameters are the consensus. ``state`` is this rank's, or worker 0's if this worker ``is_new``.
        """
