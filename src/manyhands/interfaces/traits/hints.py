"""Phrases with which error messages and reports describe a strategy."""

from __future__ import annotations

from typing import ClassVar

from manyhands.interfaces.traits.pattern import CommunicationPattern, Partners


class MessageHints(CommunicationPattern):
    """The defaults describe a strategy that sends gradients."""

    #: What its workers send if not gradients, with a verb: "changes of parameters are".
    moves: ClassVar[str] = ""
    #: Why there is no option ``compress``; completes "compress=top_k with hogwild: …".
    uncompressed: ClassVar[str] = "what its workers send cannot be compressed."
    #: What to change if it diverges where synchronous training would not: "with ssp, a smaller staleness=".
    steadier: ClassVar[str] = ""

    @property
    def recipient(self) -> str:
        """Who receives a worker's payload: "a server" or "a neighbor"; empty if all payloads are averaged."""
        if self._partners_are(Partners.SERVERS, Partners.ROUND):
            return "a server"
        return "a neighbour" if self._partners_are(Partners.NEIGHBOURS) else ""

    @property
    def compressed_by(self) -> str:
        """The value of the option ``compress``; "none" if the strategy has no such option."""
        return str(vars(self).get("compress", "none"))
