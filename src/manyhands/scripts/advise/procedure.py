"""Runs `manyhands advise`: times a script with several worker counts in alternation, and builds the result table."""

import collections
import dataclasses
import math
import os
import shlex
import statistics
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

from manyhands._internal import cuda_requests, graph_switch
from manyhands.api.plans.resolve_plan import load_prediction_cluster
from manyhands.errors import BadInput, ManyhandsError, WorkerFailed
from manyhands.planning.cluster import Cluster
from manyhands.planning.simulation.costs.exchange import ExchangeCosts
from manyhands.planning.simulation.costs.measured_exchange import EXTRAPOLATED_SPREAD
from manyhands.scripts.advise.result import AdviceRow, ScriptAdvice
from manyhands.scripts.advise.runner import AdviseRunner, TimedRun
from manyhands.scripts.advise.stopwatch import ScriptTiming
from manyhands.scripts.dry_run.launch import check_system
from manyhands.scripts.dry_run.ranks import LaunchedRanks, lead_or_serve
from manyhands.scripts.run.source import ScriptSource, check_script
from manyhands.scripts.user_loop.plan import resolve_loop_plan
from manyhands.scripts.user_loop.step_times import STEP_PHASES
from manyhands.training.machine_facts import collect_machine_environment
from manyhands.training.plan import PlanEnvironment, ResolvedPlan

#: Each timed run is made this often, so that the error includes what differs from one start to the next.
ROUNDS = 2
#: Predictions are for one machine, and none has more cores.
MAX_WORKERS = 1024
#: No run is repeated or predicted that would end later than this many times ``seconds`` after the start.
PATIENCE = 22


def advise(
    script: Path,
    arguments: Sequence[str] = (),
    *,
    workers: Sequence[int] | None = None,
    seconds: float = 4.0,
    timeout_s: float = 120.0,
    unprotected: bool = False,
    progress: Callable[[str], None] = lambda _: None,
) -> ScriptAdvice | None:
    """Time a script's training steps unchanged and with each worker count, for ``seconds`` each; return the advice.

    Every start of the script may take ``timeout_s`` on top. If it fails only on several workers, a note says so.
    ``unprotected`` runs it even where the system cannot guarantee that existing files stay as they are. Under
    ``--hosts`` or torchrun, rank 0 times its own machine and all ranks together, and the other ranks get None.
    """
    facts = collect_machine_environment()

    def resolve(own: PlanEnvironment) -> ResolvedPlan:
        _check_options(workers or (), seconds, timeout_s)
        check_script(script)
        check_system("advise", own, unprotected=unprotected)
        return resolve_loop_plan({}, facts)

    def lead(_: ResolvedPlan, own: PlanEnvironment, ranks: LaunchedRanks | None) -> ScriptAdvice:
        command = [str(script), *arguments]
        runner = AdviseRunner(
            command, own, seconds=seconds / ROUNDS, timeout_s=timeout_s, unprotected=unprotected, ranks=ranks
        )
        return _measure(runner, workers, seconds, progress)

    return lead_or_serve(facts, resolve, lead, timeout_s=timeout_s + seconds, unprotected=unprotected)


