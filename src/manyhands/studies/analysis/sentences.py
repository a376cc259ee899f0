"""The sentences of a study's report: fastest plan, learning, bottleneck, reliability and failures."""

from __future__ import annotations

import math
import statistics
from collections.abc import Sequence

from manyhands._internal.grouping import by_key, group_by
from manyhands.errors import BadInput
from manyhands.interfaces import StepParts
from manyhands.plan import strategy_from
from manyhands.reports.formatting import counted
from manyhands.studies.analysis import headlines
from manyhands.studies.analysis.cell_summary import Line
from manyhands.studies.analysis.curves import no_worse, tested
from manyhands.studies.analysis.plan_stats import ALIKE, NOISY, Contender, Ratio, by_task, useless
from manyhands.studies.analysis.primary_metric import ACCURACY, name_of, result_in_words, signed, value_text

#: An efficiency below this is reported.
EFFICIENT = 0.5
#: An efficiency above this is suspicious.
SUPERLINEAR = 1.1


# -- sentences for the top of a report, at most one each ---------------------------------------------------------------


def fastest(contenders: Sequence[Contender]) -> list[str]:
    """Describe each task's fastest multi-worker plan that learns as well, relative to the best single process."""
    return [sentence for plans in by_task(contenders).values() for sentence in _fastest(plans)]


def surprises(lines: Sequence[Line]) -> list[str]:
    """Describe each cell that failed, or that is slower, faster or less accurate than expected."""
    return [sentence for line in lines for sentence in _sentences(line)]


def learning(lines: Sequence[Line]) -> list[str]:
    """Describe whether the plans learn as well as one worker."""
    scale = next((line.scale for line in lines if line.scale), None)
    if scale is None:
        return ["It is not known what was learned: no run was evaluated."] if any(x.measured for x in lines) else []
    compared = list(group_by(filter(_results, lines), lambda line: line.cell.plan_key).values())  # a line per seed
    if less := [plan for plan in compared if _learns_less(*plan)]:
        worst = max(less, key=lambda plan: _shortfall(*plan))
        return [
            f"{counted(len(less), 'plan')} of {len(compared)} learn{'s' if len(less) == 1 else ''} less than one "
            f"worker, {worst[0].name} least: {_against_base(*worst)}."
        ]
    results = [line.result for line in lines if line.scale == scale and line.result is not None]
    numbers = [result for result in results if not math.isnan(result)] or results
    low, high = (value_text(pick(numbers), scale) for pick in (min, max))
    ends = f"{name_of(scale)} at the end is " + (low if low == high else f"{low} to {high}")
    if not compared:
        return [f"The {ends}; there is no single worker to compare with."]
    if others := len({line.cell.plan_key for line in lines if line.result is not None}) - len(compared):
        return [f"The {ends}; for {counted(others, 'plan')} there is no single worker to compare with."]
    return [f"Every plan learns as much as one worker: the {ends}." if len(compared) > 1 else f"The {ends}."]


def limits(plan: Contender | None) -> list[str]:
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


def trust(lines: Sequence[Line]) -> list[str]:
    """Describe how often the plans were measured and what disturbed the measurements."""
    done = [line for line in lines if line.repeats]
    if not done:
        return []
    runs, noisy = sum(line.repeats for line in done), sum(line.noisy for line in done)
    cores = max(line.cores for line in done)
    parts = [_repeats(done)]
    slowest = max((line.disturbance or 1.0 for line in done if not line.noisy), default=1.0)
    if slowest > NOISY:
        parts.append(f"the machine's own speed varied by {slowest:.1f}×, which widens the ranges")
    if noisy:
        verb, whose = ("was", "its") if noisy == 1 else ("were", "their")
        parts.append(
            f"{noisy} of {counted(runs, 'run')} {verb} disturbed by other work, and {whose} times are uncertain"
        )
    engines = sorted({line.engine for line in done if line.engine and "engine" not in line.cell.plan})
    if len(engines) > 1:
        parts.append(f"plans chose different engines ({', '.join(engines)}), which is part of their speed")
    worst = max(done, key=_noise)
    if _noise(worst) > NOISY:
        parts.append(f"repeats differ by up to {_noise(worst):.1f}× ({worst.name})")
    over = [line for line in done if line.oversubscribed]
    if over:
        oversubscribed_text = (
            f"{counted(len(over), 'cell')} with more workers × threads than the {counted(cores, 'core')}"
        )
        parts.append(f"no speed is given for {oversubscribed_text}")
    return ["; ".join(parts) + "."]


