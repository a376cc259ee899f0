"""What a strategy guarantees about its updates. Plans rely on these, and `testing.check_strategy` checks some."""

from __future__ import annotations

from typing import ClassVar, Literal

from manyhands._internal.renamed import keep_old_names
from manyhands.parallel.interfaces.traits.pattern import CommunicationPattern, Partners


@keep_old_names(
    joins_gradients="aggregates_gradients",
    plain_alone="single_worker_matches_optimizer",
    sends_at_most="traffic_is_upper_bound",
    weighs_shares="supports_uneven_shares",
)
class Guarantees(CommunicationPattern):
    """The properties that a strategy guarantees. By default one worker equals plain PyTorch, runs are reproducible, and
    the declared traffic is exact.
    """

    #: Whether all workers hold bit-identical parameters after every step.
    identical: ClassVar[bool] = False

    @property
    def parameters(self) -> Literal["common", "own"]:
        """Whether workers can share one copy of the parameters.

        - ``common``: workers hold equal parameters whenever they compute, and each element has one writer, so one copy
          in shared memory serves all.
        - ``own``: every worker has its own copy.
        """
        return "own"

    @property
    def single_worker_matches_optimizer(self) -> bool:
        """Whether a single worker does exactly what the user's optimizer does; false if the strategy adds its own
        update.
        """
        return True

    @property
    def deterministic(self) -> bool:
        """Whether task and plan determine the result: there are no races, and a resume is exact bit for bit."""
        return self._communicates_with(Partners.ALL, Partners.NEIGHBOURS, Partners.STAGES)

    @property
    def averages_gradients(self) -> bool:
        """Whether all workers average their gradients in every step and update with the mean.

        The model may then have layers that workers compute together (dense layers partitioned along the data axis).
        """
        return False

    @property
    def aggregates_gradients(self) -> bool:
        """Whether all workers update with the same gradient in every step, be it their mean or another aggregate."""
        return self.averages_gradients

    @property
    def supports_uneven_shares(self) -> bool:
        """Whether workers are weighted by their samples, so that they may take unequal shares of a batch."""
        return self.averages_gradients

    @property
    def traffic_is_upper_bound(self) -> bool:
        """Whether `Strategy.traffic` is only an upper bound, since it depends on who is late or has data to send."""
        return False
