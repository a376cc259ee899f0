"""The native matrix product, for single calls outside a program."""

from __future__ import annotations

from torch import Tensor

from manyhands.engine.operators.bindings.kernels import count_threads, load_timed_kernel, point_to


def multiply(
    a: Tensor, b: Tensor, addend: Tensor | None = None, *, out: Tensor | None = None, threads: int | None = None
) -> Tensor:
    """Return ``a @ b + addend``. The factors have any strides; ``addend`` is a contiguous row, or ``out`` itself."""
    (rows, depth), columns = a.shape, b.shape[1]
    out = a.new_empty((rows, columns)) if out is None else out
    load_timed_kernel("mh_multiply", "lllpllpllppli")(
        *(rows, columns, depth),
        *(point_to(a), *a.stride()),
        *(point_to(b), *b.stride()),
        *(point_to(out), point_to(addend), columns if addend is out else 0),
        threads or count_threads(),
    )
    return out
