"""A chain of layers that the native library computes: forward, loss and backward of a batch in one call."""

from __future__ import annotations

import ctypes
import functools
import struct
import weakref
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

import torch
from torch import Tensor

from manyhands.operators.bindings import library

#: Kinds of layers, in the order of the library's own list in `native/chain.cpp`.
KINDS = (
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
#: The library's numbers for losses; see `native/loss.h`.
CROSS_ENTROPY, SQUARED_ERROR = 0, 1


#: For each dropout layer, the address of the factors drawn for it.
Drawn = ctypes.Array[ctypes.c_void_p] | None


def addresses(tensors: Sequence[Tensor]) -> Drawn:
    """The addresses of some tensors as an array for the library; None if there are none."""
    return (ctypes.c_void_p * len(tensors))(*(x.data_ptr() for x in tensors)) if tensors else None


@dataclass(frozen=True, eq=False)
class Layer:
    """One layer: its options in the library's order, and its parameters."""

    kind: str  # one of `KINDS`
    options: tuple[int, ...] = ()
    weight: Tensor | None = None
    bias: Tensor | None = None
    drops: float = 0.0  # of a dropout: the share of numbers that become zero
    # Of a batch normalisation: running mean, running variance and number of batches (all or none), momentum and ε.
    running: tuple[Tensor, ...] = ()
    numbers: tuple[float, float] = (0.0, 0.0)
    outputs: int = 0  # of a sample, before any pooling that is fused into the layer


class _Spec(ctypes.Structure):
    _fields_ = (
        ("kind", ctypes.c_int32),
        ("weight", ctypes.c_int32),
        ("bias", ctypes.c_int32),
        ("options", ctypes.c_int32 * 9),
    )


class Chain:
    """Layers with float32 parameters that keep their memory, for samples of ``shape`` (channels, height, width).

    Gradients are written to the parameters' ``grad``, or to the tensors that ``gradients`` has for them by `id`; a
    parameter without one is frozen. Raises `ValueError` if a convolution is larger than the library's kernels are
    compiled for. Memory beside the parameters: the layers' outputs for a group of 16 samples (128 for vectors or where
    weights are large, the whole batch where batches are normalised).
    """

    def __init__(
        self, layers: Sequence[Layer], shape: tuple[int, int, int], gradients: Mapping[int, Tensor] | None = None
    ) -> None:
        specs, table, self._held = _described(layers, gradients)
        self._call = _functions()
        self._chain = self._call.new(len(layers), specs, table, *shape)
        if not self._chain:
            raise ValueError("a convolution is larger than the native kernels take")
        weakref.finalize(self, self._call.free, self._chain)

    def step(
        self,
        inputs: int,
        target: int,
        samples: int,
        loss: int,
        by_class: bool,
        scale: float,
        add: bool = False,
        drawn: Drawn = None,
    ) -> float:
        """Write the gradient of ``scale`` times the samples' summed losses, or add it (``add``); returns the sum.

        - ``inputs``, ``target``: addresses of contiguous numbers: float32, and int64 where a target is a class.
        - ``drawn``: for each dropout layer the factors of its inputs, sample by sample.

        Returns −1 if a target is none of the classes; nothing was written then.
        """
        total: float = self._call.step(self._chain, inputs, target, samples, loss, by_class, scale, add, drawn)
        return total

    def forward(self, inputs: Tensor, outputs: Tensor, drawn: Drawn = None) -> None:
        """Write the outputs of a batch, and keep what `backward` needs; all tensors are contiguous."""
        self._call.forward(self._chain, inputs.data_ptr(), len(inputs), outputs.data_ptr(), drawn)

    def backward(self, inputs: Tensor, gradient: Tensor, of_inputs: Tensor | None) -> None:
        """From the gradient of the last `forward`'s outputs, write those of the parameters and ``of_inputs``."""
        input_gradient = None if of_inputs is None else of_inputs.data_ptr()
        self._call.backward(self._chain, inputs.data_ptr(), len(inputs), gradient.data_ptr(), input_gradient)


class _Functions(NamedTuple):
    new: Callable[..., int | None]
    free: Callable[[int], None]
    step: Callable[..., float]
    forward: Callable[..., None]
    backward: Callable[..., None]


@functools.cache
def _functions() -> _Functions:
    """The library's functions with their argument types, so that a wrong argument raises before the call."""
    native = library.load()
    assert native is not None, library.missing()
    address, number = ctypes.c_void_p, ctypes.c_int
    signatures = {
        "new": (address, (number, address, address, number, number, number)),
        "free": (None, (address,)),
        "step": (ctypes.c_double, (address, address, address, number, number, number, ctypes.c_float, number, address)),
        "forward": (None, (address, address, number, address, address)),
        "backward": (None, (address, address, number, address, address)),
    }
    functions = {}
    for name, (result, arguments) in signatures.items():
        function = functions[name] = native[f"mh_chain_{name}"]
        function.restype, function.argtypes = result, arguments
    return _Functions(**functions)


def _described(layers: Sequence[Layer], gradients: Mapping[int, Tensor] | None) -> tuple[Any, Any, Any]:
    """The layers and their tensors in the library's format, and the tensors whose memory must be kept."""
    specs = (_Spec * len(layers))()
    rows: list[list[int]] = []
    kept: list[Any] = []
    used_later: set[int] = set()
    for spec, layer in zip(reversed(specs), reversed(layers), strict=True):
        spec.kind, spec.weight, spec.bias = KINDS.index(layer.kind), -1, -1
        spec.options[: len(layer.options)] = layer.options
        for name, parameter in (("weight", layer.weight), ("bias", layer.bias)):
            if parameter is None:
                continue
            grad = parameter.grad if gradients is None else gradients.get(id(parameter))
            if not parameter.requires_grad:
                grad = None
            assert grad is None or grad.stride() == parameter.stride()
            setattr(spec, name, len(rows))
            strides = (*parameter.stride(), 0, 0, 0, 0)[:4]
            gradient_address = 0 if grad is None else grad.data_ptr()
            rows.append([parameter.data_ptr(), gradient_address, *strides, int(id(parameter) in used_later)])
            kept.append((parameter, grad))
            used_later.add(id(parameter))
        if layer.kind == "batch_normalisation":
            numbers = struct.unpack("2i", struct.pack("2f", *layer.numbers))
            spec.options[:5] = [*(range(len(rows), len(rows) + 3) if layer.running else (-1,) * 3), *numbers]
            rows += [[tensor.data_ptr(), *(0,) * 6] for tensor in layer.running]
            kept.append(layer.running)
    table = (ctypes.c_int64 * 7 * max(1, len(rows)))()
    for i, row in enumerate(rows):
        for k, value in enumerate(row):
            table[i][k] = value
    return specs, table, kept


def draw_dropout(layers: Sequence[Layer], samples: int) -> list[Tensor]:
    """For each dropout layer the factors of its inputs: zero or 1 / (1 − p).

    Torch's generator draws them as it does for torch's own layers.
    """
    result = []
    for layer in layers:
        channels_last = len(layer.options) == 4  # torch draws in the order in which numbers lie in memory
        order = torch.channels_last if channels_last else torch.contiguous_format
        factors = torch.empty(samples, *layer.options[:3], memory_format=order)
        keep = 1 - layer.drops
        result.append((factors.bernoulli_(keep).div_(keep) if keep else factors.zero_()).contiguous())
    return result
