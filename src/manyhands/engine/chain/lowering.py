"""Translates a model into a chain of native layers by tracing its forward pass, and estimates the gain.

A chain replaces the model's Python, and one pass cannot show what a user's code does in the next. So only modules whose
forward is torch's or ours are translated. They compute a sample once while every torch function that they call is
recorded (`TorchFunctionMode`, which does not affect other threads), and a layer is matched by torch's own signature
(`torch_functions`).
"""

import dataclasses
import operator
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor, fx, nn
from torch.overrides import TorchFunctionMode, resolve_name

from manyhands._internal.probe import probe
from manyhands._internal.tensor_trees import list_tensors
from manyhands._internal.torch_compat.autograd import gradient_hooks, post_accumulate_hooks
from manyhands._internal.torch_compat.modules import BatchNormBase, has_call_hooks, has_global_module_hooks
from manyhands._internal.torch_compat.trees import tree_leaves, tree_map_only
from manyhands.engine.chain.torch_functions import HANDLERS, UnsupportedModel, UnsupportedUserCode
from manyhands.engine.kernels.bindings.chain import (
    BatchNormLayer,
    ChainLayer,
    ConvolutionLayer,
    LinearLayer,
    PoolingLayer,
    PoolingMode,
)
from manyhands.engine.operators.common.class_swap import get_torch_class
from manyhands.engine.operators.common.user_code import find_patched_function, find_user_method, is_library_function
from manyhands.engine.operators.operator import AUTO, Operator
from manyhands.tasks.data.loaders.random_state import GENERATOR_LOCK

#: The Python of a recorded step, and of each of its layers.
STEP_S, LAYER_S = 50e-6, 10e-6
#: Forward and backward, for a multiply-add of the forward pass, for a weight and for an output.
PRODUCT_S, WEIGHT_S, OUTPUT_S = 25e-12, 0.5e-9, 1e-9
#: Assumed: two threads make the recorded step 1.75 times as fast.
THREAD_EXPONENT = 0.8
#: A chain's factors. It skips the zeros behind ReLU and pooling, but its products are not blocked for the cache.
SMALL_LINEAR_FACTOR, POOLED_CONVOLUTION_FACTOR, OTHER_PRODUCT_FACTOR = 0.65, 0.5, 1.15
MAX_SMALL_LINEAR_WEIGHTS, MAX_POOLED_WEIGHTS = 2**18 - 1, 2**14
#: A chain draws masks with torch's serial kernel, and normalizes whole batches outside the cache.
SLOW_LAYER_FACTORS = {"dropout": 9.0, "batch_normalisation": 3.0}


@dataclass(frozen=True)
class LoweredModel:
    """A model translated into a list of native layers, which refer to the model's own parameters.

    - ``shape``: (channels, height, width) of a sample.
    - ``outputs``: the shape of a sample's outputs.
    - ``logarithms``: whether a log-softmax follows the layers.
    """

    layers: list[ChainLayer]
    shape: tuple[int, int, int]
    outputs: tuple[int, ...]
    logarithms: bool


def lower_model(model: nn.Module, inputs: Any) -> LoweredModel:
    """Translate a model into a chain of native layers by tracing it on sample ``inputs``. Raises `UnsupportedModel`.

    The model and the inputs are not changed.
    """
    if not isinstance(inputs, Tensor) or inputs.dtype != torch.float32 or inputs.device.type != "cpu":
        raise UnsupportedModel("its inputs are not one float32 tensor in the host's memory")
    # Two samples, since a forward that mixes samples does not show it with one; a copy, since some overwrite their
    # input.
    inputs = torch.cat((inputs, inputs)) if len(inputs) < 2 else inputs.clone()
    check_modules(model)
    while isinstance(model, nn.Sequential) and len(model) > 1 and changes_layout_alone(model[0]):
        model = nn.Sequential(*list(model)[1:])
    # Only torch's own layers run, which write no parameter, and other workers may be updating these.
    shared = {id(p): p for p in model.parameters()}
    held = list_tensors([vars(module) for module in model.modules()])
    with GENERATOR_LOCK, probe((model, held), shared) as (twin, copies), torch.no_grad():
        for module in twin.modules():
            module.__class__ = get_torch_class(module)
        record = _LayerRecorder(inputs, dict(zip(copies, held, strict=True)))
        with record:
            outputs = twin(inputs)
    if outputs is not record.newest:
        raise UnsupportedModel("it returns something other than its last layer's output")
    if outputs.dim() != 2:
        raise UnsupportedModel(f"its outputs have {outputs.dim()} dims instead of two (samples, numbers)")
    layers = [_attach_batch_count(layer, model) for layer in _fuse_layers(record.layers)]
    logarithms = bool(layers) and layers[-1].kind == "log_softmax"
    if logarithms:
        layers = layers[:-1]
    if any(layer.kind == "log_softmax" for layer in layers):
        raise UnsupportedModel("log_softmax is not its last layer")
    if layers and layers[0].kind == "flatten":
        layers = layers[1:]
        shape = (inputs[0].numel(), 1, 1)
    elif inputs.dim() == 4:
        shape = (inputs.shape[1], inputs.shape[2], inputs.shape[3])
    elif inputs.dim() == 2:
        shape = (inputs.shape[1], 1, 1)
    else:
        raise UnsupportedModel(f"its inputs have {inputs.dim()} dims")
    if not any(p is not None and p.requires_grad for layer in layers for p in (layer.weight, layer.bias)):
        raise UnsupportedModel("no layer that it uses has a trainable parameter")
    return LoweredModel(layers, shape, tuple(outputs.shape[1:]), logarithms)


