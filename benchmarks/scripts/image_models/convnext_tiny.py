"""torchvision's ConvNeXt-T."""

from torchvision.models import convnext_tiny

from .common import classify


def train(run):
    return classify(run, convnext_tiny)
