"""Name what holds a run back, in one sentence with the evidence and what to try.

A worker that does not report or does not step comes first. Otherwise each possible cause gets the fraction of the time
that it costs, and the largest is named if it passes its threshold.
"""

import math
import statistics
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from manyhands._internal.reports.formatting import format_count, format_duration, format_rounded_percent, format_seconds
from manyhands.cli.watch.snapshot import RunSnapshot, WorkerRow, compute_stall_s, sum_training_s
from manyhands.training.logging.status_files import AttemptRecord

#: The fraction of its step by which a straggler exceeds the faster workers. Equal workers differ by up to a tenth.
MIN_STRAGGLER_FRACTION = 0.2
#: The factor on a straggler's cost, since it also prolongs the exchanges and is the easiest to cure.
STRAGGLER_WEIGHT = 2
#: The fraction of the time from which a phase other than computing is a bottleneck.
MIN_PHASE_FRACTION = 0.25
#: Shorter measurements say more about the start of a run than about its steps.
MIN_TIMED_S, MIN_TIMED_STEPS = 1.0, 3
#: A sentence names this many workers at most.
MAX_NAMED_WORKERS = 4


@dataclass(frozen=True)
class RunDiagnosis:
    """The sentence, and for scripts its cause and the workers that it blames.

    The cause is one of ``failed``, ``nonfinite``, ``silent``, ``stalled``, ``straggler``, ``fetch``, ``exchange``,
    ``wait``, ``evaluation``, ``checkpoint``, ``none`` if nothing stands out, and ``unknown`` if it is too early to say.
    """

    cause: str
    text: str
    ranks: Sequence[int] = ()


def diagnose_run(run: RunSnapshot) -> RunDiagnosis:
    """Return what most holds the run back, or that nothing does."""
    if run.state == "failed":
        return RunDiagnosis("failed", f"The run failed: {run.error or 'see its output'}".rstrip(".") + ".")
    if run.state == "silent":
        has_hosts = run.attempt is not None and run.attempt.may_restart
        return RunDiagnosis(
            "silent",
            f"The run has written nothing for {format_duration(run.age_s)} and has not recorded its end: check "
            f"whether its processes were killed{', its first host cut off,' * has_hosts} or the disk is full.",
        )
    if run.attempt is not None and (halted := _diagnose_halt(run.workers)) is not None:
        return halted
    if run.state == "starting":
        return RunDiagnosis("unknown", "The run is starting; no step has been timed yet.")
    if run.losses.points and not math.isfinite(loss := run.losses.points[-1][1]):
        text = f"The loss is {loss} at step {run.losses.points[-1][0]:,}: try a smaller learning rate, or clipping."
        return RunDiagnosis("nonfinite", text)
    if run.attempt is None:
        text = "The workers left no reports: an earlier version wrote this folder, or a script without out= (--out)."
        return RunDiagnosis("unknown", text)
    timed = [row for row in run.workers if row.step_s is not None and row.state != "lost"]
    timed_s = max((row.timed_steps * _get_s(row, "total") for row in timed), default=0.0)
    pauses_s = 0.0 if run.totals is None else run.totals.evaluation_s + run.totals.checkpoint_s
    if not timed or timed_s + pauses_s < MIN_TIMED_S or max(row.timed_steps for row in timed) < MIN_TIMED_STEPS:
        return RunDiagnosis("unknown", "Too few steps have been timed to name a bottleneck.")
    pauses = list(_weigh_pauses(run, run.attempt))
    causes = [*_weigh_straggler(timed, run.attempt), *_weigh_phases(timed, run.attempt)]
    in_steps = 1 - sum(fraction for fraction, _ in pauses)
    if weighed := [*((fraction * in_steps, cause) for fraction, cause in causes), *pauses]:
        return max(weighed, key=lambda pair: pair[0])[1]
    evidence = f"computing takes {format_rounded_percent(_get_fraction(timed, 'compute'))} of a step"
    return RunDiagnosis("none", f"Nothing stands out: {evidence}{', and no worker lags' * (len(timed) > 1)}.")


def _diagnose_halt(rows: Sequence[WorkerRow]) -> RunDiagnosis | None:
    """Name the workers that do not report or do not step, if there are any."""
    waiting = [row for row in rows if row.state == "waiting"]
    effect = f", while {format_count(len(waiting), 'other')} wait{'s' * (len(waiting) == 1)}" if waiting else ""
    if silent := [row for row in rows if row.state == "silent"]:
        if silent[0].rank == 0:  # it writes the reports of other hosts
            silent = [row for row in silent if row.host == silent[0].host]
        text = (
            f"No report has come from {_name_workers(silent, rows)} for "
            f"{format_duration(min(row.age_s for row in silent))}{effect}: check whether the process was killed or "
            "stopped, or its host cut off."
        )
        return RunDiagnosis("silent", text, [row.rank for row in silent])
    if stalled := [row for row in rows if row.state == "stalled"]:
        first = stalled[0]
        verb, who = ("has", "it") if len(stalled) == 1 else ("have", f"worker {first.rank}")
        place = f": see what {who} does at {first.activity}" if first.activity else ""
        seconds = format_duration(min(row.age_s for row in stalled))
        text = f"For {seconds}, {_name_workers(stalled, rows)} {verb} finished no step{effect}{place}."
        return RunDiagnosis("stalled", text, [row.rank for row in stalled])
    active = [row for row in rows if row.state not in ("lost", "done")]
    if waiting and waiting == active:
        waited_s = min(row.since_step_s or 0.0 for row in waiting)
        if waited_s > max(compute_stall_s(row.step_s) for row in waiting):
            text = (
                f"All workers are in an exchange, and no step has ended for {format_duration(waited_s)}: check "
                "whether a link is slow or dead."
            )
            return RunDiagnosis("stalled", text, [row.rank for row in waiting])
    return None


