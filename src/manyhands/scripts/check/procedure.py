"""Runs `manyhands check`: compares a script as one process and on several workers, with more runs if they differ.

1. one process, as plain PyTorch     2. the workers
3. if they differ and the script draws random numbers: both again, with the same numbers for each sample
4. if they still differ: one process with perturbed weights, to measure how much rounding explains
    5. if nothing points to a cause: the workers with the eager engine
    6. on several hosts: one process on each, to find a host that computes something else
7. if the training is equal but an output is not: one process with each of the `variations`

Under ``--hosts`` or torchrun, the workers are on the launcher's ranks, and the one process is on rank 0.
"""

import contextlib
import dataclasses
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from manyhands.errors import BadInput, ManyhandsError, WorkerFailed
from manyhands.scripts.check import causes, comparison, output_comparison
from manyhands.scripts.check.draws import DrawsBySite
from manyhands.scripts.check.job import is_exact
from manyhands.scripts.check.recorder import DEFAULT_STEPS, MAX_STEPS
from manyhands.scripts.check.runner import CheckRunner, CheckTimeout
from manyhands.scripts.check.trace import BY_HAND, END, Trace
from manyhands.scripts.check.variations import RunVariation
from manyhands.scripts.check.verdict import CheckFinding, CheckVerdict, format_error
from manyhands.scripts.dry_run.launch import check_system, scratch_folder
from manyhands.scripts.dry_run.ranks import LaunchedRanks, is_torchrun_rank, lead_or_serve
from manyhands.scripts.run.source import check_script
from manyhands.scripts.user_loop.plan import resolve_loop_plan
from manyhands.training.machine_facts import collect_machine_environment
from manyhands.training.plan import PlanEnvironment, ResolvedPlan

#: Each worker is a process on this machine.
MAX_WORKERS = 64
#: If two runs of one process differ by more than this many times the perturbation, they prove nothing.
MAX_AMPLIFICATION, MAX_LOW_PRECISION_AMPLIFICATION = 1e4, 1e2
#: What one activation of a thousand does to a gradient when it changes its sign.
MAX_FLIP_ERROR = 0.05

#: Differences between workers, which are compared bit for bit.
_EXACT_KINDS = "replicas", "statistics"
_VARIATIONS: dict[RunVariation, str] = {
    "clock": "times",
    "draws": "random numbers",
    "batches": "means over training batches",
    "batches again": "such means",
}


def check(
    script: Path,
    arguments: Sequence[str] = (),
    options: Mapping[str, Any] | None = None,
    *,
    steps: int | None = None,
    seed: int = 0,
    timeout_s: float = 300.0,
    unprotected: bool = False,
    progress: Callable[[str], None] = lambda _: None,
) -> CheckVerdict | None:
    """Run a script's first steps on several workers and as one process, and return whether the results agree.
    ``options`` are the `Plan` fields for the workers. Without ``steps``, the runs go past the first epoch, and on to
    the end of the script, if that is quick.

    Each run may take ``timeout_s``. ``unprotected`` runs the script even where the system cannot guarantee that
    existing files stay as they are. Raises if the script fails as one process. Under a launcher, only rank 0 gets the
    verdict or the error, and the others get None.
    """
    facts = collect_machine_environment()
    is_launched = is_torchrun_rank(facts)
    options = dict(options or {})
    may_extend, steps = steps is None, DEFAULT_STEPS if steps is None else steps
    if "mesh" not in options and not is_launched:
        options.setdefault("workers", 2)

    def resolve(own: PlanEnvironment) -> ResolvedPlan:
        _check_numbers(workers=options.get("workers", 2), steps=steps, seed=seed, timeout_s=timeout_s)
        check_script(script)
        check_system("check", own, unprotected=unprotected)
        plan = resolve_loop_plan(options, facts)
        _check_numbers(workers=2 if is_launched else plan.workers, steps=steps, seed=seed, timeout_s=timeout_s)
        _check_exact(plan)
        return plan

    def lead(plan: ResolvedPlan, own: PlanEnvironment, ranks: LaunchedRanks | None) -> CheckVerdict:
        with scratch_folder() if ranks is None else contextlib.nullcontext(ranks.scratch) as scratch:
            runs = CheckRunner(
                command=[str(script), *arguments],
                options=options | {"workers": plan.workers},
                facts=own,
                scratch=scratch,
                steps=steps,
                seed=seed,
                timeout_s=timeout_s,
                unprotected=unprotected,
                progress=progress,
                ranks=ranks,
                may_extend=may_extend,
            )
            return _compare(runs)

    return lead_or_serve(facts, resolve, lead, timeout_s=timeout_s, unprotected=unprotected)


