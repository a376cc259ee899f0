"""The sentences of a study's report: fastest plan, learning, bottleneck, reliability and failures."""

import math
import statistics
from collections.abc import Sequence

from manyhands._internal.grouping import group_by, group_pairs
from manyhands._internal.reports.formatting import format_count
from manyhands.errors import BadInput
from manyhands.parallel.interfaces import StepParts
from manyhands.research.studies.analysis import plan_stats
from manyhands.research.studies.analysis.cell_summary import CellSummary
from manyhands.research.studies.analysis.curves import get_test_set_size, is_no_worse
from manyhands.research.studies.analysis.plan_stats import (
    MAX_NOISE_RATIO,
    SPEED_TOLERANCE,
    PairedRatio,
    PlanStats,
    group_by_task,
    is_too_wide,
)
from manyhands.research.studies.analysis.primary_metric import (
    ACCURACY,
    describe_metric_value,
    format_metric_name,
    format_metric_value,
    to_score,
)
from manyhands.training.plan import parse_strategy

#: An efficiency below this is reported.
LOW_EFFICIENCY = 0.5
#: An efficiency above this is suspicious.
SUPERLINEAR_EFFICIENCY = 1.1


# -- sentences for the top of a report, at most one each ---------------------------------------------------------------


def describe_fastest(contenders: Sequence[PlanStats]) -> list[str]:
    """Describe each task's fastest multi-worker plan that learns as well, relative to the best single process."""
    return [sentence for plans in group_by_task(contenders).values() for sentence in _describe_fastest_of_task(plans)]


def describe_anomalies(lines: Sequence[CellSummary]) -> list[str]:
    """Describe each cell that failed, or that is slower, faster or less accurate than expected."""
    return [sentence for line in lines for sentence in _describe_cell_anomalies(line)]


def describe_learning(lines: Sequence[CellSummary]) -> list[str]:
    """Describe whether the plans learn as well as one worker."""
    scale = next((line.scale for line in lines if line.scale), None)
    if scale is None:
        return ["It is not known what was learned: no run was evaluated."] if any(x.measured for x in lines) else []
    compared = list(
        group_by(filter(_average_results, lines), lambda line: line.cell.plan_key).values()
    )  # a line per seed
    if less := [plan for plan in compared if _learns_less(*plan)]:
        worst = max(less, key=lambda plan: _compute_shortfall(*plan))
        return [
            f"{format_count(len(less), 'plan')} of {len(compared)} learn{'s' if len(less) == 1 else ''} less than one "
            f"worker, {worst[0].name} least: {_format_against_baseline(*worst)}."
        ]
    results = [line.result for line in lines if line.scale == scale and line.result is not None]
    numbers = [result for result in results if not math.isnan(result)] or results
    low, high = (format_metric_value(pick(numbers), scale) for pick in (min, max))
    ends = f"{format_metric_name(scale)} at the end is " + (low if low == high else f"{low} to {high}")
    if not compared:
        return [f"The {ends}; there is no single worker to compare with."]
    if others := len({line.cell.plan_key for line in lines if line.result is not None}) - len(compared):
        return [f"The {ends}; for {format_count(others, 'plan')} there is no single worker to compare with."]
    return [f"Every plan learns as much as one worker: the {ends}." if len(compared) > 1 else f"The {ends}."]


def describe_bottleneck(plan: PlanStats | None) -> list[str]:
    """Describe the phase that dominates a plan's step, and the fractions of the other phases."""
    if plan is None or plan.disturbed:
        return []
    step = plan.parts_s
    phases_s = {
        "computing": step.compute,
        "communicating and waiting": step.communicate + step.wait,
        "updating": step.update,
    }
    total = sum(phases_s.values())
    if not total:
        return []
    (first, largest_s), *rest = sorted(phases_s.items(), key=lambda x: -x[1])
    others = ", ".join(f"{name} {100 * part / total:.0f} %" for name, part in rest)
    return [f"What limits {plan.name} is {first}, {100 * largest_s / total:.0f} % of its step ({others})."]


