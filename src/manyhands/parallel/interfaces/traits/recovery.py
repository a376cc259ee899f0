"""Hooks through which a `Worker` handles errors and changes of the worker group."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from manyhands._internal.renamed import keep_old_names
from manyhands.communication.communicator import Communicator


@keep_old_names(
    leave_out_the_lost="drop_failed_ranks",
    meet="synchronize",
    rebase="reset_derived_state",
    stands_still="halted_on_nonfinite",
    take_over="restore_after_join",
)
class RecoveryHooks:
    """A worker's hooks for errors and for lost or added workers. The defaults suit workers that communicate in every
    step and derive no state from the parameters.
    """

    comm: Communicator
    #: The original ranks of the workers that are still alive.
    ranks: list[int]

    @property
    def halted_on_nonfinite(self) -> bool:
        """Whether this worker has halted after a non-finite loss, and waits for the others to learn of it."""
        return False

    def synchronize(self) -> None:
        """Wait for the other workers; if an error has stopped one, raise it on all of them. Collective.

        The loop calls this before every evaluation and checkpoint, and at the end. A worker that has to stop calls it
        too, and waits there for the others.
        """

    def drop_failed_ranks(self) -> None:
        """Remove killed workers from the group, at the start of `synchronize`. Collective; for strategies that set
        `Strategy.survives_worker_loss`.
        """
        lost = self.comm.sync_failed_ranks()
        if lost:
            self.ranks = [rank for p, rank in enumerate(self.ranks) if p not in lost]
            self.regroup(self.comm.exclude_ranks(lost))

    def regroup(self, comm: Communicator) -> None:
        """Continue with the surviving workers in ``comm``, whose common state is unchanged.

        Called by `drop_failed_ranks` if `Strategy.survives_worker_loss`.
        """
        self.comm = comm

    def reset_derived_state(self) -> None:
        """Recompute state that derives from the parameters, after these were replaced on all workers. Collective.

        Examples are a center variable or a server's copy. If the worker group is unchanged, `Worker.load_state_dict`
        follows.
        """

    def restore_after_join(self, state: Mapping[str, Any], *, is_new: bool) -> None:
        """Restore the parts of a state dict that stay valid after a worker was added to the run. Collective; called
        after `reset_derived_state`.

        The parameters are the consensus. ``state`` is this rank's, or worker 0's if this worker ``is_new``.
        """
