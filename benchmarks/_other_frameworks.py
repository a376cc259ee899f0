"""The same training step in JAX and tinygrad, for the networks of `_networks`; see `_rivals` for what a step is.

The layers are read off the torch model, weights included, so that no network is written down twice.
"""

from __future__ import annotations

import importlib.util
import itertools
import os
from collections.abc import Callable, Sequence
from typing import Any

from _networks import NETWORKS, Work
from _rivals import LR, CandidateInfo, Step, fastest, pin_process
from torch import Tensor, nn

#: Distribution on PyPI by import name.
INSTALLED_BY = {"jax": "jax", "tinygrad": "tinygrad"}


def missing(module: str) -> str:
    """Return how to install the module, or "" if it is installed."""
    if importlib.util.find_spec(module) is not None:
        return ""
    return f"{module} is left out: it is not installed (python -m pip install {INSTALLED_BY[module]})"


# -- JAX ---------------------------------------------------------------------------------------------------------------


def jax_step(rank: int, work: Work, cores: Sequence[int], devices: int) -> tuple[Step, CandidateInfo]:
    """One jitted function with donated parameters; over 2 ``devices`` each has half of the batch and one core."""
    pin_process(cores)
    flags = [f"--xla_force_host_platform_device_count={devices}"]
    if len(cores) == 1 or devices > 1:
        flags.append("--xla_cpu_multi_thread_eigen=false")
    os.environ |= {"XLA_FLAGS": " ".join(flags), "JAX_PLATFORMS": "cpu"}
    import jax

    weights, forward = _jax_network(work.model(channels_last=False), NETWORKS[work.network].inputs)
    mesh = jax.sharding.Mesh(jax.devices()[:devices], "data")
    everywhere = jax.sharding.NamedSharding(mesh, jax.sharding.PartitionSpec())
    divided = jax.sharding.NamedSharding(mesh, jax.sharding.PartitionSpec("data"))

    def loss_of(weights: Any, images: Any, labels: Any) -> Any:
        chances = jax.nn.log_softmax(forward(weights, images))
        return -jax.numpy.take_along_axis(chances, labels[:, None], 1).mean()

    def whole(weights: Any, images: Any, labels: Any) -> Any:
        loss, gradients = jax.value_and_grad(loss_of)(weights, images, labels)
        return [w - LR * g for w, g in zip(weights, gradients, strict=True)], loss

    program = jax.jit(whole, donate_argnums=0)
    weights = jax.device_put(weights, everywhere)
    turns = itertools.cycle(
        [
            jax.device_put((x.permute(0, 2, 3, 1).contiguous().numpy(), y.int().numpy()), divided)
            for x, y in work.batches()
        ]
    )

    def step() -> Any:
        nonlocal weights
        weights, loss = program(weights, *next(turns))
        return loss.block_until_ready()

    return fastest({f"{devices} devices" if devices > 1 else "1 device": step})


def _jax_network(model: nn.Sequential, inputs: tuple[int, ...]) -> tuple[list[Any], Callable[[Any, Any], Any]]:
    """Weights, and the function of weights and images that ``model`` is; channels innermost all the way."""
    import jax
    from jax import lax
    from jax import numpy as jnp

    weights: list[Any] = []
    layers: list[Callable[[Any, Any], Any]] = []
    shape, flattened = inputs, inputs

    def put(tensor: Tensor) -> int:
        weights.append(jnp.array(tensor.detach().contiguous().numpy()))
        return len(weights) - 1

    def convolution(kernel: int, bias: int, padding: int) -> Callable[[Any, Any], Any]:
        order, pads = ("NHWC", "HWIO", "NHWC"), [(padding, padding)] * 2
        return lambda w, x: lax.conv_general_dilated(x, w[kernel], (1, 1), pads, dimension_numbers=order) + w[bias]

    def product(matrix: int, bias: int) -> Callable[[Any, Any], Any]:
        return lambda w, x: x @ w[matrix] + w[bias]

    for layer in model:
        match layer:
            case nn.Conv2d():
                padding = int(layer.padding[0])
                layers.append(convolution(put(layer.weight.permute(2, 3, 1, 0)), put(layer.bias), padding))
                side = 2 * padding - layer.kernel_size[0] + 1
                shape = (layer.out_channels, shape[1] + side, shape[2] + side)
            case nn.Linear():
                matrix = layer.weight
                if flattened:  # its inputs come with the channel innermost
                    matrix = matrix.unflatten(1, flattened).permute(0, 2, 3, 1).flatten(1)
                    flattened = ()
                layers.append(product(put(matrix.T), put(layer.bias)))
            case nn.ReLU():
                layers.append(lambda w, x: jax.nn.relu(x))
            case nn.MaxPool2d():
                layers.append(lambda w, x: _halved(x).max((2, 4)))
                shape = (shape[0], shape[1] // 2, shape[2] // 2)
            case nn.Flatten():
                layers.append(lambda w, x: x.reshape(len(x), -1))
                flattened = shape
            case _:
                raise TypeError(f"{type(layer).__name__} has no counterpart here")

    def forward(weights: Any, x: Any) -> Any:
        for layer in layers:
            x = layer(weights, x)
        return x

    return weights, forward


def _halved(x: Any) -> Any:
    """Windows of 2×2 as dims 2 and 4: XLA's reduce_window takes up to three times as long, most of it backward."""
    n, height, width, channels = x.shape
    return x.reshape(n, height // 2, 2, width // 2, 2, channels)


# -- tinygrad ----------------------------------------------------------------------------------------------------------


def tinygrad_step(rank: int, work: Work, cores: Sequence[int]) -> tuple[Step, CandidateInfo]:
    """One step under TinyJit, on its CPU backend."""
    pin_process(cores)
    os.environ["DEV"] = "CPU"
    from tinygrad import Device, TinyJit
    from tinygrad import Tensor as Tiny

    model = work.model(channels_last=False)
    weights = [Tiny(p.detach().numpy()).realize() for p in model.parameters()]

    def forward(x: Any) -> Any:
        left = iter(weights)
        for layer in model:
            match layer:
                case nn.Conv2d():
                    x = x.conv2d(next(left), next(left), padding=int(layer.padding[0]))
                case nn.Linear():
                    x = x.linear(next(left).T, next(left))
                case nn.ReLU():
                    x = x.relu()
                case nn.MaxPool2d():
                    x = x.max_pool2d()
                case nn.Flatten():
                    x = x.flatten(1)
                case _:
                    raise TypeError(f"{type(layer).__name__} has no counterpart here")
        return x

    @TinyJit
    def program(images: Any, labels: Any) -> Any:
        loss = forward(images).sparse_categorical_crossentropy(labels)
        for w, g in zip(weights, loss.gradient(*weights), strict=True):
            w.assign(w - LR * g)
        return loss.realize(*weights)

    turns = itertools.cycle([(Tiny(x.numpy()).realize(), Tiny(y.int().numpy()).realize()) for x, y in work.batches()])

    def step() -> Any:
        loss = program(*next(turns))
        Device["CPU"].synchronize()
        return loss

    return fastest({"TinyJit": step})
