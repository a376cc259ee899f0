"""The native engine against the fastest ways to train small networks on CPU: a step, an update, a run to an accuracy.

One core, one process and one thread on the last core; a whole step with SGD's update:

    ours, native      DataReplica(engine="native") under synchronous(update="sharded"), and the same with engine="eager"
    torch eager       with and without the allocator settings of `manyhands._internal.host.process_memory`; memory
                      layout and form of SGD: whichever was fastest in a short trial
    torch.compile     forward, backward and update as one graph, channels-last
    JAX               forward, backward and update in one jitted function, donated parameters, channels innermost
    tinygrad          the same under TinyJit

Two workers, the same steps with both cores:

    ours, 2 workers   processes on shared memory, synchronous(update="sharded"), a thread each
    torch eager       one process with 2 threads
    DDP               2 ranks over gloo, a thread each, with and without those allocator settings
    torch.compile     one process with 2 threads
    JAX               one process, with its thread pool or with 2 host devices that share the batch

To a result: from the command to 98.5 % of MNIST's test images, whole processes, `manyhands train` against the script
`_plain_training.py`. All have the same initial weights, order of samples, batch, optimizer and evaluations.

The rivals' settings come from trials on one core of an AMD EPYC with AVX2, batch 25:

    torch.compile     perceptron 0.24 ms, cnn 8.3 ms with the whole step in one graph; 0.65 and 14.6 ms with a compiled
                      model and torch's own backward and update; max-autotune and cpp_wrapper gain under 10 %
    JAX               cnn 9.7 ms with channels innermost and max-pooling as a maximum over a reshaped array; 12.3 ms
                      with reduce_window, 14.2 ms with channels first, 11.8 ms with convolutions as matrix products
    tinygrad          takes part for perceptrons only: with convolutions it takes 5 to 12 times as long as torch eager.
                      A search of kernels (BEAM=1) takes 40 s for the smallest network and leaves it slower than that

All candidates of a row have the same weights and images, and their first five losses must agree. A rival that is not
installed, fails, or takes over five times as long as torch eager is left out with a note. JAX and tinygrad:
`python -m pip install jax tinygrad`, in an environment of their own if you like.

Two targets cannot be had as things are. Of a perceptron's step of 127 µs on two workers at global batch 50 the gradient
takes 57 and reduce-scatter 33; a third of JAX's time would be 90. And 11 of the 26 µs of AdamW's update are square
roots, from the library that PyTorch has them from, so that results agree to the last bit.

    python benchmarks/engine.py [--quick] [--json FILE] [--rounds N] [--only TEXT]
"""

from __future__ import annotations

import argparse
import contextlib
import os
import statistics
import tempfile
from collections.abc import Callable, Collection, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import _measure as measure
import _other_frameworks as frameworks
import _ours as ours
import _rivals as rivals
import _whole_runs as whole_runs
from _measure import Group, Report, Spread, Target
from _networks import Work, write_images
from _rivals import CandidateInfo

from manyhands.launch.worker_group import start_worker_group

OURS = "ours"
EAGER, TUNED, ADAMW = "torch eager", "torch eager, our allocator", "torch.optim.AdamW"
#: A rival that takes so many times as long as torch eager would only cost time.
HOPELESS = 5.0


class Row(NamedTuple):
    """A network, a global batch, and how many times as long as ours torch eager (two workers: the best rival) takes."""

    network: str
    batch: int
    target: float
    quick: bool = False

    def work(self, folder: str) -> Work:
        """On the images in ``folder``."""
        return Work(self.network, self.batch, folder)


ONE_CORE = (
    Row("perceptron 784-50-10", 25, 5, quick=True),
    Row("perceptron 784-50-10", 500, 1.4),
    Row("cnn", 25, 3.5, quick=True),
    Row("cnn", 100, 3.3),
    Row("LeNet 6-16-120-84-10", 25, 2.8),
    Row("3×3 kernels 32-64-128-10", 25, 1.7),
    Row("perceptron 784-512-512-10", 25, 1),
    Row("perceptron 784-512-512-10", 100, 1),
    Row("VGG-like 32-32-64-64", 25, 1),
)
TWO_WORKERS = (
    Row("perceptron 784-50-10", 50, 3, quick=True),
    Row("perceptron 784-50-10", 1000, 1.8),
    Row("cnn", 50, 4, quick=True),
    Row("cnn", 200, 3.5),
    Row("cnn", 1000, 3),
)
#: 21,713 parameters in 9 tensors: four linear layers and a pair of scales.
UPDATED = ((64, 128), (128,), (128, 64), (64,), (64, 64), (64,), (64, 15), (15,), (2,))
UPDATE_TARGET = 10.0
RESULT_TARGET = 3.0

