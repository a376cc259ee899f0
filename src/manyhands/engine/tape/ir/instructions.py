"""The intermediate representation of a native program: buffers, strided views of them, and instructions.

A size, stride, offset or argument may be a `Size` where it is annotated as an integer, and a `Real` where as a float.
"""

import functools
import itertools
import math
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from typing import Any

import torch
from torch import Tensor

from manyhands.engine.operators.half_precision import HALF_DTYPES
from manyhands.engine.tape.ir.sizes import find_last_symbol, get_hint
from manyhands.engine.tape.ir.switches import CPU

_SEQUENCES = (list, tuple)


class UnsupportedOperator(Exception):
    """Raised when an ATen operator cannot be lowered to native instructions and is left to torch."""


@dataclass(eq=False)
class ProgramBuffer:
    """A block of memory that a native program uses. One without a ``storage`` is placed in the shared `Arena`."""

    size_B: int
    storage: Any = None
    #: An operand of the first instruction that writes this buffer, which that instruction may overwrite.
    replaces: ProgramBuffer | None = None
    device: torch.device = CPU
    #: Orders buffers as they were made, where a set would order them by address.
    serial: int = field(default_factory=itertools.count().__next__, init=False, repr=False)


class Expression:
    """The base of `View` and `Formula`, whose arithmetic operators build a symbolic elementwise `Formula`."""

    def __add__(self, other: Operand) -> Formula:
        return Formula("add", self, other)

    def __mul__(self, other: Operand) -> Formula:
        return Formula("mul", self, other)

    __radd__ = __add__
    __rmul__ = __mul__

    def __sub__(self, other: Operand) -> Formula:
        return Formula("sub", self, other)

    def __rsub__(self, other: Operand) -> Formula:
        return Formula("sub", other, self)

    def __truediv__(self, other: Operand) -> Formula:
        return Formula("div", self, other)

    def __rtruediv__(self, other: Operand) -> Formula:
        return Formula("div", other, self)

    def __neg__(self) -> Formula:
        return Formula("mul", self, -1)


Operand = Expression | float


class Formula(Expression):
    """A symbolic elementwise function of up to three operands; ``name`` is an operation of the native map kernel."""

    def __init__(self, name: str, *operands: Operand) -> None:
        self.name = name
        self.operands = operands


@dataclass(unsafe_hash=True)  # never changed; a frozen class takes four times as long to construct
class View(Expression):
    """A strided view of a program buffer, like a tensor over its storage. The offset and strides count elements."""

    buffer: ProgramBuffer
    offset: int
    shape: tuple[int, ...]
    stride: tuple[int, ...]
    dtype: torch.dtype = torch.float32

    @staticmethod
    def new(shape: Sequence[int], order: Sequence[int] | None = None, dtype: torch.dtype = torch.float32) -> View:
        """Return a dense view of a new buffer, whose dims lie in ``order``, the outermost first."""
        stride = [0] * len(shape)
        size = 1
        for dim in reversed(order or range(len(shape))):
            stride[dim] = size
            size *= shape[dim]
        return View(ProgramBuffer(size * dtype.itemsize), 0, tuple(shape), tuple(stride), dtype)

    @staticmethod
    def of(tensor: Tensor, buffer: ProgramBuffer | None = None) -> View:
        """Return a view with the shape and layout of ``tensor``, over ``buffer`` or the tensor's own storage."""
        if buffer is None:
            storage = tensor.untyped_storage()
            buffer = ProgramBuffer(storage.nbytes(), storage, device=tensor.device)
        return View(buffer, int(tensor.storage_offset()), tuple(tensor.shape), tensor.stride(), tensor.dtype)

    @property
    def size(self) -> int:
        """The number of elements."""
        return math.prod(self.shape)

    @property
    def order(self) -> list[int]:
        """The view's dims, sorted by decreasing stride in the recorded step."""
        return list(_sort_dims(self.stride))

    @property
    def is_constant(self) -> bool:
        """Whether it depends on no symbol."""
        return find_last_symbol((self.offset, self.shape, self.stride)) < 0

    @property
    def fills_buffer(self) -> bool:
        """Whether it has each element of its buffer once."""
        return self.buffer.size_B == self.size * self.dtype.itemsize and self.is_dense(self.order)

    @property
    def address(self) -> int:
        """The memory address of the first element; valid once the buffer is allocated."""
        return int(self.buffer.storage.data_ptr()) + self.offset * self.dtype.itemsize

    def to_tensor(self) -> Tensor:
        """Return a tensor over the view's memory; valid once the buffer is allocated."""
        return torch.empty(0, dtype=self.dtype, device="cpu").set_(
            self.buffer.storage, self.offset, self.shape, self.stride
        )

    def at_hints(self) -> View:
        """Return the view with the sizes of the recorded step."""
        shape, stride = (tuple(map(get_hint, sizes)) for sizes in (self.shape, self.stride))
        return View(self.buffer, get_hint(self.offset), shape, stride, self.dtype)

    def is_dense(self, order: Sequence[int] | None = None) -> bool:
        """Return whether the elements are stored without gaps, with the dims in ``order`` (default: contiguous)."""
        expected = 1
        for dim in reversed(order or range(len(self.shape))):
            if self.stride[dim] != expected and self.shape[dim] > 1:
                return False
            expected *= self.shape[dim]
        return True

    def restride(self, shape: Iterable[int], stride: Iterable[int]) -> View:
        """Return another view from the same first element, like `Tensor.as_strided`."""
        return View(self.buffer, self.offset, tuple(shape), tuple(stride), self.dtype)

    def permute(self, *dims: int) -> View:
        """Return the view with its dims reordered, like `Tensor.permute`."""
        return self.restride([self.shape[d] for d in dims], [self.stride[d] for d in dims])

    def unsqueeze(self, *dims: int) -> View:
        """Return the view with dims of size 1 inserted at the given positions of the result."""
        shape = list(self.shape)
        stride = list(self.stride)
        for dim in sorted(dims):
            shape.insert(dim, 1)
            stride.insert(dim, 0)
        return self.restride(shape, stride)

    def narrow(self, dim: int, start: int, length: int, step: int = 1) -> View:
        """Return a slice of the view along ``dim``, like `Tensor.narrow`, taking every ``step``-th index."""
        shape = (*self.shape[:dim], length, *self.shape[dim + 1 :])
        stride = (*self.stride[:dim], self.stride[dim] * step, *self.stride[dim + 1 :])
        return View(self.buffer, self.offset + start * self.stride[dim], shape, stride, self.dtype)


