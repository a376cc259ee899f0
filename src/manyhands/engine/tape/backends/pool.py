"""The memory and the graphs of programs on a GPU that never run at the same time.

Every graph may use all of the pool, so its contents do not survive from one run to the next. A graph is only a cache
of its program's launches: giving the memory back drops all graphs, and each program captures again when it next runs.
"""

import weakref
from collections.abc import Callable, Sequence
from typing import Any

import torch

from manyhands.engine.tape.backends.gpu import Gpu
from manyhands.engine.tape.compile.arena import Arena

#: A smaller pool is not worth the time of capturing again, nor of emptying torch's cache.
MIN_RELEASED_B = 2**26
#: Nor is one with more programs than this, unless it has this share of the memory that is left.
MAX_RECAPTURED_PROGRAMS, TIGHT_SHARE = 4, 1 / 8
#: It is given back this many times, and once more for this many runs.
FREE_RELEASES, RUNS_PER_RELEASE = 8, 512
#: Blocks of other sizes add up. A pool begins anew once it has this multiple of what one program needs.
MAX_GROWTH = 2

Launch = Callable[[], None]


class GraphPool(Arena):
    """Owns the graphs, so that the garbage collector frees none of them in the middle of a capture."""

    alignment_B = 512  # as of torch's allocations, since kernels are chosen by alignment

    def __init__(self, gpu: Gpu) -> None:
        super().__init__()
        self._gpu = gpu
        self._handle: Any = None
        #: The graphs draw from this.
        self.generator = gpu.make_generator()
        #: By a weak reference to each program, its launches. `close` empties those lists.
        self._launches: dict[weakref.ref[Any], list[Launch]] = {}
        self.size_B = self._largest_B = 0
        self._runs = self._releases = 0

    def _grow(self, size_B: int) -> None:
        self._storage = torch.UntypedStorage(size_B, device=self._gpu.device)  # type: ignore[no-untyped-call]

    def capture(self, program: object, parts: Sequence[Launch | None], need_B: int) -> list[Launch]:
        """Return the launches of a program's ``parts``, which have about ``need_B`` alive at once. If that fails, the
        pool is empty.
        """
        gpu = self._gpu
        for reference in [x for x in self._launches if x() in (None, program)]:
            self._launches.pop(reference).clear()
        self._largest_B = max(self._largest_B, need_B)
        if not self._launches or self.size_B > max(MAX_GROWTH * self._largest_B, MIN_RELEASED_B):
            self.close()
            self._handle = gpu.make_pool()  # torch rejects one whose graphs are gone
        if need_B - self.size_B >= MIN_RELEASED_B:
            gpu.empty_cache()
        reserved_B = gpu.read_reserved_B()
        launches = self._launches[weakref.ref(program)] = []
        try:
            with gpu.prepare_captures(self.generator):
                launches += [_skip if part is None else gpu.capture(part, self._handle) for part in parts]
        except BaseException:
            self.close()
            self.generator = gpu.make_generator()  # the other may believe that it is being captured
            raise
        self.size_B += max(gpu.read_reserved_B() - reserved_B, 0)
        return launches

    def note_run(self, size_B: int) -> None:
        """Count a finished run."""
        self._runs += 1
        self.peak_B = self.size_B

    def release(self) -> None:
        """Give the memory back before torch computes a step, so that both do not add up, if that is worth its time."""
        if self.size_B < MIN_RELEASED_B:
            return
        is_affordable = self._releases < FREE_RELEASES + self._runs / RUNS_PER_RELEASE
        is_cheap = is_affordable and len(self._launches) <= MAX_RECAPTURED_PROGRAMS
        if is_cheap or self.size_B > TIGHT_SHARE * self._gpu.read_available_B():
            self._releases += 1
            self.close()

    def close(self) -> None:
        """Drop all graphs together, since they may share a workspace of cuBLAS."""
        if self._launches:
            self._gpu.synchronize()
            for launches in self._launches.values():
                launches.clear()
            self._launches.clear()
        if self.size_B >= MIN_RELEASED_B:
            self._gpu.empty_cache()
        self.size_B = 0


def _skip() -> None:
    """Stand for a part without operators, whose graph would be empty."""