def _check_exact(plan: ResolvedPlan) -> None:
    if not is_exact(plan.strategy):
        raise BadInput(
            f"{plan.strategy} is not meant to equal one process: only workers that average their whole gradients in "
            "every step do. Check the loop without --strategy and --compress; `manyhands study` compares what "
            "strategies learn."
        )


def _check_numbers(*, workers: int, steps: int, seed: int, timeout_s: float) -> None:
    for name, value, low, high, example in (
        ("workers", workers, 2, MAX_WORKERS, 2),
        ("steps", steps, 1, MAX_STEPS, 5),
        ("seed", seed, 0, 2**32 - 1, 0),
    ):
        if not low <= value <= high:
            raise BadInput(f"--{name} {value}: check takes {low} to {high:,}. Use e.g. --{name} {example}.")
    if not timeout_s > 0:
        raise BadInput(f"--timeout {timeout_s:g}: a duration is above 0. Use e.g. --timeout 300.")


class _ComparedRuns(NamedTuple):
    """The single-process and worker traces to compare, and the workers' random draws if the former replayed them."""

    reference: Trace
    workers: list[Trace]
    draws: Sequence[DrawsBySite] = ()


def _compare(runs: CheckRunner) -> CheckVerdict:
    size = runs.options["workers"]
    runs.progress(f"running {runs.command[0]} as one process")
    reference = runs.run_reference()
    try:
        runs.progress(f"running it on {size} workers")
        pair = _ComparedRuns(reference, runs.run_workers())
    except CheckTimeout:
        raise
    except ManyhandsError as e:
        pair = _ComparedRuns(reference, [])
        finding: CheckFinding | None = _describe_failure(e)
    else:
        pair = _align_draws(runs, pair)
        finding = _find_fault(runs, pair)
    hosts = runs.ranks.hosts if runs.ranks is not None and len(set(runs.ranks.hosts)) > 1 else []
    if finding is not None and hosts:
        finding = _find_host(runs, finding, reference, pair.workers, hosts)
    finding = finding or _find_output_fault(runs, pair)
    reference, workers, draws = pair
    notes = [*runs.notes, *(() if finding else _list_limits(reference, workers))]
    return CheckVerdict(
        command=tuple(runs.command),
        workers=size,
        steps=comparison.count_steps(reference),
        error=None if finding else comparison.measure_overall_error(reference, workers[0]),
        finding=finding,
        neutralized=tuple(_list_neutralized(reference, workers, has_aligned=bool(draws))),
        warnings=tuple(runs.warnings),
        notes=tuple(dict.fromkeys(notes)),
        hosts=tuple(dict.fromkeys(hosts)),
        uncovered=() if finding else tuple(_list_uncovered(reference)),
    )


def _find_host(
    runs: CheckRunner, finding: CheckFinding, reference: Trace, workers: Sequence[Trace], hosts: Sequence[str]
) -> CheckFinding:
    """Return the finding with the host that causes it, or else with the hosts of the workers that it names."""
    if rounding := causes.blame_rounding(finding, workers, hosts):
        return rounding
    if workers and finding.code != "not_repeatable":
        runs.progress("running one process on each host")
        if (traces := runs.run_on_each_host()) and (blamed := causes.blame_host(finding, reference, traces)):
            return blamed
    if finding.code == "fails":  # it has its host, and quotes the script's own output
        return finding
    return dataclasses.replace(finding, cause=causes.name_hosts_of_ranks(finding.cause, hosts))


