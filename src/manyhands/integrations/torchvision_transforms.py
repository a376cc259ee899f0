"""Applies torchvision's stock transforms, v1 and v2, to a whole batch of images, with the draws of one after the other.

A batch is an array of samples, rows, columns and channels, which holds bytes as long as torch would have PIL images.
"""

import functools
import sys
from collections.abc import Callable, Hashable, Iterator, Sequence
from typing import Any, NamedTuple

import numpy as np
import torch
from numpy.lib.stride_tricks import sliding_window_view
from PIL import Image
from torch import Tensor, nn

from manyhands._internal.draws import GENERATOR, fork_generator, get_generator
from manyhands._internal.torch_compat.modules import has_call_hooks, has_global_module_hooks

_V1, _V2 = "torchvision.transforms.transforms", "torchvision.transforms.v2."
_GEOMETRIC = frozenset({"RandomCrop", "RandomHorizontalFlip", "RandomVerticalFlip", "Pad"})
#: These draw nothing, and go through PIL image by image.
_BY_PIL = frozenset({"Resize", "CenterCrop", "Grayscale"})
_CONVERSIONS = frozenset({"ToTensor", "PILToTensor", "ToImage"})
#: These take a batch as it is, and round each element alone.
_ELEMENTWISE = frozenset({"Normalize", "ToDtype", "ConvertImageDtype", "ToPureTensor"})
#: Each draw takes one 32-bit word of the generator: an integer below this limit, or for zero a float.
_FLOAT = 0


class BatchTransform(NamedTuple):
    """Stock transforms with their class names, the PIL images' first."""

    parts: Sequence[tuple[str, Any]]
    #: Equal for transforms that do the same.
    key: Hashable
    #: Whether torch's samples are plain tensors that fill their memory in order.
    has_dense_samples: bool

    def apply(self, images: Any) -> Tensor:
        """Return the stacked results for an array of bytes, which it may overwrite."""
        draws = _Draws(len(images), _count_draws(self.parts, images))
        for name, transform in self.parts:
            if name in _GEOMETRIC:
                images = _move_pixels(name, transform, images, draws.take)
            elif name in _BY_PIL:
                images = _call_on_pil(name, transform, images)
            elif name == "ToTensor":
                images = _to_array(_to_tensor(images).to(torch.float32).div_(255))
            elif name in _ELEMENTWISE:
                images = _to_array(transform(_to_tensor(images)))
        return _to_tensor(images)


def is_stock_method(x: Any, name: str) -> bool:
    """Return whether an object's method is torchvision's own, or absent."""
    method = getattr(x, name, None)
    module = getattr(method, "__globals__", {}).get("__name__", "")
    return method is None or (name not in vars(x) and module.startswith(("torchvision.", "torch.nn.")))


def plan_transform(transform: Any) -> BatchTransform | None:
    """Return the batched form of a data set's transform; None if it has any other part, or torch's settings differ."""
    if torch.get_default_dtype() is not torch.float32 or not torch.empty(0).is_cpu or has_global_module_hooks():
        return None
    parts = list(_iter_parts(transform))
    is_tensor, has_dense_samples = False, False
    for name, part in parts:
        if name in _GEOMETRIC and _has_plain_padding(part):
            has_dense_samples = False
        elif name not in (_ELEMENTWISE if is_tensor else _BY_PIL | _CONVERSIONS):
            return None
        if getattr(part, "dtype", torch.float32) not in (torch.float32, torch.float64, torch.uint8):
            return None
        if name in _CONVERSIONS:
            is_tensor, has_dense_samples = True, name == "ToTensor"
        if name == "ToImage" and _keeps_image_class():
            return None
    key: Any = tuple((type(part), repr([x for k, x in vars(part).items() if k[0] != "_"])) for _, part in parts)
    return BatchTransform(parts, key, has_dense_samples) if is_tensor else None


def _iter_parts(transform: Any) -> Iterator[tuple[str, Any]]:
    """Yield the transforms in their order, each with its name; that is empty unless it is torchvision's, unchanged."""
    module = type(transform).__module__
    is_stock = (module == _V1 or module.startswith(_V2)) and all(
        is_stock_method(transform, name) for name in ("__call__", "forward", "get_params", "make_params", "transform")
    )
    if not is_stock or (isinstance(transform, nn.Module) and has_call_hooks(transform)):
        yield "", transform
    elif type(transform).__name__ == "Compose" and type(transform.transforms) in (list, tuple):
        for part in transform.transforms:
            yield from _iter_parts(part)
    else:
        yield type(transform).__name__, transform


