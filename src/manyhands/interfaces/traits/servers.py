"""What a strategy needs from parameter servers."""

from __future__ import annotations

from typing import ClassVar

from manyhands.interfaces.traits.pattern import CommunicationPattern, Partners


class ServerRequirements(CommunicationPattern):
    """By default a strategy needs no server ranks."""

    #: Whether servers only add what is pushed to them, which takes almost no time.
    servers_add: ClassVar[bool] = False

    def server_ranks(self, *, in_memory: bool) -> int:
        """Return the number of ranks needed as servers, besides the workers; ``comm.servers`` reaches them.

        ``in_memory`` is `Setting.servers_in_memory`.
        """
        return 0

    @property
    def servers_optimizer(self) -> str:
        """The optimizer that servers apply instead of the user's; empty if they apply the user's."""
        return ""

    @property
    def servers_update(self) -> bool:
        """Whether servers apply the user's optimizer, so that they must support it and each push costs an update."""
        has_servers = self._partners_are(Partners.SERVERS, Partners.ROUND)
        return has_servers and not self.servers_add and not self.servers_optimizer