def _align_draws(runs: CheckRunner, pair: _ComparedRuns) -> _ComparedRuns:
    """Rerun the workers and the single process with matching random numbers, if intended randomness could explain their
    difference.
    """
    difference = comparison.find_difference(pair.reference, pair.workers)
    # Aligning would hide replicas that differ, and workers that each draw a whole batch.
    if difference is None or not pair.reference["draws"] or difference.kind in _EXACT_KINDS:
        return pair
    batches = causes.compare_batches(difference.expected, difference.actual) if difference.actual else "unknown"
    if batches == "own" or (batches == "unknown" and "loader" not in pair.reference["features"]):
        return pair
    runs.progress("running both again, with the same random numbers for each sample")
    try:
        workers = runs.run_workers(aligns_draws=True, leads=True)
        draws = [trace["draws"] for trace in workers]
        return _ComparedRuns(runs.run_reference(draws=draws), workers, draws)
    except WorkerFailed as e:
        runs.notes.append(
            f"The random numbers at {causes.list_sites(pair.reference['draws'])} may explain the difference. With the "
            f"same numbers in both runs, {e}"
        )
        return pair


def _find_fault(runs: CheckRunner, pair: _ComparedRuns) -> CheckFinding | None:
    """Describe the first difference that rounding does not explain, if there is one."""
    reference, workers, _ = pair
    difference = comparison.find_difference(reference, workers)
    if difference is None:
        return None
    if difference.kind in _EXACT_KINDS:
        return causes.explain(causes.DifferenceEvidence(difference, reference, workers))
    runs.progress("running one process again, to measure the effect of rounding")
    is_coarse = "low_precision" in reference["features"]
    perturbation = comparison.LOW_PRECISION_PERTURBATION if is_coarse else comparison.PERTURBATION
    perturbed = _run_perturbed(runs, pair, perturbation)
    noise = comparison.measure_overall_error(reference, perturbed)
    if noise > perturbation * (MAX_LOW_PRECISION_AMPLIFICATION if is_coarse else MAX_AMPLIFICATION):
        return CheckFinding(
            code="not_repeatable",
            summary=f"Two runs as one process already differ by {format_error(noise)}, so nothing can be compared.",
            cause="the script uses the clock, os.urandom, torch.seed() or a generator that check cannot seed; or its "
            "training is unstable, so that rounding changes the result.",
            fix="Give the script a fixed seed, or a smaller learning rate.",
        )
    confirmed = comparison.find_difference(reference, workers, perturbed)
    is_small = confirmed is not None and confirmed.error < MAX_FLIP_ERROR and not is_coarse
    if confirmed and is_small and comparison.is_isolated(confirmed, reference, workers, perturbed):
        # One ReLU of a narrow layer may have changed its sign, and by chance none in the perturbed run.
        runs.progress("running one process again, with a larger perturbation")
        perturbed = _run_perturbed(runs, pair, 10 * perturbation)
        confirmed = comparison.find_difference(reference, workers, perturbed)
    if confirmed is not None:
        finding = causes.explain(causes.DifferenceEvidence(confirmed, reference, workers))
        if finding.code in causes.GENERAL_CODES and _is_equal_when_eager(runs, pair, perturbed):
            return dataclasses.replace(
                finding,
                code="engine",
                cause="with --engine eager the runs are equal, so the engine computes this model differently.",
                fix='Use --engine eager or mh.join(engine="eager"), and report this as a bug in manyhands.',
            )
        return finding
    if difference.tensors and difference.error > 0.01:
        runs.notes.append(
            f"The {difference.kind} of {difference.tensors[0]} differs by {format_error(difference.error)}, but "
            "rounding alone changes it as much in one process."
        )
    return None


def _find_output_fault(runs: CheckRunner, pair: _ComparedRuns) -> CheckFinding | None:
    """Describe the first printed, logged or saved number that differs, and note those that were left out."""
    outputs = output_comparison.compare_outputs(pair.reference, pair.workers)
    varied: dict[RunVariation, Trace] = {}
    is_by_hand = any(update["optimizer"] == BY_HAND for update in pair.reference["updates"])  # so weights would change
    for variation, subject in _VARIATIONS.items():
        if outputs.differences and not (is_by_hand and variation.startswith("batches")):
            runs.progress(f"running one process again, to tell {subject} from results")
            if (trace := runs.run_varied(variation, pair.draws)) is not None:
                varied[variation] = trace
                outputs = output_comparison.compare_outputs(pair.reference, pair.workers, varied)
    for lines, remark in (
        (outputs.own_part, "describe only worker 0's part of the training batches; worker.mean() covers all workers"),
        (outputs.varying, "depend on the clock or on random numbers, and were not compared"),
        (outputs.unpaired, "were not compared, since the workers write other lines or files there"),
    ):
        if lines:
            runs.notes.append(f"Numbers at {causes.list_sites(lines)} {remark}.")
    return output_comparison.explain(outputs.differences[0], pair.reference) if outputs.differences else None


