"""A steady step of each of `trainings`: plain, with `mh.accelerate`, captured by hand, and under torch.compile.

    python -m benchmarks.gpu.replays [--trainings sac,bert] [--candidates plain,ours,hand] [--steps N] [--out FOLDER]

Several trainings are built and compiled together, a process for each candidate. All take the same 200 steps, or 50 if
they fill the GPU, after which the weights are compared with plain's, beside those of a second plain run. A difference
is that of the matrix or filter bank that differs most, relative to its norm. Ours runs alone, since it times itself.
Then the candidates of one training run short bursts in turns, while all other processes sleep. A burst counts with
its mean step, a candidate with its median burst. Memory is the peak of a process, as torch's allocator counts it.
"""

from __future__ import annotations

import argparse
import contextlib
import os
import statistics
import sys
import tempfile
import time
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np
import torch

from benchmarks.gpu._candidates import CANDIDATES, COMPILE, HAND, OURS, PLAIN, TWIN, Candidate, CandidateFailed
from benchmarks.gpu._results import DEVICE, Results, make_parser
from benchmarks.gpu.trainings import TRAININGS
from benchmarks.harness.measure import alternate, slowest_mean
from benchmarks.harness.reporting import format_time

RATIOS = (PLAIN, OURS), (HAND, OURS), (COMPILE, OURS), (PLAIN, HAND), (PLAIN, COMPILE)
MEMORIES = "allocated", "reserved"
COLUMNS = {
    **dict.fromkeys(CANDIDATES, format_time),
    **{f"{over} / {under}": "{:.2f}".format for over, under in RATIOS[:4]},
    **{f"{kind}, ours / plain": "{:.2f}".format for kind in MEMORIES},
    **{f"weights, {candidate}": "{:.1e}".format for candidate in (OURS, TWIN, HAND)},
}
CORES = len(os.sched_getaffinity(0))


