"""Phrases with which error messages and reports describe a strategy."""

from __future__ import annotations

from typing import ClassVar

from manyhands._internal.renamed import keep_old_names
from manyhands.parallel.interfaces.traits.pattern import CommunicationPattern, Partners


@keep_old_names(
    compressed_by="compressor_spec",
    moves="payload_description",
    steadier="divergence_hint",
    uncompressed="no_compression_reason",
)
class MessageHints(CommunicationPattern):
    """Phrases that describe a strategy in error messages and reports; the defaults suit one that sends gradients."""

    #: What its workers send if not gradients, with a verb: "changes of parameters are".
    payload_description: ClassVar[str] = ""
    #: Why there is no option ``compress``; completes "compress=top_k with hogwild: …".
    no_compression_reason: ClassVar[str] = "what its workers send cannot be compressed."
    #: What to change if it diverges where synchronous training would not: "with ssp, a smaller staleness=".
    divergence_hint: ClassVar[str] = ""

    @property
    def recipient(self) -> str:
        """Who receives a worker's payload: "a server" or "a neighbor"; empty if all payloads are averaged."""
        if self._communicates_with(Partners.SERVERS, Partners.ROUND):
            return "a server"
        return "a neighbour" if self._communicates_with(Partners.NEIGHBOURS) else ""

    @property
    def compressor_spec(self) -> str:
        """The value of the option ``compress``; "none" if the strategy has no such option."""
        return str(vars(self).get("compress", "none"))
