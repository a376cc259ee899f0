"""Five networks of image classification, with the convolutions that torchvision gives them, for 3×224×224 images.

The wide linear layers of AlexNet and VGG are left out: all five end in a mean and one linear layer.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from typing import NamedTuple

import torch
from torch import Tensor, nn

IMAGE = (3, 224, 224)


class Residual(nn.Module):
    """The sum of two paths."""

    def __init__(self, body: list[nn.Module], shortcut: list[nn.Module]) -> None:
        super().__init__()
        self.body, self.shortcut = nn.Sequential(*body), nn.Sequential(*shortcut)

    def forward(self, x: Tensor) -> Tensor:
        y: Tensor = self.body(x)
        return y.add_(self.shortcut(x))


def _unit(inputs: int, outputs: int, kernel: int, stride: int = 1, groups: int = 1) -> list[nn.Module]:
    convolution = nn.Conv2d(inputs, outputs, kernel, stride, kernel // 2, groups=groups, bias=False)
    return [convolution, nn.BatchNorm2d(outputs), nn.ReLU(inplace=True)]


def _classifier(layers: list[nn.Module], channels: int) -> nn.Module:
    return nn.Sequential(*layers, nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(channels, 1000))


def resnet(blocks: tuple[int, ...], expansion: int) -> nn.Module:
    """He et al. 2016; blocks with an expansion are bottlenecks, whose 3×3 layer has the stride."""
    layers, inputs = [*_unit(3, 64, 7, 2), nn.MaxPool2d(3, 2, 1)], 64
    for stage, count in enumerate(blocks):
        for block in range(count):
            width, stride = 64 << stage, 2 if stage and not block else 1
            outputs = width * expansion
            if expansion == 1:
                body = [*_unit(inputs, width, 3, stride), *_unit(width, width, 3)]
            else:
                body = [*_unit(inputs, width, 1), *_unit(width, width, 3, stride), *_unit(width, outputs, 1)]
            shortcut = _unit(inputs, outputs, 1, stride) if inputs != outputs else []
            layers += [Residual(body[:-1], shortcut[:-1]), nn.ReLU(inplace=True)]
            inputs = outputs
    return _classifier(layers, inputs)


def vgg16() -> nn.Module:
    """Simonyan and Zisserman 2015, configuration D."""
    layers: list[nn.Module] = []
    inputs = 3
    for outputs, count in ((64, 2), (128, 2), (256, 3), (512, 3), (512, 3)):
        for _ in range(count):
            layers += [nn.Conv2d(inputs, outputs, 3, padding=1), nn.ReLU(inplace=True)]
            inputs = outputs
        layers.append(nn.MaxPool2d(2))
    return _classifier(layers, inputs)


def mobilenet_v2() -> nn.Module:
    """Sandler et al. 2018, with plain ReLU."""
    layers, inputs = [*_unit(3, 32, 3, 2), *_unit(32, 32, 3, groups=32), *_unit(32, 16, 1)[:-1]], 16
    for outputs, count, stride in ((24, 2, 2), (32, 3, 2), (64, 4, 2), (96, 3, 1), (160, 3, 2), (320, 1, 1)):
        for block in range(count):
            wide = 6 * inputs
            depthwise = _unit(wide, wide, 3, 1 if block else stride, groups=wide)
            body = [*_unit(inputs, wide, 1), *depthwise, *_unit(wide, outputs, 1)[:-1]]
            layers += [Residual(body, [])] if block else body
            inputs = outputs
    return _classifier([*layers, *_unit(inputs, 1280, 1)], 1280)


def alexnet() -> nn.Module:
    """Krizhevsky 2014."""
    sizes = ((3, 64, 11, 4, 2), (64, 192, 5, 1, 2), (192, 384, 3, 1, 1), (384, 256, 3, 1, 1), (256, 256, 3, 1, 1))
    layers: list[nn.Module] = []
    for place, size in enumerate(sizes):
        layers += [nn.Conv2d(*size), nn.ReLU(inplace=True), *([nn.MaxPool2d(3, 2)] if place in (0, 1, 4) else [])]
    return _classifier(layers, 256)


NETWORKS: dict[str, Callable[[], nn.Module]] = {
    "ResNet-18": lambda: resnet((2, 2, 2, 2), 1),
    "ResNet-50": lambda: resnet((3, 4, 6, 3), 4),
    "VGG-16": vgg16,
    "MobileNetV2": mobilenet_v2,
    "AlexNet": alexnet,
}


class Layer(NamedTuple):
    """A square convolution and the side of its images."""

    side: int
    inputs: int
    outputs: int
    kernel: int
    stride: int = 1
    padding: int = 0
    groups: int = 1
    bias: bool = False

    def __str__(self) -> str:
        groups = f", {self.groups} groups" if self.groups > 1 else ""
        return f"{self.inputs}→{self.outputs}, {self.kernel}×{self.kernel}/{self.stride} on {self.side}²{groups}"


def layers_of(network: str) -> Counter[Layer]:
    """Count how often each convolution occurs in a network."""
    layers: Counter[Layer] = Counter()

    def note(conv: nn.Conv2d, inputs: tuple[Tensor, ...]) -> None:
        window = conv.kernel_size[0], conv.stride[0], int(conv.padding[0])
        side, bias = inputs[0].shape[-1], conv.bias is not None
        layers[Layer(side, conv.in_channels, conv.out_channels, *window, conv.groups, bias)] += 1

    model = NETWORKS[network]().eval()
    for module in model.modules():
        if isinstance(module, nn.Conv2d):
            module.register_forward_pre_hook(note)
    with torch.no_grad():
        model(torch.zeros(1, *IMAGE))
    return layers
