"""torchvision's EfficientNet-B0."""

from torchvision.models import efficientnet_b0

from .common import classify


def train(run):
    return classify(run, efficientnet_b0)
