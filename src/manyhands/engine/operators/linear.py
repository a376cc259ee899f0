"""A linear layer that is blocked, vectorized and batched, in float32 or, for inference, in 8-bit fixed point.

    y = x · Wᵀ + b          dx = dy · W          dW = dyᵀ · x          db = Σ dy          x has a row for each sample

A BLAS copies the weights into a layout of its own in every call, which few samples do not pay for. ``blocked`` reads
them once in place, for all samples together, and packs only for large batches. Those use the processor's matrix unit
where there is one. It equals torch up to rounding. ``int8`` is an approximation; see `fixed_point`.

Vanhoucke, Senior and Mao (2011), "Improving the speed of neural networks on CPUs".

Each product costs 2 · samples · inputs · outputs operations.
"""

from typing import Any, Self

import torch
from torch import Tensor, nn
from torch.nn import functional as F

from manyhands._internal.registry import Reference
from manyhands._internal.torch_compat.modules import own_children, own_parameters
from manyhands.engine.kernels.bindings import library
from manyhands.engine.kernels.bindings.kernels import (
    can_compute,
    is_plain,
    is_torch_tracing,
    multiply,
)
from manyhands.engine.operators import fixed_point
from manyhands.engine.operators.operator import TORCH, Operator, can_replace_torch

BLOCKED, INT8 = "blocked", "int8"
#: The kernels count features in 32 bits, with room for a tile; samples and offsets have 64.
_MAX_FEATURES = 2**30
#: Multiply-adds that pay for waking one more thread: about 5 µs of work.
_MIN_WORK_PER_THREAD = 2**17
#: Where ``blocked`` beat MKL on a Zen 3, also when MKL took its kernels for Intel's processors: samples, features on
#: either side, and weights for each thread. MKL does not pack for one sample, and from about 16 on its packing pays.
_FAST_BATCH_SIZES = range(2, 9)
_MIN_FEATURES = 256
_MIN_WEIGHTS = 2**19
_MIN_WEIGHTS_WITH_BACKWARD = 2**21
#: The fewest weights, and multiply-adds for each thread, at which Intel's matrix unit saves more than its call costs.
_MIN_MATRIX_UNIT_WEIGHTS, _MIN_MATRIX_UNIT_WORK = 2**16, 2**24


def reference(input: Tensor, weight: Tensor, bias: Tensor | None = None) -> Tensor:
    """Compute a linear layer's output in plain torch."""
    output = input @ weight.T
    return output if bias is None else output + bias


