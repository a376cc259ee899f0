"""The convolutional network of the 2018 slides: 28,938 parameters.

    conv 5×5, 1 → 16, pad 2 · ReLU · max-pool 2      416 parameters    (n, 16, 14, 14)
    conv 5×5, 16 → 32, pad 2 · ReLU · max-pool 2  12,832               (n, 32, 7, 7)
    linear 1568 → 10                              15,690               (n, 10)

Channels-last memory shortens a step on the CPU. Results differ only by the order of summation.
"""

from collections import OrderedDict

import torch
from torch import nn

from manyhands._internal.channels_last import ChannelsLast
from manyhands._internal.number_checks import check_integer
from manyhands._internal.registry import Reference
from manyhands.errors import BadInput
from manyhands.tasks.models.architectures.input_shape import check_sample_shape


def cnn(
    inputs: tuple[int, ...], classes: int, *, channels_last: bool = True, batch_norm: bool = False
) -> nn.Sequential:
    """Build a small convolutional network, ``(n, channels, height, width) → (n, classes)``; 28,938 parameters on MNIST.

    Takes images of at least 4×4 pixels; each pooling halves the sides, rounding down. Returns a plain `nn.Sequential`,
    which can be split between any two layers. ``batch_norm`` adds batch normalization after each pooling.
    """
    shape = check_sample_shape("cnn", inputs)
    if len(shape) != 3 or min(shape[1:]) < 4:
        raise BadInput(
            f"model cnn: inputs={shape} does not fit; it takes images (channels, height, width) of at least 4×4 "
            "pixels, e.g. (1, 28, 28). Samples of another shape suit perceptron or logistic."
        )
    channels, height, width = shape
    layers: dict[str, nn.Module] = {"layout": ChannelsLast()} if channels_last else {}
    layers |= {
        "conv1": nn.Conv2d(channels, 16, 5, padding=2),
        "relu1": nn.ReLU(),
        "pool1": nn.MaxPool2d(2),
        **({"norm1": nn.BatchNorm2d(16)} if batch_norm else {}),
        "conv2": nn.Conv2d(16, 32, 5, padding=2),
        "relu2": nn.ReLU(),
        "pool2": nn.MaxPool2d(2),
        **({"norm2": nn.BatchNorm2d(32)} if batch_norm else {}),
        "flatten": nn.Flatten(),
        "output": nn.Linear(32 * (height // 4) * (width // 4), check_integer("model cnn: classes", classes)),
    }
    model = nn.Sequential(OrderedDict(layers))
    return model.to(memory_format=torch.channels_last) if channels_last else model


vars(cnn)["paper"] = Reference(
    "Xin Ma",
    "Parallel Parameter Update for Deep Neural Network",
    2018,
    "CSE633 course slides, 3 May 2018",
)
