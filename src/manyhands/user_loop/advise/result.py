"""The result of `advise`: a row for each number of workers, and a one-sentence recommendation."""

from __future__ import annotations

import dataclasses
import math
import shlex
from dataclasses import dataclass
from typing import Any

from manyhands.user_loop.step_times import suggest_remedy

#: A change is advised only if it is this many times as fast, after its error is taken off.
MIN_SPEEDUP = 1.1


@dataclass(frozen=True)
class AdviceRow:
    """The mean step time for one number of workers, by phase."""

    workers: int
    threads: int
    parts_s: dict[str, float]
    error_s: float  # the standard deviation among stretches of steps; of a prediction, also the model's error
    steps: int  # that were timed
    measured: bool = True
    batches: float = 1.0  # the samples of a step, over those of one process

    @property
    def step_s(self) -> float:
        """The duration of a whole training step, in seconds."""
        return sum(self.parts_s.values())

    def speedup(self, other: AdviceRow) -> tuple[float, float]:
        """Return the throughput relative to ``other``, and the error of that ratio."""
        ratio = self.batches / other.batches * (other.step_s / self.step_s)
        error = math.hypot(self.error_s / self.step_s, other.error_s / other.step_s)
        return ratio, 0.0 if self is other else ratio * error

    def beats(self, other: AdviceRow) -> bool:
        """Return whether this row is clearly faster than ``other``."""
        ratio, error = self.speedup(other)
        return ratio - error >= MIN_SPEEDUP


@dataclass(frozen=True)
class ScriptAdvice:
    """The timings of a script, and what to change. The first of ``rows`` is the unchanged script in one process."""

    command: tuple[str, ...]
    joined: bool  # the script calls `mh.join` itself
    rows: tuple[AdviceRow, ...]
    strategy: str = "synchronous"
    notes: tuple[str, ...] = ()
    discarded_files: tuple[str, ...] = ()

    @property
    def best(self) -> AdviceRow:
        """The recommended row among those measured; more workers are preferred only if they are clearly faster."""
        best = first = self.rows[0]
        for row in self.rows:
            if row.measured and row.beats(first) and row.beats(best):
                best = row
        return best

    @property
    def sentence(self) -> str:
        """The recommendation, in one sentence."""
        first, best = self.rows[0], self.best
        if best is not first:
            threads = ["--threads", "1"] if best.workers == 1 else []
            command = shlex.join(["manyhands", "run", "--workers", str(best.workers), *threads, *self.command])
            action = f"{'use' if self.joined else 'add mh.join() and worker.prepare(), and use'} `{command}`"
            action = f"Stay with one process, but {action}" if threads else action[0].upper() + action[1:]
            gain = "as fast" if best.batches == 1 else "the samples a second, if each worker draws other samples"
            ratio, error = best.speedup(first)
            return _append_remedy(f"{action}: {ratio:.1f} ± {error:.1f} times {gain}", best)
        several = [row for row in self.rows if row.measured and row.workers > 1]
        ratio, error = max(row.speedup(first) for row in self.rows if row.measured)
        if ratio >= MIN_SPEEDUP and ratio + error >= MIN_SPEEDUP**2:
            return f"Measure again with more --seconds: the best speed-up, {ratio:.1f} ± {error:.1f}, is unsure."
        reason = "more workers are not clearly faster here" if several else "more workers were not measured here"
        if larger := next((row for row in self.rows if row.beats(first)), None):
            reason += f", though {larger.workers} cores may be {larger.speedup(first)[0]:.1f} times as fast"
        return _append_remedy(f"Stay with one process: {reason}", first, *several[:1])

    def as_dict(self) -> dict[str, Any]:
        """Return the advice as a JSON-serializable dict."""
        rows = []
        for row in self.rows:
            speedup, error = row.speedup(self.rows[0])
            rows.append({**dataclasses.asdict(row), "step_s": row.step_s, "speedup": speedup, "speedup_error": error})
        return {**vars(self), "rows": rows, "best_row": self.rows.index(self.best), "advice": self.sentence}


def _append_remedy(text: str, *rows: AdviceRow) -> str:
    remedies = [suggestion for row in rows if (suggestion := suggest_remedy(row.parts_s, row.workers))]
    return "; ".join([text, *remedies[:1]]) + "."
