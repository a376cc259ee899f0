"""The first sentences of a report: which plan is fastest, by how much, why, and how sure that is.

`advice` has the rules. If the machine's changing speed explains a gain above the number of cores, a headline gives a
range that ends at the cores. Tables and charts always keep the measured values.
"""

import math

from manyhands._internal.reports.formatting import format_count, format_seconds
from manyhands.research.studies.analysis import charts, sentences
from manyhands.research.studies.analysis.advice import PlanAssessment, PlanRecommendation
from manyhands.research.studies.analysis.plan_stats import (
    SPEED_TOLERANCE,
    PairedRatio,
    estimate_paired_ratio,
    is_too_wide,
)
from manyhands.research.studies.analysis.plan_table import format_gain
from manyhands.research.studies.analysis.primary_metric import describe_metric_value
from manyhands.training.plan.engines import EAGER

#: More would not fit into a terminal's line.
MAX_NAMED_TIES = 3


def describe_choice(advice: PlanRecommendation) -> list[str]:
    """Return the verdict as one sentence, followed by those that explain or limit it."""
    baseline, fastest = advice.baseline, advice.fastest
    if advice.objection:
        return [f"No plan can be recommended: {advice.objection}.", "Measure again on a quiet machine (--again)."]
    if baseline is None and advice.against_first:
        return [f"No speed-up can be given: {_explain_missing_baseline(advice)}."]
    if fastest is None:
        verdict = "No plan can be recommended" if baseline is None else f"Stay with {baseline.plan.name}"
        said = [f"{verdict}: {_explain_missing_rival(advice)}."]
    elif baseline is None:
        said = [
            f"Fastest: {fastest.plan.name} {_describe_speed(fastest, advice)}.",
            f"No speed-up can be given: {_explain_missing_baseline(advice)}.",
        ]
    elif fastest.gain is None:
        reason = f"{fastest.plan.name} has no run of the same seed and round to compare with it"
        said = [f"Stay with {baseline.plan.name}: {reason}."]
    else:
        said = _describe_gain(advice, fastest, baseline, fastest.gain)
    if advice.unranked:
        said.append(f"Not ranked, as other work disturbed the runs: {format_count(advice.unranked, 'plan')}.")
    return said


def describe_ties(advice: PlanRecommendation) -> list[str]:
    """Name the plans that the runs cannot tell from the fastest, or count them if they are many."""
    others = [candidate.plan.name for candidate in advice.tied]
    names = " or ".join(others) if len(others) <= MAX_NAMED_TIES else format_count(len(others), "other plan")
    return [f"The runs cannot tell it from {names}."] if others else []


def _describe_gain(
    advice: PlanRecommendation, fastest: PlanAssessment, baseline: PlanAssessment, gain: PairedRatio
) -> list[str]:
    if advice.use is fastest:
        verdict = "Tied for fastest" if advice.tied else "Fastest"
        reason = _explain_gain(advice, fastest, baseline)
    else:
        verdict = "No plan is faster" if gain.value <= 1 else "No clear gain"
        reason = f"Stay with {baseline.plan.name}: {_explain_no_gain(fastest, gain)}."
    faster = [j for j in advice.judged if j.gain and j.gain.value > max(gain.value, 1) and j not in advice.tied]
    if any(j.learns == "less" for j in faster):
        is_slower = gain.value <= 1
        verdict = "No plan that learns as much is faster" if is_slower else f"{verdict} among those that learn as much"
    elif any(len(j.plan.rows) < len(fastest.plan.rows) for j in faster):
        verdict += f" over {format_count(gain.pairs, 'run')}"
    is_torch = advice.against_first and baseline.plan.alone and baseline.plan.lines[0].engine == EAGER
    verb = "is" if advice.target is None else f"reaches {advice.target}"
    times = format_gain(advice, gain) if advice.against_first else _format_capped_gain(gain, fastest.plan.cores)
    claim = f"{fastest.plan.name} {verb} {times} as fast as {'PyTorch' if is_torch else baseline.plan.name}"
    return [f"{verdict}: {claim}.", *describe_ties(advice), reason, *_describe_uncertainty(gain)]


def _describe_speed(assessment: PlanAssessment, advice: PlanRecommendation) -> str:
    if advice.target is None or assessment.time_s is None:
        return f"trains on {assessment.plan.samples_per_s:,.0f} samples a second"
    return f"reaches {advice.target} in {format_seconds(assessment.time_s.value)} of training"


