"""Reads a batch of one of torchvision's in-memory data sets at once. Torch takes it through PIL image by image.

`mh.accelerate` finds this module by itself. The batches and the state of the generator are torch's, bit for bit: the
first samples of each data set and transform are read both ways, and any difference leaves them to the ordinary path.
"""

from collections.abc import Callable, Hashable, Sequence
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor
from torch.utils.data import default_collate
from torchvision import datasets

from manyhands._internal.draws import GENERATOR, get_generator, repeat_draws
from manyhands._internal.signal_errors import unless_signaled
from manyhands._internal.torch_compat.loaders import has_default_collation
from manyhands.integrations.torchvision_transforms import BatchTransform, is_stock_method, plan_transform

#: A smaller batch gains nothing.
MIN_SAMPLES = 4
CHECKED_SAMPLES = 16
MAX_VERDICTS = 64


class _Storage(NamedTuple):
    """How a data set keeps its samples."""

    labels: str
    #: The order of the dims of ``data`` that gives samples, rows, columns and any channels.
    order: tuple[int, ...]
    converts_labels: bool = True


#: By the class that defines ``__getitem__``, so FashionMNIST, KMNIST, EMNIST and CIFAR100 count too.
_STORAGES = {
    datasets.MNIST: _Storage("targets", (0, 1, 2)),
    datasets.USPS: _Storage("targets", (0, 1, 2)),
    datasets.CIFAR10: _Storage("targets", (0, 1, 2, 3), converts_labels=False),
    datasets.SVHN: _Storage("labels", (0, 2, 3, 1)),
}
#: The strides of a batch's samples; None if it has differed from torch's.
_verdicts: dict[Hashable, tuple[int, ...] | None] = {}


def read_batch(dataset: Any, indices: Sequence[int], collate: Callable[[list[Any]], Any]) -> list[Any] | None:
    """Return a list of what ``collate`` makes of the samples at some indices; None if torch has to read them."""
    if len(indices) < MIN_SAMPLES or (source := _Source.of(dataset)) is None:
        return None
    if min(indices) < 0 or max(indices) >= min(len(source.images), len(source.labels)):
        return None
    is_stacked = collate is default_collate
    if not (has_default_collation() if is_stacked else source.transform.has_dense_samples):
        return None
    key: Any = (
        type(dataset),
        source.images.shape[1:],
        source.transform.key,
        is_stacked,
        torch.utils.data.get_worker_info() is None,
    )
    if key not in _verdicts:
        if len(_verdicts) >= MAX_VERDICTS:
            return None
        _verdicts[key] = _compare(dataset, source, indices[:CHECKED_SAMPLES], is_stacked=is_stacked)
    if (strides := _verdicts[key]) is None:
        return None
    images, labels = source.read(indices)
    if images.stride()[1:] != strides:
        images = images.new_empty_strided(images.shape, (images[0].numel(), *strides)).copy_(images)
    if is_stacked:
        return [[images, default_collate(labels)]]
    return [collate(list(zip(map(Tensor.clone, images.unbind()), labels, strict=True)))]


class _Source(NamedTuple):
    images: Any
    labels: Any
    storage: _Storage
    transform: BatchTransform

    @staticmethod
    def of(dataset: Any) -> _Source | None:
        owner = next(kind for kind in type(dataset).__mro__ if "__getitem__" in vars(kind))
        storage = _STORAGES.get(owner)
        if storage is None or not is_stock_method(dataset, "__getitem__") or hasattr(dataset, "__getitems__"):
            return None
        images, labels = (getattr(dataset, name, None) for name in ("data", storage.labels))
        if type(images) is Tensor and images.is_cpu and images.dtype is torch.uint8 and owner is datasets.MNIST:
            images = images.data.numpy()
        elif owner is datasets.MNIST:
            return None
        if type(images) is not np.ndarray or images.dtype != np.uint8 or images.ndim != len(storage.order):
            return None
        images = images.transpose(storage.order)
        is_plain = images.shape[3:] in ((), (3,)) and type(labels) in (list, np.ndarray, Tensor)
        if not is_plain or getattr(dataset, "target_transform", True) is not None:
            return None
        transform = plan_transform(getattr(dataset, "transform", None))
        return transform and _Source(images, labels, storage, transform)

    def read(self, indices: Sequence[int]) -> tuple[Tensor, list[Any]]:
        rows = np.array(indices, np.int64)
        if self.storage.converts_labels and type(self.labels) is not list and self.labels.ndim == 1:
            labels = list(map(int, self.labels[rows].tolist()))
        else:
            labels = [self.labels[index] for index in indices]
            labels = list(map(int, labels)) if self.storage.converts_labels else labels
        images = self.images[rows]
        return self.transform.apply(images if images.ndim == 4 else images[..., None]), labels


def _compare(dataset: Any, source: _Source, indices: Sequence[int], *, is_stacked: bool) -> tuple[int, ...] | None:
    """Read some samples both ways, and leave the generator as it was. Return torch's strides if all is equal."""
    before = GENERATOR.get_state()
    try:
        with repeat_draws(before):
            samples = [dataset[index] for index in indices]
            expected_state = get_generator().get_state()
        expected, expected_labels = default_collate(samples)
        with repeat_draws(before):
            images, labels = source.read(indices)
            state = get_generator().get_state()
        is_equal = (
            (type(expected), expected.dtype) == (Tensor, images.dtype)
            and torch.equal(images, expected)
            and torch.equal(default_collate(labels), expected_labels)
            and torch.equal(state, expected_state)
        )
    except unless_signaled(
        RuntimeError, TypeError, ValueError, LookupError, ArithmeticError
    ):  # torch raises it in its own words
        return None
    return (expected.stride()[1:] if is_stacked else samples[0][0].stride()) if is_equal else None