def describe_reliability(lines: Sequence[CellSummary]) -> list[str]:
    """Describe how many times the plans were run, and what makes their timings uncertain."""
    done = [line for line in lines if line.repeats]
    if not done:
        return []
    runs, noisy = sum(line.repeats for line in done), sum(line.noisy for line in done)
    cores = max(line.cores for line in done)
    parts = [_describe_repeats(done)]
    slowest = max((line.disturbance or 1.0 for line in done if not line.noisy), default=1.0)
    if slowest > MAX_NOISE_RATIO:
        parts.append(f"the machine's own speed varied by {slowest:.1f}×, which widens the ranges")
    if noisy:
        verb, whose = ("was", "its") if noisy == 1 else ("were", "their")
        parts.append(
            f"{noisy} of {format_count(runs, 'run')} {verb} disturbed by other work, and {whose} times are uncertain"
        )
    engines = sorted({line.engine for line in done if line.engine and "engine" not in line.cell.plan})
    if len(engines) > 1:
        parts.append(f"plans chose different engines ({', '.join(engines)}), which is part of their speed")
    worst = max(done, key=_compute_repeat_spread)
    if _compute_repeat_spread(worst) > MAX_NOISE_RATIO:
        parts.append(f"repeats differ by up to {_compute_repeat_spread(worst):.1f}× ({worst.name})")
    over = [line for line in done if line.oversubscribed]
    if over:
        oversubscribed_text = (
            f"{format_count(len(over), 'cell')} with more workers × threads than the {format_count(cores, 'core')}"
        )
        parts.append(f"no speed is given for {oversubscribed_text}")
    return ["; ".join(parts) + "."]


def _describe_repeats(done: Sequence[CellSummary]) -> str:
    plans = group_pairs((line.cell.plan_key, line.repeats) for line in done)  # the runs of each seed
    seeds = [len(runs) for runs in plans.values()]
    if max(seeds) == min(seeds):
        often = _format_run_count([n_runs for runs in plans.values() for n_runs in runs])
        if often == "once" and seeds[0] == 1:
            return "Every plan ran once, so that differences may be noise"
        return f"Every plan ran {often}" + (f" with each of {seeds[0]} seeds" if seeds[0] > 1 else "")
    several = [n_runs for n_runs in seeds if n_runs > 1]
    how_many = f"{several[0]}" if max(several) == min(several) else f"{min(several)} to {max(several)}"
    others = "" if len(several) == len(seeds) else ", the others with one"
    return (
        f"Every plan ran {_format_run_count([sum(runs) for runs in plans.values()])} in all, {len(several)} of "
        f"{len(seeds)} plans with {how_many} seeds{others}"
    )


def _format_run_count(runs: Sequence[int]) -> str:
    least, most = min(runs), max(runs)
    return "once" if most == 1 else f"{most} times" if least == most else f"{least} to {most} times"


def describe_failures(lines: Sequence[CellSummary]) -> list[str]:
    """Describe how many plans were rejected and how many runs failed, each with the first reason."""
    refused = [line for line in lines if line.status == "refused"]
    failed = [line for line in lines if line.failures and line.status != "refused"]
    remarks = []
    if refused:
        verb = "was" if len(refused) == 1 else "were"
        remarks.append(
            f"{format_count(len(refused), 'plan')} {verb} refused ({_format_factors(refused[0])}: "
            f"{_shorten_reason(refused[0])})"
        )
    if failed:
        runs = sum(line.failures for line in failed)
        remarks.append(f"{format_count(runs, 'run')} failed ({failed[0].name}: {_shorten_reason(failed[0])})")
    return ["; ".join(remarks) + "."] if remarks else []


def _shorten_reason(line: CellSummary) -> str:
    """Return the first line of the failure reason, limited to 160 characters and without its final period."""
    first = line.reason.strip().splitlines()[0] if line.reason.strip() else "no reason is known"
    return (first if len(first) <= 160 else first[:159].rstrip() + "…").rstrip(".")


