"""Recurrent layers by ``native/recurrent/recurrent.cpp``, and three ways to divide them among threads.

    by samples   Each thread takes a part of the batch through all layers. Nobody waits, but each reads all weights and
                 has its own copy of their gradients.
    by units     Each thread takes some hidden units of every layer, and all wait at a barrier in every step.
    wavefront    Each thread takes layers. Chunk c of layer l starts when (l − 1, c) and (l, c − 1) are done, so L
                 layers of C chunks take L + C − 1 rounds on L cores. Backward runs the same way from the other corner.

The algorithm ``fused`` takes one of the first two. For each row and layer, the tape has 6 H numbers of an LSTM with H
units, 5 H of a GRU and H of a plain layer. Appleyard, Kočiský and Blunsom 2016, arXiv:1604.01946.
"""

import ctypes
import functools
from collections.abc import Sequence
from typing import NamedTuple

from torch import Tensor

from manyhands.engine.kernels.bindings.kernels import Pointer, load_kernel, load_timed_kernel, pack, point_to
from manyhands.engine.operators.recurrence.stack import GATES, RecurrentSweep, StackShape, SweepOperands

#: Rows in a chunk: enough to pay for reading the weights' gradients, few enough for the L2 cache. Wide layers
#: overflow that anyway, and gain up to 9 % from twice as many.
CHUNK_ROWS = 64
WIDE_UNITS = 256
#: Rows in a full tile of the product.
TILE_ROWS = 4
#: Multiply-adds that a thread needs between two barriers (about 1 µs), and in the whole call, to be worth having.
MIN_STEP_WORK, MIN_CALL_WORK = 2**15, 2**19
#: Hidden units that a thread needs to fill the tiles of the product.
MIN_UNITS_PER_THREAD = 32
#: The hidden units for each of a thread's samples at which both ways to share a layer were about equally fast.
BREAK_EVEN_UNITS_PER_ROW = 64


class ThreadSplit(NamedTuple):
    """How an RNN call is split among threads. With one batch partition and no wavefront, hidden units are split."""

    threads: int
    parts: int  # of the batch
    is_wavefront: bool
    chunk: int  # steps


