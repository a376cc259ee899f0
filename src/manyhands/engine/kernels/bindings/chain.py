"""A chain of layers that the native library computes: forward, loss and backward of a batch in one call."""

import ctypes
import weakref
from collections.abc import Sequence
from dataclasses import dataclass, field
from enum import IntEnum
from typing import NamedTuple

import torch
from torch import Tensor

from manyhands.engine.kernels.bindings.kernels import load_kernel, pack, point_to

#: Kinds of layers, in the order of the native library's own list in `native/chain/chain.cpp`.
LAYER_KINDS = (
    "convolution",
    "pooling",
    "relu",
    "sigmoid",
    "tanh",
    "gelu",
    "dropout",
    "flatten",
    "linear",
    "batch_normalisation",
)
#: The native library's numbers for losses; see `native/chain/loss.h`.
CROSS_ENTROPY, SQUARED_ERROR = 0, 1
#: What the native library takes as the index of a tensor that a layer lacks.
_NO_TENSOR = -1


#: For each dropout layer, the address of the factors drawn for it.
DropoutMaskPointers = bytes | None
#: A size along the height and the width of an image.
Size2d = tuple[int, int]


def make_pointer_array(tensors: Sequence[Tensor]) -> DropoutMaskPointers:
    """Return the data pointers of ``tensors`` as a C array, or None if there are no tensors."""
    return pack("P" * len(tensors), tensors) if tensors else None


class _BatchNormOptions(ctypes.Structure):
    """The options of a batch normalization: the indices of its buffers, and two floats."""

    _fields_ = (("buffers", ctypes.c_int32 * 3), ("momentum", ctypes.c_float), ("eps", ctypes.c_float))


class _LayerOptions(ctypes.Union):
    """The options of a layer; all kinds but batch normalization have only integers."""

    _fields_ = (("integers", ctypes.c_int32 * 9), ("batch_norm", _BatchNormOptions))


class _LayerSpec(ctypes.Structure):
    """The C struct that describes a layer. ``weight`` and ``bias`` are indices into the table of `_TensorSpec`."""

    _fields_ = (
        ("kind", ctypes.c_int32),
        ("weight", ctypes.c_int32),
        ("bias", ctypes.c_int32),
        ("options", _LayerOptions),
    )


class _TensorSpec(ctypes.Structure):
    """The C struct that describes a parameter or buffer to the native library."""

    _fields_ = (
        ("address", ctypes.c_int64),
        ("gradient_address", ctypes.c_int64),
        ("strides", ctypes.c_int64 * 4),
        ("is_used_later", ctypes.c_int64),
    )


class NativeChain:
    """A sequence of layers whose forward and backward passes run in the native library.

    Parameters are float32 and must stay at their addresses. Samples have ``shape`` (channels, height, width).

    If it ``trains``, gradients are written to the parameters' ``grad``; a parameter without one is frozen. Raises
    `ValueError` if a convolution is larger than the native kernels are compiled for. Memory beside the parameters: the
    layers' outputs for a group of 16 samples (128 for vectors or where weights are large, the whole batch where batches
    are normalized).
    """

    def __init__(self, layers: Sequence[ChainLayer], shape: tuple[int, int, int], *, trains: bool = True) -> None:
        table = self._table = _TensorTable(trains=trains)
        specs = _encode_layers(layers, table)
        self._step = load_kernel("mh_chain_step", "lppiiifip", "d")
        self._forward = load_kernel("mh_chain_forward", "lpipp")
        self._chain = load_kernel("mh_chain_new", "ippiii", "l")(len(layers), specs, table.encode(), *shape)
        if not self._chain:
            raise ValueError("a convolution is larger than the native kernels take")
        weakref.finalize(self, load_kernel("mh_chain_free", "l"), self._chain)

    def step(
        self,
        inputs: Tensor,
        target: Tensor,
        samples: int,
        loss: int,
        by_class: bool,
        scale: float,
        add: bool = False,
        drawn: DropoutMaskPointers = None,
    ) -> float | None:
        """Run forward, loss and backward on one batch, and return the sum of the samples' losses.

        The gradient of ``scale`` times that sum overwrites the parameters' gradients, or is added to them if ``add``.

        - ``inputs``, ``target``: contiguous, of float32, and int64 where a target is a class.
        - ``drawn``: for each dropout layer the factors of its inputs, sample by sample.

        Returns None if a target is none of the classes; nothing was written then.
        """
        x, y = point_to(inputs), point_to(target)
        total: float = self._step(self._chain, x, y, samples, loss, by_class, scale, add, drawn)
        return None if total < 0 else total

    def forward(self, inputs: Tensor, outputs: Tensor, drawn: DropoutMaskPointers = None) -> None:
        """Run a batch forward into ``outputs``. All tensors must be contiguous."""
        self._forward(self._chain, point_to(inputs), len(inputs), point_to(outputs), drawn)


