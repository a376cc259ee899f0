"""The result of `advise`: a row for each number of workers, and a one-sentence recommendation."""

import dataclasses
import math
import shlex
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from manyhands._internal import graph_switch
from manyhands.scripts.user_loop.step_times import suggest_remedy

#: A change is advised only if it is this many times as fast, after its error is taken off.
MIN_SPEEDUP = 1.1
#: The same for a change that needs no edit and no further process, with its error; and for a sweep.
MIN_FREE_SPEEDUP, MIN_SWEEP_SPEEDUP = 1.05, 1.25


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
    is_accelerated: bool = False  # the unedited script, as under `manyhands accelerate`
    start_s: float = 0.0  # what recording and checking have taken beside the steps
    is_ranked: bool = False  # the script has torchrun's variables
    hosts: int = 0  # if the workers are on those of ``--hosts``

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
    cores: int = 1
    host_options: tuple[str, ...] = ()
    translates_cuda: bool = False
    uses_graphs: bool = False

    @property
    def unedited(self) -> AdviceRow:
        """The recommended row among those that need no edit of the script."""
        best = self.rows[0]
        for row in self.rows:
            if row.is_accelerated and row.workers == 1 and row.speedup(best)[0] >= MIN_FREE_SPEEDUP:
                best = row
        return self._choose_workers(best, [row for row in self.rows if self.joined or row.is_ranked])

    def _choose_workers(self, best: AdviceRow, rows: Sequence[AdviceRow]) -> AdviceRow:
        for row in rows:
            is_other = row.measured and (row.workers > 1 or not row.is_accelerated)
            if is_other and row.beats(self.rows[0]) and row.beats(best):
                best = row
        return best

    @property
    def recommended_command(self) -> str:
        """The command line of that row."""
        row, first = self.unedited, self.rows[0]
        if row is first and not self.translates_cuda:
            return shlex.join([*(["torchrun", "--standalone"] if row.is_ranked else ["python"]), *self.command])
        if (row.is_accelerated or row is first) and not row.is_ranked:
            threads = f"OMP_NUM_THREADS={row.threads} " * (row.threads != first.threads)
            return threads + self._format("accelerate")
        return self._format_run(row)

    def _format_run(self, row: AdviceRow) -> str:
        threads = ["--threads", str(row.threads)] if row.workers == 1 else []
        threads += ["--engine", "eager"] * (row is self.rows[0])
        options = self.host_options if row.hosts else ["--workers", str(row.workers), *threads]
        return self._format("run", *options)

    def _format(self, *words: str) -> str:
        variable = [f"{graph_switch.VARIABLE}=1"] * self.uses_graphs
        return shlex.join([*variable, "manyhands", *words, *["--cuda-as-cpu"] * self.translates_cuda, *self.command])

    @property
    def sweep_speedup(self) -> float | None:
        """How many times as many trainings a sweep may finish as the recommended command, if that is clearly more."""
        single = [row for row in self.rows if row.workers == row.threads == 1 and row.measured]
        ratio = self.cores * max((row.speedup(self.unedited)[0] for row in single), default=0.0)
        return ratio if ratio >= MIN_SWEEP_SPEEDUP and self.cores > 1 else None

    @property
    def best(self) -> AdviceRow:
        """The recommended row among those measured; more workers are preferred only if they are clearly faster."""
        return self._choose_workers(self.unedited, self.rows)

    @property
    def sentence(self) -> str:
        """The recommendation, in one sentence."""
        first, best = self.rows[0], self.best
        if best.is_accelerated and best.workers == 1:
            return _append_remedy(f"Stay with one process: {self.describe_acceleration()}", best)
        if best is not first:
            command = self._format_run(best)
            action = f"{'use' if best is self.unedited else 'add mh.join() and worker.prepare(), and use'} `{command}`"
            action = f"Stay with one process, but {action}" if best.workers == 1 else action[0].upper() + action[1:]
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

    def describe_acceleration(self) -> str:
        """Return what the unedited script gains, and after how many steps; empty if it gains nothing."""
        if not (row := self.unedited).is_accelerated or row.workers > 1:
            return ""
        ratio, error = row.speedup(first := self.rows[0])
        steps = math.ceil(row.start_s / (first.step_s - row.step_s))
        start = f", which has paid for its start after about {steps:,} steps" * (steps > 1)
        command = "run" if row.is_ranked else "accelerate"
        return f"manyhands {command} makes a step {ratio:.1f} ± {error:.1f} times as fast{start}"

    def as_dict(self) -> dict[str, Any]:
        """Return the advice as a JSON-serializable dict."""
        rows = []
        for row in self.rows:
            speedup, error = row.speedup(self.rows[0])
            rows.append({**dataclasses.asdict(row), "step_s": row.step_s, "speedup": speedup, "speedup_error": error})
        advice: dict[str, Any] = {"advice": self.sentence, "recommended_command": self.recommended_command}
        advice |= {"best_row": self.rows.index(self.best), "sweep_speedup": self.sweep_speedup}
        return {**vars(self), "rows": rows, **advice}


def _append_remedy(text: str, *rows: AdviceRow) -> str:
    remedies = [suggestion for row in rows if (suggestion := suggest_remedy(row.parts_s, row.workers))]
    return "; ".join([text, *remedies[:1]]) + "."
