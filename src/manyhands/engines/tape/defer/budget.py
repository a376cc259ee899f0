"""Estimates what steps cost, and limits logging, recording and checking to what replayed steps have earned.

The estimates count calls, bytes and operations, in seconds of a slow processor. No clock is read, so a run repeats bit
for bit. For the same reason each follower has a budget of its own: a training does not depend on the one before it.
"""

from __future__ import annotations

import functools
import math
from collections.abc import Sequence
from typing import Any, NamedTuple

from torch import Tensor

from manyhands.engines.tape.ir.calls import END_OF_STEP, SlotRole, Transcript, iter_slots
from manyhands.engines.tape.ir.deferrable import get_name
from manyhands.engines.tape.ir.instructions import flatten
from manyhands.operators.bindings import library

#: What torch takes for an operator, for a byte of its results, and for an operation of a product or a convolution.
OPERATOR_S, BYTE_S, FLOP_S = 25e-6, 3e-10, 1.2e-11
#: What it takes beyond that to find the maximum of a window, spread over the forward and the backward pass.
POOLING_S = 1e-8
#: A larger result tends to get fresh pages from the system, at this time for a byte. A program reuses its own.
MAX_REUSED_B, FAULT_S = 2**24, 6e-10
#: The share of the rest which a program saves, unless it calls the same library for its products.
GAIN = 0.5
#: What logging and matching add to a call, and recording to an operator.
LOG_S, MATCH_S, RECORD_S = 3e-4, 4e-6, 7e-4
#: What beginning and ending a region take, and each of its autograd nodes.
REGION_S, NODE_S = 400e-6, 200e-6
#: What intercepting a call takes, and what each input, each write to one and each pause of the program adds.
CALL_S, INPUT_S, PAUSE_S = 12e-6, 40e-6, 40e-6
#: What intercepting a call takes if it is only passed on to torch.
PASS_S = 25e-6
#: What it takes for another program to take over a step, and for each call that it then has to catch up with.
SWITCH_S, CATCH_UP_S = 800e-6, 40e-6
#: What binding the sizes that a call supplies takes, and for each tensor whose size depends on any.
BIND_S, RESIZE_S = 300e-6, 8e-6
#: What it takes to find the positions of a mask's values outside the program.
SELECT_S = 250e-6
#: What it adds to a deferred call if torch has to compute it after all.
REDO_S = 100e-6
#: What torch takes for each entry of a sparse matrix in a product, beyond what a program does.
SPARSE_ENTRY_S = 1e-7
#: What following the cast of a result to a subclass takes, with the calls on it and its hand-over.
CAST_S = 500e-6
#: A region with gradients that is cheap to record is tried if it saves this share of its fixed costs. Its step is
#: then judged as a whole.
MIN_TRIED_SHARE = 0.3
#: The share of their time that steps in torch set aside for further attempts.
ALLOWANCE = 0.01
#: What may be spent before anything has repeated, and the share of that which one recording may take.
FREE_S, MAX_TRIVIAL_SHARE = 0.3, 1 / 3
#: The costliest calls that have repeated are credited with so many recordings, and so is each program in steady use.
ADVANCED_RECORDINGS = 2
#: Loans grow with the steps. So the logs that lead to no program have a limit of their own: so many times `FREE_S`, and
#: this share of their steps' time in torch.
VAIN_LOGS_FACTOR, VAIN_LOGS_SHARE = 3, 0.03
#: A training is expected to last for at least so many steps, and seconds.
MIN_TRAINING_STEPS, MIN_TRAINING_S = 8, 5.0
#: The batches that all evaluations of a training are expected to have, once it has had as many native steps.
EXPECTED_EVALUATIONS = 32
_PRODUCTS = {"mm": 0, "bmm": 0, "addmm": 1, "baddbmm": 1}  # with the position of the left factor


