"""The internals of torch's own layers, for the operators and partitions that replace them."""

from __future__ import annotations

from typing import TYPE_CHECKING

from torch import Tensor, nn

from manyhands._internal.torch_lookup import (
    needs,
    require,
)

if TYPE_CHECKING:
    from torch.nn.modules.batchnorm import _BatchNorm, _NormBase
else:
    _BatchNorm = next(base for base in nn.BatchNorm1d.__mro__ if issubclass(nn.SyncBatchNorm, base))
    _NormBase = next(base for base in nn.BatchNorm1d.__mro__ if issubclass(nn.InstanceNorm1d, base))


#: The base of all batch normalization layers, and the base that they share with instance normalization.
BatchNormBase = _BatchNorm
NormBase = _NormBase

#: The Python module that defines the function behind `torch.nn.functional.max_pool2d`.
BOOLEAN_DISPATCH_MODULE = "torch._jit_internal"


def has_packed_projections(attention: nn.MultiheadAttention) -> bool:
    """Return whether queries, keys and values have the same width, so that ``in_proj_weight`` holds all three
    projections.
    """
    return bool(require(attention, "_qkv_same_embed_dim"))


def recurrent_weight_names(module: nn.RNNBase) -> list[str]:
    """Return the names of the weights and biases of ``module`` in the order in which torch's kernels take them."""
    try:
        return module._flat_weights_names
    except AttributeError:  # torch documents these names
        kinds = [
            "weight_ih",
            "weight_hh",
            *["bias_ih", "bias_hh"] * module.bias,
            *["weight_hr"] * (module.proj_size > 0),
        ]
        directions = ["", "_reverse"] if module.bidirectional else [""]
        return [f"{kind}_l{layer}{end}" for layer in range(module.num_layers) for end in directions for kind in kinds]


@needs("nn.Conv2d._conv_forward")
def conv_forward(conv: nn.Conv2d, x: Tensor, weight: Tensor, bias: Tensor | None) -> Tensor:
    """Apply torch's convolution with the settings of ``conv`` and the given weights."""
    output: Tensor = conv._conv_forward(x, weight, bias)
    return output


@needs("nn.Conv2d._reversed_padding_repeated_twice")
def conv_pad_widths(conv: nn.Conv2d) -> list[int]:
    """Return the padding of ``conv`` as `torch.nn.functional.pad` takes it."""
    return conv._reversed_padding_repeated_twice