def _repeats(done: Sequence[Line]) -> str:
    plans = by_key((line.cell.plan_key, line.repeats) for line in done)  # the runs of each seed
    seeds = [len(runs) for runs in plans.values()]
    if max(seeds) == min(seeds):
        often = _often([n_runs for runs in plans.values() for n_runs in runs])
        if often == "once" and seeds[0] == 1:
            return "Every plan ran once, so that differences may be noise"
        return f"Every plan ran {often}" + (f" with each of {seeds[0]} seeds" if seeds[0] > 1 else "")
    several = [n_runs for n_runs in seeds if n_runs > 1]
    how_many = f"{several[0]}" if max(several) == min(several) else f"{min(several)} to {max(several)}"
    others = "" if len(several) == len(seeds) else ", the others with one"
    return (
        f"Every plan ran {_often([sum(runs) for runs in plans.values()])} in all, {len(several)} of {len(seeds)} plans "
        f"with {how_many} seeds{others}"
    )


def _often(runs: Sequence[int]) -> str:
    least, most = min(runs), max(runs)
    return "once" if most == 1 else f"{most} times" if least == most else f"{least} to {most} times"


def wrong(lines: Sequence[Line]) -> list[str]:
    """Describe how many plans were rejected and how many runs failed, each with the first reason."""
    refused = [line for line in lines if line.status == "refused"]
    failed = [line for line in lines if line.failures and line.status != "refused"]
    remarks = []
    if refused:
        verb = "was" if len(refused) == 1 else "were"
        remarks.append(
            f"{counted(len(refused), 'plan')} {verb} refused ({_factors_text(refused[0])}: {_brief(refused[0])})"
        )
    if failed:
        runs = sum(line.failures for line in failed)
        remarks.append(f"{counted(runs, 'run')} failed ({failed[0].name}: {_brief(failed[0])})")
    return ["; ".join(remarks) + "."] if remarks else []


def _brief(line: Line) -> str:
    """Return the first line of the failure reason, limited to 160 characters and without its final period."""
    first = line.reason.strip().splitlines()[0] if line.reason.strip() else "no reason is known"
    return (first if len(first) <= 160 else first[:159].rstrip() + "…").rstrip(".")


# -- in detail ---------------------------------------------------------------------------------------------------------


def _fastest(plans: Sequence[Contender]) -> list[str]:
    eligible = [plan for plan in plans if not plan.oversubscribed and plan.speeds and not _learns_less(*plan.lines)]
    singles, parallel = ([plan for plan in eligible if plan.alone == alone] for alone in (True, False))
    if not singles or len(eligible) == 1:
        return []
    single = max(singles, key=lambda plan: (not plan.disturbed, plan.samples_per_s))
    worse = any(_learns_less(*plan.lines) and plan.samples_per_s > single.samples_per_s for plan in plans)
    unbeaten = f"Nothing here {'that learns as much ' if worse else ''}is faster than {single.name}"
    if not parallel:
        remark = headlines.unranked(sum(plan.disturbed for plan in singles))
        return [_no_ranking(headlines.DISTURBED) if single.disturbed else f"{unbeaten}.{remark}"]
    gains = [(plan, gain) for plan in parallel if (gain := plan.speed_over(single, plans=len(parallel)))]
    if not gains:
        return []
    (best, gain), *others = sorted(gains, key=lambda pair: (pair[1].disturbed, -pair[1].value))
    if objection := headlines.objection(gain, best.cores):
        return [_no_ranking(objection)]
    ranked = [plan for plan, other in others if not other.disturbed]
    aside = len(others) - len(ranked) + sum(plan.disturbed for plan in singles if plan is not single)
    return [_ranking(best, single, gain, ranked, unbeaten) + headlines.unranked(aside)]


def _no_ranking(objection: str) -> str:
    return f"These runs do not show which plan is fastest: {objection}. {headlines.AGAIN}"


