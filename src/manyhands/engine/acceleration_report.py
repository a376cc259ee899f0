"""What `accelerate` reports: counts, times, and what the user can change for each reason that torch has computed."""

import contextlib
import dataclasses
import html
import os
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

#: A summary has up to `SHOWN_REASONS` reasons, each with at least `MIN_SHOWN_SHARE` of the time of all steps.
SHOWN_REASONS, MIN_SHOWN_SHARE = 3, 0.01
#: A training with less time or fewer steps is too short for an estimate of its gain.
MIN_TRAINING_S, MIN_STEPS = 1.0, 10
#: Between these estimates, neither a loss nor a gain is claimed.
MAX_LOSS, MIN_GAIN = 0.95, 1.15
#: There is no estimate if the engine has watched more than this share of what counts as PyTorch's time.
MAX_WATCHED_SHARE = 0.05


@dataclass(frozen=True)
class CostlyReason:
    """Why torch has computed something, for how long, and what may help."""

    reason: str
    time_s: float
    #: Where it has first come up, as ``file:line``: in the user's code, and in a library that this has called.
    place: str
    library_place: str
    #: Empty if no change of the script is known to remove the reason.
    advice: str
    #: Whether the time is a part of ``overhead_s``, and not of ``torch_s``.
    is_overhead: bool = False


