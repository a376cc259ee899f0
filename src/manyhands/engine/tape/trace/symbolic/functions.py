"""Replaces torch functions whose C++ pins sizes by the operators that it would call.

The logged step has run them, so only conditions on sizes need checking. One that returns `NotImplemented` has done
nothing, and leaves the call to torch.
"""

import contextlib
import functools
import math
from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor
from torch.nn import functional as F

from manyhands._internal.torch_compat.autograd import alias_with_history
from manyhands._internal.torch_compat.operators import call_composite, find_upsampling_operator, override_operator
from manyhands.engine.tape.lower.rules.recurrent import LSTM_MODE
from manyhands.engine.tape.trace.symbolic.views import expect


def _interpolate(
    input: Tensor,
    size: Any = None,
    scale_factor: Any = None,
    mode: str = "nearest",
    align_corners: bool | None = None,
    **options: Any,
) -> Any:
    ndim = input.ndim - 2
    given = scale_factor if size is None else size
    given = given if isinstance(given, list | tuple) else [given] * ndim
    if mode == "area" or any(options.values()) or any(isinstance(x, Tensor) for x in given):
        return NotImplemented
    scales = [float(x) for x in given] if size is None else []
    if scales:
        given = [math.floor(n * scale) for n, scale in zip(input.shape[2:], scales, strict=True)]
    alignment = [] if mode.startswith("nearest") else [bool(align_corners)]
    return find_upsampling_operator(mode, ndim)(input, given, *alignment, *scales)


def _count_indexed_dims(item: Any) -> int:
    if item is None or item is ... or isinstance(item, bool):
        return 0
    expect(isinstance(item, int | slice | torch.SymInt | Tensor))
    return item.ndim if isinstance(item, Tensor) and item.dtype in (torch.bool, torch.uint8) else 1


def _subscript(x: Tensor, index: Any, *value: Any) -> Any:
    """Get or set items. Symbolic integers are applied first, as torch applies all integers before tensors."""
    items = list(index) if type(index) is tuple else [index]
    if torch.SymInt not in map(type, items):
        return NotImplemented
    counts = list(map(_count_indexed_dims, items))
    skipped = x.ndim - sum(counts)
    rest = []
    dim = 0
    for item, count in zip(items, counts, strict=True):
        if isinstance(item, torch.SymInt):
            x = x.select(dim, item)
        else:
            rest.append(item)
            dim += skipped if item is ... else count
    return x.__setitem__(tuple(rest), *value) if value else x[tuple(rest)]