class _LayerRecorder(TorchFunctionMode):
    """Records the layers of a forward pass by following the activations from one torch call to the next."""

    def __init__(self, inputs: Tensor, originals: dict[Tensor, Tensor]) -> None:
        super().__init__()
        self._originals = originals  # the model's tensor for each of the probe's
        self.newest = inputs
        self.layers: list[ChainLayer] = []
        self._older: list[Tensor] = []  # kept, so that no new tensor takes the memory of an old one

    def __torch_function__(
        self, func: Callable[..., Any], types: Any, args: tuple[Any, ...] = (), kwargs: dict[str, Any] | None = None
    ) -> Any:
        kwargs = kwargs or {}
        result = func(*args, **kwargs)
        activations = [x for x in tree_leaves((args, kwargs)) if x is self.newest or any(x is o for o in self._older)]
        if not activations or func in _METADATA_FUNCTIONS:
            return result
        if len(activations) > 1 or activations[0] is not self.newest or not args or args[0] is not self.newest:
            raise UnsupportedModel(f"{_format_name(func)} uses an earlier layer's output")
        handler = HANDLERS.get(func)
        if handler is None:
            raise UnsupportedModel(f"{_format_name(func)} is not among the native layers")
        args, kwargs = tree_map_only(Tensor, lambda x: self._originals.get(x, x), (args, kwargs))
        try:
            layer = handler(*args, **kwargs)
        except TypeError as e:
            raise UnsupportedModel(f"{_format_name(func)} is called with options that the native layers lack") from e
        if isinstance(result, Tensor) and layer is not None:
            if layer.kind == "flatten" and result.shape != (len(args[0]), args[0][0].numel()):
                raise UnsupportedModel(f"{_format_name(func)} does not make one vector of each sample")
            if layer.kind != "flatten" or args[0].dim() > 2:
                self.layers.append(dataclasses.replace(layer, outputs=result.shape[1:].numel()))
        if result is not self.newest:
            self._older.append(self.newest)
            self.newest = result
        return result


def _format_name(func: Callable[..., Any]) -> str:
    """Return a function's name for a message. The first call is slow, since torch indexes all of its functions."""
    name = resolve_name(func) or str(getattr(func, "__name__", func))
    return name.removeprefix("torch.").replace("nn.functional.", "")


#: Functions that read a tensor's properties, not its numbers.
_METADATA_FUNCTIONS = {
    Tensor.size,
    Tensor.dim,
    Tensor.__len__,
    Tensor.numel,
    Tensor.is_floating_point,
    *(
        getattr(Tensor, name).__get__
        for name in ("shape", "ndim", "dtype", "device", "is_cuda", "requires_grad", "layout")
    ),
}

# -- layer fusion ------------------------------------------------------------------------------------------------------


def _fuse_layers(layers: list[ChainLayer]) -> list[ChainLayer]:
    """Merge ReLU, and pooling in windows of 2×2, into the layer before; either order gives the same numbers."""
    fused = layers[:1]
    for layer in layers[1:]:
        last = fused[-1]
        if layer.kind == "relu" and isinstance(last, LinearLayer | ConvolutionLayer) and not last.has_relu:
            fused[-1] = dataclasses.replace(last, has_relu=True)
        elif isinstance(last, ConvolutionLayer) and last.pool_size == 1 and _is_max_pool_2x2(layer):
            fused[-1] = dataclasses.replace(last, pool_size=2)
        else:
            fused.append(layer)
    return fused


def _is_max_pool_2x2(layer: ChainLayer) -> bool:
    if not isinstance(layer, PoolingLayer) or layer.mode is not PoolingMode.MAX:
        return False
    return layer.kernel_size == layer.stride == (2, 2) and layer.padding == (0, 0)


def _attach_batch_count(layer: ChainLayer, model: nn.Module) -> ChainLayer:
    """Attach the module's ``num_batches_tracked`` to a native BatchNorm layer; tracing does not see that buffer."""
    if not isinstance(layer, BatchNormLayer) or layer.statistics is None:
        return layer
    for module in model.modules():
        if isinstance(module, BatchNormBase) and module.running_mean is layer.statistics.mean:
            assert module.num_batches_tracked is not None
            statistics = layer.statistics._replace(batch_count=module.num_batches_tracked)
            return dataclasses.replace(layer, statistics=statistics)
    raise UnsupportedModel("a batch normalisation's running statistics belong to no module")


