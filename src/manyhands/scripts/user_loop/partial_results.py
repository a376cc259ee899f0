"""Finds what a script would get wrong if its workers went on without some.

Nothing shows which rows a value is about: a count may have grown since the first epoch. So no sum is trusted once a
worker is lost. A gather is trusted if it has a row for each sample, and a mean if it is about a batch of those left.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from torch import Tensor

from manyhands.scripts.user_loop.loading.batch_tracker import BatchTracker
from manyhands.scripts.user_loop.loading.epochs import LoaderPass


class PartialResults:
    """What one worker's script has used. Methods return why it has to start again, or an empty string."""

    def __init__(self) -> None:
        self._has_rank = self._has_size = self._has_loss = False
        self._total = ""  # the first call that has combined earlier batches
        #: The pass in which workers were last lost, and its position then.
        self._struck: tuple[LoaderPass | None, int] = None, 0

    @property
    def certain_doubt(self) -> str:
        """What is known to apply to any loss during the training."""
        return "it has read worker.size" if self._has_size else self._total and f"it calls worker.{self._total}()"

    def note_loss(self, loaders: BatchTracker, *, renumbers: bool, has_ended: bool) -> str:
        """Note that workers are lost; ``renumbers`` if this one's rank changes, and ``has_ended`` after the script."""
        run = loaders.newest
        self._has_loss, self._struck = True, (run, 0 if run is None else run.position)
        if self._has_rank and (renumbers or self._is_in_struck_evaluation(loaders)):
            return "it has read worker.rank"
        return self.certain_doubt if self._has_size or not has_ended else ""

    def note_identity(self, name: str, loaders: BatchTracker) -> str:
        """Note a read of ``rank`` or ``size``. By those, a script may write its part of an evaluation to a file."""
        self._has_rank |= name == "rank"
        self._has_size |= name == "size"
        return f"it reads worker.{name} after an evaluation that lacks rows" * self._is_in_struck_evaluation(loaders)

    def note_total(self, method: str, loaders: BatchTracker) -> str:
        """Note a call of ``sum`` or ``mean``."""
        run = loaders.newest
        if (
            method == "mean"
            and run is not None
            and run.running
            and (run.trained or (run, run.position) != self._struck)
        ):
            return ""
        self._total = self._total or method
        return f"worker.{method}() may lack the lost rows" * self._has_loss

    def check_gathered(self, own: Any, result: Any, loaders: BatchTracker) -> str:
        """Check the ``result`` that ``gather`` is about to return for this worker's ``own`` values."""
        if not self._has_loss:
            return ""
        rows = set(zip(_iter_lengths(own), _iter_lengths(result), strict=True))
        runs = loaders.find_gathered_shares().values()
        is_whole = rows <= {(sum(x.hi - x.lo for x in run), sum(x.total for x in run)) for run in runs}
        return "" if is_whole else "worker.gather() lacks the lost rows, or has no row for each sample"

    def _is_in_struck_evaluation(self, loaders: BatchTracker) -> bool:
        return (run := loaders.newest) is not None and run is self._struck[0] and not run.trained


def _iter_lengths(gathered: Any) -> Iterator[int]:
    if isinstance(gathered, Mapping | tuple):
        parts: Sequence[Any] = list(gathered.values()) if isinstance(gathered, Mapping) else gathered
        for part in parts:
            yield from _iter_lengths(part)
    else:
        yield len(gathered) if isinstance(gathered, list) or (isinstance(gathered, Tensor) and gathered.dim()) else -1