def estimate_operator(operator: Any, args: Sequence[Any], result: Any) -> tuple[float, float]:
    """Return the time that torch takes for an operator, and how much of that a program saves."""
    name, results = get_name(operator), [x for x in flatten(result) if isinstance(x, Tensor)]
    size_B = sum(x.numel() * x.element_size() for x in results)
    time_s = OPERATOR_S + BYTE_S * size_B
    faults_s = FAULT_S * size_B * (size_B > MAX_REUSED_B)
    time_s += POOLING_S * results[0].numel() if name == "max_pool2d_with_indices" else 0.0
    products = 0
    if name in _PRODUCTS:
        depth = args[_PRODUCTS[name]].shape[-1]
        products = result.numel() * depth
    elif name == "convolution":
        products = (args[0] if args[6] else result).numel() * math.prod(args[1].shape[1:])
    elif name == "mkldnn_rnn_layer":
        products = math.prod(args[0].shape[:2]) * (args[1].numel() + args[2].numel())
    elif name == "scaled_dot_product_flash_attention_for_cpu":
        products = 2 * args[0].numel() * args[1].shape[2]
    total_s = time_s + 2 * products * FLOP_S
    is_shared = (
        name in _PRODUCTS and _has_blas() and not library.uses_matrix_unit(result.shape[-2], result.shape[-1], depth)
    )
    return total_s + faults_s, faults_s + GAIN * (time_s if is_shared else total_s)


@functools.cache
def _has_blas() -> bool:
    return library.find_blas() is not None


class StepCost(NamedTuple):
    """The estimated times of a step or a region: in torch, what a program saves, and what it takes to get one."""

    eager_s: float = 0.0
    gain_s: float = 0.0
    log_s: float = 0.0
    record_s: float = 0.0
    #: What following its calls takes from the gain, unless the program also replaces all of autograd.
    following_s: float = 0.0

    @staticmethod
    def of(transcript: Transcript, *, has_grad: bool = True) -> StepCost:
        """Estimate the calls that have been logged, or what they would cost without gradients."""
        slots, count = transcript.slots, len(transcript.calls)
        is_whole = has_grad and count > 0 and transcript.calls[-1].func is END_OF_STEP
        forward_s = eager_s = gain_s = record_s = 0.0
        summed: set[int] = set()
        for call in transcript.calls:
            results = iter_slots([call.result]) if has_grad else ()
            passes = 1 + 2 * any(slots[n].base >= 0 and slots[n].value.requires_grad for n in results)
            for time_s, saved_s in call.estimates or [(OPERATOR_S / 4, MATCH_S)] * call.computes:  # a view
                forward_s += time_s
                eager_s += passes * time_s
                gain_s += passes * saved_s
            for n in iter_slots(call.arguments) if passes > 1 else ():  # torch adds up a parameter's gradients
                if slots[n].role is SlotRole.PARAMETER and slots[n].value.requires_grad:
                    sum_s = OPERATOR_S * (n in summed)
                    eager_s, gain_s = eager_s + sum_s, gain_s + sum_s
                    summed.add(n)
            record_s += passes * RECORD_S * (len(call.estimates) or call.computes / 2)
        following_s = count * CALL_S + PAUSE_S * sum(call.pauses for call in transcript.calls[:-1])
        following_s += INPUT_S * sum(len(transcript.written.intersection(call.writes)) for call in transcript.calls)
        for slot in slots:
            following_s += INPUT_S * (slot.role is SlotRole.INPUT)
            if slot.role is SlotRole.PARAMETER and is_whole and slot.value.requires_grad:
                faults_s = FAULT_S * slot.value.nbytes * (slot.value.nbytes > MAX_REUSED_B)  # of its gradient
                eager_s, gain_s = eager_s + faults_s, gain_s + faults_s
        log_s = count * LOG_S + gain_s / 2
        return StepCost(eager_s, gain_s - count * MATCH_S, log_s, record_s + forward_s + eager_s, following_s)

    @property
    def log_excess_s(self) -> float:
        """What a log takes beyond the time of its own calls. Only many small ones make it count."""
        return max(self.log_s - self.eager_s, 0.0)

    def scale(self, factor: float) -> StepCost:
        """Return the cost of so many times its calls."""
        return StepCost(*(time_s * factor for time_s in self))

    def estimate_region_gain_s(self, nodes: int) -> float:
        """Return what a region with so many autograd nodes saves, less all that it adds."""
        return self.gain_s - self.following_s - REGION_S - nodes * NODE_S

    def pays_as_region(self, nodes: int, *, is_trial: bool = False) -> bool:
        """Return whether a region saves more than it adds; for a trial, whether it comes close to that."""
        if is_trial:
            return self.gain_s > MIN_TRIED_SHARE * (REGION_S + nodes * NODE_S)
        return self.estimate_region_gain_s(nodes) > 0

    def is_cheap_to_record(self) -> bool:
        """Return whether its recording would go unnoticed even if it were in vain."""
        return self.record_s <= MAX_TRIVIAL_SHARE * FREE_S

    def pays_within(self, steps: float) -> bool:
        """Return whether a program earns its recording in so many steps."""
        return steps * self.gain_s >= self.record_s + self.log_s

    def pays_in_any_training(self, step_s: float = 0.0, uses_per_step: float = 1.0) -> bool:
        """Return whether a program earns its recording even in a short training, whose steps may have other parts."""
        steps = max(MIN_TRAINING_STEPS, MIN_TRAINING_S / max(step_s, uses_per_step * self.eager_s, OPERATOR_S))
        return self.pays_within(steps * uses_per_step)