@dataclass(eq=False)
class Instruction:
    """One operation of a native program, with the buffers that it reads and writes. A buffer that it only partly
    writes, or adds to, may be among ``writes`` alone.
    """

    reads: set[ProgramBuffer]
    writes: set[ProgramBuffer]
    #: Whether it may draw random numbers or raise an error, so that it has to run even if nobody reads its results.
    has_effect: bool = field(default=False, kw_only=True)

    @property
    def is_observable(self) -> bool:
        """Whether it has an effect, or writes memory outside the arena; valid until the buffers are placed."""
        return self.has_effect or any(buffer.storage is not None for buffer in self.writes)


@dataclass(eq=False)
class Kernel(Instruction):
    """An instruction that calls a native library kernel. In ``arguments``, a view means its address and None null."""

    name: str
    arguments: list[Any]
    #: The most threads that its work pays for; zero counts as one. It may depend on the sizes.
    threads: int = 1
    #: Whether it draws from torch's generator.
    draws: bool = False
    #: The multiplications and additions of a matrix product or a convolution, by their definition.
    flops: int = 0


@dataclass(eq=False)
class TorchCall(Instruction):
    """An instruction that calls an ATen operator through torch, with views in place of tensors."""

    operator: Any
    args: list[Any]
    kwargs: dict[str, Any]
    #: One for each tensor that it returns, in flat order; None for an absent one, or an argument that it has changed.
    results: list[Any] = field(default_factory=list)
    #: Float32 flags for the rows of the first result. Where one is zero, any finite values will do.
    live_rows: View | None = None

    def list_views(self) -> list[View]:
        """Return its arguments and results that are tensors."""
        return [x for x in flatten([self.args, *self.kwargs.values(), self.results]) if type(x) is View]

    @functools.cached_property
    def has_half(self) -> bool:
        """Whether it reads or writes half precision."""
        return not HALF_DTYPES.isdisjoint([x.dtype for x in self.list_views()])


@dataclass(eq=False)
class PauseInstruction(Instruction):
    """An instruction at which the program pauses and Python goes on. All that it reads, and all that is observable,
    has been computed by then. Nothing moves up across it, since later inputs are not known yet.
    """

    #: Whether the backward pass follows. The forward pass is then complete.
    ends_forward: bool = False


@functools.lru_cache(maxsize=1024)
def _sort_dims(stride: tuple[int, ...]) -> Sequence[int]:
    return sorted(range(len(stride)), key=lambda dim: -get_hint(stride[dim]))


def list_forward(code: Iterable[Instruction]) -> list[Instruction]:
    """Return the instructions before the first backward pass."""
    return list(itertools.takewhile(lambda x: not (isinstance(x, PauseInstruction) and x.ends_forward), code))


def get_buffers(items: Iterable[object]) -> set[ProgramBuffer]:
    """Return the buffers of those of ``items`` that are views."""
    return {item.buffer for item in items if isinstance(item, View)}


def flatten(tree: Any) -> list[Any]:
    """Return the leaves of nested lists and tuples."""
    if not isinstance(tree, _SEQUENCES) or type(tree) is torch.Size:
        return [tree]
    leaves = []
    for item in tree:
        if isinstance(item, _SEQUENCES):
            leaves += flatten(item)
        else:
            leaves.append(item)
    return leaves


def get_channels_last_order(ndim: int) -> list[int]:
    """Return the order of a feature map's dims in which its channels are innermost."""
    return [0, *range(2, ndim), 1]


@dataclass(eq=False)
class AttentionCall(Instruction):
    """``y = dropout(softmax(scale * q @ k.mT + mask)) @ value``, or its backward pass if ``dy`` is an input.

    Tensors begin with the dims [batch, head, position], and a ``d`` before a name stands for its gradient. The forward
    pass leaves each query's ``log_sum`` for the backward pass. With ``inverse_sum``, that has only the largest score,
    beside which a huge mask would otherwise swallow the logarithm. The optional input ``kept`` has dropout's contiguous
    bools, and the scalar ``factor`` multiplies the three scales of the scores. Each gradient is optional.
    """

    reads: set[ProgramBuffer] = field(init=False)
    writes: set[ProgramBuffer] = field(init=False)
    inputs: dict[str, View]
    outputs: dict[str, View]
    #: Of the scores, and in their place for ``dq`` and ``dk``.
    scales: tuple[float, float, float]
    kept_scale: float = 1.0
    is_causal: bool = False
    #: Whether a query that sees no key gets zeros, and not NaN.
    is_safe: bool = True
    #: Whether the mask replaces the scores where it is not zero.
    fills: bool = False
    #: As `TorchCall.live_rows`, by [batch, query].
    live_rows: View | None = None

    def __post_init__(self) -> None:
        self.reads, self.writes = get_buffers(self.inputs.values()), get_buffers(self.outputs.values())
