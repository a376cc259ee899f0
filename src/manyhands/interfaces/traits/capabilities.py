"""Which other features a strategy can be combined with, and what it requires."""

from __future__ import annotations

from typing import ClassVar

from manyhands.interfaces.traits.pattern import CommunicationPattern, Partners


class Capabilities(CommunicationPattern):
    """By default a strategy runs on any device and in a user's loop, with a dense model that is not partitioned."""

    #: Whether every worker computes on the whole global batch rather than on a share of it.
    whole_batch: ClassVar[bool] = False
    #: The `Cut` that applies this strategy's updates, as ``module:Name``; empty if the plan chooses the partition.
    cut: ClassVar[str] = ""
    #: Why it cannot train on GPUs; completes "ampnet on cuda: …". Empty if it can.
    needs_cpu: ClassVar[str] = ""

    @property
    def needs_the_loop(self) -> str:
        """Why it cannot run in a user's loop (`manyhands.join`); empty if it can."""
        return "it updates parameters within forward and backward." if self.updates_within else ""

    @property
    def bears_cuts(self) -> bool:
        """Whether it supports a model that is partitioned among workers.

        A worker then holds some flat buffers alone and others together with other workers.
        """
        return False

    @property
    def bears_stages(self) -> bool:
        """Whether it supports a model that is split into pipeline stages.

        Workers then communicate only with those of the same stage, whose group `Strategy.start` receives.
        """
        return self._partners_are(Partners.SERVERS)

    @property
    def sparse(self) -> bool:
        """Whether it supports row-sparse gradients (see `Piece`); otherwise all gradients are dense."""
        return False

    @property
    def joinable(self) -> bool:
        """Whether a worker can be added to a run in progress; see `Worker.take_over`."""
        return False

    @property
    def survives(self) -> bool:
        """Whether the other workers continue when one on the same host is killed.

        This holds on the shared and gloo transports, except for worker 0. Workers that wait for the killed one are
        notified, and the group shrinks at the next `Worker.meet`. If a worker dies during that call, the run ends.
        """
        return self._partners_are(Partners.SERVERS, Partners.MEMORY)