def _pin_numbers(func: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
    """Call a function whose backward formula rejects symbolic numbers."""

    def pin(x: Any) -> Any:
        return int(x) if isinstance(x, torch.SymInt) else float(x) if isinstance(x, torch.SymFloat) else x

    return func(*map(pin, args), **{key: pin(x) for key, x in kwargs.items()})


def _split_gates(gates: Tensor, count: int) -> Sequence[Tensor]:
    return gates.unsafe_split(gates.shape[1] // count, 1)


def _advance_gru(gates: Tensor, h: Tensor, weight: Tensor, bias: Tensor | None = None) -> Tensor:
    expect(gates.shape == (h.shape[0], 3 * h.shape[1]))
    inputs = _split_gates(gates, 3)
    states = _split_gates(F.linear(h, weight, bias), 3)
    reset, update = (states[n].add_(inputs[n]).sigmoid_() for n in range(2))
    candidate = inputs[2].add(states[2].mul_(reset)).tanh_()
    return (h - candidate).mul_(update).add_(candidate)


def _run_lstm_cell(x: Tensor, state: Sequence[Tensor], *weights: Tensor) -> tuple[Tensor, Tensor]:
    h, c = state
    expect(h.shape == c.shape and h.shape[0] == x.shape[0])
    admit, forget, candidate, emit = _split_gates(F.linear(h, *weights[1::2]).add_(F.linear(x, *weights[::2])), 4)
    admit.sigmoid_()
    forget.sigmoid_()
    candidate.tanh_()
    emit.sigmoid_()
    c = (forget * c).add_(admit * candidate)
    return emit * c.tanh(), c


def _sweep_gru(x: Tensor, state: list[Tensor], weights: list[Tensor], is_reversed: bool, *_: Any) -> Any:
    order = -1 if is_reversed else 1
    for gates in F.linear(x, *weights[::2]).unbind()[::order]:
        state.append(_advance_gru(gates, state[-1], *weights[1::2]))
    return torch.stack(state[1:][::order]), state[-1]


def _sweep_lstm(x: Tensor, state: list[Tensor], weights: list[Tensor], is_reversed: bool, *options: Any) -> Any:
    zeros = functools.partial(torch.ops.aten.zeros, dtype=x.dtype, layout=x.layout, device=x.device)
    biases = weights[2:] or [zeros(weight.shape) for weight in weights]
    tensors = x, *weights[:2], *biases, *state
    return torch.ops.aten.mkldnn_rnn_layer(*tensors, is_reversed, [], LSTM_MODE, weights[1].shape[1], *options)[:3]


def _run_layers(sweep: Callable[..., Any], x: Tensor, state: Any, weights: Any, *args: Any) -> Any:
    has_biases, layers, dropout, is_training, is_bidirectional, batch_first = args
    if not isinstance(has_biases, bool):  # the sequences are packed
        return NotImplemented
    directions = 1 + is_bidirectional
    count = 4 if has_biases else 2
    x = x.transpose(0, 1) if batch_first else x
    if sweep is _sweep_lstm:
        has_kernel = torch.backends.mkldnn.is_available() and torch.backends.mkldnn.enabled  # type: ignore[no-untyped-call]
        if not (has_kernel and x.dtype is torch.float32 and x.numel() and len(weights) == layers * directions * count):
            return NotImplemented
        x, *state = (tensor.contiguous() for tensor in (x, *state))
    else:
        state = [state.unbind()]
    expect(all(len(part) == layers * directions for part in state))
    options = layers, has_biases, is_bidirectional, batch_first, is_training
    results = []
    for layer in range(layers):
        if layer and dropout and is_training:
            x = torch.dropout(x, dropout, True)
        for n in range(layer * directions, (layer + 1) * directions):
            own = weights[n * count : (n + 1) * count]
            results.append(sweep(x, [part[n] for part in state], own, bool(n % directions), *options))
        outputs, *ends = zip(*results, strict=True)
        x = torch.cat(outputs[-2:], -1 if sweep is _sweep_lstm else 2) if is_bidirectional else outputs[-1]
    state = [torch.stack(parts) for parts in ends]
    return x.transpose(0, 1) if batch_first else x, *state


_POWERS = torch.pow, Tensor.pow, Tensor.pow_, Tensor.__pow__, Tensor.__ipow__
REPLACEMENTS: dict[Any, Callable[..., Any]] = {
    Tensor.__getitem__: _subscript,
    Tensor.__setitem__: _subscript,
    **{func: functools.partial(_pin_numbers, func) for func in _POWERS},
    F.interpolate: _interpolate,
    F.max_pool1d: lambda *args, **kwargs: F.max_pool1d_with_indices(*args, **kwargs)[0],
    torch.max_pool1d: lambda *args, **kwargs: torch.max_pool1d_with_indices(*args, **kwargs)[0],
    torch.lstm: functools.partial(_run_layers, _sweep_lstm),
    torch.gru: functools.partial(_run_layers, _sweep_gru),
    torch.lstm_cell: _run_lstm_cell,
    torch.gru_cell: lambda x, h, *weights: _advance_gru(F.linear(x, *weights[::2]), h, *weights[1::2]),
}


# -- matmul ------------------------------------------------------------------------------------------------------------
# Keeps the sizes of batched matrix products symbolic before torch 2.13, whose ``matmul`` reads them as integers.
#
# Torch's C++ calls that operator too, in ``linear`` and in attention, so it is replaced in the dispatcher. This
# calls the same operators as ``_matmul_impl`` in torch's ``LinearAlgebra.cpp``.


def _multiply(a: Tensor, b: Tensor) -> Any:
    if max(a.ndim, b.ndim) < 3 or min(a.ndim, b.ndim) < 2:
        return call_composite(torch.ops.aten.matmul.default, (a, b), {})
    if b.ndim == 2 and (b.requires_grad or _has_even_rows(a)):
        return _multiply_rows(a, b)
    if a.ndim == 2 and a.requires_grad:
        return _multiply_rows(b.mT, a.t()).mT.contiguous()
    if a.ndim == b.ndim == 3 and bool(a.shape[0] == 1) != bool(b.shape[0] == 1):
        return _multiply(a.squeeze(0), b) if a.shape[0] == 1 else _multiply(a, b.squeeze(0))
    left, right = ([1] * (max(a.ndim, b.ndim) - x.ndim) + [*x.shape[:-2]] for x in (a, b))
    batch = [m if n == 1 else n for n, m in zip(left, right, strict=True)]
    a, b = (x.expand([*batch, *x.shape[-2:]]).reshape([math.prod(batch), *x.shape[-2:]]) for x in (a, b))
    return alias_with_history(a.bmm(b), [*batch, a.shape[1], b.shape[2]])


def _has_even_rows(x: Tensor) -> bool:
    return all(x.stride(dim - 1) == x.stride(dim) * x.shape[dim] for dim in range(1, x.ndim - 1))


def _multiply_rows(x: Tensor, matrix: Tensor) -> Tensor:
    *rows, width = x.shape
    return alias_with_history(x.reshape([math.prod(rows), width]).mm(matrix), [*rows, matrix.shape[1]])


#: A context in which this thread's products keep their sizes.
use_symbolic_matmul = override_operator("matmul", _multiply) if torch.__version__ < "2.13" else contextlib.nullcontext