def _weigh_straggler(rows: Sequence[WorkerRow], attempt: AttemptRecord) -> Iterator[tuple[float, RunDiagnosis]]:
    """Yield the worker that takes longest without its waits, if it stands out from the faster quarter of the rest."""
    if len(rows) < 2:
        return

    def get_own_s(row: WorkerRow) -> float:
        return _get_s(row, "total") - _get_s(row, "wait")

    *others, slowest = sorted(rows, key=get_own_s)
    usual = others[len(others) // 4]
    excess_s = get_own_s(slowest) - get_own_s(usual)
    if excess_s <= 0 or (fraction := excess_s / _get_s(slowest, "total")) < MIN_STRAGGLER_FRACTION:
        return
    slow = [row for row in rows if get_own_s(row) - get_own_s(usual) > excess_s / 2]
    fast = [row for row in rows if row not in slow]
    phase = max(("compute", "fetch", "exchange"), key=lambda name: _get_s(slowest, name) - _get_s(usual, name))
    if phase == "fetch":
        advice = f"check the disk there, or {_advise_on_fetching(attempt)}"
    elif phase == "exchange":
        advice = "check the link there"
    elif attempt.split:
        advice = "check what else runs there, or give it a smaller part of the model"
    else:
        advice = "check what else runs there, or give it fewer samples with --shares"
    waits = _get_fraction(fast, "wait")
    who = "the others wait" if len(fast) > 1 else "the other waits"
    effect = f", so {who} {format_rounded_percent(waits)} of the time" if waits > fraction / 4 else ""
    subject = _name_workers(slow, rows)
    text = (
        f"{subject[0].upper()}{subject[1:]} {'is the straggler' if len(slow) == 1 else 'are the stragglers'}, with "
        f"{format_seconds(_get_s(slowest, phase))} of {phase} a step against {format_seconds(_get_s(usual, phase))}"
        f"{effect}: {advice}."
    )
    yield STRAGGLER_WEIGHT * fraction, RunDiagnosis("straggler", text, [row.rank for row in slow])


def _weigh_phases(rows: Sequence[WorkerRow], attempt: AttemptRecord) -> Iterator[tuple[float, RunDiagnosis]]:
    """Yield the phases that take long on all workers."""
    if attempt.split:
        less_exchange = "try more --micro-batches in a pipeline, or split the model among fewer workers"
    elif attempt.is_lockstep:
        less_exchange = "try a larger batch, --compress, or a strategy that exchanges rarely, such as diloco"
    else:
        less_exchange = "let the strategy exchange less often, or try --compress"
    even_steps = less_exchange if attempt.split else "try a larger batch, or fewer workers if they share cores"
    exchanges = "Exchanges" if attempt.separates_wait else "Exchanges, with the waits that all workers share,"
    sentences = {
        "fetch": ("Fetching samples takes", _advise_on_fetching(attempt)),
        "exchange": (f"{exchanges} take", less_exchange),
        "wait": ("Every worker waits for others, at least", even_steps),
    }
    for phase, (opening, advice) in sentences.items():
        least = min(rows, key=lambda row: _get_fraction([row], phase))
        if (fraction := _get_fraction([least], phase)) >= MIN_PHASE_FRACTION:
            if phase != "wait":  # the mean would include waiting for a straggler
                fraction = _get_fraction(rows, phase)
            step = format_seconds(statistics.fmean(_get_s(row, "total") for row in rows))
            text = f"{opening} {format_rounded_percent(fraction)} of a step of {step}: {advice}."
            yield fraction, RunDiagnosis(phase, text)


def _weigh_pauses(run: RunSnapshot, attempt: AttemptRecord) -> Iterator[tuple[float, RunDiagnosis]]:
    if (totals := run.totals) is None:
        return
    whole_s = sum_training_s(totals) + totals.evaluation_s + totals.checkpoint_s
    saving = "call worker.save() less often" if attempt.is_user_loop else "save less often, with --checkpoint STEPS"
    for cause, seconds, advice in (
        ("evaluation", totals.evaluation_s, "evaluate less often, with --evaluate STEPS"),
        ("checkpoint", totals.checkpoint_s, saving),
    ):
        if whole_s > 0 and (fraction := seconds / whole_s) >= MIN_PHASE_FRACTION:
            text = f"{cause.capitalize()}s take {format_rounded_percent(fraction)} of the run's time: {advice}."
            yield fraction, RunDiagnosis(cause, text)


def _advise_on_fetching(attempt: AttemptRecord) -> str:
    return "give the DataLoader more num_workers" if attempt.is_user_loop else "load ahead with more --fetchers"


def _get_s(row: WorkerRow, phase: str) -> float:
    return 0.0 if row.step_s is None else float(getattr(row.step_s, phase))


def _get_fraction(rows: Sequence[WorkerRow], phase: str) -> float:
    """Return the mean fraction of their steps that workers spend in a phase."""
    return statistics.fmean(_get_s(row, phase) / (_get_s(row, "total") or 1.0) for row in rows)


def _name_workers(named: Sequence[WorkerRow], rows: Sequence[WorkerRow]) -> str:
    """Return ``worker 1`` or ``workers 2, 3 on b``; the host is named if they share one and the run has several."""
    ranks = ", ".join(str(row.rank) for row in named[:MAX_NAMED_WORKERS])
    more = f" and {len(named) - MAX_NAMED_WORKERS} more" if len(named) > MAX_NAMED_WORKERS else ""
    has_host = len({row.host for row in named}) == 1 < len({row.host for row in rows})
    return f"worker{'s' * (len(named) > 1)} {ranks}{more}{f' on {named[0].host}' * has_host}"
