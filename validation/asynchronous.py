"""Asynchronous SGD: compare the simulated server with Oyama's formulas, and both with real runs of two workers.

    python -m validation.asynchronous [--write] [--no-runs]

Three metrics are compared, as Oyama et al. (2016) report them: the time of an epoch, the effective batch (samples that
arrive within a fixed interval, here 2.5 of a worker's cycles), and the staleness of an update. Each is computed from
the arrival times of gradients while all workers are running. Distributions are compared by total variation distance.

A prediction uses a worker's step times next to the other worker but without the server, the time that the store holds
its lock, and the latency of waking a waiting worker (`prediction.profiles`). The strategy's own code combines these in
virtual time. Real runs and profiles alternate in rounds of an eighth of a second in the same processes (`interleaved`)
and are compared within a round; a task's error is the median over its rounds. Results on a busy machine are
meaningless, since each worker needs its own core.

The formulas assume that workers' phases are independent. Equal workers that start together stay in phase, so gradients
arrive in bursts and the effective batch has another distribution, with the same mean. Not predicted: Adam's moments for
weights with zero gradients become denormal after some 800 steps, which makes its update 1.5 times as slow.
"""

from __future__ import annotations

import argparse
import bisect
import itertools
import statistics
import sys
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass

import numpy as np

import manyhands as mh
from manyhands import api
from manyhands.launch.worker_group import start_worker_group
from manyhands.planning.cluster import load
from manyhands.planning.prediction import calibration, step_time
from manyhands.planning.prediction.context import PredictionContext
from manyhands.planning.simulation.result import VirtualTrace
from manyhands.research.literature.formulas import oyama
from validation import interleaved, page, scores

#: An update gathers what arrives within this many of a worker's cycles.
CYCLES_PER_UPDATE = 2.5
#: The minimum steps per round: a few times as many as an update gathers.
MIN_ROUND_STEPS = 16
#: As Oyama et al. report for their own model, in percent: time of a sweep, batch, staleness.
TARGETS = (5.0, 9.0, 19.0)
CLAIMS = (
    "asynchronous SGD: time of an epoch",
    "asynchronous SGD: effective batch",
    "asynchronous SGD: staleness",
)


@dataclass(frozen=True)
class ArrivalStatistics:
    """Statistics of the gradients' arrival times."""

    epoch_s: float
    batch: Mapping[int, float]  # probabilities
    staleness: Mapping[int, float]

    @property
    def means(self) -> tuple[float, float, float]:
        """Time of an epoch, effective batch, staleness."""
        return self.epoch_s, _mean(self.batch), _mean(self.staleness)


def summarize_arrivals(
    arrivals: Sequence[Sequence[float]], batch: int, samples: int, gather_s: float
) -> ArrivalStatistics:
    """Summarize each worker's arrival times of gradients of ``batch`` samples, while all workers are running."""
    begun, ended = max(each[0] for each in arrivals), min(each[-1] for each in arrivals)
    inside = [[t for t in each if begun <= t <= ended] for each in arrivals]
    staleness: Counter[int] = Counter()
    for worker, own in enumerate(inside):
        others = sorted(t for other, each in enumerate(inside) if other != worker for t in each)
        for before, after in itertools.pairwise(own):
            staleness[bisect.bisect_left(others, after) - bisect.bisect_left(others, before)] += 1
    every = sorted(itertools.chain.from_iterable(inside))
    starts = np.linspace(begun, max(ended - gather_s, begun), 2000)
    counts = np.searchsorted(every, starts + gather_s) - np.searchsorted(every, starts)
    rate = (len(every) - len(inside)) / (ended - begun)
    return ArrivalStatistics(
        samples / (batch * rate), _normalize_counts(Counter((batch * counts).tolist())), _normalize_counts(staleness)
    )


