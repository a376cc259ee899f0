"""Says packing, a small LSTM on packed sequences, and unpacking in calls that a log can hold.

The lengths become indices, which are inputs of the program. The LSTM runs on padded sequences, with one more feature
that closes the input gate and opens the forget gate after a sequence's end, so that its last cell state stays.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor, nn

from manyhands._internal.torch_compat.tensors import PACK_SEQUENCES, PAD_SEQUENCES

#: Padding costs more in a wider layer, which keeps its kernel for packed sequences.
MAX_HIDDEN_SIZE = 64
#: The sigmoid of this is exactly one, and that of its negative zero.
SATURATED = 1e6
#: Makes one call of the step, given its function and arguments.
Call = Callable[..., Any]


def takes_layer(module: nn.Module) -> bool:
    """Return whether a module's call on packed sequences may be a part of a program."""
    return isinstance(module, nn.LSTM) and module.hidden_size <= MAX_HIDDEN_SIZE and not module.proj_size


def _find_present(counts: Tensor) -> Tensor | None:
    """Return a mask whose rows have ``counts`` true values; None unless those are positive, and never rise."""
    if type(counts) is not Tensor or counts.dtype is not torch.int64 or counts.dim() != 1 or not counts.is_cpu:
        return None
    values = counts.tolist()
    is_valid = values and values[-1] > 0 and values == sorted(values, reverse=True)
    return torch.arange(values[0]) < counts[:, None] if is_valid else None


def _number_rows(present: Tensor) -> Tensor:
    """Return the packed row for each time and sequence. After its end, a sequence has its first row again."""
    return torch.where(present, present.flatten().cumsum(0).view(present.shape) - 1, torch.arange(present.shape[1]))


def _pack(call: Call, x: Tensor, lengths: Tensor, is_batch_first: bool) -> Any:
    if (present := _find_present(lengths)) is None or x.dim() != 3:
        return None
    count, length = x.shape[:2] if is_batch_first else x.shape[1::-1]
    if len(present) != count or present.shape[1] > length or not x.numel():
        return None
    times, sequences = present.T.nonzero(as_tuple=True)
    rows = sequences * length + times if is_batch_first else times * count + sequences
    return call(torch.index_select, call(torch.flatten, x, 0, 1), 0, rows), present.sum(0)


def _pad(call: Call, data: Tensor, batch_sizes: Tensor, is_batch_first: bool, value: float, length: int) -> Any:
    present = _find_present(batch_sizes)
    if present is None or data.dim() != 2 or len(data) != batch_sizes.sum() or length < len(present):
        return None
    present = torch.cat([present, present.new_zeros(length - len(present), present.shape[1])])
    padded = call(torch.masked_fill, call(torch.embedding, data, _number_rows(present)), ~present[..., None], value)
    return call(torch.transpose, padded, 0, 1) if is_batch_first else padded, present.sum(0)


def _run_lstm(
    call: Call, data: Tensor, batch_sizes: Tensor, state: Sequence[Tensor], weights: Sequence[Tensor], *options: Any
) -> Any:
    if (present := _find_present(batch_sizes)) is None or data.dim() != 2 or len(data) != batch_sizes.sum():
        return None
    has_bias, layers, dropout, is_training, is_bidirectional = options
    count, width, each, directions = present.shape[1], state[1].shape[-1], 2 + 2 * has_bias, 1 + is_bidirectional
    has_states = [x.shape for x in state] == [(layers * directions, count, width)] * 2
    if width > MAX_HIDDEN_SIZE or len(weights) != each * layers * directions or not has_states:
        return None
    (times, sequences), last = present.nonzero(as_tuple=True), present.sum(0) - 1
    rows, places, ends = [_number_rows(present)], [times * count + sequences], last * count + torch.arange(count)
    if is_bidirectional:
        rows.append(rows[0].gather(0, (last - torch.arange(len(present))[:, None]).clamp(min=0)))
        places.append((last[sequences] - times) * count + sequences)
    is_over = ~present[..., None]
    gates = torch.tensor([-SATURATED, SATURATED, 0, 0], dtype=data.dtype).repeat_interleave(width)[:, None]
    hidden, cells = [], []
    for layer in range(layers):
        data = call(torch.dropout, data, dropout, True) if layer and dropout and is_training else data
        outputs = []
        for direction in range(directions):
            number = layer * directions + direction
            first, *others = weights[number * each : (number + 1) * each]
            x = call(torch.masked_fill, call(torch.embedding, data, rows[direction]), is_over, 0.0)
            x = call(torch.cat, [x, is_over.to(data.dtype)], 2)
            own = [call(torch.narrow, part, 0, number, 1) for part in state]
            first = call(torch.cat, [first, gates], 1)
            y, _, cell = call(torch.lstm, x, own, [first, *others], has_bias, 1, 0.0, is_training, False, False)
            y = call(torch.flatten, y, 0, 1)
            outputs.append(call(torch.index_select, y, 0, places[direction]))
            hidden.append(call(torch.index_select, y, 0, ends))
            cells.append(cell)
        data = call(torch.cat, outputs, 1) if is_bidirectional else outputs[0]
    return data, call(torch.stack, hidden), call(torch.cat, cells)


#: Each takes a `Call` and torch's arguments, of which the second has real counts. None leaves the call to torch.
REWRITES: dict[Any, Callable[..., Any]] = {PACK_SEQUENCES: _pack, PAD_SEQUENCES: _pad, torch.lstm: _run_lstm}