@dataclass(frozen=True, repr=False)
class AccelerationReport:
    """Counts of the steps, operators and optimizer updates that ran natively or fell back to torch, with the reasons.
    ``print`` shows it as text.
    """

    #: Backward passes, with their forward passes, of whose calls programs have computed at least half.
    native_steps: int = 0
    #: Backward passes that torch has computed, counted by reason.
    torch_steps: dict[str, int] = field(default_factory=dict)
    #: The number of programs, one for each form of step.
    programs: int = 0
    #: The operators of those programs, and how often each of those without a native kernel occurs.
    operators: int = 0
    torch_operators: dict[str, int] = field(default_factory=dict)
    native_updates: int = 0
    torch_updates: dict[str, int] = field(default_factory=dict)
    #: The native steps that ran as several regions, by the first reason.
    divided_steps: dict[str, int] = field(default_factory=dict)
    #: Calls of a model without gradients.
    native_evaluations: int = 0
    torch_evaluations: dict[str, int] = field(default_factory=dict)
    #: Those of the native steps that torch has computed too, for a recording. They have gained nothing.
    recorded_steps: int = 0
    #: The time in native kernels; in what torch has computed of steps, evaluations and updates; and outside all those.
    native_s: float = 0.0
    torch_s: float = 0.0
    outside_s: float = 0.0
    #: What ``torch_s`` and recording were spent on, the costliest first.
    reasons: tuple[CostlyReason, ...] = ()
    #: Why nothing is accelerated, or nothing any more.
    obstacle: str = ""
    #: The time of recording and checking, and what replays have taken beside their kernels, with the model's Python.
    overhead_s: float = 0.0
    #: What replays have saved less what recording has cost, by the engine's estimates from counts.
    estimated_gain_s: float = 0.0
    #: The processes that have trained or evaluated, whose counts and times are added up.
    processes: int = 1
    #: The child processes that have imported torch but were not accelerated, by reason.
    plain_processes: dict[str, int] = field(default_factory=dict)
    #: The calls of what `torch.compile` has returned that the engine has taken in the compiler's place.
    uncompiled_calls: int = 0
    #: How often ``cuda_as_cpu`` has translated each kind of request.
    translations: dict[str, int] = field(default_factory=dict)
    #: The time from the first step to the last, and an estimate of PyTorch's, from the steps that it has computed too.
    training_s: float = 0.0
    plain_s: float = 0.0
    #: The part of both in kernels of single layers and replayed optimizers, for which torch has not been timed.
    untimed_s: float = 0.0
    #: The part of both in which the engine has watched torch's calls, and slowed them by an unknown time.
    watched_s: float = 0.0
    #: The time of replays on GPUs, by CUDA events; how long those have waited between steps, if most steps were
    #: replayed; and the most memory that torch has held on them.
    gpu_s: float = 0.0
    gpu_wait_s: float = 0.0
    gpu_peak_B: int = 0

    @staticmethod
    def from_dict(fields: Mapping[str, Any]) -> AccelerationReport:
        """Return the report whose JSON has these fields. Counts that it lacks are zero."""
        reasons = tuple(CostlyReason(**x) for x in fields.get("reasons", ()))
        return AccelerationReport(**{**fields, "reasons": reasons})

    @property
    def steps(self) -> int:
        """The number of all steps."""
        return self.native_steps + sum(self.torch_steps.values())

    @property
    def has_work(self) -> bool:
        """Whether anything was trained or evaluated."""
        return bool(self.steps or self.native_s or self.torch_s or self.overhead_s)

    @property
    def speedup(self) -> float | None:
        """An estimate of how many times as fast as PyTorch the training was. None if it was too short to tell, or if
        PyTorch's time is not known from calls that the engine has left alone.
        """
        is_known = self._is_long and self.watched_s <= MAX_WATCHED_SHARE * self.plain_s
        return self.plain_s / self.training_s if is_known else None

    @property
    def _is_long(self) -> bool:
        rounds = self.steps + self.native_evaluations + sum(self.torch_evaluations.values())
        return self.training_s >= MIN_TRAINING_S and rounds >= MIN_STEPS and self.plain_s > 0

    def summarize(self, *, estimates: bool = True) -> str:
        """Return a few lines: the gain if it ``estimates`` that, what would help most, where the time went, and the
        costliest reasons with their places and remedies.
        """
        lines = [f"manyhands: acceleration is off, since {self.obstacle}."] * bool(self.obstacle)
        if self.has_work:
            first = self._describe_gain() if estimates and self.training_s else []
            lines += [*first, *self._describe_work("  Details:" if first else "manyhands:")]
        lines = lines or ["manyhands: this process has neither trained nor evaluated a model."]
        for reason, count in self.plain_processes.items():
            lines.append(f"  {count:,} child process{'es' * (count != 1)} ran in plain PyTorch, since {reason}")
        if self.uncompiled_calls:
            lines.append("  The engine has stood in for torch.compile; --disable compile keeps the compiler.")
        if self.translations:
            lines.append(f"  Translated from CUDA: {', '.join(self.translations)}.")
        return "\n".join(lines)

    def _describe_gain(self) -> list[str]:
        took = f"manyhands: training took {self.training_s:,.1f} s" + " in all processes together" * (
            self.processes > 1
        )
        if not self._is_long:
            return [f"{took}, which is too short to tell whether it was faster than PyTorch."]
        if estimate := self._compare_with_torch():
            first = f"{took}. PyTorch would have taken {estimate}. This is an estimate; --compare measures it."
        else:
            first = f"{took}. Whether that was faster than PyTorch cannot be estimated here; --compare measures it."
        return [first, f"  {self._name_best_remedy()}"]

    def _compare_with_torch(self) -> str:
        """Return PyTorch's time with a verdict, or a bound on it that is enough for one; otherwise an empty string."""
        most = self.plain_s / self.training_s
        if most < MIN_GAIN and self.untimed_s > 0.1 * self.training_s:
            return ""
        if self.speedup is not None:
            verdict = f"about {most:.1f} times as fast" if most >= MIN_GAIN else "about as fast"
            return f"about {self.plain_s:,.1f} s, so it was {'slower' if most < MAX_LOSS else verdict}"
        least_s = self.plain_s - self.watched_s
        if (least := least_s / self.training_s) >= MIN_GAIN:
            return f"at least {least_s:,.1f} s, so it was at least {least:.1f} times as fast"
        return f"at most {self.plain_s:,.1f} s, so it was slower" if most < MAX_LOSS else ""

    def _name_best_remedy(self) -> str:
        between_s = self.training_s - self.native_s - self.overhead_s - self.torch_s
        between_s = self.gpu_wait_s if self.gpu_s else between_s
        helps = "What would help most:"
        loading = f"{helps} faster loading and logging, which took {between_s / self.training_s:.0%}."
        remedies = [(between_s / 2, loading)]
        for cost in self.reasons:
            share = f"{cost.time_s / self.training_s:.0%} of the time"
            if cost.is_overhead:
                remedy = f"{helps} a longer training, since preparing its steps took {share}."
            elif cost.advice:
                remedy = f"{helps} {cost.advice[0].lower()}{cost.advice[1:]} That concerns {share}{_locate(cost)}."
            else:
                remedy = f"What holds it back: PyTorch computes for {share}, since {cost.reason}{_locate(cost)}."
            remedies.append((cost.time_s, remedy))
        time_s, remedy = max(remedies)
        if time_s < 0.1 * self.training_s:
            return "Little in the script holds it back. manyhands advise says whether other threads or workers help."
        return remedy

    def _describe_work(self, heading: str) -> list[str]:
        work_s = self.native_s + self.overhead_s + self.torch_s
        total_s = work_s + self.outside_s
        replayed = self.native_steps - self.recorded_steps
        where = f" in {self.processes} processes" * (self.processes > 1)
        times_s = self.native_s, self.overhead_s, self.torch_s, self.outside_s
        native, overhead, in_torch, outside = (f"{time_s / (total_s or 1):.0%}" for time_s in times_s)
        lines = [
            f"{heading} {replayed:,} of {self.steps:,} steps were replayed{where}.",
            f"  Of {total_s:,.1f} s, {native} were native kernels, {overhead} overhead, {in_torch} in torch, "
            f"and {outside} outside (imports, data, logging).",
        ]
        if self.gpu_s:  # the host's times say little
            waited = f", and waited {self.gpu_wait_s:,.1f} s for data and logging" * bool(self.gpu_wait_s)
            lines[1] = f"  The GPU ran graphs for {self.gpu_s:,.1f} s{waited}."
        lines += [f"  PyTorch held up to {self.gpu_peak_B / 1e6:,.0f} MB of the GPU's memory."] * bool(self.gpu_peak_B)
        for cost in self.reasons[:SHOWN_REASONS]:
            if cost.time_s >= MIN_SHOWN_SHARE * work_s:
                kind = "of overhead" if cost.is_overhead else "in torch"
                lines.append(f"  {cost.time_s:,.2f} s {kind}, since {cost.reason}{_locate(cost)}")
                lines += [f"    {cost.advice}"] * bool(cost.advice)
        return lines

    def __repr__(self) -> str:
        return self.summarize()

    def _repr_html_(self) -> str:
        head, _, details = html.escape(self.summarize()).partition("\n  Details: ")
        first, *others = head.split("\n")
        text = f"<p><strong>{first}</strong></p>" + "".join(f"<p>{line.strip()}</p>" for line in others)
        return text + f"<details><summary>Details</summary><pre>{details}</pre></details>" * bool(details)

    def __str__(self) -> str:
        programs = f"{self.programs} program{'s' * (self.programs != 1)}"
        lines = [f"steps: {self.native_steps:,} of {self.steps:,} native, by {programs}"]
        lines += [f"  {count:,} in torch, since {reason}" for reason, count in self.torch_steps.items()]
        lines += [f"  {count:,} in regions, since {reason}" for reason, count in self.divided_steps.items()]
        if evaluations := self.native_evaluations + sum(self.torch_evaluations.values()):
            lines.append(f"calls without gradients: {self.native_evaluations:,} of {evaluations:,} native")
            lines += [f"  {count:,} in torch, since {reason}" for reason, count in self.torch_evaluations.items()]
        if self.operators:
            lines.append(
                f"operators: {self.operators - sum(self.torch_operators.values()):,} of {self.operators:,} native"
            )
        if self.torch_operators:
            names = ", ".join(f"{name} ({count})" for name, count in self.torch_operators.items())
            lines.append(f"  in torch, since no kernel takes them: {names}")
        lines.append(
            f"updates: {self.native_updates:,} of {self.native_updates + sum(self.torch_updates.values()):,} native"
        )
        lines += [f"  {count:,} in torch, since {reason}" for reason, count in self.torch_updates.items()]
        lines += [f"calls of compiled code without the compiler: {self.uncompiled_calls:,}"] * bool(
            self.uncompiled_calls
        )
        lines += [f"translated from CUDA: {', '.join(self.translations)}"] * bool(self.translations)
        return "\n".join(lines)


