"""The native matrix product, for single calls outside a program."""

from __future__ import annotations

from torch import Tensor

from manyhands.operators.bindings.kernels import count_threads, get_address, load_timed_kernel


def multiply(
    a: Tensor, b: Tensor, addend: Tensor | None = None, *, out: Tensor | None = None, threads: int | None = None
) -> Tensor:
    """Return ``a @ b + addend``. The factors have any strides; ``addend`` is a contiguous row, or ``out`` itself."""
    (rows, depth), columns = a.shape, b.shape[1]
    out = a.new_empty((rows, columns)) if out is None else out
    load_timed_kernel("mh_multiply", "lllpllpllppli")(
        *(rows, columns, depth),
        *(a.data_ptr(), *a.stride()),
        *(b.data_ptr(), *b.stride()),
        *(out.data_ptr(), get_address(addend), columns if addend is out else 0),
        threads or count_threads(),
    )
    return out
