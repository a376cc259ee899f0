"""Tensors that have a size but no values, for simulating thousands of workers.

torch's meta device does the same, but an operation there takes 10 to 300 µs, mostly in Python; here it takes less than
1 µs. Elementwise operations return a tensor of the same size, in-place ones the tensor itself, slices and views what
torch would, as far as strategies use them. Reading a value raises `MissingValuesError`.
"""

import math
from collections.abc import Callable, Mapping, Sequence
from typing import Any, cast

import torch
from torch import Tensor

from manyhands._internal.torch_compat.operators import FOREACH_PREFIX
from manyhands.errors import ManyhandsError

_META = torch.device("meta")
_REDUCTIONS = frozenset({"sum", "mean", "norm", "dot", "max", "min", "amax", "amin", "prod", "linalg_vector_norm"})


class MissingValuesError(ManyhandsError):
    """A value was read from a tensor that has only a size."""


class SizeOnlyTensor:
    """Behaves like a strided tensor of ``shape`` and ``dtype`` on the meta device, as far as strategies need it."""

    __slots__ = ("_base", "dtype", "nbytes", "shape")

    device = _META
    is_meta = True
    requires_grad = False
    layout = torch.strided
    grad = None

    def __init__(self, shape: tuple[int, ...], dtype: torch.dtype, base: SizeOnlyTensor | None = None) -> None:
        self.shape, self.dtype = shape, dtype
        self.nbytes = (shape[0] if len(shape) == 1 else math.prod(shape)) * dtype.itemsize
        self._base = base  # the tensor that this is a view of, or None

    @property  # type: ignore[misc]
    def __class__(self) -> type:
        """`Tensor`, so that `isinstance` accepts it."""
        return Tensor

    # -- what is known -------------------------------------------------------------------------------------------------

    def numel(self) -> int:
        """Return the number of elements."""
        return math.prod(self.shape)

    def dim(self) -> int:
        """Return the number of dims."""
        return len(self.shape)

    def element_size(self) -> int:
        """Return the bytes per element."""
        return self.dtype.itemsize

    def size(self, dim: int | None = None) -> Any:
        """Return the shape, or the size of one dim."""
        return self.shape if dim is None else self.shape[dim]

    def __len__(self) -> int:
        return self.shape[0]

    def is_contiguous(self) -> bool:
        """Return True: strides are not tracked."""
        return True

    def is_floating_point(self) -> bool:
        """Return whether the dtype is a floating-point one."""
        return self.dtype.is_floating_point

    def untyped_storage(self) -> SizeOnlyTensor:
        """Return the storage that all views of a tensor share."""
        return self if self._base is None else self._base

    @property
    def _cdata(self) -> int:
        """The identity of the storage, as in torch."""
        return id(self)

    def data_ptr(self) -> int:
        """Return the identity of the storage."""
        return id(self.untyped_storage())

    # -- parts and shapes ----------------------------------------------------------------------------------------------

    def __getitem__(self, at: Any) -> SizeOnlyTensor:
        shape = self.shape
        first = shape[0]
        if type(at) is slice:
            if at.stop == first and at.start == 0 and at.step is None:
                return self  # a view of everything
            lo, hi, step = at.indices(first)
            rows = hi - lo if step == 1 else -(-(hi - lo) // step)
            return SizeOnlyTensor((rows if rows > 0 else 0, *shape[1:]), self.dtype, self.untyped_storage())
        if isinstance(at, int):
            if not -first <= at < first:
                raise IndexError(at)
            return SizeOnlyTensor(shape[1:], self.dtype, self.untyped_storage())
        if isinstance(at, Tensor) and not at.dtype.is_floating_point and at.dtype is not torch.bool:
            return SizeOnlyTensor((*at.shape, *shape[1:]), self.dtype)
        raise MissingValuesError(f"an index of type {type(at).__name__}")

    def __setitem__(self, at: Any, value: Any) -> None:
        return

    def view(self, *shape: Any) -> SizeOnlyTensor:
        """Return a view with another shape or dtype."""
        if len(shape) == 1 and isinstance(shape[0], torch.dtype):
            dtype = shape[0]
            last = self.shape[-1] * self.dtype.itemsize // dtype.itemsize
            return SizeOnlyTensor((*self.shape[:-1], last), dtype, self.untyped_storage())
        new_shape = tuple(shape[0]) if len(shape) == 1 and isinstance(shape[0], Sequence) else shape
        if new_shape == (-1,) and len(self.shape) == 1:
            return self
        if -1 in new_shape:
            known_numel = -math.prod(new_shape)
            new_shape = tuple(self.numel() // known_numel if n == -1 else n for n in new_shape)
        return SizeOnlyTensor(new_shape, self.dtype, self.untyped_storage())

    reshape = view

    def flatten(self) -> SizeOnlyTensor:
        """Return a view with one dim."""
        return self.view(-1)

    def to(self, *what: Any, **_: Any) -> SizeOnlyTensor:
        """Return the tensor with another dtype; the device stays the same."""
        dtype = next((w for w in what if isinstance(w, torch.dtype)), self.dtype)
        return self if dtype is self.dtype else SizeOnlyTensor(self.shape, dtype)

    def unbind(self) -> list[SizeOnlyTensor]:
        """Return the slices along the first dim."""
        return [SizeOnlyTensor(self.shape[1:], self.dtype, self.untyped_storage())] * self.shape[0]

    def split(self, sizes: Sequence[int]) -> list[SizeOnlyTensor]:
        """Split along the first dim."""
        return [SizeOnlyTensor((n, *self.shape[1:]), self.dtype, self.untyped_storage()) for n in sizes]

    # -- arithmetic ----------------------------------------------------------------------------------------------------

    def new_empty(self, numel: int, *, dtype: torch.dtype | None = None) -> SizeOnlyTensor:
        """Return a new one-dimensional size-only tensor with ``numel`` elements."""
        return SizeOnlyTensor((numel,), dtype or self.dtype)

    def clone(self, **_: Any) -> SizeOnlyTensor:
        """Return a new tensor of the same size."""
        return SizeOnlyTensor(self.shape, self.dtype)

    def _like(self, *_: Any, **__: Any) -> SizeOnlyTensor:
        return SizeOnlyTensor(self.shape, self.dtype)

    def _itself(self, *_: Any, **__: Any) -> SizeOnlyTensor:
        return self

    __add__ = __radd__ = __sub__ = __rsub__ = __mul__ = __rmul__ = __truediv__ = __neg__ = __pow__ = _like
    __lt__ = __le__ = __gt__ = __ge__ = _like
    __iadd__ = __isub__ = __imul__ = __itruediv__ = _itself
    detach = copy_ = add_ = mul_ = _itself  # frequent, and faster than through `__getattr__`

    def __getattr__(self, name: str) -> Callable[..., SizeOnlyTensor]:
        if name.startswith("__"):
            raise AttributeError(name)
        if name in _REDUCTIONS:
            return lambda *_, **__: SizeOnlyTensor((), self.dtype)
        if name in ("item", "tolist", "numpy", "cpu", "any", "all", "nonzero", "isfinite", "sort"):
            raise MissingValuesError(name)
        return self._itself if name.endswith("_") else self._like

    def __float__(self) -> float:
        raise MissingValuesError("float")

    def __bool__(self) -> bool:
        raise MissingValuesError("bool")

    __int__ = __index__ = __float__

    @classmethod
    def __torch_function__(
        cls, func: Callable[..., Any], types: Any, args: Sequence[Any] = (), kwargs: Mapping[str, Any] | None = None
    ) -> Any:
        """Handle ``torch.add(x, y)`` and the like, and methods of real tensors with sized arguments."""
        name, out = func.__name__, (kwargs or {}).get("out")
        if out is not None:
            return out
        first = args[0]
        if type(first) is cls:
            return getattr(first, name)(*args[1:], **(kwargs or {}))
        if isinstance(first, Tensor):
            if name.endswith("_") or name == "__setitem__":
                return first
            return next(a for a in args if type(a) is cls)._like()
        if name.startswith(FOREACH_PREFIX):
            return None if name.endswith("_") else [x._like() for x in first]
        if name in ("cat", "stack"):
            n = sum(x.numel() for x in first)
            return SizeOnlyTensor((n,) if name == "cat" else (len(first), *first[0].shape), first[0].dtype)
        raise MissingValuesError(name)


def zeros(numel: int, dtype: torch.dtype) -> Tensor:
    """Allocate a communication buffer: size-only for floating-point dtypes other than float64, otherwise real zeros.

    Workers use float64 for control values that they synchronize.
    """
    payload = dtype.is_floating_point and dtype is not torch.float64
    return cast(Tensor, SizeOnlyTensor((numel,), dtype)) if payload else torch.zeros(numel, dtype=dtype)