# -- in detail ---------------------------------------------------------------------------------------------------------


def _describe_fastest_of_task(plans: Sequence[PlanStats]) -> list[str]:
    eligible = [plan for plan in plans if not plan.oversubscribed and plan.speeds and not _learns_less(*plan.lines)]
    singles, parallel = ([plan for plan in eligible if plan.alone == alone] for alone in (True, False))
    if not singles or len(eligible) == 1:
        return []
    single = max(singles, key=lambda plan: (not plan.disturbed, plan.samples_per_s))
    worse = any(_learns_less(*plan.lines) and plan.samples_per_s > single.samples_per_s for plan in plans)
    unbeaten = f"Nothing here {'that learns as much ' if worse else ''}is faster than {single.name}"
    if not parallel:
        remark = plan_stats.describe_unranked(sum(plan.disturbed for plan in singles))
        return [_explain_no_ranking(plan_stats.DISTURBED_TEXT) if single.disturbed else f"{unbeaten}.{remark}"]
    gains = [(plan, gain) for plan in parallel if (gain := plan.compute_speed_ratio(single, plans=len(parallel)))]
    if not gains:
        return []
    (best, gain), *others = sorted(gains, key=lambda pair: (pair[1].disturbed, -pair[1].value))
    if objection := plan_stats.find_objection(gain, best.cores):
        return [_explain_no_ranking(objection)]
    ranked = [plan for plan, other in others if not other.disturbed]
    aside = len(others) - len(ranked) + sum(plan.disturbed for plan in singles if plan is not single)
    return [_describe_ranking(best, single, gain, ranked, unbeaten) + plan_stats.describe_unranked(aside)]


def _explain_no_ranking(objection: str) -> str:
    return f"These runs do not show which plan is fastest: {objection}. {plan_stats.MEASURE_AGAIN_TEXT}"


def _describe_ranking(
    best: PlanStats, single: PlanStats, gain: PairedRatio, others: Sequence[PlanStats], unbeaten: str
) -> str:
    """Compare the fastest parallel plan with one process in a sentence, which ``unbeaten`` opens if the latter wins."""
    times = plan_stats.format_speed_ratio(gain, best.cores, interval=not is_too_wide(gain))
    if is_too_wide(gain) or (_is_tie(gain) and max(*gain.drift, gain.value, 1 / gain.value) > MAX_NOISE_RATIO):
        why = "the machine's speed varied" if max(gain.drift) > 1 else f"its {gain.over} differ"
        text = f"{best.name} trains on {times} as many samples a second as {single.name}"
        return f"{text}, but {why} too much to be sure; more repeats (--repeats) would help."
    if _is_tie(gain):
        return f"{best.name} and {single.name} are equally fast: {times} in samples a second."
    if gain.value < 1:
        return f"{unbeaten}: {best.name} is {times} as fast."
    text = f"Fastest: {best.name}, {times} as fast as {single.name}"
    if scale := best.lines[0].scale:
        text += f", {describe_metric_value(statistics.fmean(best.get_final_values(scale).values()), scale)}"
    same = [
        plan.name
        for plan in others
        if (other_gain := best.compute_speed_ratio(plan)) is not None and _is_tie(other_gain)
    ]
    if same:
        text += f"; {same[0] if len(same) == 1 else format_count(len(same), 'other plan')} "
        text += "is as fast" if len(same) == 1 else "are as fast"
    return f"{text}."


def _is_tie(gain: PairedRatio) -> bool:
    """Return whether a speed-up is insignificant: its confidence interval contains 1 or, lacking one, it is near 1."""
    within = gain.contains(1.0)
    return abs(gain.value - 1) <= SPEED_TOLERANCE if within is None else within


