"""A U-Net of five levels, on batches of 4."""

import torch
from torch.nn import functional as F

from benchmarks.models.unet import UNet

from .common import SIDE, fit


def train(run):
    return fit(run, UNet((32, 64, 128, 256)), torch.rand(4, 1, SIDE, SIDE).round(), F.binary_cross_entropy_with_logits)
