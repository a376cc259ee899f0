"""torchvision's ResNet-50."""

from torchvision.models import resnet50

from .common import classify


def train(run):
    return classify(run, resnet50)
