"""Inspects sequential models for the schemes that partition a whole network."""

from torch import Tensor, nn

from manyhands._internal.torch_compat.modules import own_children
from manyhands.engine.operators.common.class_swap import has_torch_class
from manyhands.errors import BadInput
from manyhands.parallel.interfaces import Block
from manyhands.parallel.partitions.tensor.modules import find_tied_names

#: Modules that work on a shard of the elements or of the channels.
ELEMENTWISE_MODULES = (
    *(nn.ReLU, nn.ReLU6, nn.LeakyReLU, nn.ELU, nn.SELU, nn.CELU, nn.GELU, nn.SiLU, nn.Mish, nn.Softplus, nn.Hardswish),
    *(nn.Tanh, nn.Sigmoid, nn.Hardtanh, nn.Hardsigmoid, nn.Identity),
    *(nn.Dropout, nn.AlphaDropout, nn.Dropout1d, nn.Dropout2d, nn.Dropout3d),
)
#: Dropouts of whole channels, which do not work element by element.
CHANNEL_DROPOUTS = (nn.Dropout1d, nn.Dropout2d, nn.Dropout3d)


def is_elementwise(module: nn.Module) -> bool:
    """Return whether ``module`` computes each element from that element alone."""
    return isinstance(module, ELEMENTWISE_MODULES) and not isinstance(module, CHANNEL_DROPOUTS)


def flatten_sequential(model: nn.Module, scheme: str) -> list[tuple[str, nn.Module]]:
    """Return the (path, module) pairs of an `nn.Sequential` in forward order, flattening nested sequences."""
    if type(model) is not nn.Sequential:
        raise BadInput(
            f"tensor={scheme}: {type(model).__name__} is not an nn.Sequential, so the order of its modules is "
            "unknown. Use rules, e.g. tensor='first=column, second=row', or auto."
        )
    modules: list[tuple[str, nn.Module]] = []
    for name, module in zip(own_children(model), model, strict=True):  # named_children() leaves out repeated modules
        if type(module) is nn.Sequential:
            modules += [(f"{name}.{path}", inner) for path, inner in flatten_sequential(module, scheme)]
        else:
            modules.append((name, module))
    return modules


def get_perceptron_layers(
    model: nn.Module, scheme: str, min_outputs: int, *, allow_dropout: bool = True
) -> list[tuple[str, nn.Linear]]:
    """Return the Linear layers, with their paths, of an `nn.Sequential` of Flatten, Linear and elementwise modules.

    Raises `BadInput`, naming the module, for any other model, for a layer with fewer than ``min_outputs`` outputs (one
    of ``min_outputs`` parts would be empty) and, unless ``allow_dropout``, for a dropout between two layers.
    """

    def reject(reason: str) -> None:
        raise BadInput(f"tensor={scheme}: {reason}")

    layers: list[tuple[str, nn.Linear]] = []
    dropouts: list[str] = []
    tied = find_tied_names(model)
    for path, module in flatten_sequential(model, scheme):
        if has_torch_class(module, nn.Linear):
            if module.out_features < min_outputs:
                reject(f"{path} has {module.out_features} outputs, too few for {min_outputs} parts. Use fewer ranks.")
            shared = next((name for name in tied if name.rpartition(".")[0] == path), None)
            if shared is not None:
                reject(f"{path} shares a parameter with {tied[shared]}. Split other layers by rules, or none.")
            if dropouts and not allow_dropout:
                reject(
                    f"{dropouts[0]} draws random numbers, which would differ between the two ranks that compute each "
                    "neuron. Remove it."
                )
            layers.append((path, module))
        elif is_elementwise(module):
            if layers and isinstance(module, nn.Dropout | nn.AlphaDropout) and module.p > 0:
                dropouts.append(path)
        elif not (isinstance(module, nn.Flatten) and not layers):
            reject(
                f"{path} is a {type(module).__name__}. The scheme splits an nn.Sequential of Flatten, Linear and "
                "elementwise functions, such as perceptron(hidden=(512, 512)). Split other models by rules or auto, "
                "convolutions also by spatial."
            )
    if not layers:
        reject("the model has no Linear layer. There is nothing to split.")
    return layers


def shard_linear(linear: nn.Linear, weight: Block, bias: Block) -> tuple[Tensor, Tensor | None, dict[str, Block]]:
    """Return this rank's shards of a layer's weight and bias, and the blocks that describe them."""
    shard = weight.take(linear.weight.detach())
    if "bias" not in dict(linear.named_parameters()):
        return shard, None, {"weight": weight}
    return shard, bias.take(linear.bias.detach()), {"weight": weight, "bias": bias}