def join_reports(own: AccelerationReport, children: Sequence[AccelerationReport]) -> AccelerationReport:
    """Return one report on a process and its children. One that has only waited adds no time."""
    report = own
    if any(child.has_work for child in children):
        parts = [x for x in (own, *children) if x.has_work]
        columns = {name: [getattr(x, name) for x in parts] for name in vars(own)}
        sums: dict[str, Any] = {
            name: _add_counts(values) if isinstance(values[0], dict) else sum(values)
            for name, values in columns.items()
            if name not in ("reasons", "obstacle")
        }
        reasons = _join_reasons(cost for x in parts for cost in x.reasons)
        report = AccelerationReport(**sums, reasons=reasons, obstacle=own.obstacle if own.has_work else "")
    plain = Counter(child.obstacle for child in children if child.obstacle and not child.has_work)
    translations = _add_counts(x.translations for x in (own, *children))
    return dataclasses.replace(report, plain_processes=dict(plain), translations=translations)


def _add_counts(tables: Iterable[Mapping[str, int]]) -> dict[str, int]:
    return dict(sum(map(Counter, tables), Counter[str]()).most_common())


def _join_reasons(costs: Iterable[CostlyReason]) -> tuple[CostlyReason, ...]:
    joined: dict[str, CostlyReason] = {}
    for cost in costs:
        first = joined.get(cost.reason)
        joined[cost.reason] = dataclasses.replace(first, time_s=first.time_s + cost.time_s) if first else cost
    return tuple(sorted(joined.values(), key=lambda cost: -cost.time_s))


def _locate(cost: CostlyReason) -> str:
    place = ", in ".join(filter(None, (_shorten(cost.place), cost.library_place)))
    return f" ({place})" * bool(place)


def _shorten(place: str) -> str:
    with contextlib.suppress(OSError):  # the script may have removed its folder
        return place.removeprefix(os.getcwd() + os.sep)
    return place