class Linear(Operator, nn.Linear):
    """A linear layer in blocked float32 or in 8-bit fixed point.

        layer = Linear(2048, 2048, algorithm="int8").eval()
        with torch.no_grad():
            layer(torch.randn(8, 2048))

    ``int8`` computes in evaluation mode when no gradient is needed, for up to 133,144 inputs. Torch computes all other
    calls, and all with a weight that is parametrized or not contiguous.

    The 8-bit weights are kept between calls, but never saved or copied. They are made anew after ``train()``,
    ``eval()``, ``load_state_dict``, ``.to()``, a call in floats, and when the weight is replaced or changed in place.
    Writes that torch does not count (``.data``, flat vectors, other processes) are found by comparing about 2,000
    weights in every call. That finds a step of training, and any change of a whole column or of a hundredth of the rows
    in one block. After such a write to single rows or numbers, call ``eval()`` again.
    """

    paper = Reference(
        "V. Vanhoucke, A. Senior, M. Z. Mao",
        "Improving the speed of neural networks on CPUs",
        2011,
        "NIPS Workshop on Deep Learning and Unsupervised Feature Learning",
        survey="IV",
    )
    replaces = nn.Linear
    algorithms = (BLOCKED, INT8)
    approximate = (INT8,)

    _quantised: fixed_point.QuantizedWeights | None = None

    def forward(self, input: Tensor) -> Tensor:
        """Map ``(…, in_features)`` to ``(…, out_features)``."""
        if self._quantised is not None:
            if (output := self._forward_cached_int8(input)) is not None:
                return output
            self._drop_quantized()
        algorithm = self.choose_algorithm(input)
        if algorithm == TORCH:
            return F.linear(input, self.weight, self.bias)
        weight, bias = self._get_weight_and_bias()
        if algorithm == INT8:
            self._quantised = quantized = fixed_point.QuantizedWeights(weight, bias, torch.get_num_threads())
            return quantized.forward(input, _choose_threads(input, weight))[0]
        return multiply_blocked(input, weight, bias)

    def supports(self, algorithm: str, *inputs: Any) -> bool:
        if "parametrizations" in own_children(self):  # they compute the weight whenever it is read
            return False
        (input,) = inputs
        weight, bias = self._get_weight_and_bias()
        if not supports_operands(input, weight, bias):
            return False
        if algorithm == INT8:
            return weight.shape[1] <= fixed_point.MAX_IN_FEATURES and not (
                self.training or _needs_gradient(input, weight, bias)
            )
        return algorithm == BLOCKED

    def workspace_B(self, algorithm: str, *inputs: Any) -> int:
        input: Tensor = inputs[0]
        samples = input.numel() // self.weight.shape[1]
        copied = 0 if input.is_contiguous() else input.numel()
        if algorithm == INT8:
            return 4 * copied + fixed_point.workspace_B(samples, self.weight)
        if _needs_gradient(input, self.weight, self.bias):
            copied += samples * len(self.weight)  # the outputs' gradient may arrive with any strides
        return 4 * copied

    def suggest_algorithm(self, *inputs: Any) -> str:
        return BLOCKED if is_blocked_faster(inputs[0], self.out_features, self.in_features) else TORCH

    def set_algorithm(self, algorithm: str) -> None:
        super().set_algorithm(algorithm)
        self._drop_quantized()

    def train(self, mode: bool = True) -> Self:
        """Set the mode, and drop the 8-bit weights."""
        self._drop_quantized()
        return super().train(mode)

    def _apply(self, *args: Any, **kwargs: Any) -> Any:
        self._drop_quantized()
        return super()._apply(*args, **kwargs)  # type: ignore[no-untyped-call]

    def _load_from_state_dict(self, *args: Any, **kwargs: Any) -> None:
        self._drop_quantized()
        super()._load_from_state_dict(*args, **kwargs)

    def __getstate__(self) -> dict[str, Any]:
        state = super().__getstate__()  # type: ignore[no-untyped-call]
        return {name: value for name, value in state.items() if name != "_quantised"}

    def _drop_quantized(self) -> None:
        vars(self).pop("_quantised", None)

    def _get_weight_and_bias(self) -> tuple[Any, Any]:
        """Return weight and bias, a few microseconds faster than ``Module.__getattr__``."""
        parameters = own_parameters(self)
        attributes = self.__dict__
        if "weight" in attributes or "bias" in attributes or len(parameters) != 2:  # pruned, for example
            return self.weight, self.bias
        return parameters["weight"], parameters["bias"]

    def _forward_cached_int8(self, input: Tensor) -> Tensor | None:
        """Compute the outputs with the cached 8-bit weights; None if those are stale or do not apply.

        It leaves out what `supports` has checked before: for one sample Python is a third of the time.
        """
        quantized = self._quantised
        weight, bias = self._get_weight_and_bias()
        if quantized is None or self.algorithm != INT8 or self.training:
            return None
        if not quantized.is_valid_for(input, weight, bias) or _needs_gradient(input, weight, bias):
            return None
        output, stale = quantized.forward(input, _choose_threads(input, weight))
        return None if stale else output


def supports_operands(input: Tensor | None, weight: Tensor, bias: Tensor | None) -> bool:
    """Return whether the kernels can compute a linear layer on these tensors now."""
    if input is None or not can_replace_torch(input, weight, bias) or weight.dim() != 2 or not weight.is_contiguous():
        return False
    outputs, features = weight.shape
    if not input.dim() or input.shape[-1] != features or max(outputs, features) > _MAX_FEATURES:
        return False
    return bias is None or (bias.shape == (outputs,) and bias.is_contiguous())