def _ranking(best: Contender, single: Contender, gain: Ratio, others: Sequence[Contender], unbeaten: str) -> str:
    """Compare the best plan with the single process; ``unbeaten`` opens the sentence if the latter wins."""
    times = headlines.times(gain, best.cores, interval=not useless(gain))
    if useless(gain) or (_alike(gain) and max(*gain.drift, gain.value, 1 / gain.value) > NOISY):
        why = "the machine's speed varied" if max(gain.drift) > 1 else f"its {gain.over} differ"
        text = f"{best.name} trains on {times} as many samples a second as {single.name}"
        return f"{text}, but {why} too much to be sure; more repeats (--repeats) would help."
    if _alike(gain):
        return f"{best.name} and {single.name} are equally fast: {times} in samples a second."
    if gain.value < 1:
        return f"{unbeaten}: {best.name} is {times} as fast."
    text = f"Fastest: {best.name}, {times} as fast as {single.name}"
    if scale := best.lines[0].scale:
        text += f", {result_in_words(statistics.fmean(best.finals(scale).values()), scale)}"
    same = [plan.name for plan in others if (other_gain := best.speed_over(plan)) is not None and _alike(other_gain)]
    if same:
        text += f"; {same[0] if len(same) == 1 else counted(len(same), 'other plan')} "
        text += "is as fast" if len(same) == 1 else "are as fast"
    return f"{text}."


def _alike(gain: Ratio) -> bool:
    """Return whether a ratio shows no clear difference: its interval contains 1 or, without one, it is near 1."""
    within = gain.contains(1.0)
    return abs(gain.value - 1) <= ALIKE if within is None else within


def _sentences(line: Line) -> list[str]:
    sentences = []
    if line.status == "refused":
        sentences.append(f"{_factors_text(line)} is refused: {line.reason}")
    elif line.failures:
        runs = line.failures + line.repeats
        sentences.append(f"{line.name} failed in {line.failures} of {counted(runs, 'run')}: {line.reason}")
    if _learns_less(line):
        sentences.append(f"{line.name} learns less: {_against_base(line)} of one worker.")
    if line.base is None or line.speed_up is None or line.efficiency is None or line.cores_used == 1:
        return sentences
    if any(2 * x.noisy >= x.repeats for x in (line, line.base)):
        return sentences
    if line.speed_up < 1 - ALIKE:
        threads = counted(line.base.threads or 1, "thread")
        sentences.append(
            f"{line.name} is slower than one worker with {threads} ({line.speed_up:.2f}×): {_cause(line)}."
        )
    elif line.efficiency < EFFICIENT:
        sentences.append(f"{line.name} gains only {line.speed_up:.2f}× from {line.cores_used} cores: {_cause(line)}.")
    elif line.efficiency > SUPERLINEAR:
        sentences.append(
            f"{line.name} gains {line.speed_up:.2f}× from {line.cores_used} cores, more than dividing the work "
            "explains: smaller shares fit the caches better, or the base was disturbed."
        )
    return sentences


def _factors_text(line: Line) -> str:
    return line.cell.factors_text() or line.name


def _cause(line: Line) -> str:
    """Describe the most likely cause of a low speed-up, judging by the step's phases."""
    if _whole_batch(line):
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


def _whole_batch(line: Line) -> bool:
    try:
        return strategy_from(line.cell.make()[1].strategy).whole_batch
    except BadInput:
        return False


def _results(*lines: Line) -> tuple[float, float] | None:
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


def _shortfall(*lines: Line) -> float:
    own, base = _results(*lines) or (0.0, 0.0)
    return -signed(lines[0].scale, own - base)


def _against_base(*lines: Line) -> str:
    own, base = _results(*lines) or (0.0, 0.0)
    scale = lines[0].scale or ACCURACY
    return f"{result_in_words(own, scale)} against {value_text(base, scale)}"


def _learns_less(*lines: Line) -> bool:
    """Return whether the cells' mean final metric is worse than their baselines' by more than chance."""
    results = _results(*lines)
    return results is not None and not no_worse(*results, lines[0].scale or ACCURACY, tested(lines[0]))


def _noise(line: Line) -> float:
    """Return the step time of the slowest repeat over that of the fastest; 1 for oversubscribed cells."""
    medians = [step for _, step in line.medians_s]
    unknown = line.oversubscribed or len(medians) < 2 or min(medians) <= 0
    return 1.0 if unknown else max(medians) / min(medians)
