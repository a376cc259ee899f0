"""What a strategy needs from parameter servers."""

from __future__ import annotations

from typing import ClassVar

from manyhands._internal.renamed import keep_old_names
from manyhands.parallel.interfaces.traits.pattern import CommunicationPattern, Partners


@keep_old_names(
    server_ranks="count_server_ranks",
    servers_add="servers_only_add",
    servers_optimizer="server_optimizer_spec",
    servers_update="servers_apply_optimizer",
)
class ServerRequirements(CommunicationPattern):
    """What a strategy needs from parameter servers; by default it needs no server ranks."""

    #: Whether servers only add what is pushed to them, which takes almost no time.
    servers_only_add: ClassVar[bool] = False

    def count_server_ranks(self, *, in_memory: bool) -> int:
        """Return the number of ranks needed as servers, besides the workers; ``comm.servers`` reaches them.

        ``in_memory`` is `PlanContext.servers_in_memory`.
        """
        return 0

    @property
    def server_optimizer_spec(self) -> str:
        """The optimizer that servers apply instead of the user's; empty if they apply the user's."""
        return ""

    @property
    def servers_apply_optimizer(self) -> bool:
        """Whether servers apply the user's optimizer, so that they must support it and each push costs an update."""
        has_servers = self._communicates_with(Partners.SERVERS, Partners.ROUND)
        return has_servers and not self.servers_only_add and not self.server_optimizer_spec
