"""Estimates what a step takes in torch, and what its program saves and costs.

The estimates count calls, bytes and operations, in seconds of a slow processor. No clock is read, so a run repeats bit
for bit. They are rough, so they never decide against a whole step that keeps coming.
"""

import functools
import math
from collections.abc import Sequence
from typing import Any, NamedTuple

from torch import Tensor

from manyhands.engine.kernels.bindings import library
from manyhands.engine.tape.ir.calls import SlotRole, Transcript, iter_slots
from manyhands.engine.tape.ir.deferrable import GPU_ATTENTION, get_name
from manyhands.engine.tape.ir.instructions import flatten

#: What torch takes for an operator, for a byte of its results, and for an operation of a product or a convolution.
OPERATOR_S, BYTE_S, FLOP_S = 25e-6, 3e-10, 1.2e-11
#: The share of that which a program saves, unless it calls the same library for its products.
GAIN = 0.5
#: What logging adds to a call, and recording to an operator.
LOG_S, RECORD_S = 3e-4, 7e-4
#: What following a call takes, and each transition between a program and torch, such as a region's end or its node.
CALL_S, TRANSITION_S = 12e-6, 200e-6
#: What it takes to pass a call on to torch, to wrap a module's call, and to decline one that has not gained so far.
PASS_S, WRAPPER_S, DECLINE_S = 6e-6, 10e-6, 120e-6
#: What it takes to open and close a step that no program computes, and to lift and restore the patches.
ROUND_S, SWITCH_S = 150e-6, 2e-3
#: What a call adds if it is deferred, and torch then has to compute it after all.
RECOVERY_S = 60e-6
#: What it takes to wrap a module that has appeared, and to release it.
ADOPTION_S = 200e-6
_PRODUCTS = {"mm": 0, "bmm": 0, "addmm": 1, "baddbmm": 1}  # with the position of the left factor


def measure_results_B(result: Any) -> int:
    """Return the size of the tensors that an operator has returned."""
    return sum(x.numel() * x.element_size() for x in flatten(result) if isinstance(x, Tensor))


def count_products(name: str, args: Sequence[Any], result: Any) -> int:
    """Return the multiplications of an operator that is a product, a convolution, a recurrent layer or attention."""
    if name in _PRODUCTS:
        return int(result.numel() * args[_PRODUCTS[name]].shape[-1])
    if name == "convolution":
        return int((args[0] if args[6] else result).numel() * math.prod(args[1].shape[1:]))
    if name in ("mkldnn_rnn_layer", "cudnn_rnn"):
        weights = args[1] if name == "cudnn_rnn" else args[1:3]
        return int(math.prod(args[0].shape[:-1]) * sum(x.numel() for x in weights))
    is_attention = name == "scaled_dot_product_flash_attention_for_cpu" or name in GPU_ATTENTION
    return int(2 * args[0].numel() * args[1].shape[2]) if is_attention else 0


def estimate_operator(operator: Any, args: Sequence[Any], result: Any) -> tuple[float, float]:
    """Return the time that torch takes for an operator on the CPU, and how much of that a program saves."""
    name, time_s = get_name(operator), OPERATOR_S + BYTE_S * measure_results_B(result)
    products = count_products(name, args, result)
    depth = args[_PRODUCTS[name]].shape[-1] if name in _PRODUCTS else 0
    total_s = time_s + 2 * products * FLOP_S
    is_shared = (
        name in _PRODUCTS and _has_blas() and not library.uses_matrix_unit(result.shape[-2], result.shape[-1], depth)
    )
    return total_s, GAIN * (time_s if is_shared else total_s)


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
    #: The part of the gain that grows with the tensors.
    bulk_s: float = 0.0

    @staticmethod
    def of(transcript: Transcript) -> StepCost:
        """Estimate the calls that have been logged."""
        slots, count = transcript.slots, len(transcript.calls)
        forward_s = eager_s = gain_s = record_s = bulk_s = 0.0
        copies = len(transcript.find_slots(SlotRole.INPUT))
        for call in transcript.calls:
            passes = 1 + 2 * any(slots[n].base >= 0 and slots[n].value.requires_grad for n in iter_slots([call.result]))
            for time_s, saved_s in call.estimates or [(CALL_S, GAIN * CALL_S)] * call.computes:  # a view
                forward_s += time_s
                eager_s += passes * time_s
                gain_s += passes * saved_s
                bulk_s += passes * max(saved_s - GAIN * OPERATOR_S, 0.0)
            record_s += passes * RECORD_S * (len(call.estimates) or call.computes / 2)
            copies += call.pauses + len(transcript.written.intersection(call.writes))
        following_s = (count + 3 * copies) * CALL_S
        return StepCost(eager_s, gain_s, count * LOG_S, record_s + forward_s + eager_s, following_s, bulk_s)

    def scale(self, factor: float) -> StepCost:
        """Return the cost of ``factor`` times its calls."""
        return StepCost(*(time_s * factor for time_s in self))

    def estimate_region_gain_s(self, nodes: int) -> float:
        """Return what a region with this number of autograd nodes saves, less all that it adds."""
        return self.gain_s - self.following_s - (2 + nodes) * TRANSITION_S

    def pays_within(self, steps: float) -> bool:
        """Return whether a program saves the time of its recording within this number of steps."""
        return steps * self.gain_s >= self.record_s + self.log_s