def evaluate_formulas(batch: int, samples: int, cycles_s: Sequence[float], gather_s: float) -> ArrivalStatistics:
    """Compute Oyama's distributions for workers with these cycle times."""
    total = oyama.DiscreteDistribution(0, (1.0,), batch)
    for cycle_s in cycles_s:
        total += oyama.effective_batch(1, batch, cycle_s, gather_s)
    rates = [1 / cycle_s for cycle_s in cycles_s]
    late: Counter[int] = Counter()
    for worker, rate in enumerate(rates):
        result = oyama.server_staleness(cycles_s, worker)
        for value, p in zip(result.values, result.probabilities, strict=True):
            late[value] += p * rate / sum(rates)  # type: ignore[assignment]
    epoch_s = samples / (batch * sum(rates))
    return ArrivalStatistics(epoch_s, dict(zip(total.values, total.probabilities, strict=True)), dict(late))


def extract_arrivals(spans: VirtualTrace, workers: int) -> list[list[float]]:
    """Return the arrival times of each simulated worker's pushes."""
    result: list[list[float]] = [[] for _ in range(workers)]
    for span in spans.spans:
        if span.name == "push" and span.kind == "communicate":
            result[span.rank].append(span.ended)
    return result


def compute_total_variation(a: Mapping[int, float], b: Mapping[int, float]) -> float:
    """Compute the total variation distance: 0 for identical distributions, 1 for disjoint ones."""
    return 0.5 * sum(abs(a.get(x, 0.0) - b.get(x, 0.0)) for x in {*a, *b})


def _mean(shares: Mapping[int, float]) -> float:
    return sum(x * p for x, p in shares.items())


def _normalize_counts(counted: Counter[int]) -> dict[int, float]:
    return {x: n / counted.total() for x, n in sorted(counted.items())}


# -- the simulated server against the formulas -------------------------------------------------------------------------


@dataclass(frozen=True)
class Case:
    """A simulated system: workers of ``compute_s``, the last ``slow`` of them ``factor`` times slower."""

    name: str
    workers: int
    compute_s: float
    slow: int = 0
    factor: float = 1.0
    late: str = ""

    @property
    def stragglers(self) -> list[str]:
        """The straggler descriptions to pass to `simulate`."""
        slow = [f"slow(workers={self.slow}, factor={self.factor})"] if self.slow else []
        return slow + ([self.late] if self.late else [])


CASES = (
    Case("2 equal workers", 2, 0.010),
    Case("8 equal workers", 8, 0.010),
    Case("16 equal workers, the server saturated", 16, 0.0005),
    Case("4 workers, one 1.7 times slower", 4, 0.010, 1, 1.7),
    Case("8 workers, two 3.3 times slower", 8, 0.010, 2, 3.3),
    Case("8 workers, lognormal steps (sigma 0.3)", 8, 0.010, late="lognormal(sigma=0.3)"),
)
#: The batch size and steps of each worker in the simulated cases.
BATCH, STEPS = 32, 400


def simulate_case(case: Case, *, steps: int = STEPS) -> tuple[ArrivalStatistics, ArrivalStatistics]:
    """Return the statistics of the simulated server and those of the formulas."""
    cluster = load("ethernet_1g")
    # Fewer samples than a batch are taken as a batch, so that all steps are whole.
    task = mh.Task(
        model="perceptron(hidden=8)", data="digits(limit=50)", batch_size=BATCH * case.workers, steps=steps, seed=1
    )
    plan = mh.Plan(strategy="asynchronous(servers=1)", workers=case.workers)
    result = api.simulate(
        task,
        plan,
        cluster,
        compute_s=case.compute_s,
        stragglers=case.stragglers or None,
        sizes=True,
        evaluate="never",
        trace="/dev/null",
    )
    assert result.trace is not None
    arrivals = extract_arrivals(result.trace, case.workers)
    service_s = 2 * cluster.get_link(cluster.get_link_level(case.workers)).transfer_time_s(
        4 * result.summary.parameters
    )
    own = [case.compute_s * (case.factor if w >= case.workers - case.slow else 1.0) for w in range(case.workers)]
    cycles_s = [max(c + service_s, case.workers * service_s) for c in own]
    gather_s = CYCLES_PER_UPDATE * min(cycles_s)
    samples = 100_000
    return summarize_arrivals(arrivals, BATCH, samples, gather_s), evaluate_formulas(BATCH, samples, cycles_s, gather_s)


