"""Which other features a strategy can be combined with, and what it requires."""

from __future__ import annotations

from typing import ClassVar

from manyhands._internal.renamed import keep_old_names
from manyhands.parallel.interfaces.traits.pattern import CommunicationPattern, Partners


@keep_old_names(
    bears_cuts="supports_model_parallel",
    bears_stages="supports_pipeline",
    joinable="supports_adding_workers",
    needs_cpu="gpu_unsupported_reason",
    needs_the_loop="user_loop_unsupported_reason",
    sparse="supports_sparse_gradients",
    survives="survives_worker_loss",
    whole_batch="uses_whole_batch",
)
class Capabilities(CommunicationPattern):
    """The features that a strategy supports. By default it runs on any device and in a user's own training loop, with a
    dense model that is not partitioned.
    """

    #: Whether every worker computes on the whole global batch rather than on a share of it.
    uses_whole_batch: ClassVar[bool] = False
    #: The `Cut` that applies this strategy's updates, as ``module:Name``; empty if the plan chooses the partition.
    cut: ClassVar[str] = ""
    #: Why it cannot train on GPUs; completes "ampnet on cuda: …". Empty if it can.
    gpu_unsupported_reason: ClassVar[str] = ""

    @property
    def user_loop_unsupported_reason(self) -> str:
        """Why the strategy cannot run in a user's own training loop (`manyhands.join`); empty if it can."""
        return "it updates parameters within forward and backward." if self.updates_during_passes else ""

    @property
    def supports_model_parallel(self) -> bool:
        """Whether the strategy supports a model that is partitioned among workers.

        A worker then holds some flat buffers alone and others together with other workers.
        """
        return False

    @property
    def supports_pipeline(self) -> bool:
        """Whether the strategy supports a model that is split into pipeline stages.

        Workers then communicate only with those of the same stage, whose group `Strategy.start` receives.
        """
        return self._communicates_with(Partners.SERVERS)

    @property
    def supports_sparse_gradients(self) -> bool:
        """Whether the strategy supports row-sparse gradients (see `Piece`); otherwise all gradients are dense."""
        return False

    @property
    def supports_ddp(self) -> bool:
        """Whether it needs only the parameters after each update, and so can run on a script's own DDP module."""
        return False

    @property
    def supports_adding_workers(self) -> bool:
        """Whether a worker can be added to a run in progress; see `Worker.restore_after_join`."""
        return False

    @property
    def survives_worker_loss(self) -> bool:
        """Whether the other workers continue when one on the same host is killed.

        This holds on the shared and gloo transports, except for worker 0. Workers that wait for the killed one are
        notified, and the group shrinks at the next `Worker.synchronize`. If a worker dies during that call, the run
        ends.
        """
        return self._communicates_with(Partners.SERVERS, Partners.MEMORY)
