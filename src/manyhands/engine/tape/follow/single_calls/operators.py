"""Rules that give torch's functional calls to the algorithms of `manyhands.operators`, as its modules would choose."""

import functools
from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor

from manyhands._internal.torch_compat.kernels import builtin_linear
from manyhands.engine.kernels.bindings.kernels import can_compute
from manyhands.engine.operators import linear
from manyhands.engine.operators.convolution.module import analyze_call
from manyhands.engine.operators.convolution.rule import choose_conv_algorithm
from manyhands.engine.operators.operator import TORCH
from manyhands.engine.operators.recurrence.arguments import infer_functional_shape
from manyhands.engine.operators.recurrence.budget import SweepMethod
from manyhands.engine.operators.recurrence.rule import choose_native_algorithm, is_native_faster
from manyhands.engine.operators.recurrence.through_time import run_through_time
from manyhands.engine.tape.follow.single_calls.native_call import CallRule, NativeCall


def _choose_linear(input: Tensor, weight: Tensor, bias: Tensor | None = None) -> NativeCall | None:
    if weight.dim() != 2 or not linear.is_blocked_faster(input, *weight.shape):
        return None
    if not linear.supports_operands(input, weight, bias):
        return None
    return NativeCall(linear.BLOCKED, functools.partial(linear.multiply_blocked, input, weight, bias))


def _choose_convolution(
    input: Tensor,
    weight: Tensor,
    bias: Tensor | None = None,
    stride: Any = 1,
    padding: Any = 0,
    dilation: Any = 1,
    groups: int = 1,
) -> NativeCall | None:
    pairs = [(x, x) if type(x) is int else x for x in (stride, padding, dilation)]
    call = analyze_call(input, weight, bias, (*pairs, groups, "zeros"))
    if call is None or (name := choose_conv_algorithm(call.problem, input.requires_grad)) == TORCH:
        return None
    return NativeCall(name, functools.partial(call.run, name, input, weight, bias))


def _choose_recurrence(mode: str, x: Tensor, /, *args: Any) -> NativeCall | None:
    if len(args) != 8:
        return None
    is_packed = not isinstance(args[2], bool)
    batch_sizes, hx, weights, *settings, batch_first = (*args, False) if is_packed else (None, *args)
    states: Sequence[Tensor] = hx if mode == "LSTM" else [hx]
    if not can_compute(x, *states, *weights) or x.dim() != 3 - is_packed:
        return None
    x = x.transpose(0, 1) if batch_first else x
    stack = infer_functional_shape(mode, x, batch_sizes, states=states, weights=weights, settings=settings)
    if stack is None or not is_native_faster(stack, backward=torch.is_grad_enabled()):
        return None
    threads = torch.get_num_threads()
    method = SweepMethod(choose_native_algorithm(stack, threads), threads)

    def run() -> tuple[Tensor, ...]:
        y, *finals = run_through_time(stack, x, states, weights, method=method)
        return y.transpose(0, 1) if batch_first else y, *finals

    call = NativeCall(method.algorithm, run, draws=bool(stack.dropout))
    return call if all(map(Tensor.is_contiguous, weights)) else None


RULES: dict[Any, CallRule] = {
    builtin_linear: _choose_linear,
    torch.conv2d: _choose_convolution,
    torch.lstm: functools.partial(_choose_recurrence, "LSTM"),
    torch.gru: functools.partial(_choose_recurrence, "GRU"),
    torch.rnn_tanh: functools.partial(_choose_recurrence, "RNN_TANH"),
    torch.rnn_relu: functools.partial(_choose_recurrence, "RNN_RELU"),
}