# -- the candidates of a row -------------------------------------------------------------------------------------------


class Candidates:
    """The candidates of a row. One that fails, computes other losses or is far too slow is left out with a note."""

    def __init__(self, report: Report, stack: ExitStack, title: str) -> None:
        self.steps: dict[str, measure.Candidate] = {}
        self.facts: dict[str, CandidateInfo] = {}
        self._report, self._stack = report, stack
        self._first_s = 0.0
        report.heading(f"{title}: candidates")

    def start(self, name: str, make: Callable[..., Any], *arguments: Any, ranks: int = 1) -> None:
        """Processes of `make`."""
        try:
            group = Group(ranks, make, *arguments)
        except RuntimeError as e:
            self.leave_out(name, e)
            return
        self._stack.callback(group.close)
        if not self.admit(name, group, group.facts):
            group.close()

    def leave_out(self, name: str, why: object) -> None:
        """Note in one line why a candidate is left out."""
        self._report.note(f"{name} is left out: {str(why).strip().splitlines()[0]}")

    def admit(self, name: str, candidate: measure.Candidate, facts: Sequence[CandidateInfo]) -> bool:
        """Add the candidate if it computes the same losses as the others and is fast enough to matter."""
        mean = CandidateInfo(
            facts[0].variant, [statistics.fmean(x) for x in zip(*(f.losses for f in facts), strict=True)]
        )
        if self.facts and (why := self._objection(name, candidate, mean.losses)):
            self.leave_out(name, why)
            return False
        if not self.facts:
            self._first_s = _shortest(candidate)
        self.steps[name], self.facts[name] = candidate, mean
        print(f"  {name}: {mean.variant}", flush=True)
        return True

    def _objection(self, name: str, candidate: measure.Candidate, losses: list[float]) -> str:
        """Return why the candidate is excluded, compared with the first one, or "" if it is not."""
        first = next(iter(self.facts))
        try:
            rivals.check_same_losses({first: self.facts[first].losses, name: losses})
        except ValueError as e:
            return str(e)
        if name.startswith(OURS):
            return ""
        taken_s = _shortest(candidate)
        if taken_s <= HOPELESS * self._first_s:
            return ""
        return f"{taken_s * 1e3:.3g} ms a step, {first} {self._first_s * 1e3:.3g} ms"

    def start_other_frameworks(self, work: Work, cores: Sequence[int]) -> None:
        """JAX and, for perceptrons on one core, tinygrad."""
        if missing := frameworks.missing("jax"):
            self._report.note(missing)
        else:
            self.start("JAX", frameworks.jax_step, work, cores, 1)
            if len(cores) > 1:
                self.start("JAX, 2 devices", frameworks.jax_step, work, cores, 2)
        if len(cores) > 1 or work.convolves:
            return
        if missing := frameworks.missing("tinygrad"):
            self._report.note(missing)
        else:
            self.start("tinygrad", frameworks.tinygrad_step, work, cores)


def _shortest(candidate: measure.Candidate) -> float:
    """Seconds of a step in the best of some short bursts, since any of them may be disturbed."""
    return min(measure.slowest_median(candidate(2, 0)) for _ in range(3))


#: Starts the candidates of a row.
Start = Callable[[Candidates, ExitStack], None]


def one_core(work: Work, candidates: Candidates, stack: ExitStack) -> None:
    """Start everybody on the last core."""
    cores = sorted(os.sched_getaffinity(0))[-1:]
    candidates.start(EAGER, rivals.eager, work, cores, False)
    candidates.start(TUNED, rivals.eager, work, cores, True)
    for engine in ours.engines():
        candidates.start(f"{OURS}, {engine}", ours.one_worker, work, cores, engine)
    candidates.start("torch.compile", rivals.compiled, work, cores)
    candidates.start_other_frameworks(work, cores)


def two_workers(work: Work, candidates: Candidates, stack: ExitStack) -> None:
    """Start everybody on the first two cores."""
    cores = sorted(os.sched_getaffinity(0))[:2]
    candidates.start(EAGER, rivals.eager, work, cores, False)
    candidates.start(TUNED, rivals.eager, work, cores, True)
    for engine in ours.engines():
        worker_group = stack.enter_context(start_worker_group("shared", 2, threads=1))
        name = f"{OURS}, 2 workers, {engine}"
        try:
            facts = [
                CandidateInfo(*f)
                for f in worker_group.run("_ours:prepare", work.network, work.batch, work.folder, engine)
            ]
        except Exception as e:  # whatever a worker raised; its traceback ends with the reason
            candidates.leave_out(name, str(e).strip().splitlines()[-1])
            continue
        if candidates.admit(name, ours.Ours(worker_group), facts):
            break
    for name, tuned in (("DDP", False), ("DDP, our allocator", True)):
        meeting = str(Path(work.folder, f"{work.network}-{work.batch}-{tuned}"))
        candidates.start(name, rivals.distributed, work, cores, tuned, meeting, ranks=2)
    candidates.start("torch.compile", rivals.compiled, work, cores)
    candidates.start_other_frameworks(work, cores)