class _TensorTable:
    """The parameters and buffers of a native chain, indexed and kept alive. For ``trains``, see `NativeChain`."""

    def __init__(self, *, trains: bool) -> None:
        self._trains = trains
        self._specs: list[_TensorSpec] = []
        self._tensors: list[Tensor | None] = []

    def add_parameter(self, parameter: Tensor | None) -> int:
        """Add a parameter and return its index. Layers have to be added from the last to the first."""
        if parameter is None:
            return _NO_TENSOR
        grad = parameter.grad if self._trains and parameter.requires_grad else None
        assert grad is None or grad.stride() == parameter.stride()
        spec = _TensorSpec(
            address=parameter.data_ptr(),
            gradient_address=0 if grad is None else grad.data_ptr(),
            strides=parameter.stride(),
            is_used_later=any(tensor is parameter for tensor in self._tensors),
        )
        return self._add(spec, parameter, grad)

    def add_buffer(self, buffer: Tensor | None) -> int:
        """Add a contiguous buffer and return its index."""
        return _NO_TENSOR if buffer is None else self._add(_TensorSpec(address=buffer.data_ptr()), buffer)

    def _add(self, spec: _TensorSpec, *tensors: Tensor | None) -> int:
        self._specs.append(spec)
        self._tensors += tensors
        return len(self._specs) - 1

    def encode(self) -> bytes:
        """Return the tensor table as a C array for the native library."""
        return b"".join(map(bytes, self._specs))


def _encode_layers(layers: Sequence[ChainLayer], table: _TensorTable) -> bytes:
    """Encode the layers as a C array for the native library, and add their tensors to ``table``."""
    specs = [
        _LayerSpec(
            kind=LAYER_KINDS.index(layer.kind),
            weight=table.add_parameter(layer.weight),
            bias=table.add_parameter(layer.bias),
            options=_encode_options(layer, table),
        )
        for layer in reversed(layers)
    ]
    return b"".join(map(bytes, reversed(specs)))


def _encode_options(layer: ChainLayer, table: _TensorTable) -> _LayerOptions:
    """Return the options of ``layer`` in the order in which `native/chain/chain.cpp` reads them."""
    match layer:
        case ConvolutionLayer():
            geometry = (*layer.kernel_size, *layer.stride, *layer.padding)
            return _LayerOptions(integers=(layer.out_channels, *geometry, layer.pool_size, layer.has_relu))
        case PoolingLayer():
            return _LayerOptions(integers=(*layer.kernel_size, *layer.stride, *layer.padding, layer.mode))
        case LinearLayer():
            return _LayerOptions(integers=(layer.out_features, layer.has_relu))
        case BatchNormLayer():
            buffers = tuple(map(table.add_buffer, layer.statistics or (None, None, None)))
            return _LayerOptions(batch_norm=_BatchNormOptions(buffers=buffers, momentum=layer.momentum, eps=layer.eps))
        case _:
            return _LayerOptions()


def draw_dropout(layers: Sequence[DropoutLayer], samples: int) -> list[Tensor]:
    """Draw a scaled mask for each dropout layer; every element is zero or 1 / (1 − p).

    Torch's generator draws them as it does for torch's own layers.
    """
    result = []
    for layer in layers:
        order = torch.channels_last if layer.is_channels_last else torch.contiguous_format
        factors = torch.empty(samples, *layer.sample_shape, memory_format=order)
        keep = 1 - layer.p
        result.append((factors.bernoulli_(keep).div_(keep) if keep else factors.zero_()).contiguous())
    return result


# -- chain layers ------------------------------------------------------------------------------------------------------
# One record for each kind of layer that has options or parameters.


@dataclass(frozen=True, eq=False)
class ChainLayer:
    """A layer that the native library can run. Activations and ``flatten`` have no options, and need no subclass."""

    kind: str
    weight: Tensor | None = None
    bias: Tensor | None = None
    outputs: int = 0  # of a sample, before any pooling that is fused into the layer


@dataclass(frozen=True, eq=False, kw_only=True)
class ConvolutionLayer(ChainLayer):
    """A 2D convolution, into which the max pooling and ReLU that follow it can be fused."""

    kind: str = field(default="convolution", init=False)
    out_channels: int
    kernel_size: Size2d
    stride: Size2d
    padding: Size2d
    pool_size: int = 1  # the side of the square windows, which do not overlap; 1 means no pooling
    has_relu: bool = False


@dataclass(frozen=True, eq=False, kw_only=True)
class LinearLayer(ChainLayer):
    """A linear layer, into which the ReLU that follows it can be fused."""

    kind: str = field(default="linear", init=False)
    out_features: int
    has_relu: bool = False


class PoolingMode(IntEnum):
    """How a pooling window is reduced. The values match those in the native library."""

    MAX = 0
    MEAN_WITH_PADDING = 1
    MEAN_WITHOUT_PADDING = 2


@dataclass(frozen=True, eq=False, kw_only=True)
class PoolingLayer(ChainLayer):
    """2D max or average pooling."""

    kind: str = field(default="pooling", init=False)
    kernel_size: Size2d
    stride: Size2d
    padding: Size2d
    mode: PoolingMode


@dataclass(frozen=True, eq=False, kw_only=True)
class DropoutLayer(ChainLayer):
    """Dropout with probability ``p``. The native library gets its mask from `chain.draw_dropout`."""

    kind: str = field(default="dropout", init=False)
    p: float
    sample_shape: tuple[int, ...]
    is_channels_last: bool  # torch draws in the order in which the inputs lie in memory


class RunningStatistics(NamedTuple):
    """The buffers that a batch normalization updates."""

    mean: Tensor
    variance: Tensor
    batch_count: Tensor | None = None  # no torch function receives it, so lowering adds it from the module


@dataclass(frozen=True, eq=False, kw_only=True)
class BatchNormLayer(ChainLayer):
    """Batch normalization in training mode."""

    kind: str = field(default="batch_normalisation", init=False)
    momentum: float
    eps: float
    statistics: RunningStatistics | None

    @property
    def buffers(self) -> list[Tensor]:
        """The running statistics, which a training step updates in place."""
        return [tensor for tensor in self.statistics or () if tensor is not None]
