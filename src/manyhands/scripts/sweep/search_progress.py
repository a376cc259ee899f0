"""The queue of a search. It draws each trial when a runner asks for one, or in rounds for hosts and Slurm."""

import time
from collections.abc import Callable, Iterator
from pathlib import Path

from manyhands.scripts.sweep.folder import SweepFolder, TrialRecord
from manyhands.scripts.sweep.progress import SweepProgress
from manyhands.scripts.sweep.search import SweepSearch
from manyhands.scripts.sweep.sweep import ScriptSweep

#: The largest share of the time that goes into reading the curves of running trials.
JUDGING_LOAD = 0.02


class SearchProgress(SweepProgress):
    """The trials that were drawn earlier and are missing come first."""

    def __init__(self, sweep: ScriptSweep, folder: SweepFolder) -> None:
        self._search = SweepSearch(sweep, folder)
        self._drawn = len(folder.list_missing(sweep))
        self._planned = sweep.count_planned()
        super().__init__(sweep, folder, is_owner=True)
        self._judge_at: dict[int, float] = {}

    def _draw(self) -> list[int]:
        self._drawn += len(numbers := self._search.extend())
        self._planned = self._sweep.count_planned()
        return numbers

    def count_total(self) -> int:
        return self._drawn + self._planned

    def count_waiting(self) -> int:
        return super().count_waiting() + self._planned

    def take(self) -> int | None:
        self._numbers = self._numbers or self._draw()[::-1]
        return super().take()

    def iter_rounds(self, size: int, should_stop: Callable[[], bool]) -> Iterator[None]:
        """Yield whenever `missing` has about ``size`` new trials. A round that leaves one unfinished is the last."""
        while not should_stop():
            while len(self.missing) < size and (numbers := self._draw()):
                self.missing += numbers
            if not self.missing:
                return
            yield
            self.missing = self._folder.list_missing(self._sweep)
            if self.missing:
                return

    def should_give_up(self, number: int, attempt: Path) -> bool:
        if (began := time.monotonic()) < self._judge_at.get(number, 0.0):
            return False
        began_s = time.process_time()
        is_behind = self._search.should_stop(self._sweep.grid[number], attempt)
        self._judge_at[number] = began + (time.process_time() - began_s) / JUDGING_LOAD * (len(self._judge_at) or 1)
        return is_behind

    def note_result(self, record: TrialRecord) -> None:
        self._judge_at.clear()
        self._search.note_result(record)
        super().note_result(record)
