"""Images stored as bytes, as in their files, and converted to floating point one batch at a time.

This needs a quarter of the memory in every worker. It is also faster: reading four times as many bytes from memory
would take longer than the division.
"""

import functools
from collections.abc import Sequence
from pathlib import Path

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from manyhands.tasks.data.dataset import Arrays, Splits, apply_sample_limit
from manyhands.tasks.data.files import IdxFile, find_files

#: The mean and the deviation to normalize by, if any.
Normalization = tuple[float, float] | None


class ByteImages(Arrays):
    """A data set of uint8 images, returned as float32 in [0, 1] and then normalized if ``scale`` is (mean, std)."""

    _stored = ("_pixels", "_white", "target")

    def __init__(self, pixels: Tensor, target: Tensor, scale: Normalization = None) -> None:
        super().__init__(pixels, target)
        self._pixels: Tensor = vars(self).pop("inputs")  # in `Arrays` this name is for the converted images
        self._scale = scale
        self._white = torch.tensor(255.0, dtype=torch.float32)

    @functools.cached_property
    def inputs(self) -> Tensor:
        """All images in floating point, which then stay in memory."""
        return self._to_float(self._pixels)

    def __getitem__(self, index: int, /) -> tuple[Tensor, Tensor]:
        if not -len(self) <= index < len(self):
            raise IndexError(f"there is no sample {index}; the data set has {len(self)}")
        return self._to_float(self._pixels[index]), self.target[index]

    def rows(self, indices: Tensor) -> tuple[Tensor, Tensor]:
        return self._to_float(self._pixels.index_select(0, indices)), self.target.index_select(0, indices)

    def _to_float(self, pixels: Tensor) -> Tensor:
        images = pixels.to(torch.float32, copy=True).div_(self._white)  # a number would be converted in each call
        if self._scale is not None:
            mean, deviation = self._scale
            images.sub_(mean).div_(deviation)
        return images


def read_image_splits(
    name: str, place: Path, files: Sequence[IdxFile], limit: int | None, scale: Normalization, *, test_every: int = 1
) -> Splits:
    """Read grayscale images in ten classes; ``files`` are the training images and labels, then the test ones."""
    paths = find_files(place, files) or ()
    images, labels, test_images, test_labels = (
        file.read_elements(path) for file, path in zip(files, paths, strict=True)
    )
    test_images = test_images[::test_every]
    test_labels = test_labels[::test_every]
    train = apply_sample_limit(name, limit, len(images))
    return Splits(
        _make_byte_images(images[:train], labels[:train], scale),
        _make_byte_images(test_images, test_labels, scale),
        inputs=(1, *images.shape[1:]),
        classes=10,
        name=name,
        source=f"{name}: {train:,} + {len(test_images):,} images of 28×28 pixels from {place}",
    )


def _make_byte_images(pixels: NDArray[np.uint8], labels: NDArray[np.uint8], scale: Normalization) -> ByteImages:
    x = torch.from_numpy(pixels.copy()).unsqueeze(1)  # a copy, because torch warns about read-only memory
    return ByteImages(x, torch.from_numpy(labels.astype(np.int64)), scale)