# -- real runs ---------------------------------------------------------------------------------------------------------


@dataclass(frozen=True)
class Setup:
    """A real task on two workers; ``new``: it was not used to develop the prediction."""

    model: str
    batch: int  # of one worker
    optimizer: str = "sgd(lr=0.02)"
    data: str = "mnist"
    new: bool = True

    def __str__(self) -> str:
        return f"{self.model}, {self.batch} samples, {self.optimizer}"


SETUPS = (
    Setup("perceptron(hidden=50)", 50, new=False),
    Setup("perceptron(hidden=50)", 200, new=False),
    Setup("perceptron(hidden=300)", 100, "sgd(lr=0.01, momentum=0.9)", new=False),
    Setup("cnn", 50, new=False),
    Setup("logistic", 100),
    Setup("perceptron(hidden=100)", 25, "adam(lr=0.001)"),
    Setup("perceptron(hidden=200)", 400, "sgd(lr=0.01, momentum=0.9)"),
    Setup("perceptron(hidden=1000)", 200),
    Setup("cnn", 25, "adam(lr=0.001)"),
    Setup("gpt(layers=2, width=64)", 8, "sgd(lr=0.05)", "tinyshakespeare"),
)


def build_request(setup: Setup) -> tuple[mh.Task, mh.Plan]:
    """Build the task and the resolved plan to run and predict."""
    task = mh.Task(
        model=setup.model, data=setup.data, batch_size=2 * setup.batch, steps=1000, optimizer=setup.optimizer
    )
    plan = mh.Plan(strategy="asynchronous(servers=1)", workers=2, threads=1, transport="shared")
    return task, api.resolve_for_machine(task, plan).plan


def measure_and_predict(setup: Setup, turns: int) -> list[tuple[ArrivalStatistics, ArrivalStatistics]]:
    """Return, for each round, the statistics of its real steps and those predicted from its profile."""
    task, plan = build_request(setup)
    assert plan.workers is not None
    model, splits = api.build_model_and_data(task, None)
    given = PredictionContext(task, calibration.load_cached_cluster() or load("laptop"), model, splits, here=True)
    tables = {"task": task.as_table(), "plan": plan.as_table()}
    with start_worker_group(plan.transport, plan.workers, threads=plan.threads) as workers:  # type: ignore[arg-type]
        result = interleaved.run_interleaved(workers, plan, tables, turns, (), (), fewest=MIN_ROUND_STEPS)
    pairs = []
    for turn, (profile,) in enumerate(result.profiles):
        ends, spans = result.ends[:, turn], VirtualTrace()
        steps = interleaved.SKIPPED_STEPS + ends.shape[1]
        step_time.predict_step(given, plan, profile=profile, steps=steps, spans=spans)
        predicted = [each[interleaved.SKIPPED_STEPS :] for each in extract_arrivals(spans, plan.workers)]
        gather_s = CYCLES_PER_UPDATE * (predicted[0][-1] - predicted[0][0]) / (len(predicted[0]) - 1)
        each = (summarize_arrivals(x, setup.batch, len(splits.train), gather_s) for x in (ends.tolist(), predicted))
        pairs.append((next(each), next(each)))
    return pairs


# -- report ------------------------------------------------------------------------------------------------------------

HEAD = ("", "epoch s", "formula", "%", "batch", "formula", "%", "distance", "staleness", "formula", "%", "distance")