def is_blocked_faster(input: Tensor, outputs: int, features: int) -> bool:
    """Return whether ``blocked`` is clearly faster than torch, judging by sizes."""
    if outputs * features < _MIN_MATRIX_UNIT_WEIGHTS or is_torch_tracing() or not is_plain(input):
        return False
    samples, threads = input.numel() // features, torch.get_num_threads()
    if samples * outputs * features >= _MIN_MATRIX_UNIT_WORK * threads:
        is_wide = max(samples, outputs) >= 64 * threads and min(samples, outputs, features) >= 64
        if is_wide and library.uses_matrix_unit(samples, outputs, features):
            return True
    if min(outputs, features) < _MIN_FEATURES or samples not in _FAST_BATCH_SIZES:
        return False
    large = _MIN_WEIGHTS_WITH_BACKWARD if torch.is_grad_enabled() else _MIN_WEIGHTS
    # On Arm torch has another BLAS, which has not been measured.
    return outputs * features >= large * threads and library.get_instruction_set().startswith("avx")


def multiply_blocked(input: Tensor, weight: Tensor, bias: Tensor | None) -> Tensor:
    """Compute a linear layer by ``blocked``, on tensors that pass `supports_operands`."""
    compute = _BlockedLinearFunction.apply if _needs_gradient(input, weight, bias) else _forward
    output: Tensor = compute(input, weight, bias)
    return output


class _BlockedLinearFunction(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, input: Tensor, weight: Tensor, bias: Tensor | None) -> Tensor:
        """Compute the output. As in torch, the input is saved only if the weight needs a gradient, and vice versa."""
        needs_input_grad, needs_weight_grad, _ = ctx.needs_input_grad
        ctx.save_for_backward(input if needs_weight_grad else None, weight if needs_input_grad else None)
        ctx.shapes = (input.shape, weight.shape)
        ctx.threads = _choose_threads(input, weight)
        return _forward(input, weight, bias)

    @staticmethod
    def backward(ctx: Any, dy: Tensor) -> tuple[Tensor | None, ...]:
        """Compute the gradients; with torch if they need a graph, or if an operand has changed since forward."""
        input, weight = saved = ctx.saved_tensors
        input_shape, (outputs, features) = ctx.shapes
        rows = dy.reshape(-1, outputs)
        db = rows.sum(0) if ctx.needs_input_grad[2] else None
        same_shapes = all(x is None or x.shape == shape for x, shape in zip(saved, ctx.shapes, strict=True))
        if torch.is_grad_enabled() or not same_shapes or not can_compute(dy, input, weight):
            dx = None if weight is None else dy @ weight
            return dx, None if input is None else rows.T @ input.reshape(-1, features), db
        rows = rows.contiguous()
        dx = None if weight is None else multiply(rows, weight, out=dy.new_empty(input_shape), threads=ctx.threads)
        dw = None if input is None else multiply(rows.T, input.contiguous().view(-1, features), threads=ctx.threads)
        return dx, dw, db


def _forward(input: Tensor, weight: Tensor, bias: Tensor | None) -> Tensor:
    outputs, features = weight.shape
    rows, output = input.contiguous().view(-1, features), input.new_empty((*input.shape[:-1], outputs))
    return multiply(rows, weight.T, bias, out=output, threads=_choose_threads(input, weight))


def _needs_gradient(input: Tensor, weight: Tensor, bias: Tensor | None) -> bool:
    return torch.is_grad_enabled() and (
        weight.requires_grad or input.requires_grad or (bias is not None and bias.requires_grad)
    )


def _choose_threads(input: Tensor, weight: Tensor) -> int:
    threads = torch.get_num_threads()
    return 1 if threads == 1 else max(1, min(threads, input.numel() * weight.shape[0] // _MIN_WORK_PER_THREAD))
