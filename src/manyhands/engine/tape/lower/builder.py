"""Collects the native program instructions emitted by the rules that lower ATen operators."""

import contextlib
import functools
import inspect
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import torch

from manyhands._internal.signal_errors import unless_signaled
from manyhands.engine.tape.ir import maps
from manyhands.engine.tape.ir.instructions import (
    Instruction,
    Kernel,
    Operand,
    ProgramBuffer,
    UnsupportedOperator,
    View,
    get_buffers,
)
from manyhands.engine.tape.ir.sizes import count_threads, get_hint, maximum
from manyhands.engine.tape.lower.dataflow import Dataflow
from manyhands.engine.tape.lower.exactness import Exactness

#: A kernel gets two threads for each 4 µs of work: these numbers of elements moved, or of operations of a product.
MIN_PARALLEL_ELEMENTS = 16_384
MIN_PARALLEL_FLOPS = 600_000


def require(condition: object) -> None:
    """Leave the operator that is being lowered to torch, unless ``condition`` holds."""
    if not condition:
        raise UnsupportedOperator


def require_float32(*views: View | None) -> None:
    """Do the same unless every view that is not None is float32."""
    require(all(view is None or view.dtype is torch.float32 for view in views))


def offer_memory(operand: View, out: View) -> None:
    """Let the new buffer of a kernel's result overwrite an operand of the same layout, if nothing reads that later."""
    if operand.fills_buffer and out.fills_buffer and operand.buffer is not out.buffer:
        out.buffer.replaces = operand.buffer


@functools.cache
def takes_arguments(function: Callable[..., object], count: int, *keywords: str) -> bool:
    """Return whether a function takes ``count`` positional arguments and these keywords."""
    try:
        inspect.signature(function).bind(*[None] * count, **dict.fromkeys(keywords))
    except unless_signaled(TypeError):
        return False
    return True


class Builder:
    """Collects the instructions of a program that runs on ``threads`` threads."""

    def __init__(self, threads: int, exactness: Exactness | None = None) -> None:
        self.threads = threads
        self.exactness = exactness or Exactness()
        self.code: list[Instruction] = []
        #: The recorded instructions before the one that is being lowered.
        self.flow = Dataflow()
        #: The formula of each normalization's output.
        self.normalized: dict[View, Operand] = {}
        #: The `TorchCall.live_rows` of the call that is being lowered.
        self.live_rows: View | None = None
        #: Whether the code may put a call off beyond any pause.
        self.is_reordered = False
        #: The buffers that the recorded forward pass has written.
        self.forward_buffers: set[ProgramBuffer] = set()

    def assign(self, out: View, formula: Operand) -> View:
        """Emit instructions that write an elementwise formula to ``out``, with broadcasting; return ``out``."""
        self.code += maps.build_assignment(out, formula)
        return out

    def assign_sum(self, out: View, formula: Operand, *, over: View, factor: float = 1.0, name: str = "sum") -> View:
        """Emit instructions that sum an elementwise formula down to the shape of ``out``, like `Tensor.sum_to_size`.
        The formula has the shape and layout of ``over``. The sum is multiplied by ``factor``, and
        ``name="amax"`` takes the maximum instead.
        """
        self.code += maps.build_sum(out, formula, over, factor=factor, name=name)
        return out

    def kernel(
        self,
        name: str,
        *arguments: Any,
        writes: Sequence[View | None],
        flops: int = 0,
        moved: int = 0,
        draws: bool = False,
    ) -> Kernel:
        """Emit a call of a native kernel, which must support several threads. The caller checks the dtypes.

        A view that is among ``writes`` does not count as read. The time for ``moved`` elements adds to that of the
        ``flops``, as in a thin product.
        """
        views = [x for x in arguments if isinstance(x, View)]
        sizes = tuple([view.size for view in views])
        require(all(sizes))
        written = set(map(id, writes))
        reads = {view.buffer for view in views if id(view) not in written}
        largest = max(sizes, key=get_hint)
        threads = count_threads(flops, MIN_PARALLEL_FLOPS) + count_threads(moved, MIN_PARALLEL_ELEMENTS)
        threads = threads if get_hint(moved) else maximum(threads, count_threads(largest, MIN_PARALLEL_ELEMENTS))
        self.code.append(kernel := Kernel(reads, get_buffers(writes), name, list(arguments), threads, draws, flops))
        return kernel

    def dense(self, x: View, order: Sequence[int] | None = None) -> View:
        """Return the view ``x`` if it is dense with its dims in ``order`` (default: contiguous), else a dense copy."""
        return x if x.is_dense(order) else self.assign(View.new(x.shape, order, x.dtype), x)

    @contextlib.contextmanager
    def dense_output(self, out: View, order: Sequence[int] | None = None) -> Iterator[View]:
        """Yield a view to write to that is dense in ``order``: ``out`` itself, or a temporary that is then copied to
        it.
        """
        if out.is_dense(order):
            yield out
        else:
            yield (dense := View.new(out.shape, order, out.dtype))
            self.assign(out, dense)

    def find_last_write(self, x: View) -> Instruction | None:
        """Return the last emitted instruction that writes to the buffer of ``x``."""
        return next((instruction for instruction in reversed(self.code) if x.buffer in instruction.writes), None)

    def table(self, integers: Sequence[int]) -> View:
        """Return an int64 vector with these values, for a kernel to read."""
        return maps.build_table(integers, self.code)
