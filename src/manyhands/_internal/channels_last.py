"""The layer with which the built-in convolutional network begins. The engine may skip its Python."""

import torch
from torch import Tensor, nn


class ChannelsLast(nn.Module):
    """Changes the memory layout of images so that the channel is innermost.

    With one channel both layouts have the same bytes, and torch then takes the strides to mean channels-first. Setting
    the strides explicitly costs nothing, and puts all later layers on the channels-last path, whatever the layout of
    the weights.
    """

    def forward(self, images: Tensor) -> Tensor:
        """Return ``(n, channels, height, width)`` with unchanged shape and values."""
        n, channels, height, width = images.shape
        if channels == 1:
            return images.reshape(n, height, width, 1).permute(0, 3, 1, 2)
        return images.contiguous(memory_format=torch.channels_last)