def _row(name: str, observed: ArrivalStatistics, predicted: ArrivalStatistics) -> list[str]:
    cells = [name]
    for i, (a, b) in enumerate(zip(observed.means, predicted.means, strict=True)):
        cells += [f"{a:.4g}", f"{b:.4g}", f"{100 * (b / a - 1):+.1f}" if a else "–"]
        if i == 1:
            cells.append(f"{compute_total_variation(observed.batch, predicted.batch):.3f}")
    return [*cells, f"{compute_total_variation(observed.staleness, predicted.staleness):.3f}"]


def _ratio(pairs: Sequence[tuple[float, float]]) -> float:
    """Return the median of predicted over measured, over the rounds in which the measured value is not 0."""
    return statistics.median([a / b for a, b in pairs if b] or [1.0])


def report_simulation() -> Iterator[str]:
    """Yield the report that compares the simulated server with the formulas."""
    yield from ("### The simulated server against Oyama's formulas", "")
    yield from scores.table(HEAD, [_row(case.name, *simulate_case(case)) for case in CASES])


#: For each task, the errors of the three metrics in percent.
Errors = list[tuple[Setup, list[float]]]


def run(turns: int, only: str = "") -> tuple[list[list[str]], Errors]:
    """Compare real runs with predictions; return the table rows and the errors."""
    rows, errors = [], Errors()
    for setup in SETUPS:
        if only not in str(setup):
            continue
        pairs = measure_and_predict(setup, turns)
        middle = sorted(pairs, key=lambda pair: pair[0].epoch_s)[len(pairs) // 2]
        rows.append(_row(f"{setup}{' (new)' if setup.new else ''}", *middle))
        off = [
            100 * (_ratio([(predicted.means[i], observed.means[i]) for observed, predicted in pairs]) - 1)
            for i in range(3)
        ]
        errors.append((setup, off))
        print(f"{setup}: {', '.join(f'{x:+.1f} %' for x in off)}", file=sys.stderr)
    return rows, errors


def compute_results(errors: Errors) -> dict[str, tuple[str, bool]]:
    """Compute the mean error of each metric, for the results page."""
    means = [statistics.fmean(abs(off[i]) for _, off in errors) for i in range(3)]
    return {c: (f"{mean:.1f} %", mean <= limit) for c, mean, limit in zip(CLAIMS, means, TARGETS, strict=True)}


def report_runs(rows: Sequence[Sequence[str]], errors: Errors) -> Iterator[str]:
    """Format the result of `run` as report lines."""
    yield from ("", "### Real runs of two workers against predictions", "")
    yield from scores.table([x.replace("formula", "predicted") for x in HEAD], rows)
    yield ""
    for i, (name, limit) in enumerate(zip(("epoch time", "effective batch", "staleness"), TARGETS, strict=True)):
        result = [abs(off[i]) for _, off in errors]
        new = [abs(off[i]) for setup, off in errors if setup.new] or [0.0]
        missed = "" if statistics.fmean(result) <= limit else "**missed**: "
        yield (
            f"- {name}: {missed}{statistics.fmean(result):.1f} % in the mean of {len(result)} tasks, "
            f"{max(result):.1f} % at most; {statistics.fmean(new):.1f} % in the mean of the {len(new)} new ones. "
            f"Target {limit:g} %."
        )


def main(arguments: Sequence[str] | None = None) -> int:
    """Print the report; with ``--write`` also update the results page."""
    parser = argparse.ArgumentParser(prog="python -m validation.asynchronous", description=__doc__)
    parser.add_argument("--write", action="store_true", help="put the main figures into docs/results.md")
    parser.add_argument("--no-runs", action="store_true", help="only simulations against formulas")
    parser.add_argument("--turns", type=int, default=16, help="of each task, real and predicted")
    parser.add_argument("--only", default="", help="tasks whose text contains this")
    args = parser.parse_args(arguments)
    lines = list(report_simulation())
    rows, errors = ([], Errors()) if args.no_runs else run(args.turns, args.only)
    if errors:
        lines += report_runs(rows, errors)
    print("\n".join(lines))
    if args.write and errors:
        page.write("asynchronous", compute_results(errors))
    return 0


if __name__ == "__main__":
    sys.exit(main())
