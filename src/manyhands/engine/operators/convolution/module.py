"""`torch.nn.Conv2d` with a choice of algorithms, each with its workspace and its traffic."""

import functools
from collections.abc import Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.nn import functional

from manyhands._internal.registry import Reference
from manyhands._internal.torch_compat.modules import conv_forward, conv_pad_widths
from manyhands.engine.kernels.bindings import kernels
from manyhands.engine.operators import convolution
from manyhands.engine.operators.convolution.algorithm import ConvAlgorithm, ConvOperands, get_conv_algorithm
from manyhands.engine.operators.convolution.problem import FLOAT_B, ConvAxis, ConvPass, ConvProblem
from manyhands.engine.operators.convolution.rule import choose_conv_algorithm
from manyhands.engine.operators.convolution.traffic import compute_traffic_bound
from manyhands.engine.operators.operator import AUTO, TORCH, Operator
from manyhands.errors import BadInput

Sizes = tuple[int, ...]
#: Indexed by the flag ``channels_last``.
MEMORY_FORMATS = (torch.contiguous_format, torch.channels_last)


class ConvCall(NamedTuple):
    """The sizes and settings of a call that the algorithms can compute."""

    problem: ConvProblem
    #: What `pad` adds first, since the algorithms pad only with zeros and equally on both sides. Empty if nothing.
    explicit_padding: Sizes
    padding_mode: str

    def run(self, algorithm: str, input: Tensor, weight: Tensor, bias: Tensor | None) -> Tensor:
        """Convolve by an algorithm that supports the problem."""
        batch = input if input.dim() == 4 else input.unsqueeze(0)
        if self.explicit_padding:
            batch = functional.pad(batch, self.explicit_padding, self.padding_mode)
        output = convolve(get_conv_algorithm(algorithm), self.problem, batch, weight, bias)
        return output if input.dim() == 4 else output.squeeze(0)


class Conv2d(Operator, nn.Conv2d):
    """Convolution of images: direct, as a product of matrices, by FFT or by Winograd's algorithm.

    ``Conv2d(64, 64, 3, padding=1, algorithm="winograd4")`` takes torch's arguments and gives torch's results up to
    rounding, in the same layout. Torch computes the calls that the algorithm does not support.
    """

    paper = Reference(
        "Chetlur et al.", "cuDNN: Efficient Primitives for Deep Learning", 2014, "arXiv 1410.0759", survey="IV"
    )
    replaces = nn.Conv2d
    algorithms = convolution.algorithms

    def forward(self, input: Tensor) -> Tensor:
        # This decides as `choose_algorithm` does, but reads the parameters and examines the call only once.
        weight = self.weight
        bias = self.bias
        name = self.algorithm
        call = None if name == TORCH else self._analyze_call(input, weight, bias)
        if call is not None and name == AUTO:
            name = choose_conv_algorithm(call.problem, input.requires_grad)
        if call is None or name == TORCH or not get_conv_algorithm(name).supports(call.problem):
            return conv_forward(self, input, weight, bias)
        return call.run(name, input, weight, bias)

    def get_problem(self, *inputs: Any) -> ConvProblem | None:
        """Return the sizes and memory formats of the convolution of ``inputs``; None if only torch can compute it."""
        call = self._analyze_call(inputs[0], self.weight, self.bias) if len(inputs) == 1 else None
        return None if call is None else call.problem

    def supports(self, algorithm: str, *inputs: Any) -> bool:
        problem = self.get_problem(*inputs)
        return problem is not None and algorithm in self.algorithms and get_conv_algorithm(algorithm).supports(problem)

    def suggest_algorithm(self, *inputs: Any) -> str:
        problem = self.get_problem(*inputs)
        return TORCH if problem is None else choose_conv_algorithm(problem, inputs[0].requires_grad)

    def workspace_B(self, algorithm: str, *inputs: Any) -> int:
        """Return an algorithm's peak temporary memory, assuming that the output gradient has the output's layout."""
        if not self.supports(algorithm, *inputs):
            supported = ", ".join(name for name in self.algorithms if self.supports(name, *inputs)) or "none"
            raise BadInput(
                f"The workspace of {algorithm!r} in {self}: it is known only for an algorithm that takes the call. "
                f"Those that take it: {supported}."
            )
        input = inputs[0]
        weight = self.weight
        call = self._analyze_call(input, weight, self.bias)
        assert call is not None
        problem = call.problem
        is_grad_enabled = torch.is_grad_enabled()
        needed = True, is_grad_enabled and input.requires_grad, is_grad_enabled and weight.requires_grad
        batch = input if input.dim() == 4 else input.unsqueeze(0)
        copies = int(not batch.is_contiguous(memory_format=MEMORY_FORMATS[problem.channels_last]))
        if call.explicit_padding:  # the padded images, and their gradient or a copy in the other layout
            reordered = problem.channels_last and self.padding_mode == "circular"
            copies = 2 if needed[ConvPass.INPUT_GRADIENT] or copies or reordered else 1
        weight_copies = int(not weight.is_contiguous(memory_format=MEMORY_FORMATS[problem.weight_channels_last]))
        copies_B = FLOAT_B * (copies * problem.input_size + weight_copies * problem.weight_size)
        return copies_B + max(
            get_conv_algorithm(algorithm).workspace_B(problem, which) for which in ConvPass if needed[which]
        )

    def traffic_B(self, algorithm: str, cache_B: int, *inputs: Any) -> tuple[float, float | None] | None:
        if cache_B < 3 * FLOAT_B:
            raise BadInput(
                f"Traffic for a cache of {cache_B} bytes: a cache holds at least the three numbers of one product. "
                "Give its size in bytes, e.g. 524288."
            )
        problem = self.get_problem(*inputs)
        cache = cache_B // FLOAT_B
        if problem is None:
            return None
        own_B = (
            FLOAT_B * get_conv_algorithm(algorithm).estimate_traffic(problem, cache)
            if self.supports(algorithm, *inputs)
            else None
        )
        return FLOAT_B * compute_traffic_bound(problem, cache), own_B

    def _analyze_call(self, input: Any, weight: Any, bias: Tensor | None) -> ConvCall | None:
        # With another mode than zeros, torch ignores later changes of `padding`.
        padding = self.padding if self.padding_mode == "zeros" else tuple(conv_pad_widths(self))
        return analyze_call(input, weight, bias, (self.stride, padding, self.dilation, self.groups, self.padding_mode))