def _run_perturbed(runs: CheckRunner, pair: _ComparedRuns, perturbation: float) -> Trace:
    try:
        return runs.run_reference(draws=pair.draws, perturbation=perturbation)
    except WorkerFailed:  # the script may assert exact values
        return pair.reference


def _is_equal_when_eager(runs: CheckRunner, pair: _ComparedRuns, perturbed: Trace) -> bool:
    if runs.options.get("engine") == "eager":
        return False
    runs.progress("running the workers again, with --engine eager")
    runs.options["engine"] = "eager"
    try:
        workers = runs.run_workers(aligns_draws=bool(pair.draws))
    except WorkerFailed:
        return False
    return comparison.find_difference(pair.reference, workers, perturbed) is None


def _describe_failure(error: ManyhandsError) -> CheckFinding:
    traceback = error.traceback.rstrip() if isinstance(error, WorkerFailed) else ""
    is_rejection = not isinstance(error, WorkerFailed)
    return CheckFinding(
        code="rejected" if is_rejection else "fails",
        summary="The script runs as one process, but not on several workers.",
        cause=f"{error}\n{traceback}".rstrip(),
        fix="Follow that message."
        if is_rejection
        else "A worker gets only a part of each batch, so take sizes from the batch itself, as in len(x). Write files "
        "under `if worker.is_main:`, and call worker.barrier() before reading them.",
    )


def _list_neutralized(reference: Trace, workers: Sequence[Trace], *, has_aligned: bool) -> Iterator[str]:
    features = reference["features"]
    if "dropout" in features:
        yield "Dropout was off. In training, each worker draws its own masks."
    if "batch_norm" in features:
        error = comparison.measure_statistics_error(reference, workers[0]) if workers else 0.0
        measured = f" (worker 0's running statistics differ by {format_error(error)})" if error else ""
        yield (
            "BatchNorm normalized each sample by itself. In training, it uses the statistics of one worker's samples"
            f"{measured}; --batch-norm global uses those of the whole batch."
        )
    if "augmentation" in features:
        yield "The data set drew the same random numbers for a sample in both runs. In training, each worker's differ."
    if has_aligned:
        yield (
            f"The random numbers at {causes.list_sites(reference['draws'])} were the same for a sample in both runs. "
            "In training, each worker draws its own, and a permutation of a batch mixes only that worker's samples."
        )


def _list_limits(reference: Trace, workers: Sequence[Trace]) -> Iterator[str]:
    """Yield notes on what the comparison has not covered, although the runs are equal."""
    steps = comparison.count_steps(reference)
    updates = [(x, own) for x, own in comparison.match_updates(reference, workers) if x["optimizer"] != END]
    is_same = all(len(own) > 1 and causes.compare_batches(x, own) == "same" for x, own in updates)
    if is_same and "partitioned" not in workers[0]["features"]:
        yield "Every worker computes the whole batch, so more workers gain nothing. Prepare the loader, too."
    if any(comparison.is_line_search(update) and update["step"] > 1 for update, _ in updates):
        yield "A line search magnifies rounding, so after its first step only the workers were compared."
    gradients = [x["values"] for update, _ in updates for x in update["gradients"].values()]
    if not all(x.isfinite().all() for x in gradients):
        yield "Some gradients are not finite, also in one process. Those elements were not compared."
    elif gradients and not any(x.any() for x in gradients):
        yield "All gradients are zero, also in one process, so this result shows little."
    if reference["updates"][-1]["optimizer"] == END:
        yield "The script has run to its end, so all of its training was compared."
    elif steps <= reference["batches"] < MAX_STEPS:
        yield f"To include the last batch of an epoch and what follows it, use --steps {reference['batches'] + 1}."


def _list_uncovered(reference: Trace) -> Iterator[str]:
    if reference["updates"][-1]["optimizer"] != END:
        yield f"what the script does after step {comparison.count_steps(reference)}"
    yield "times, rates and progress bars"
    yield "binary files that are not written by torch.save, NumPy or safetensors"