class Budget:
    """The estimated time that the engine has saved, less what it has spent. It may spend while that is positive."""

    def __init__(self) -> None:
        self._balance_s = self._free_s = FREE_S
        self._advance_s = self._credit_s = 0.0
        #: What replays have saved, less all that was spent.
        self.gain_s = 0.0
        self._runs = 0

    def has_funds(self, *, with_advance: bool = True) -> bool:
        """Return whether anything is left."""
        return self._balance_s + with_advance * (self._advance_s + self._credit_s) > 0

    def affords_log(self, cost: StepCost) -> bool:
        """Return whether there are funds for what a log has taken so far, beyond the time of its own calls."""
        return cost.log_excess_s < self._balance_s + self._advance_s + self._credit_s

    def affords_evaluation(self, cost: StepCost) -> bool:
        """Return whether an evaluation is likely to earn its recording, and training has earned it if not."""
        return self._balance_s > cost.record_s + cost.log_s and cost.pays_within(min(self._runs, EXPECTED_EVALUATIONS))

    def is_trivial(self, cost: StepCost) -> bool:
        """Return whether a recording is so cheap that it need not wait for its step to repeat."""
        return cost.record_s <= self._free_s and cost.is_cheap_to_record()

    def spend(self, time_s: float) -> None:
        """Pay for logging, recording, checking, or intercepting calls in vain."""
        self.gain_s -= time_s
        self._balance_s -= time_s
        self._free_s -= time_s

    def advance(self, cost: StepCost) -> None:
        """Lend the cost of the first programs of calls that have repeated. Loans for several such do not add up."""
        self._advance_s = max(self._advance_s, _estimate_loan_s(cost))

    def extend_credit(self, cost: StepCost) -> None:
        """Lend more, since a program has come into steady use."""
        self._credit_s += _estimate_loan_s(cost)

    def earn(self, saved_s: float) -> None:
        """Credit a replay."""
        self._runs += 1
        self._balance_s += saved_s
        self.gain_s += saved_s

    def set_aside(self, cost: StepCost) -> None:
        """Credit the allowance of a step in torch."""
        self._balance_s += ALLOWANCE * cost.eager_s


def tolerates_logs(vain_s: float) -> bool:
    """Return whether the logs of one step may have taken so long, after their allowance, without a program."""
    return vain_s <= VAIN_LOGS_FACTOR * FREE_S


def _estimate_loan_s(cost: StepCost) -> float:
    return ADVANCED_RECORDINGS * (cost.record_s + 2 * cost.log_s)
