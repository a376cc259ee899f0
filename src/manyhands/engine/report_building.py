"""Turns what a `Follower` has counted and timed into an `AccelerationReport`."""

from __future__ import annotations

from collections import Counter
from time import perf_counter
from typing import NamedTuple

from manyhands._internal import cuda_requests
from manyhands.engine.acceleration_report import AccelerationReport, CostlyReason
from manyhands.engine.operators.bindings.kernels import kernel_clock
from manyhands.engine.tape.defer.costs import OPERATOR_S
from manyhands.engine.tape.ir.reasons import ADVICE, Reason
from manyhands.engine.tape.policy.ledger import RECORDING, CodePlace
from manyhands.engine.tape.policy.store import ProgramStore


class ClockReading(NamedTuple):
    """The time of day, and what the `kernel_clock` and the translation of CUDA have counted until then."""

    time_s: float
    computing_s: float
    operators_s: dict[str, float]
    translations: Counter[str]
    layers_s: float = 0.0

    @staticmethod
    def take() -> ClockReading:
        """Read the clocks now."""
        return ClockReading(
            perf_counter(),
            kernel_clock.total_s,
            dict(kernel_clock.operators_s),
            cuda_requests.counts.copy(),
            kernel_clock.layers_s,
        )


def build_report(store: ProgramStore, began: ClockReading, ended: ClockReading, obstacle: str) -> AccelerationReport:
    """Return the report on the time between two readings."""
    statistics = store.statistics
    operators_s = {name: time_s - began.operators_s.get(name, 0.0) for name, time_s in ended.operators_s.items()}
    times_s = statistics.torch_s | {Reason(f"{name} has no native kernel"): x for name, x in operators_s.items()}
    reasons = tuple(
        CostlyReason(
            reason.text,
            time_s,
            *statistics.places.get(reason, CodePlace()),
            advice=ADVICE.get(reason.cause, ""),
            is_overhead=reason == RECORDING,
        )
        for reason, time_s in sorted(times_s.items(), key=lambda item: -item[1])
        if time_s
    )
    computing_s = ended.computing_s - began.computing_s
    native_s = max(computing_s - sum(operators_s.values()), 0.0)
    torch_s = sum(cost.time_s for cost in reasons if not cost.is_overhead)
    work_s = statistics.charged_s + computing_s
    training_s, times = max(statistics.last_s - statistics.first_s, work_s), list(statistics.torch_times)
    untimed_s = statistics.untimed_s + ended.layers_s - began.layers_s
    # The loader and what torch has computed would have taken as long. Timed calls stand in for the model's Python.
    timed_s = statistics.dropped_s + sum(x.estimate_s() for x in times)
    plain_s = training_s - work_s + torch_s - sum(operators_s.values()) + untimed_s + timed_s
    return AccelerationReport(
        training_s=training_s,
        plain_s=plain_s,
        untimed_s=untimed_s,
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
        native_s=native_s,
        torch_s=torch_s,
        outside_s=max(ended.time_s - began.time_s - work_s, 0.0),
        reasons=reasons,
        translations=dict(ended.translations - began.translations),
        uncompiled_calls=statistics.uncompiled_calls,
        obstacle=obstacle,
        overhead_s=max(round(work_s - native_s - torch_s, 9), 0.0),
        # The tables of stock modules keep no account, and each of their calls saves an operator's time or more.
        estimated_gain_s=store.decisions.gain_s + statistics.native_evaluations * OPERATOR_S,
    )


def _count_by_text(counts: Counter[Reason]) -> dict[str, int]:
    return {reason.text: count for reason, count in counts.most_common() if count}