@functools.lru_cache(maxsize=64)
def split_among_threads(stack: StackShape, algorithm: str, threads: int) -> ThreadSplit:
    """Choose how to split an RNN call among at most ``threads`` threads, from its sizes alone."""
    sums = GATES[stack.mode] * stack.hidden
    work = stack.offsets[-1] * stack.layers * sums * (stack.inputs + stack.hidden)
    threads = max(1, min(threads, work // MIN_CALL_WORK))
    chunk_rows = CHUNK_ROWS if stack.hidden < WIDE_UNITS else 2 * CHUNK_ROWS
    if algorithm == "wavefront" and min(threads, stack.layers) > 1:
        parts = max(1, min(threads // stack.layers, stack.batch // TILE_ROWS))
        rows = -(-stack.batch // parts)
        # Threads idle while the wave builds up and runs out, so a short sequence gets short chunks.
        chunk = min(chunk_rows // rows, max(stack.steps // 8, chunk_rows // 4 // rows))
        return ThreadSplit(min(threads, parts * stack.layers), parts, True, max(1, min(chunk, stack.steps)))
    by_samples = min(threads, stack.batch)
    by_units = min(threads, stack.hidden // MIN_UNITS_PER_THREAD, stack.batch * sums * stack.hidden // MIN_STEP_WORK)
    # By units, threads exchange every step's rows; by samples, each reads all weights. The smaller traffic wins.
    if by_units > by_samples or (
        by_units == by_samples and stack.batch // by_samples * BREAK_EVEN_UNITS_PER_ROW < stack.hidden
    ):
        threads = by_units
        parts = 1
    else:
        threads = parts = by_samples
    return ThreadSplit(threads, parts, False, max(1, min(chunk_rows * parts // stack.batch, stack.steps)))


class _SequenceStruct(ctypes.Structure):
    _fields_ = [("data", Pointer), *((name, ctypes.c_int64) for name in ("step", "row", "feature"))]


class _CallStruct(ctypes.Structure):
    """The ctypes mirror of the ``Call`` struct in ``native/recurrent/stack.h``: the arguments of the RNN kernels."""

    _fields_ = [
        *((name, ctypes.c_int64) for name in ("mode", "layers", "inputs", "hidden", "batch", *ThreadSplit._fields)),
        *((name, ctypes.c_int64) for name in ("runs_forward", "runs_backward", "reverse", "first", "last")),
        *((name, ctypes.c_int64) for name in ("keeps", "tape_rows")),
        *((name, ctypes.c_char_p) for name in ("offsets", "parameters", "gradients")),
        *((name, Pointer) for name in ("scratch", "tape", "masks", "state", "between")),
        *((name, _SequenceStruct) for name in ("x", "y", "dx")),
    ]


class FusedSweep(RecurrentSweep):
    """Computes blocks of an RNN's time steps with the native kernels."""

    def __init__(self, stack: StackShape, algorithm: str, threads: int) -> None:
        lanes = load_kernel("mh_recurrent_lanes", "", "i")()
        self.stack = stack
        self.width = -(-stack.hidden // lanes) * lanes
        sizes = (list(GATES).index(stack.mode), stack.layers, stack.inputs, stack.hidden, stack.batch)
        self._fields = (*sizes, *split_among_threads(stack, algorithm, threads))

    # The kernels leave the caches cold, and then each operator of torch's takes tens of microseconds.
    def load(self, state: Tensor, parts: Sequence[Tensor | None]) -> None:
        if any(part is not None for part in parts):
            super().load(state, parts)
        else:
            ctypes.memset(state.data_ptr(), 0, state.nbytes)

    def store(self, state: Tensor, parts: Sequence[Tensor | None]) -> None:
        if self.width != self.stack.hidden:
            super().store(state, parts)
            return
        for index, part in enumerate(parts):
            if part is not None:
                ctypes.memmove(part.data_ptr(), state.data_ptr() + index * part.nbytes, part.nbytes)

    def tape_size(self, rows: int) -> int:
        stack = self.stack
        return stack.layers * self.width * (stack.batch + rows * {"LSTM": 6, "GRU": 5}.get(stack.mode, 1))

    def scratch_size(self, rows: int, *, forward: bool, backward: bool) -> int:
        size: int = load_kernel("mh_recurrent_scratch", "p", "l")(bytes(_CallStruct(*self._fields, forward, backward)))
        return size + (self._count_interlayer_floats(rows) if backward else 0)

    def begin(self, operands: SweepOperands, scratch: Tensor, *, forward: bool, backward: bool) -> None:
        weights = [weight.contiguous() for weight in operands.weights]
        call = self._call = _CallStruct(*self._fields, forward, backward, operands.reverse)
        call.tape_rows = operands.rows
        call.x = _to_sequence_struct(operands.x)
        call.parameters = self._make_pointer_table(weights)
        call.scratch = point_to(scratch)
        call.tape = point_to(operands.tape)
        call.masks = point_to(operands.masks)
        if self.stack.packed:
            call.offsets = pack("q" * len(self.stack.packed), self.stack.packed)
        if backward:
            call.gradients = self._make_pointer_table(operands.gradients)
            between_B = scratch.itemsize * self._count_interlayer_floats(operands.rows)
            call.between = point_to(scratch, scratch.data_ptr() + scratch.nbytes - between_B)
        self._pointer = point_to(call, ctypes.addressof(call))
        load_kernel("mh_recurrent_pack", "p")(self._pointer)

    def forward(self, steps: range, state: Tensor, y: Tensor | None, *, record: bool) -> None:
        self._call.keeps = record
        self._run("mh_recurrent_forward", steps, state, y)

    def backward(self, steps: range, dstate: Tensor, dy: Tensor | None, dx: Tensor | None) -> None:
        self._call.dx = _to_sequence_struct(dx)
        self._run("mh_recurrent_backward", steps, dstate, dy)

    def finish(self) -> None:
        load_kernel("mh_recurrent_unpack", "p")(self._pointer)

    def _count_interlayer_floats(self, rows: int) -> int:
        """Count the floats at the end of the scratch buffer, where gradients pass from layer to layer."""
        return rows * self.width if self.stack.layers > 1 else 0

    def _run(self, name: str, steps: range, state: Tensor, y: Tensor | None) -> None:
        call = self._call
        call.first, call.last = steps.start, steps.stop
        call.state = point_to(state)
        call.y = _to_sequence_struct(y)
        load_timed_kernel(name, "p")(self._pointer)

    def _make_pointer_table(self, tensors: Sequence[Tensor | None]) -> bytes:
        """Build the C++ ``Parameters`` struct of each layer, as an array of pointers."""
        if not self.stack.bias:
            tensors = [x for i in range(0, len(tensors), 2) for x in (*tensors[i : i + 2], None, None)]
        return pack("P" * len(tensors), tensors)


def _to_sequence_struct(x: Tensor | None) -> _SequenceStruct:
    return _SequenceStruct() if x is None else _SequenceStruct(point_to(x), *(0, *x.stride())[-3:])