def _measure(
    runner: AdviseRunner, workers: Sequence[int] | None, seconds: float, progress: Callable[[str], None]
) -> ScriptAdvice:
    command = tuple(runner.command)
    hosts = [] if runner.ranks is None else runner.ranks.hosts
    load, source, began_s = os.getloadavg()[0], ScriptSource(command[0]), time.monotonic()
    progress(f"timing {command[0]} as it is")
    plain, first = _time_unchanged(runner, source)
    others, notes = _choose_runs(plain, first, workers, runner, may_distribute=source.may_distribute)
    timings, took_s = {plain: [first]}, {plain: time.monotonic() - began_s}
    waiting = collections.deque([*others, *[plain] * (ROUNDS > 1)])
    while waiting:
        run, now_s = waiting.popleft(), time.monotonic()
        is_optional = run in timings or (run.shares > run.workers and not workers)
        if is_optional and now_s - began_s + took_s.get(run, max(took_s.values())) > PATIENCE * seconds:
            continue
        progress(f"timing {run}{' again' * (run in timings)}")
        try:
            timing = runner.run(run)
            _check_usable(run, timing)
        except ManyhandsError as e:
            if run == plain:
                raise
            timings.pop(run, None)
            if run.is_ranked and run.workers > 1 and not plain.is_ranked and not source.starts_group:
                joining = {"is_ranked": False, "is_accelerated": False, "loaders": tuple(first.loaders)}
                waiting.appendleft(dataclasses.replace(run, **joining))  # type: ignore[arg-type]
            else:
                notes.append(f"No row for {run}: {e}")
            continue
        timings.setdefault(run, []).append(timing)
        took_s[run] = time.monotonic() - now_s
        waiting += [run] * (len(timings[run]) < ROUNDS)
    rows = tuple(_build_row(run, own, first, hosts) for run, own in timings.items())
    if load > runner.facts.cores:
        notes.append(
            f"The machine was busy (load {load:.1f}), which slows several workers most. Measure when it is idle."
        )
    notes += [*_iter_timing_notes(first, rows, seconds), *_iter_file_notes(runner)]
    return ScriptAdvice(
        command,
        first.joined,
        rows,
        strategy=first.strategy or ScriptAdvice.strategy,
        notes=tuple(notes),
        discarded_files=tuple(sorted(runner.discarded)),
        cores=runner.facts.cores,
        host_options=_format_hosts(hosts),
        translates_cuda=os.environ.get(cuda_requests.VARIABLE) == "1",
        uses_graphs=first.device != "cpu" and graph_switch.are_graphs_on(),
    )


def _time_unchanged(runner: AdviseRunner, source: ScriptSource) -> tuple[TimedRun, ScriptTiming]:
    """Time the script under ``python``, or as torchrun's only rank if it needs that."""
    try:
        return TimedRun(), runner.run(TimedRun())
    except WorkerFailed:
        if not source.starts_group:
            raise
    return TimedRun(is_ranked=True), runner.run(TimedRun(is_ranked=True))


def _format_hosts(hosts: Sequence[str]) -> tuple[str, ...]:
    """Return the options that reach the hosts as this command has."""
    repeated = shlex.split(os.environ.get("MANYHANDS_HOST_OPTIONS", ""))
    if not hosts or any(word.startswith("--hosts=") for word in repeated):
        return tuple(repeated)
    counts = collections.Counter(f"[{name}]" if name.count(":") > 1 else name for name in hosts)
    return "--hosts", ",".join(name + f":{count}" * (count > 1) for name, count in counts.items()), *repeated


def list_default_worker_counts(cores: int) -> list[int]:
    """Return the powers of two up to the first beyond ``cores``, and ``cores`` itself.

    >>> list_default_worker_counts(2), list_default_worker_counts(6)
    ([1, 2, 4], [1, 2, 4, 6, 8])
    """
    return sorted({cores, *(2**k for k in range(max(cores, 2).bit_length() + 1))})


