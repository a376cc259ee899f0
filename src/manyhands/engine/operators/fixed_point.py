"""A linear layer's forward in 8-bit fixed point: an approximation for inference, with a bound on its error.

Weights are rounded once to signed bytes and samples in every call to unsigned ones; products are summed as integers.
A quarter of the bytes is read, and an instruction multiplies four times as many numbers.

    ŵ = t · round(w / t)                       t = max |w| / 127                       for each row w of the weight
    x̂ = s · min(round(x / s), 127 − z)         s = (high − low) / 127, z = round(−low / s)        for each sample x
    ŷ = x̂ · ŵ + b                              [low, high] is the smallest interval that holds x and 0

Vanhoucke, Senior and Mao (2011), "Improving the speed of neural networks on CPUs". Their inputs come from sigmoids and
use 0 … 255, so a pair of products can saturate the instruction's 16 bits. Here each sample has its own scale, and its
bytes x̂ / s + z are at most 127: nothing saturates, and no sample depends on the rest of its batch.

The error is at most `error_bound`, and typically 1 to 2 % of the outputs' root mean square. It is larger if a few
inputs dwarf the others. A sample or a row of weights that is not finite gives NaN in all its outputs.

Costs a byte for each weight, beside the floats, and a byte for each input during a call.
"""

import torch
from torch import Tensor
from torch.nn import functional as F

from manyhands._internal.torch_compat.tensors import tensor_version
from manyhands.engine.kernels.bindings.kernels import can_compute, load_kernel, pack, point_to
from manyhands.errors import BadInput

#: 2 · 127 · 127 < 2¹⁵, so a pair of products fits a signed 16-bit word.
MAX_LEVEL = 127
#: The longest sum that cannot overflow 32 bits: 133,144 products.
MAX_IN_FEATURES = (2**31 - 1) // MAX_LEVEL**2
#: A sample's scale and zero point, and up to 15 bytes that fill its last step (``native/matmul/fixed_point.cpp``).
_SAMPLE_OVERHEAD_B = 16 + 15
#: Samples of up to this size lie on the kernel's stack (``STACK_B`` there), which saves an allocation.
_MAX_STACK_B = 16 * 1024


def reference(input: Tensor, weight: Tensor, bias: Tensor | None = None) -> Tensor:
    """Compute the 8-bit linear layer of the module docstring in plain torch."""
    x, w, b = _to_float64(input, weight, bias)
    low, width = _find_sample_range(x)
    top = w.abs().amax(-1, keepdim=True)
    zero = _quantize(-low, width)
    sums = F.linear(torch.minimum(_quantize(x, width), MAX_LEVEL - zero), _quantize(w, top))
    return (sums * (width / MAX_LEVEL) * (top[:, 0] / MAX_LEVEL) + b).to(input.dtype)


def error_bound(input: Tensor, weight: Tensor, bias: Tensor | None = None) -> Tensor:
    """Bound the difference of each 8-bit output from the exact one; float64, in the shape of the outputs.

        |ŷ − y| ≤ s/2 · ‖w‖₁ + t/2 · ‖x‖₁ + K · s · t / 4            for K inputs, plus one rounding to float32

    Proof: x̂ = x + d and ŵ = w + e, with |d| ≤ s/2 and |e| ≤ t/2 in each element. The limit 127 − z keeps this, as
    x / s ≤ 127 + low / s ≤ 127 − z + ½. The integer sums are exact, so ŷ − y = d·w + x·e + d·e. It holds for all finite
    operands, unless ŷ is too large for float32. Errors of random sign stay about √K times below it.
    """
    x, w, b = _to_float64(input, weight, bias)
    d, e = _find_sample_range(x)[1] / (2 * MAX_LEVEL), w.abs().amax(-1) / (2 * MAX_LEVEL)
    bound = d * w.abs().sum(-1) + e * x.abs().sum(-1, keepdim=True) + w.shape[1] * d * e
    # Half of eps is the rounding to float32; the other half covers all roundings in float64.
    float32 = torch.finfo(torch.float32)
    return bound + float32.eps * (bound + F.linear(x, w).abs() + b.abs() + float32.tiny)


