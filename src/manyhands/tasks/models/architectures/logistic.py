"""Multinomial logistic regression: one linear layer, y = Wx + b.

With cross entropy its loss is convex, so every strategy must reach the same optimum. It shows how a strategy affects
the *path* to it. With ``loss=squared_error`` it is the linear least squares of the 2018 slides.
"""

from collections import OrderedDict
from math import prod

from torch import nn

from manyhands._internal.number_checks import check_integer
from manyhands._internal.registry import Reference
from manyhands.tasks.models.architectures.input_shape import check_sample_shape


def logistic(inputs: tuple[int, ...], classes: int) -> nn.Sequential:
    """Build a logistic regression, ``(n, *inputs) → (n, classes)``; (d + 1)·classes parameters, 7,850 on MNIST."""
    d = prod(check_sample_shape("logistic", inputs))
    layers = {"flatten": nn.Flatten(), "output": nn.Linear(d, check_integer("model logistic: classes", classes))}
    return nn.Sequential(OrderedDict(layers))


vars(logistic)["paper"] = Reference(
    "D. R. Cox",
    "The regression analysis of binary sequences",
    1958,
    "Journal of the Royal Statistical Society B 20(2), 215-242",
)
