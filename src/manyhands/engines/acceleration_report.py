"""What `accelerate` reports: counts, times, and what the user can change for each reason that torch has computed."""

from __future__ import annotations

import contextlib
import os
from collections import Counter
from dataclasses import dataclass, field

from manyhands.engines.tape.ir.reasons import Reason
from manyhands.engines.tape.policy.ledger import CodePlace, ReplayStatistics

#: A summary has so many reasons, if each has this share of the time of all steps.
SHOWN_REASONS, MIN_SHOWN_SHARE = 3, 0.01


@dataclass(frozen=True)
class CostlyReason:
    """Why torch has computed something, for how long, and what may help."""

    reason: str
    time_s: float
    #: Where it has first come up, as ``file:line``: in the user's code, and in a library that this has called.
    place: str
    library_place: str
    advice: str


@dataclass(frozen=True)
class AccelerationReport:
    """Counts of the steps, operators and optimizer updates that ran natively or fell back to torch, with the reasons.
    ``print`` shows it as text.
    """

    #: Backward passes, with their forward passes, of whose calls programs have computed at least half.
    native_steps: int
    #: Backward passes that torch has computed, counted by reason.
    torch_steps: dict[str, int]
    #: The number of programs, one for each form of step.
    programs: int
    #: The operators of those programs, and how often each of those without a native kernel occurs.
    operators: int
    torch_operators: dict[str, int]
    native_updates: int
    torch_updates: dict[str, int]
    #: The native steps that ran as several regions, by the first reason.
    divided_steps: dict[str, int] = field(default_factory=dict)
    #: Calls of a model without gradients.
    native_evaluations: int = 0
    torch_evaluations: dict[str, int] = field(default_factory=dict)
    #: Those of the native steps that torch has computed too, for a recording. They have gained nothing.
    recorded_steps: int = 0
    #: The time of the steps, evaluations and updates that ran natively, with their Python; of those that torch has
    #: computed or that were recorded; and of everything else. A step in regions is divided by its calls.
    native_s: float = 0.0
    torch_s: float = 0.0
    outside_s: float = 0.0
    #: What ``torch_s`` was spent on, the costliest first.
    reasons: tuple[CostlyReason, ...] = ()
    #: Why nothing is accelerated, or nothing any more.
    obstacle: str = ""

    def summarize(self) -> str:
        """Return a few lines: where the time went, and the costliest reasons with their places and remedies."""
        steps = self.native_steps + sum(self.torch_steps.values())
        total_s = self.native_s + self.torch_s + self.outside_s
        lines = [f"manyhands: acceleration is off, since {self.obstacle}."] * bool(self.obstacle)
        if not (steps or self.native_s or self.torch_s):
            return "\n".join(lines or ["manyhands: this process has neither trained nor evaluated a model."])
        lines.append(
            f"manyhands: {self.native_steps - self.recorded_steps:,} of {steps:,} steps were replayed. "
            f"Of {total_s:,.1f} s, {self.native_s / total_s:.0%} were native, {self.torch_s / total_s:.0%} in torch, "
            f"and {self.outside_s / total_s:.0%} outside both (imports, data, logging)."
        )
        for cost in self.reasons[:SHOWN_REASONS]:
            if cost.time_s >= MIN_SHOWN_SHARE * (self.native_s + self.torch_s):
                place = ", in ".join(filter(None, (_shorten(cost.place), cost.library_place)))
                lines.append(f"  {cost.time_s:,.2f} s in torch, since {cost.reason}" + f" ({place})" * bool(place))
                lines.append(f"    {cost.advice}")
        return "\n".join(lines)

    def __str__(self) -> str:
        steps = self.native_steps + sum(self.torch_steps.values())
        lines = [
            f"steps: {self.native_steps:,} of {steps:,} native, by {self.programs} program{'s' * (self.programs != 1)}"
        ]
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
        return "\n".join(lines)


def build_report(statistics: ReplayStatistics, total_s: float, obstacle: str) -> AccelerationReport:
    """Return the report on ``total_s`` seconds of a process."""
    times_s = sorted(statistics.torch_s.items(), key=lambda item: -item[1])
    torch_s = sum(time_s for _, time_s in times_s)
    return AccelerationReport(
        native_steps=statistics.native_steps,
        torch_steps=_count_by_text(statistics.torch_steps),
        programs=statistics.programs,
        operators=statistics.operators,
        torch_operators=dict(statistics.torch_operators.most_common()),
        native_updates=statistics.native_updates,
        torch_updates=dict(statistics.torch_updates.most_common()),
        divided_steps=_count_by_text(statistics.divided_steps),
        native_evaluations=statistics.native_evaluations,
        torch_evaluations=_count_by_text(statistics.torch_evaluations),
        recorded_steps=statistics.recorded_steps,
        native_s=max(round(statistics.charged_s - torch_s, 9), 0.0),
        torch_s=torch_s,
        outside_s=max(total_s - statistics.charged_s, 0.0),
        reasons=tuple(
            CostlyReason(reason.text, time_s, *statistics.places.get(reason, CodePlace()), reason.cause.value)
            for reason, time_s in times_s
            if time_s
        ),
        obstacle=obstacle,
    )


def _count_by_text(counts: Counter[Reason]) -> dict[str, int]:
    return {reason.text: count for reason, count in counts.most_common() if count}


def _shorten(place: str) -> str:
    with contextlib.suppress(OSError):  # the script may have removed its folder
        return place.removeprefix(os.getcwd() + os.sep)
    return place
