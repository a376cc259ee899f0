"""Plans the rows that make and check tensors with the layout of a `View`. ``sizes`` gives the values of the symbols."""

from __future__ import annotations

import functools
from typing import Any

from torch import Tensor, UntypedStorage

from manyhands._internal.torch_compat.tensors import allocate_strided
from manyhands.engine.operators.bindings import walker as w
from manyhands.engine.operators.bindings.walker import Table, WalkerRow
from manyhands.engine.tape.ir.instructions import View
from manyhands.engine.tape.ir.memory import MAX_SERIAL_COPY_B, with_strides
from manyhands.engine.tape.ir.tables import plan_sizes


def plan_empty(view: View, sizes: Any) -> WalkerRow:
    """Return the row that gives a new tensor without values."""
    return w.apply(allocate_strided, plan_sizes((tuple(view.shape), tuple(view.stride), view.dtype), sizes))


def is_small_block(view: View) -> bool:
    """Return whether `plan_block_copy` takes a view."""
    return view.is_constant and view.is_dense(view.order) and view.size * view.dtype.itemsize <= MAX_SERIAL_COPY_B


def plan_block_copy(view: View, address: Any) -> WalkerRow:
    """Return the row that gives a new tensor with the values at an address."""
    x = w.local("clone")
    return w.do(w.let(x, plan_empty(view, ())), plan_fill(view, x, address), x)


def plan_fill(view: View, x: WalkerRow, address: Any) -> WalkerRow:
    """Return the row that copies those values into ``x``."""
    return w.copy(w.call(Tensor.data_ptr, x), address, view.size * view.dtype.itemsize)


def plan_with_strides(view: View, x: WalkerRow, sizes: Any) -> WalkerRow:
    """Return the row that does what `with_strides` does."""
    return w.call(_load_with_strides(), x, plan_sizes((tuple(view.shape), tuple(view.stride), view.dtype), sizes))


@functools.cache
def _load_with_strides() -> Table:
    x, form = w.argument(0), w.argument(1)
    fits = w.all_of(
        w.equal(w.tuple_of(w.fields(x, Tensor).shape, w.call(Tensor.stride, x), w.fields(x, Tensor).dtype), form),
        w.fields(x, Tensor).is_cpu,
        w.call(UntypedStorage.nbytes, w.call(Tensor.untyped_storage, x)),
    )
    convert = w.call(with_strides, x, *(w.item(form, n) for n in range(3)))
    return w.make_table("with_strides", ["x", "form"], w.choose(fits, x, convert))