def update_alone(candidates: Candidates, stack: ExitStack) -> None:
    """AdamW on ready gradients, on the last core."""
    cores = sorted(os.sched_getaffinity(0))[-1:]
    candidates.start(ADAMW, rivals.adamw, UPDATED, cores, True)
    candidates.start(f"{ADAMW} as it is made", rivals.adamw, UPDATED, cores, False)
    candidates.start(OURS, ours.our_update, UPDATED, cores)


# -- the benchmark -----------------------------------------------------------------------------------------------------


@dataclass(frozen=True)
class Benchmark:
    """What all rows have in common."""

    report: Report
    options: argparse.Namespace
    probe: Callable[[], float | None]
    folder: str

    def chosen(self, title: str, *, quick: bool = True) -> bool:
        """Whether the options ask for a row."""
        return (quick or not self.options.quick) and (self.options.only or "") in title

    def row(self, title: str, start: Start, target: float, rivals: Collection[str] = ()) -> None:
        """Start and time the candidates; the target applies to the fastest of ``rivals``, or of all."""
        with ExitStack() as stack:
            candidates = Candidates(self.report, stack, title)
            start(candidates, stack)
            rounds = measure.alternate(
                candidates.steps,
                self.probe,
                rounds=self.options.rounds or (2 if self.options.quick else 10),
                burst_s=0.02 if self.options.quick else 0.1,
            )
        variants = {name: facts.variant for name, facts in candidates.facts.items()}
        own = next((name for name in candidates.steps if name.startswith(OURS)), None)
        others = [name for name in candidates.steps if not name.startswith(OURS)]
        if own is None or not others:
            nothing = Target("no candidate of ours or no rival", Spread(0, 0, 0), "≥", target)
            self.report.row(title, rounds, [nothing], variants=variants)
            return
        ratios = {f"{name} / {own}": rounds.ratio(name, own) for name in candidates.steps if name != own}
        best = f"{rounds.fastest([name for name in others if not rivals or name in rivals])} / {own}"
        self.report.row(title, rounds, [Target(best, ratios.pop(best), "≥", target)], ratios, variants=variants)

    def whole_runs(self, title: str) -> None:
        """Time whole runs, from the command to a target accuracy."""
        rounds = self.options.rounds or (1 if self.options.quick else 5)
        measured = whole_runs.measure_whole_runs(self.report, Path(self.folder), self.probe, rounds=rounds)
        if measured is not None:
            best = measured.fastest([whole_runs.ONE, whole_runs.DDP])
            ratio = measured.ratio(best, whole_runs.OURS)
            self.report.row(title, measured, [Target(f"{best} / ours", ratio, "≥", RESULT_TARGET)])


def main() -> None:
    """All rows whose title contains the text of --only; a smoke run takes two of each kind."""
    options = measure.arguments(__doc__ or "", only="rows whose title contains this: 'one core', 'cnn', 'AdamW' …")
    report = Report("engine", machine=measure.describe_machine("jax", "tinygrad"))
    probe = measure.PingPong()
    with contextlib.closing(probe), tempfile.TemporaryDirectory(prefix="manyhands-bench-") as folder:
        report.note(f"candidates train on {write_images(Path(folder))}")
        benchmark = Benchmark(report, options, probe, folder)
        for row in ONE_CORE:
            title = f"one core, {row.network}, batch {row.batch}"
            if benchmark.chosen(title, quick=row.quick):
                benchmark.row(title, partial(one_core, row.work(folder)), row.target, [EAGER, TUNED])
        title = "one core, AdamW's update of 21,713 parameters"
        if benchmark.chosen(title):
            benchmark.row(title, update_alone, UPDATE_TARGET)
        for row in TWO_WORKERS:
            title = f"two workers, {row.network}, global batch {row.batch}"
            if benchmark.chosen(title, quick=row.quick):
                benchmark.row(title, partial(two_workers, row.work(folder)), row.target)
        title = "two workers, from the command to 98.5 % on MNIST"
        if benchmark.chosen(title):
            benchmark.whole_runs(title)
    report.finish(options.json)


if __name__ == "__main__":
    main()
