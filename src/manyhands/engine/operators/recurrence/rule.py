"""A heuristic that picks the fastest recurrent algorithm by size. The limits were measured on two Zen 3 cores with
AVX2.

A native call first pays for Python and for transposing the weights. It wins that back in two ways: torch spends many
operators on each step of a GRU, a plain layer or a packed sequence, and its products are slow with few rows.
"""

import functools

from manyhands.engine.operators.recurrence.fused import WIDE_UNITS, split_among_threads
from manyhands.engine.operators.recurrence.stack import StackShape

#: The steps that pay for a call's start; twice as many without backward, and twice again for a plain layer.
MIN_STEPS = 8
#: Against oneDNN's LSTM, which has no cost for a step: the rows times units that pay for it.
MIN_ROW_UNITS = 2**14
#: From this batch times width on, a call is all large products, which torch computes equally fast.
MAX_STEP_SIZE = 2**15


@functools.lru_cache(maxsize=64)
def is_native_faster(stack: StackShape, *, backward: bool) -> bool:
    """Return whether the native kernels are clearly faster than torch."""
    is_plain = stack.mode.startswith("RNN")
    least_steps = MIN_STEPS * (1 if backward else 2) * (2 if is_plain else 1)
    if stack.steps < least_steps or stack.offsets[-1] < stack.hidden // 16:
        return False
    step = stack.batch * max(stack.hidden, stack.inputs)
    if stack.mode == "LSTM" and not stack.packed:
        together = stack.layers if stack.directions == 1 else 1
        is_enough = stack.offsets[-1] * stack.hidden * together >= MIN_ROW_UNITS
        return is_enough and (stack.hidden <= 128 or 2 * step < MAX_STEP_SIZE) and step < MAX_STEP_SIZE
    return step < MAX_STEP_SIZE


def choose_native_algorithm(stack: StackShape, threads: int) -> str:
    """Choose ``wavefront`` if it keeps more threads busy than ``fused``, which loses a little to sharing."""
    if min(threads, stack.layers) == 1 or stack.directions == 2:
        return "fused"
    wave, layered = split_among_threads(stack, "wavefront", threads), split_among_threads(stack, "fused", threads)
    if stack.hidden >= WIDE_UNITS and layered.threads >= wave.threads:  # a whole layer overflows one core's cache
        return "fused"
    tasks = wave.parts * stack.layers * -(-stack.steps // wave.chunk)
    rounds = max(tasks / wave.threads + wave.threads / wave.parts - 1, stack.layers - 1 + stack.steps / wave.chunk)
    return "wavefront" if wave.is_wavefront and tasks / rounds > max(1, 0.95 * layered.threads) else "fused"