def _format_capped_gain(gain: PairedRatio, cores: int) -> str:
    """Format a speed-up with its interval if that is narrow enough to be useful, and with no value above the cores."""
    if gain.exceeds(cores):  # through fewer samples or a larger batch; the table has it
        return f"at least {cores}×" if (gain.low or 0) >= cores else f"probably at least {cores}×"
    has_interval = not is_too_wide(gain)
    if round(gain.value, 2) > cores:
        return f"{gain.low:.2f} to {cores}×" if has_interval and gain.low and gain.low < cores else f"up to {cores}×"
    ends = gain.format_range(lambda end: f"{min(end, cores):.2f}") if has_interval else ""
    remark = f"95 % over {gain.over}" if gain.pairs > 1 else "as the machine's speed varied"
    return f"{gain.value:.2f}×" + (f" [{ends}, {remark}]" if ends else "")


def _describe_uncertainty(gain: PairedRatio) -> list[str]:
    """Return a caveat if a speed-up has no useful confidence interval."""
    if gain.pairs == 1:
        return ["It was measured only once, so that its uncertainty is not known."]
    why = "The machine's speed varied" if max(gain.drift) > 1 else f"Its {gain.over} differ"
    return [f"{why} too much for a useful interval; more repeats (--repeats) would help."] if is_too_wide(gain) else []


def _explain_gain(advice: PlanRecommendation, chosen: PlanAssessment, baseline: PlanAssessment) -> str:
    """Explain whether a plan reaches the target sooner through higher throughput or through needing fewer samples."""
    if chosen.time_s is None:
        final, scale = chosen.mean_final, advice.scale
        ends = "" if final is None or scale is None else f", and ends with {describe_metric_value(final, scale)}"
        return f"It {_describe_speed(chosen, advice)}{ends}."
    speed = chosen.plan.compute_speed_ratio(baseline.plan)
    fewer_samples = estimate_paired_ratio(baseline.samples, chosen.samples)
    reasons = []
    if speed is not None and abs(math.log(speed.value)) > math.log(1 + SPEED_TOLERANCE):
        more = f"{speed.value:.2f}× as many" if round(speed.value, 2) <= chosen.plan.cores else "more"
        reasons.append(f"it trains on {more} samples a second")
    if fewer_samples is not None and abs(math.log(fewer_samples.value)) > math.log(1 + SPEED_TOLERANCE):
        reasons.append(f"it needs {1 / fewer_samples.value:.2f}× as many samples")
    reason = " and ".join(reasons) or "it is slightly better in both speed and learning"
    return f"It takes {format_seconds(chosen.time_s.value)} of training, because {reason}."


def _explain_no_gain(fastest: PlanAssessment, gain: PairedRatio) -> str:
    if gain.value < 1 and (gain.high or gain.value) < 1:
        overhead = charts.compute_overhead_fraction(fastest.plan)
        why = f", as communication and waiting are {100 * overhead:.0f} % of its step" if overhead >= 0.1 else ""
        return f"the other plan is {'' if gain.high is None else 'clearly '}slower{why}"
    if gain.low is None:
        return "the gain is too small to rely on after one run"
    if gain.value <= 1 + SPEED_TOLERANCE or is_too_wide(gain):
        return "these runs show no clear difference"
    if gain.low > 1:
        return "the gain does not show with every seed"
    return "these runs show no clear difference; more repeats (--repeats) could show one"


def _explain_missing_rival(advice: PlanRecommendation) -> str:
    """Explain why no plan can compete with the baseline."""
    rivals = [j for j in advice.judged if (j is not advice.baseline if advice.against_first else not j.plan.alone)]
    kind = "" if advice.against_first else "of several workers "
    if not rivals:
        missing = "other plan" if advice.against_first else "plan of several workers"
        return f"no {missing} was measured" if advice.judged else "none was measured"
    timed = [candidate for candidate in rivals if not candidate.plan.oversubscribed]
    less = sum(candidate.learns == "less" for candidate in timed)
    missed = sum(not candidate.reached and candidate.learns != "less" for candidate in timed)
    to_target = advice.target is not None and advice.target.from_task
    reasons = [
        (less, kind + sentences.describe_shortfall(less, to_target=to_target)),
        (missed, sentences.describe_shortfall(missed, to_target=True)),
        (len(rivals) - len(timed), "would need more cores than there are"),
    ]
    return ", ".join(f"{format_count(n, 'plan')} {reason}" for n, reason in reasons if n) or "no time was measured"


def _explain_missing_baseline(advice: PlanRecommendation) -> str:
    if advice.against_first:
        first = next((candidate for candidate in advice.judged if candidate.plan.key == advice.first_plan), None)
        if first is None or first.reached:
            return "the baseline was not timed"
        return f"{first.plan.name} did not reach {advice.target} in every run"
    if not any(candidate.plan.alone for candidate in advice.judged):
        return "there is no single process to compare it with"
    return "no single process reached the target in every run"
