"""Normalize the arguments of a recurrent module, and convert its results back to the caller's layout."""

from collections.abc import Sequence
from dataclasses import dataclass
from itertools import accumulate
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.utils.rnn import PackedSequence

from manyhands._internal.torch_compat.modules import own_parameters, recurrent_weight_names
from manyhands.engine.operators.recurrence.stack import StackShape


def infer_stack_shape(module: nn.RNNBase, sequence: Any) -> StackShape | None:
    """Return the layer and sequence sizes of an RNN call; None for an empty or invalid sequence, or with
    ``proj_size``.
    """
    is_packed = isinstance(sequence, PackedSequence)
    x = sequence.data if is_packed else sequence
    if module.proj_size or not isinstance(x, Tensor) or x.is_nested or x.dim() not in (2, 3):
        return None
    if x.shape[-1] != module.input_size or x.numel() == 0 or not 0 <= module.dropout <= 1:
        return None
    offsets = _find_offsets(x, sequence.batch_sizes) if is_packed else None
    if is_packed:
        if offsets is None:
            return None
        steps = len(offsets) - 1
        batch = offsets[1]
        if sequence.sorted_indices is not None and sequence.sorted_indices.shape != (batch,):
            return None
    elif x.dim() == 2:
        steps = len(x)
        batch = 1
    else:
        steps, batch = x.shape[1::-1] if module.batch_first else x.shape[:2]
    dropout = module.dropout if module.training and module.num_layers > 1 else 0.0
    layers = (module.num_layers, 2 if module.bidirectional else 1, module.input_size, module.hidden_size)
    return StackShape(module.mode, *layers, module.bias, dropout, steps, batch, offsets)


def infer_functional_shape(
    mode: str,
    x: Tensor,
    batch_sizes: Tensor | None,
    *,
    states: Sequence[Tensor],
    weights: Sequence[Tensor],
    settings: Sequence[Any],
) -> StackShape | None:
    """Do what `infer_stack_shape` does for the arguments of `torch.lstm` and its kin, with time first in ``x``."""
    has_biases, layers, dropout, is_training, is_bidirectional = settings
    offsets = None if batch_sizes is None else _find_offsets(x, batch_sizes)
    if (batch_sizes is not None and offsets is None) or len(weights) < 2 or not 0 <= dropout <= 1:
        return None
    steps, batch = x.shape[:2] if offsets is None else (len(offsets) - 1, offsets[1])
    sizes = layers, 1 + is_bidirectional, x.shape[-1], weights[1].shape[-1]
    stack = StackShape(mode, *sizes, has_biases, dropout if is_training and layers > 1 else 0.0, steps, batch, offsets)
    shapes = [(layers * stack.directions, batch, stack.hidden)] * stack.states + stack.list_parameter_shapes()
    return stack if [x.shape for x in (*states, *weights)] == shapes else None


def _find_offsets(x: Tensor, batch_sizes: Tensor) -> tuple[int, ...] | None:
    sizes = batch_sizes.tolist()
    offsets = (0, *accumulate(sizes))
    return offsets if x.shape[:-1] == offsets[-1:] and sizes[-1] >= 1 and sizes == sorted(sizes, reverse=True) else None


@dataclass(frozen=True)
class RecurrentArguments:
    """The arguments of a recurrent module's call, with all shapes checked."""

    stack: StackShape
    sequence: Tensor | PackedSequence
    states: Sequence[Tensor]  # empty if none were given
    weights: Sequence[Tensor]
    batch_first: bool

    @classmethod
    def from_call(cls, module: nn.RNNBase, sequence: Any, hx: Any = None) -> RecurrentArguments | None:
        """Collect a call's arguments; None if its sequence is unsupported, or a shape is wrong."""
        stack = infer_stack_shape(module, sequence)
        if stack is None:
            return None
        states = () if hx is None else hx if stack.states == 2 else (hx,)
        if hx is not None and not (isinstance(states, tuple | list) and len(states) == stack.states):
            return None
        batch = (stack.batch,) if stack.packed or sequence.dim() == 3 else ()
        shapes = [(stack.layers * stack.directions, *batch, stack.hidden)] * len(states) + stack.list_parameter_shapes()
        parameters = own_parameters(
            module
        )  # ten times as fast as getattr, which finds pruned and parametrized weights too
        weights: list[Any] = [
            parameters[n] if n in parameters else getattr(module, n, None) for n in recurrent_weight_names(module)
        ]
        if [isinstance(x, Tensor) and x.shape for x in (*states, *weights)] != shapes:
            return None
        return cls(stack, sequence, states, weights, module.batch_first)

    @property
    def tensors(self) -> list[Tensor]:
        """The input sequence, the initial states and the weights, in the caller's layout."""
        x = self.sequence.data if isinstance(self.sequence, PackedSequence) else self.sequence
        return [x, *self.states, *self.weights]

    def get_operands(self) -> tuple[Tensor, Sequence[Tensor], Sequence[Tensor]]:
        """Return the sequence with time first, any initial states in the order of its samples, and the weights."""
        x, states = self.sequence, self.states
        if isinstance(x, PackedSequence):
            states = _permute_states(states, x.sorted_indices)
            x = x.data
        elif x.dim() == 2:
            x = x.unsqueeze(1)
            states = [state.unsqueeze(1) for state in states]
        elif self.batch_first:
            x = x.transpose(0, 1)
        return x, states, self.weights

    def pack_result(self, y: Tensor, *states: Tensor) -> tuple[Any, Any]:
        """Convert the output and the final states to what torch's module returns."""
        x = self.sequence
        output: Tensor | PackedSequence
        if isinstance(x, PackedSequence):
            output = x._replace(data=y)
            states = _permute_states(states, x.unsorted_indices)
        elif x.dim() == 2:
            output = y.squeeze(1)
            states = tuple(state.squeeze(1) for state in states)
        else:
            output = y.transpose(0, 1) if self.batch_first else y
        return output, states if len(states) == 2 else states[0]


def _permute_states(states: Sequence[Tensor], order: Tensor | None) -> tuple[Tensor, ...]:
    return tuple(state if order is None else torch.index_select(state, 1, order) for state in states)
