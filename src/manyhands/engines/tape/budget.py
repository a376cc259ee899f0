"""Estimates what steps cost, and limits logging, recording and checking to what replayed steps have earned.

The estimates count calls, bytes and operations, in seconds of a slow processor. No clock is read, so a run repeats bit
for bit. For the same reason each follower has a budget of its own: a training does not depend on the one before it.
"""

from __future__ import annotations

import math
from typing import NamedTuple

from manyhands.engines.tape.calls import SlotRole, Transcript, get_function_name, iter_slots

#: What torch's forward pass takes for a call, for a byte of its results, and for an operation of a product.
CALL_S, BYTE_S, FLOP_S = 15e-6, 3e-10, 1.5e-11
#: What logging, recording and matching add to a call.
LOG_S, RECORD_S, MATCH_S = 2e-4, 5e-4, 3e-6
#: What beginning and ending a region take, and each of its autograd nodes.
REGION_S, NODE_S = 80e-6, 50e-6
#: The share of torch's time that a program saves, and the share that steps in torch set aside for further attempts.
GAIN, ALLOWANCE = 0.4, 0.01
#: What may be spent before anything has repeated.
FREE_S = 0.3
#: Calls that have repeated are credited with so many recordings.
ADVANCED_RECORDINGS = 2


class StepCost(NamedTuple):
    """The estimated times of a step or a region."""

    eager_s: float = 0.0
    log_s: float = 0.0
    record_s: float = 0.0
    match_s: float = 0.0

    @staticmethod
    def of(transcript: Transcript) -> StepCost:
        """Estimate the calls that have been logged."""
        slots = transcript.slots
        eager_s = record_s = 0.0
        for call in transcript.calls:
            if not call.computes:
                continue
            results = [slots[n].value for n in iter_slots([call.result]) if slots[n].base == n]
            elements = sum(math.prod(form.shape) for form in results)
            weights = [slots[n].value for n in iter_slots(call.arguments) if slots[n].role is SlotRole.PARAMETER]
            depth = 0 if "embedding" in get_function_name(call.func) else sum(math.prod(w.shape[1:]) for w in weights)
            passes = 3 if any(form.requires_grad for form in results) else 1
            calls = max(len(weights), 1)
            eager_s += passes * (calls * CALL_S + elements * (4 * BYTE_S + 2 * depth * FLOP_S))
            record_s += passes * calls * RECORD_S
        count = len(transcript.calls)
        return StepCost(eager_s, count * LOG_S + eager_s / 4, record_s + eager_s, count * MATCH_S)

    def pays_as_region(self, nodes: int) -> bool:
        """Return whether a program with so many autograd nodes saves more than it adds."""
        return GAIN * self.eager_s > REGION_S + nodes * NODE_S + self.match_s


class Budget:
    """The estimated time that the engine has saved, less what it has spent. It may spend while that is positive."""

    def __init__(self) -> None:
        self._balance_s = self._free_s = FREE_S
        self._advance_s = 0.0

    def has_funds(self, *, with_advance: bool = True) -> bool:
        """Return whether anything is left."""
        return self._balance_s + with_advance * self._advance_s > 0

    def is_trivial(self, cost: StepCost) -> bool:
        """Return whether a recording is so cheap that it need not wait for its step to repeat."""
        return cost.record_s <= self._free_s

    def spend(self, time_s: float) -> None:
        """Pay for logging, recording or checking."""
        self._balance_s -= time_s
        self._free_s -= time_s

    def advance(self, cost: StepCost) -> None:
        """Lend the cost of the first programs of calls that have repeated."""
        self._advance_s += ADVANCED_RECORDINGS * (cost.record_s + 2 * cost.log_s)

    def earn(self, cost: StepCost, *, is_native: bool) -> None:
        """Credit a step."""
        self._balance_s += cost.eager_s * (GAIN if is_native else ALLOWANCE)