def analyze_call(input: Any, weight: Any, bias: Tensor | None, settings: tuple[Any, ...]) -> ConvCall | None:
    """Describe a call with its stride, padding, dilation, groups and padding mode; None if torch has to compute it."""
    if input is None or weight is None or not kernels.can_compute(input, weight, bias):
        return None
    if input.dim() == 3:
        input = input.unsqueeze(0)
    if input.dim() != 4 or weight.dim() != 4 or (bias is not None and bias.shape != weight.shape[:1]):
        return None
    layouts = input.shape, input.stride(), weight.shape, weight.stride()
    try:
        return _build_conv_call(*layouts, *settings, torch.get_num_threads())
    except TypeError, ValueError:  # a setting is no pair of integers; torch accepts some of those
        return None


@functools.lru_cache(maxsize=4096)
def _build_conv_call(
    shape: Sizes,
    strides: Sizes,
    weight_shape: Sizes,
    weight_strides: Sizes,
    stride: Sizes,
    padding: str | Sizes,
    dilation: Sizes,
    groups: int,
    mode: str,
    threads: int,
) -> ConvCall | None:
    """Describe a convolution call from its shapes and settings; None if the sizes do not fit together."""
    outputs, inputs, *kernel = weight_shape
    reaches = [(size - 1) * step for size, step in zip(kernel, dilation, strict=True)]
    if not isinstance(padding, str):
        sides = [(p, p) for p in padding] if mode == "zeros" else [padding[2:], padding[:2]]
    elif padding == "valid" or (padding == "same" and stride == (1, 1)):
        sides = [(reach // 2, reach - reach // 2) if padding == "same" else (0, 0) for reach in reaches]
    else:
        return None
    (top, bottom), (left, right) = sides
    edges = left, right, top, bottom
    # The upper limit keeps the size of a padded window far from overflowing in the native library.
    if any(type(n) is not int or not 0 <= n < 2**16 for n in (*edges, *stride, *dilation, groups)):
        return None
    if min(*stride, *dilation, groups) < 1 or shape[1] != groups * inputs or outputs % groups:
        return None
    pads_first = mode != "zeros" or top != bottom or left != right
    axes = []
    for size, side, reach, k, s, d in zip(shape[2:], sides, reaches, kernel, stride, dilation, strict=True):
        axis = ConvAxis(size, (size + sum(side) - reach - 1) // s + 1, k, s, side[0], d)
        axes.append(axis._replace(input=size + sum(side), padding=0) if pads_first else axis)
    y, x = axes
    if min(y.output, x.output) < 1:
        return None
    weight_last = _is_channels_last(weight_shape, weight_strides)
    last = weight_last or (_is_channels_last(shape, strides) and mode != "circular")  # which pads into a new tensor
    problem = ConvProblem(shape[0], groups, inputs, outputs // groups, y, x, last, weight_last, threads)
    return ConvCall(problem, edges if pads_first else (), "constant" if mode == "zeros" else mode)


def _is_channels_last(shape: Sizes, strides: Sizes) -> bool:
    """Return whether torch treats these strides, which need not be dense, as channels_last; False if ambiguous."""
    image, channel, row, column = strides
    ordered = column >= channel * shape[1] and row >= column * shape[3] and image >= row * shape[2]
    return ordered and channel > 0 and row * shape[2] != channel


def convolve(
    algorithm: ConvAlgorithm, problem: ConvProblem, input: Tensor, weight: Tensor, bias: Tensor | None
) -> Tensor:
    """Convolve a batch of images with any memory strides, using ``algorithm``."""
    input, weight = (
        _make_contiguous(input, problem.channels_last),
        _make_contiguous(weight, problem.weight_channels_last),
    )
    compute = _ConvolutionFunction.apply if torch.is_grad_enabled() else _forward
    output: Tensor = compute(input, weight, None if bias is None else bias.contiguous(), algorithm, problem)
    return output


def _make_contiguous(tensor: Tensor, channels_last: bool) -> Tensor:
    return tensor.contiguous(memory_format=MEMORY_FORMATS[channels_last])


def _empty(shape: Sequence[int], channels_last: bool) -> Tensor:
    return torch.empty(shape, dtype=torch.float32, device="cpu", memory_format=MEMORY_FORMATS[channels_last])


def _forward(
    input: Tensor, weight: Tensor, bias: Tensor | None, algorithm: ConvAlgorithm, problem: ConvProblem
) -> Tensor:
    shape = problem.batch, problem.groups * problem.outputs, problem.y.output, problem.x.output
    output = _empty(shape, problem.channels_last)
    algorithm.compute_(problem, ConvPass.FORWARD, ConvOperands(input, weight, output, bias))
    return output


class _ConvolutionFunction(torch.autograd.Function):
    @staticmethod
    def forward(
        ctx: Any, input: Tensor, weight: Tensor, bias: Tensor | None, algorithm: ConvAlgorithm, problem: ConvProblem
    ) -> Tensor:
        ctx.save_for_backward(input, weight)
        ctx.call = algorithm, problem, (input.shape, weight.shape)
        return _forward(input, weight, bias, algorithm, problem)

    @staticmethod
    def backward(ctx: Any, gradient: Tensor) -> tuple[Tensor | None, ...]:
        input, weight = ctx.saved_tensors
        algorithm, problem, shapes = ctx.call
        needed = ctx.needs_input_grad[:3]
        # Hooks on saved tensors and assignments to `.data` may have changed dtypes, shapes and strides since forward.
        usable = kernels.can_compute(gradient, input, weight) and (input.shape, weight.shape) == shapes
        if torch.is_grad_enabled() or not usable:
            _, _, _, stride, padding, dilation = zip(problem.y, problem.x, strict=True)
            settings = weight.shape[:1], stride, padding, dilation, False, (0, 0), problem.groups
            results = torch.ops.aten.convolution_backward(gradient, input, weight, *settings, needed)
            return *(result if need else None for result, need in zip(results, needed, strict=True)), None, None
        input, weight = (
            _make_contiguous(input, problem.channels_last),
            _make_contiguous(weight, problem.weight_channels_last),
        )
        gradient = _make_contiguous(gradient, problem.channels_last)
        grad_bias = gradient.sum((0, 2, 3)) if needed[2] else None
        grad_input = grad_weight = None
        if needed[1]:
            grad_weight = _empty(weight.shape, problem.weight_channels_last)
            algorithm.compute_(problem, ConvPass.WEIGHT_GRADIENT, ConvOperands(input, grad_weight, gradient))
        if needed[0]:  # last, so that the layer before finds it in the cache
            grad_input = _empty(input.shape, problem.channels_last)
            algorithm.compute_(problem, ConvPass.INPUT_GRADIENT, ConvOperands(grad_input, weight, gradient))
        return grad_input, grad_weight, grad_bias, None, None
