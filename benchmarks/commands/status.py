"""What the reports for `manyhands watch` cost: runs with a folder, with and without them, in turn.

python -m benchmarks.commands.status [--quick] [--json FILE] [--rounds N]

The time of a step is the mean over a run of several reports, since a median would miss them. Runs differ by more than
the reports cost, so the processor time of a step's count and of a report is also measured alone.
"""

from __future__ import annotations

import contextlib
import tempfile
import time
import timeit
from pathlib import Path
from unittest import mock

import manyhands as mh
from benchmarks.harness import measure
from benchmarks.harness.measure import Burst, Spread
from benchmarks.harness.reporting import Report, Target, arguments
from manyhands.training import loop
from manyhands.training.logging import status

#: Of a step, the most that the reports may cost.
LIMIT = 0.01
PLAIN, REPORTED = "without", "with reports"
#: The step to which the direct costs are related.
SHORT_STEP_S = 100e-6


def make_candidate(seconds: float, *, reports: bool) -> measure.Candidate:
    """Return a candidate whose steps are those of one run of a tiny model in this process."""
    task = mh.Task(model="perceptron(hidden=16)", data="digits", batch_size=16, steps=10**9, seconds=seconds)

    def run(steps: int, warm: int) -> list[Burst]:
        switch = (
            contextlib.nullcontext() if reports else mock.patch.object(loop, "start_status_reports", return_value=None)
        )
        with tempfile.TemporaryDirectory() as folder, switch:
            plan = mh.Plan(workers=1, threads=1)
            done = mh.train(task, plan, out=folder, evaluate=10**9, checkpoint="end", progress=False, log="none")
        assert done.summary is not None
        mean_s = done.summary.wall_s / done.summary.steps
        return [Burst(mean_s, mean_s)]

    return run


def measure_direct_cost(seconds: float) -> float:
    """Return the fraction of short steps that counting them and the reporting thread's processor time take."""
    with tempfile.TemporaryDirectory() as folder, mh.join() as worker:
        reporter = status.start_status_reports(worker.coordinator.comm, Path(folder), worker.plan, device="cpu")
        assert reporter is not None
        count_s = timeit.timeit(lambda: reporter.count_step(1, 0.0), number=100_000) / 100_000
        before_s = time.process_time()
        time.sleep(seconds)
        thread_s = time.process_time() - before_s
        reporter.close()
    return count_s / SHORT_STEP_S + thread_s / seconds


def main() -> None:
    """Both in turn."""
    options = arguments(__doc__ or "")
    report = Report("status")
    seconds = 1.0 if options.quick else 2.0
    candidates = {PLAIN: make_candidate(seconds, reports=False), REPORTED: make_candidate(seconds, reports=True)}
    rounds = options.rounds or (2 if options.quick else 11)
    measured = measure.alternate(candidates, lambda: None, rounds=rounds, burst_s=0.0, least=1)
    percent = Spread(*(100 * (x - 1) for x in measured.ratio(REPORTED, PLAIN)))
    direct = 100 * measure_direct_cost(2 * seconds)
    targets = [
        Target("a step longer by", percent, "≤", 100 * LIMIT, "%"),
        Target("processor time alone, of steps of 100 µs", Spread(direct, direct, direct), "≤", 100 * LIMIT, "%"),
    ]
    report.row("perceptron(16), 16 samples", measured, targets)
    report.finish(options.json)


if __name__ == "__main__":
    main()