def split_into_batches(names: Sequence[str], processes: int) -> Iterator[list[str]]:
    """Group the trainings whose ``processes`` start together: as many as the cores and the GPU's memory allow."""
    room_GB = 0.8 * torch.cuda.get_device_properties(0).total_memory / 1e9 if DEVICE == "cuda" else float("inf")
    batch: list[str] = []
    for name in names:
        needed_GB = processes * sum(TRAININGS[x].memory_GB for x in [*batch, name])
        if batch and (len(batch) >= CORES // 2 or needed_GB > room_GB):
            yield batch
            batch = []
        batch.append(name)
    yield batch


def compare_weights(path: Path, expected_path: Path) -> dict[str, float]:
    """Return the relative difference of each tensor."""
    with np.load(path) as weights, np.load(expected_path) as expected:
        norms = {name: (np.linalg.norm(weights[name] - x), np.linalg.norm(x)) for name, x in expected.items()}
    return {name: float(np.nan_to_num(a / max(b, 1e-30), nan=np.inf, posinf=np.inf)) for name, (a, b) in norms.items()}


class Contest:
    """The candidates of one training. One that fails is left out from then on."""

    def __init__(self, name: str, options: argparse.Namespace, logs: Path, folder: Path) -> None:
        self.name, self._options, self._folder, kind = name, options, folder, TRAININGS[name]
        labels = [x for x in options.candidates if x != HAND or kind.has_fixed_shapes]
        labels += [TWIN] * (PLAIN in labels and OURS in labels)
        variables = {
            "TORCHINDUCTOR_CACHE_DIR": os.environ.get("TORCHINDUCTOR_CACHE_DIR", str(folder / "inductor")),
            "TORCHINDUCTOR_COMPILE_THREADS": str(max(1, CORES // 4)),
        }
        settings = {"device": DEVICE, "quick": options.quick, "variables": variables}
        self.candidates = {x: Candidate(name, x, log=logs / f"{name}.{x}.log", **settings) for x in labels}
        steps = options.steps or (12 if options.quick else 50 if kind.fills_gpu else 200)
        self.figures: dict[str, Any] = {"steps": steps}
        for label in labels:
            if label != OURS:
                self._begin_training(label)

    def _find_weights(self, label: str) -> Path:
        return self._folder / f"{self.name}.{label}.npz"

    def _begin_training(self, label: str) -> None:
        self.candidates[label].send("train", self.figures["steps"], str(self._find_weights(label)))

    def _list_working(self) -> dict[str, Candidate]:
        return {label: x for label, x in self.candidates.items() if not x.failure and label != TWIN}

    def _record(self, label: str, timeout_s: float) -> None:
        with contextlib.suppress(CandidateFailed):
            answer = self.candidates[label].wait(timeout_s) or {}
            self.figures |= {f"{key}, {label}": value for key, value in answer.items() if value != ""}

    def wait_until_idle(self, deadline: float) -> None:
        """Wait for ours to be built, and for the first steps of the others."""
        for label, candidate in self.candidates.items():
            self._record(label, deadline - time.monotonic())
            if label == TWIN:
                candidate.close()

    def measure(self) -> dict[str, Any]:
        """Take our first steps, time all candidates, and return the figures."""
        if OURS in self._list_working():
            self._begin_training(OURS)
            self._record(OURS, self._options.timeout)
        self._time_steps()
        for label, candidate in self._list_working().items():
            candidate.send("describe")
            self._record(label, 30)
        for kind in MEMORIES:
            if all(f"{kind}, {label}" in self.figures for label in (OURS, PLAIN)):
                self.figures[f"{kind}, ours / plain"] = self.figures[f"{kind}, ours"] / self.figures[f"{kind}, plain"]
        for label, candidate in self.candidates.items():
            if candidate.failure:
                self.figures |= {label: "failed", f"failure, {label}": candidate.failure}
            if label != PLAIN and all(f"last loss, {x}" in self.figures for x in (label, PLAIN)):
                differences = compare_weights(self._find_weights(label), self._find_weights(PLAIN))
                worst = max(differences, key=differences.__getitem__)
                self.figures |= {f"weights, {label}": differences[worst], f"worst tensor, {label}": worst}
        return self.figures

    def _time_steps(self) -> None:
        rounds, burst_s = (2, 0.0) if self._options.quick else (self._options.rounds, self._options.burst)
        while working := self._list_working():
            with contextlib.suppress(CandidateFailed):
                counts = dict.fromkeys(working, slowest_mean)
                measured = alternate(working, lambda: None, rounds=rounds, burst_s=burst_s, counts=counts, least=2)
                self.figures |= {label: measured.seconds(label) for label in working}
                self.figures |= {f"{a} / {b}": measured.ratio(a, b) for a, b in RATIOS if a in working and b in working}
                return


def measure_batch(names: Sequence[str], options: argparse.Namespace, results: Results, folder: Path) -> None:
    """Add the rows of trainings that start together."""
    contests, began = [], time.monotonic()
    try:
        contests.extend(Contest(name, options, results.logs, folder) for name in names)
        for contest in contests:
            contest.wait_until_idle(began + options.timeout)
        print(f"{', '.join(names)}: ready after {time.monotonic() - began:.0f} s", flush=True)
        for contest in contests:
            figures = contest.measure()
            report = figures.pop("report, ours", "")
            results.add(TRAININGS[contest.name].title, figures)
            print(report, flush=True)
            for label, candidate in contest.candidates.items():
                if candidate.failure:
                    print(f"{contest.name}, {label}: {candidate.failure}; see {candidate.log.name}", flush=True)
    finally:
        for end in (Candidate.kill, Candidate.close):
            for contest in contests:
                for candidate in contest.candidates.values():
                    end(candidate)


def add_means(results: Results) -> None:
    """Add the geometric means of the trainings of ordinary size. A ratio that one of them lacks has none."""
    titles = [kind.title for kind in TRAININGS.values() if kind.is_ordinary]
    rows: list[Mapping[str, Any]] = [results.figures[title] for title in titles if title in results.figures]
    keys = [f"{a} / {b}" for a, b in RATIOS] + [f"{kind}, ours / plain" for kind in MEMORIES]
    columns = {key: [getattr(row[key], "median", row[key]) for row in rows if key in row] for key in keys}
    if means := {key: statistics.geometric_mean(x) for key, x in columns.items() if x and len(x) == len(rows)}:
        results.add(f"geometric mean of {len(rows)} of ordinary size", means)


def main() -> int:
    """Measure; return 1 if a candidate has failed."""
    parser = make_parser(__doc__, TRAININGS, CANDIDATES)
    parser.add_argument("--steps", type=int, help="before the weights are compared and the timing starts")
    parser.add_argument("--rounds", type=int, default=5, help="bursts of each candidate (default: 5)")
    parser.add_argument("--burst", type=float, default=0.1, help="seconds of a burst (default: 0.1)")
    parser.add_argument("--timeout", type=float, default=200, help="seconds for the first steps (default: 200)")
    options = parser.parse_args()
    results = Results("gpu_replays", options, COLUMNS)
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as folder:
        for names in split_into_batches(options.trainings, len(options.candidates) + 1):
            measure_batch(names, options, results, Path(folder))
    add_means(results)
    failed = sum(key.startswith("failure") for row in results.figures.values() for key in row)
    print(f"\n{results.format_table()}\n{failed} candidates failed.")
    return int(failed > 0)


if __name__ == "__main__":
    sys.exit(main())