def _keeps_image_class() -> bool:
    """Return whether the script has asked for batches of the class ``Image``, by ``set_return_type``."""
    return type(sys.modules["torchvision.tv_tensors"].Image(torch.empty(0, 0)).neg()) is not Tensor


def _to_tensor(images: Any) -> Tensor:
    return torch.from_numpy(images).permute(0, 3, 1, 2).contiguous()


def _to_array(images: Tensor) -> Any:
    return images.permute(0, 2, 3, 1).numpy()


def _call_on_pil(name: str, transform: Any, images: Any) -> Any:
    if name == "Grayscale" and images.shape[3] == transform.num_output_channels == 1:
        return images
    results = []
    for array in images:
        image = Image.fromarray(array[..., 0] if array.shape[2] == 1 else array)
        if (result := transform(image)) is image:  # as for all others of this size
            return images
        results.append(np.atleast_3d(np.asarray(result)))
    return np.stack(results)


# -- crops, flips and padding ------------------------------------------------------------------------------------------


class _Draws:
    """The random numbers of ``count`` draws for each of some ``samples``, in the order in which torch makes them."""

    def __init__(self, samples: int, count: int) -> None:
        self._state: Tensor | None = None
        self._taken = 0
        if count:
            source = get_generator()  # --cuda-as-cpu gives the host's draws another default
            state = (torch.default_generator if source is GENERATOR else source).get_state()
            self._floats = torch.rand(samples, count)
            # Otherwise another thread has drawn in between, so no order has to be kept.
            if torch.equal(self._floats, torch.rand(samples, count, generator=fork_generator(state))):
                self._state = state

    def take(self, limit: int) -> Tensor:
        """Return each sample's next draw. Integers are made from the same words as the floats, on a copy."""
        numbers = self._floats
        if limit != _FLOAT:
            generator = None if self._state is None else fork_generator(self._state)
            numbers = torch.randint(limit, numbers.shape, generator=generator)
        self._taken += 1
        return numbers[:, self._taken - 1]


def _count_draws(parts: Sequence[tuple[str, Any]], images: Any) -> int:
    """Return how many draws a sample takes, which depends on the sizes on its way."""
    limits: list[int] = []

    def note(limit: int) -> Tensor:
        limits.append(limit)
        return torch.zeros(1, dtype=torch.int64)

    last = max((index for index, (name, _) in enumerate(parts) if name.startswith("Random")), default=-1)
    images = images[:1].copy()
    for name, transform in parts[: last + 1]:
        if name in _GEOMETRIC:
            images = _move_pixels(name, transform, images, note)
        elif name in _BY_PIL:
            images = _call_on_pil(name, transform, images)
    return len(limits)


def _has_plain_padding(transform: Any) -> bool:
    padding = getattr(transform, "padding", None) or 0
    widths: Any = padding if type(padding) in (list, tuple) else [padding]
    is_plain = all(type(x) is int and x >= 0 for x in widths) and type(getattr(transform, "fill", 0)) is int
    return is_plain and not getattr(transform, "pad_if_needed", False)


def _move_pixels(name: str, transform: Any, images: Any, draw: Callable[[int], Tensor]) -> Any:
    if name.endswith("Flip"):
        chosen = (draw(_FLOAT) < transform.p).numpy()
        images[chosen] = np.flip(images[chosen], 2 if name == "RandomHorizontalFlip" else 1)
        return images
    is_v2 = type(transform).__module__ != _V1
    images = _pad(transform, images, is_parsed=is_v2 and name == "RandomCrop")
    if name == "Pad":
        return images
    windows = sliding_window_view(images, tuple(transform.size), (1, 2))
    limits = windows.shape[1:3]
    # Version 1 draws both offsets unless neither can vary.
    top, left = (draw(x).numpy() if (x if is_v2 else max(limits)) > 1 else 0 for x in limits)
    return windows[np.arange(len(images)), top, left].transpose(0, 2, 3, 1)


def _pad(transform: Any, images: Any, *, is_parsed: bool) -> Any:
    if not (padding := transform.padding):
        return images
    widths = [padding] if type(padding) is int else list(padding)
    left, top, right, bottom = (widths[index] for index in (0, 2, 1, 3)) if is_parsed else widths * (4 // len(widths))
    pad = functools.partial(np.pad, images, ((0, 0), (top, bottom), (left, right), (0, 0)))
    return pad(constant_values=transform.fill) if transform.padding_mode == "constant" else pad(transform.padding_mode)