def list_thread_counts(most: int) -> list[int]:
    """Return all threads, half of them, and the powers of four below that.

    >>> list_thread_counts(2), list_thread_counts(24)
    ([2, 1], [24, 12, 4, 1])
    """
    return sorted({most, max(most // 2, 1), *(4**k for k in range(most) if 4**k < most // 2)}, reverse=True)


def _check_options(workers: Sequence[int], seconds: float, timeout_s: float) -> None:
    for name, value, example in (("seconds", seconds, 4), ("timeout", timeout_s, 120)):
        if not value > 0:
            raise BadInput(f"--{name} {value:g}: a duration is above 0. Use e.g. --{name} {example}.")
    for count in workers:
        if not 1 <= count <= MAX_WORKERS:
            raise BadInput(f"--workers {count}: advise covers 1 to {MAX_WORKERS} workers. Use e.g. --workers 1,2,4.")


def _choose_runs(
    plain: TimedRun, first: ScriptTiming, workers: Sequence[int] | None, runner: AdviseRunner, *, may_distribute: bool
) -> tuple[list[TimedRun], list[str]]:
    """Return the timed runs that follow the unchanged script's, and notes on the runs that are impossible."""
    if first.joined and first.strategy is None:
        return [], ["No other rows: the script joins, but does not give its optimizer to worker.prepare()."]
    on_cpu = first.device == "cpu"
    places = runner.facts.cores if on_cpu else max(runner.facts.gpus, 1)
    alone = dataclasses.replace(plain, counts_passes=not first.has_optimizer)
    runs, notes = [], []
    if on_cpu and not first.joined:
        runs = [dataclasses.replace(alone, threads=n, is_accelerated=True) for n in list_thread_counts(first.threads)]
    elif not first.joined and graph_switch.are_graphs_on():
        runs = [dataclasses.replace(alone, threads=first.threads, is_accelerated=True)]
    elif not first.joined:
        notes.append(f"No row for manyhands accelerate: on a GPU it needs {graph_switch.VARIABLE}=1.")
    if may_distribute:
        several = dataclasses.replace(alone, is_ranked=True, is_accelerated=True)
    elif first.has_optimizer:
        several = dataclasses.replace(
            alone, device=first.device, loaders=None if first.joined else tuple(first.loaders)
        )
    else:
        notes.append("No rows for several workers: they need a torch optimizer, and the script updates by itself.")
        return runs, notes
    if runner.ranks is not None:
        ranks = len(runner.ranks.hosts)
        runs.append(dataclasses.replace(several, workers=ranks, shares=ranks, is_on_hosts=True))
    for count in sorted(set(workers or list_default_worker_counts(places))):
        if count > places and not on_cpu:
            notes.append(f"No row for {count} workers: each needs a GPU, and advise predicts only for cores.")
        elif count > places and may_distribute:
            if workers:
                notes.append(f"No row for {count} workers: the script divides its work itself, so each needs a core.")
        elif count > 1:
            runs.append(dataclasses.replace(several, workers=min(count, places), shares=count))
        elif on_cpu and first.joined and first.threads > 1:  # a small model is fastest on one thread
            runs.append(dataclasses.replace(several, threads=1))
    return runs, notes


def _check_usable(run: TimedRun, timing: ScriptTiming) -> None:
    if run.is_accelerated and run.threads not in (0, timing.threads):
        raise BadInput(f"the script sets its own number of threads, {timing.threads}.")
    if run.is_ranked and run.workers > 1 and not timing.distributed:
        raise BadInput("the script has started no process group, so each would do all of the work.")
    if run.loaders is not None and timing.strategy is None:
        raise BadInput("the script calls no backward(), where advise would prepare it. Call worker.prepare() in it.")
    if run.shares > run.workers and timing.split:
        raise BadInput("the plan divides the model or its update, which advise can only measure. Use more cores.")


def _build_row(run: TimedRun, timings: Sequence[ScriptTiming], first: ScriptTiming, hosts: Sequence[str]) -> AdviceRow:
    stretches, timing = [stretch for timing in timings for stretch in timing.stretches_s], timings[0]
    row = AdviceRow(
        workers=run.shares,
        threads=timing.threads,
        parts_s=dict(zip(STEP_PHASES, map(statistics.fmean, zip(*stretches, strict=True)), strict=True)),
        error_s=statistics.stdev(sum(stretch) for stretch in stretches),
        steps=sum(timing.steps for timing in timings),
        batches=1.0 if timing.divided or run.shares == 1 else run.shares * min(timing.rows / first.rows, 1.0),
        is_accelerated=run.is_accelerated,
        start_s=timing.start_s,
        is_ranked=run.is_ranked,
        hosts=len(set(hosts)) if run.is_on_hosts else 0,
    )
    if run.shares == run.workers:
        return row
    return predict_row(row, run.workers, timing.payload_B, load_prediction_cluster(None)[0])


def _iter_timing_notes(first: ScriptTiming, rows: Sequence[AdviceRow], seconds: float) -> Iterator[str]:
    if not first.joined and any(row.workers > 1 and not row.is_ranked for row in rows):
        yield "For several workers, mh.join() and worker.prepare() were added."
    if any(row.workers > 1 and row.is_ranked for row in rows):
        yield "The script's own exchange of gradients counts as forward and backward."
    if not all(row.measured for row in rows):
        yield "Predicted: for a machine with a core for each worker, from their share of a batch as timed here."
        yield from (note[0].upper() + note[1:] for note in load_prediction_cluster(None)[2])
    if not first.loaders and not first.divided:
        yield "The loop reads no DataLoader, so making its batches counts as forward and backward."
    if any(row.batches != 1 for row in rows):
        yield "More workers take more samples in a step, which changes the training; speed-up is of samples a second."
    if first.evaluating > 0.05:
        yield f"Left out: steps with an evaluation, which took {first.evaluating:.0%} of the time."
    if rows[0].steps * rows[0].step_s < seconds / 4:
        yield f"Only {rows[0].steps} steps were timed in the first row; a longer training gives more reliable times."
    if first.device != "cpu":
        yield "On a GPU, work counts in the part where the script first waits for it."


def _iter_file_notes(runner: AdviseRunner) -> Iterator[str]:
    if names := sorted(path.removeprefix(os.getcwd() + os.sep) for path in runner.discarded):
        more = f" and {len(names) - 3} more" if len(names) > 3 else ""
        yield f"What the script wrote was discarded: {', '.join(names[:3])}{more}."
    if runner.was_write_denied:
        yield "The script failed after its steps with 'Permission denied': advise rejects writes it cannot discard."
    yield "Not held back: what the script sends over the network."


# -- prediction --------------------------------------------------------------------------------------------------------
# Predicts the step time of p workers on a p-core machine, from timing c < p workers that each got 1/p of a batch.
#
# Data, forward, backward and update stay as measured. The measured exchange E_c is transfers, whose cost T is known,
# and a rest. That rest is constant if it is bookkeeping, and grows about as lg p if it is waiting for the slowest
# worker:
#
#     low = E_c + T_p − T_c,      high = low + (E_c − T_c) (lg p / lg c − 1),      E_p = (low + high) / 2
#
# Approximation: every exchange is modeled as an all-reduce, and memory is assumed to keep up with more cores.


def predict_row(row: AdviceRow, ran_on: int, payload_B: float, machine: Cluster) -> AdviceRow:
    """Extrapolate step times measured on ``ran_on`` workers to the larger worker count ``row.workers``."""
    exchange_s = row.parts_s["exchange"]
    measured_s, _ = _estimate_all_reduce(machine, ran_on, payload_B)
    target_s, spread_s = _estimate_all_reduce(machine, row.workers, payload_B)
    waiting_s = max(exchange_s - measured_s, 0.0) * (math.log(row.workers, max(ran_on, 2)) - 1) / 2
    parts_s = {**row.parts_s, "exchange": exchange_s + max(target_s - measured_s, 0.0) + waiting_s}
    error_s = math.hypot(row.error_s, spread_s, waiting_s, EXTRAPOLATED_SPREAD * row.step_s)
    return dataclasses.replace(row, parts_s=parts_s, error_s=error_s, measured=False)


def _estimate_all_reduce(machine: Cluster, workers: int, payload_B: float) -> tuple[float, float]:
    """Estimate an all-reduce's duration and its uncertainty in seconds, assuming one core per worker."""
    node = dataclasses.replace(machine.node, devices=dataclasses.replace(machine.node.devices, value=workers))
    cost_model = ExchangeCosts(dataclasses.replace(machine, node=node), workers)
    return cost_model.all_reduce_s(round(payload_B)), cost_model.spread_s