# -- what a forward pass does not show ---------------------------------------------------------------------------------


def check_modules(model: nn.Module) -> None:
    """Raise `UnsupportedModel` if a model has user code, hooks or other behavior that native layers would skip."""
    if has_global_module_hooks():
        raise UnsupportedModel("torch has hooks for all modules")
    if name := find_patched_function():
        raise UnsupportedUserCode(f"torch.nn.functional.{name} was replaced")
    for module in model.modules():
        if (name := find_user_method(module)) and not _is_graph_of_layers(module):
            raise UnsupportedUserCode(f"{type(module).__name__} has its own {name}, which must run in every step")
        if isinstance(module, BatchNormBase) and module.momentum is None:
            raise UnsupportedModel(f"{type(module).__name__} averages over all batches")
        if isinstance(module, nn.SyncBatchNorm):
            raise UnsupportedModel(f"{type(module).__name__} looks at all workers' samples")
        if isinstance(module, Operator) and module.algorithm != AUTO:
            raise UnsupportedModel(f"{type(module).__name__} was given the algorithm {module.algorithm}")
        if has_call_hooks(module):
            raise UnsupportedModel(f"{type(module).__name__} has hooks")
    for name, p in model.named_parameters():
        if has_gradient_hooks(p):
            raise UnsupportedModel(f"parameter {name} has hooks")
        if p.dtype != torch.float32 or p.device.type != "cpu" or p.layout != torch.strided:
            raise UnsupportedModel(f"parameter {name} is not float32 in the host's memory")


def changes_layout_alone(module: nn.Module) -> bool:
    """Return whether ``module`` only changes the memory layout for torch's kernels, so native layers can skip it."""
    return (
        getattr(module, "changes_layout_alone", False) and not find_user_method(module) and not has_call_hooks(module)
    )


def has_gradient_hooks(parameter: Tensor) -> bool:
    """Return whether the user has registered gradient hooks on ``parameter``."""
    hooks = post_accumulate_hooks(parameter).values()
    return bool(gradient_hooks(parameter)) or not all(is_library_function(getattr(h, "__func__", h)) for h in hooks)


def _is_graph_of_layers(module: nn.Module) -> bool:
    """Return whether a module is a torch.fx graph of only layer calls and size arithmetic."""
    if not isinstance(module, fx.GraphModule) or "forward" in vars(module):
        return False
    functions = {*HANDLERS, *_METADATA_FUNCTIONS, len, getattr, operator.getitem, operator.mul, operator.floordiv}
    return all(
        node.op in ("placeholder", "call_module", "output")
        or (node.op == "call_function" and node.target in functions)
        or (node.op == "call_method" and getattr(Tensor, str(node.target), None) in functions)
        for node in module.graph.nodes
    )


# -- speedup -----------------------------------------------------------------------------------------------------------
# Estimates from layer sizes alone whether a model runs faster as a native layer chain or as a recorded step.
#
#     recorded   Python + Σ work / threads ** 0.8
#     chain      Σ factor · work, on one core
#
# A layer's work is the time of its products, weights and outputs in the recorded step. The constants are fitted to 21
# perceptrons and convolutional networks at several batch sizes, on one x86-64 core with AVX-512. Nothing is timed, so a
# run repeats bit for bit.


def estimate_chain_gain(layers: Sequence[ChainLayer], samples: int, threads: int) -> float:
    """Estimate the speed-up of a native layer chain over replaying the recorded step, for one batch."""
    work_s = [_estimate_work_s(layer, samples) for layer in layers]
    chain_s = sum(seconds * _get_factor(layer) for seconds, layer in zip(work_s, layers, strict=True))
    recorded_s = STEP_S + LAYER_S * len(layers) + sum(work_s) / float(threads**THREAD_EXPONENT)
    return recorded_s / (LAYER_S + chain_s)


def _estimate_work_s(layer: ChainLayer, samples: int) -> float:
    if layer.weight is None or not isinstance(layer, LinearLayer | ConvolutionLayer):
        return samples * layer.outputs * OUTPUT_S
    output_s = OUTPUT_S + layer.weight.shape[1:].numel() * PRODUCT_S
    return layer.weight.numel() * WEIGHT_S + samples * layer.outputs * output_s


def _get_factor(layer: ChainLayer) -> float:
    weights = 0 if layer.weight is None else layer.weight.numel()
    if isinstance(layer, LinearLayer):
        return SMALL_LINEAR_FACTOR if weights <= MAX_SMALL_LINEAR_WEIGHTS else OTHER_PRODUCT_FACTOR
    if isinstance(layer, ConvolutionLayer):
        return (
            POOLED_CONVOLUTION_FACTOR if layer.pool_size > 1 and weights <= MAX_POOLED_WEIGHTS else OTHER_PRODUCT_FACTOR
        )
    return SLOW_LAYER_FACTORS.get(layer.kind, 1.0)