def _to_float64(input: Tensor, weight: Tensor, bias: Tensor | None) -> tuple[Tensor, Tensor, Tensor]:
    bias = weight.new_zeros(weight.shape[:1]) if bias is None else bias
    if weight.dim() != 2 or not weight.shape[1] or (*bias.shape, *input.shape[-1:]) != weight.shape or not input.dim():
        raise BadInput(
            f"input {tuple(input.shape)}, weight {tuple(weight.shape)} and bias {tuple(bias.shape)} are not those of "
            "a linear layer. Give input (…, K), weight (N, K) and bias (N,) or None, with K at least 1."
        )
    return input.detach().double(), weight.detach().double(), bias.detach().double()


def _find_sample_range(x: Tensor) -> tuple[Tensor, Tensor]:
    """Return the lower end and the width of the smallest interval that holds a sample and 0."""
    low = x.amin(-1, keepdim=True).clamp(max=0)
    return low, x.amax(-1, keepdim=True).clamp(min=0) - low


def _quantize(x: Tensor, width: Tensor) -> Tensor:
    # A number divided by a tensor would be rounded twice, which decides ties differently from the kernel.
    return (x * torch.where(width == 0, 0, torch.full_like(width, MAX_LEVEL) / width)).round()


def workspace_B(samples: int, weight: Tensor) -> int:
    """Return the bytes of the quantized weight, which is kept between calls, and of the quantized samples."""
    outputs, inputs = weight.shape
    return int(load_kernel("mh_int8_bytes", "ll", "l")(inputs, outputs)) + samples * (inputs + _SAMPLE_OVERHEAD_B)


class QuantizedWeights:
    """A linear layer's weight quantized to 8 bits, with its bias.

    It is immutable, so threads may share it. `Linear` has validated both tensors.
    """

    def __init__(self, weight: Tensor, bias: Tensor | None, threads: int) -> None:
        self._weight = weight
        self._bias = bias
        self._stamp = _get_fingerprint(weight, bias)
        self._outputs, self._inputs = weight.shape
        self._memory = weight.new_zeros(workspace_B(0, weight), dtype=torch.int8)
        sizes = (self._inputs, self._outputs)
        load_kernel("mh_int8_quantise", "llppi")(*sizes, point_to(weight), point_to(self._memory), threads)
        # ``QuantisedLayer`` in the C++: ctypes is slow for each separate argument.
        self._layer = pack("qqPPP", (*sizes, weight, bias, self._memory))

    def is_valid_for(self, input: Tensor | None, weight: Tensor, bias: Tensor | None) -> bool:
        """Return whether the 8-bit kernel supports ``input``, and the weight and bias appear unchanged since
        quantization.
        """
        return (
            input is not None
            and can_compute(input)
            and input.dim() > 0
            and input.shape[-1] == self._inputs
            and weight is self._weight
            and bias is self._bias
            and _get_fingerprint(weight, bias) == self._stamp
        )

    def forward(self, input: Tensor, threads: int) -> tuple[Tensor, int]:
        """Return the layer's output and a flag that is set if the 8-bit weights are stale. Check `is_valid_for` first.

        Torch does not count writes through ``.data``, flat vectors or shared memory, and reading all floats would take
        as long as multiplying by them. So the kernel compares a sample with a copy: some numbers of every column, in
        up to 128 evenly spaced rows.
        """
        input, samples = input.contiguous(), input.numel() // self._inputs
        *leading, _ = input.shape
        output = input.new_empty((*leading, self._outputs))
        samples_B = samples * (self._inputs + _SAMPLE_OVERHEAD_B)
        workspace = self._memory.new_empty(samples_B) if samples_B > _MAX_STACK_B else None
        forward = load_kernel("mh_int8_forward", "plpppi", "i")
        return output, forward(self._layer, samples, point_to(input), point_to(output), point_to(workspace), threads)


def _get_fingerprint(weight: Tensor, bias: Tensor | None) -> tuple[object, ...]:
    try:
        version = tensor_version(weight)
    except RuntimeError:  # tensors that were made in inference mode have none
        version = None
    bias_fingerprint = None if bias is None else (bias.data_ptr(), bias.shape, bias.dtype, bias.is_contiguous())
    return weight.data_ptr(), weight.shape, weight.dtype, weight.is_contiguous(), version, bias_fingerprint