def _describe_cell_anomalies(line: CellSummary) -> list[str]:
    sentences = []
    if line.status == "refused":
        sentences.append(f"{_format_factors(line)} is refused: {line.reason}")
    elif line.failures:
        runs = line.failures + line.repeats
        sentences.append(f"{line.name} failed in {line.failures} of {format_count(runs, 'run')}: {line.reason}")
    if _learns_less(line):
        sentences.append(f"{line.name} learns less: {_format_against_baseline(line)} of one worker.")
    if line.base is None or line.speed_up is None or line.efficiency is None or line.cores_used == 1:
        return sentences
    if any(2 * x.noisy >= x.repeats for x in (line, line.base)):
        return sentences
    if line.speed_up < 1 - SPEED_TOLERANCE:
        threads = format_count(line.base.threads or 1, "thread")
        sentences.append(
            f"{line.name} is slower than one worker with {threads} ({line.speed_up:.2f}×): {_explain_low_speed(line)}."
        )
    elif line.efficiency < LOW_EFFICIENCY:
        sentences.append(
            f"{line.name} gains only {line.speed_up:.2f}× from {line.cores_used} cores: {_explain_low_speed(line)}."
        )
    elif line.efficiency > SUPERLINEAR_EFFICIENCY:
        sentences.append(
            f"{line.name} gains {line.speed_up:.2f}× from {line.cores_used} cores, more than dividing the work "
            "explains: smaller shares fit the caches better, or the base was disturbed."
        )
    return sentences


def _format_factors(line: CellSummary) -> str:
    return line.cell.factors_text() or line.name


def _explain_low_speed(line: CellSummary) -> str:
    """Describe the most likely cause of a low speed-up, judging by the step's phases."""
    if _computes_whole_batch(line):
        return "every worker computes the whole batch, by design; only the update is divided"
    parts = line.parts_s or StepParts()
    total = parts.compute + parts.communicate + parts.wait + parts.update
    share = (parts.communicate + parts.wait) / total if total else 0.0
    if share >= 0.2:
        return f"communication and waiting are {100 * share:.0f} % of its step"
    whole_s = line.base.parts_s.compute if line.base and line.base.parts_s else 0.0
    if line.workers == 1:
        return "each operation is too short to divide over threads, or other work uses the cores"
    if whole_s and parts.compute > 0.75 * whole_s:
        return (
            f"computing a share takes {1e3 * parts.compute:.2g} ms where the whole takes {1e3 * whole_s:.2g} ms: it "
            "is too short to divide, or other work uses the cores"
        )
    return "no part of the step stands out; the cores share caches and memory"


def _computes_whole_batch(line: CellSummary) -> bool:
    try:
        return parse_strategy(line.cell.make()[1].strategy).uses_whole_batch
    except BadInput:
        return False


def _average_results(*lines: CellSummary) -> tuple[float, float] | None:
    """Return the mean final metric of the cells and of their baselines, over the pairs that are comparable."""
    pairs = [
        (line.result, base.result)
        for line in lines
        if line.result is not None and (base := line.base) and base.result is not None
        if line.scale == base.scale and not math.isnan(base.result)
    ]
    if not pairs:
        return None
    return statistics.fmean(own for own, _ in pairs), statistics.fmean(base for _, base in pairs)


def _compute_shortfall(*lines: CellSummary) -> float:
    own, base = _average_results(*lines) or (0.0, 0.0)
    return -to_score(lines[0].scale, own - base)


def _format_against_baseline(*lines: CellSummary) -> str:
    own, base = _average_results(*lines) or (0.0, 0.0)
    scale = lines[0].scale or ACCURACY
    return f"{describe_metric_value(own, scale)} against {format_metric_value(base, scale)}"


def _learns_less(*lines: CellSummary) -> bool:
    """Return whether the cells' mean final metric is worse than their baselines' by more than chance."""
    results = _average_results(*lines)
    return results is not None and not is_no_worse(*results, lines[0].scale or ACCURACY, get_test_set_size(lines[0]))


def _compute_repeat_spread(line: CellSummary) -> float:
    """Return the step time of the slowest repeat over that of the fastest; 1 for oversubscribed cells."""
    medians = [step for _, step in line.medians_s]
    unknown = line.oversubscribed or len(medians) < 2 or min(medians) <= 0
    return 1.0 if unknown else max(medians) / min(medians)
