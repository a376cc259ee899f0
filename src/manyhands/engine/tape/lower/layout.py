"""Converts feature maps to the channels-last layout in a training step that was recorded with torch's own strides.

A buffer is reordered as a whole, and every view of it follows. So values and aliasing cannot change. A buffer with a
view that strides cannot express afterwards, as ``x.view(len(x), -1)``, stays as it is.
"""

import collections
import functools
from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from typing import Any, NamedTuple

import torch

from manyhands._internal.torch_compat.operators import operator_name
from manyhands.engine.tape.ir.instructions import Instruction, ProgramBuffer, TorchCall, View
from manyhands.engine.tape.ir.maps import Sizes
from manyhands.engine.tape.ir.sizes import get_hint, is_at_most, is_multiple

#: The layout does not spread through operators that gain nothing by it.
BARRIERS = frozenset({"bmm", "baddbmm", "softmax", "safe_softmax", "log_softmax"})
#: Internal operators that rely on their callers for the strides of their arguments. Their buffers stay as they are.
STRIDE_DEPENDENT = ("as_strided", "mkldnn", "cdist", "scaled_dot_product", "ctc_loss", "fft", "rrelu", "fractional")


class FeatureMapLayout(NamedTuple):
    """The sizes for reordering a buffer from ``[images][channels][pixels]`` to ``[images][pixels][channels]``."""

    channels: int
    pixels: int

    @classmethod
    def of(cls, view: View, channel_dim: int) -> FeatureMapLayout:
        """Return the channel and pixel counts of the reordering that makes ``channel_dim`` of a view innermost."""
        pixels = view.stride[channel_dim] or 1
        dims = zip(view.shape, view.stride, strict=True)
        outer = [stride for size, stride in dims if size > 1 and get_hint(stride) > get_hint(pixels)]
        return cls(min(outer, key=get_hint, default=view.buffer.size_B // view.dtype.itemsize) // pixels, pixels)

    def transpose(self, view: View) -> View | None:
        """Return the equivalent view of the buffer in channels-last order, or None if strides cannot express it."""
        moved = self._transpose(view.offset, view.shape, view.stride, view.buffer.size_B, view.dtype)
        return None if moved is None else View(view.buffer, moved[0], view.shape, moved[1:], view.dtype)

    @functools.lru_cache(maxsize=1024)  # noqa: B019
    def _transpose(self, offset: int, shape: Sizes, strides: Sizes, size_B: int, dtype: torch.dtype) -> Sizes | None:
        """Return the new offset, followed by the new strides."""
        if get_hint(self.channels) <= 1 or get_hint(self.pixels) == 1:
            return offset, *strides
        if not is_multiple(size_B, self.channels * self.pixels * dtype.itemsize):
            return None
        _, last_channel, last_pixel = self._split(offset)
        for size, stride in zip(shape, strides, strict=True):
            _, channels, pixels = self._split(stride)
            last_channel += (size - 1) * channels
            last_pixel += (size - 1) * pixels
        if not (is_at_most(last_pixel + 1, self.pixels) and is_at_most(last_channel + 1, self.channels)):
            return None
        return tuple(map(self._move, (offset, *strides)))

    def _split(self, place: int) -> tuple[int, int, int]:
        plane, pixel = _divide(place, self.pixels)
        return *_divide(plane, self.channels), pixel

    def _move(self, place: int) -> int:
        image, channel, pixel = self._split(place)
        return (image * self.pixels + pixel) * self.channels + channel


def _divide(a: int, b: int) -> tuple[int, int]:
    """Return `divmod`, but keep the quotient at zero if it is so in the recorded step. `transpose` checks the rest."""
    return (0, a) if get_hint(a) < get_hint(b) else divmod(a, b)


def arrange_feature_maps(code: Sequence[Instruction], kept: Collection[ProgramBuffer]) -> list[Instruction]:
    """Return the recorded instructions with channels-last feature maps in convolutions and connected operators.

    ``kept`` are the buffers that the caller has views of: results and inputs. They keep their layout.
    """
    calls = [x for x in code if isinstance(x, TorchCall)]
    pending = collections.deque((view, 1) for call in calls for view in _find_feature_maps(call))
    if not pending:
        return list(code)
    fixed = set(kept).union(*(x.reads | x.writes for x in code if _depends_on_strides(x)))
    uses: dict[ProgramBuffer, list[tuple[TorchCall, View]]] = collections.defaultdict(list)
    views = {call: call.list_views() for call in calls}
    for call in calls:
        for view in views[call]:
            uses[view.buffer].append((call, view))

    chosen: dict[ProgramBuffer, FeatureMapLayout] = {}
    while pending:
        view, channel_dim = pending.popleft()
        buffer = view.buffer
        if buffer in fixed or buffer in chosen or buffer.storage is not None or view.shape[channel_dim] == 1:
            continue
        planes = FeatureMapLayout.of(view, channel_dim)
        moved = [(call, planes.transpose(use) if use.dtype is view.dtype else None) for call, use in uses[buffer]]
        if all(use is not None for _, use in moved):
            chosen[buffer] = planes
            pending += [found for call, use in moved if use for found in _find_neighbors(call, use, views[call])]
    return [_transpose_call(x, chosen) if isinstance(x, TorchCall) else x for x in code]


def _depends_on_strides(instruction: Instruction) -> bool:
    if not isinstance(instruction, TorchCall):
        return True
    if torch.Tag.nondeterministic_seeded in instruction.operator.tags:  # numbers are drawn in the order of memory
        return True
    return any(word in operator_name(instruction.operator) for word in STRIDE_DEPENDENT)


def _find_feature_maps(call: TorchCall) -> list[View]:
    """Return the inputs and outputs of a convolution and their gradients, but no weights."""
    name = operator_name(call.operator)
    if name not in ("convolution", "convolution_backward"):
        return []
    views = [call.results[0], *call.args[: 1 if name == "convolution" else 2]]
    return [view for view in views if view is not None and view.dtype is torch.float32]


def _find_neighbors(call: TorchCall, view: View, operands: Sequence[View]) -> list[tuple[View, int]]:
    """Return the operands of ``call`` that should have the layout of ``view``, each with its innermost dim."""
    name = operator_name(call.operator).strip("_")
    innermost = [dim for dim, size in enumerate(view.shape) if size > 1 and view.stride[dim] == 1]
    if len(view.shape) < 3 or not innermost or name.startswith("convolution") or name in BARRIERS:
        return []
    return [(other, innermost[0]) for other in operands if len(other.shape) == len(view.shape)]


def _transpose_call(call: TorchCall, chosen: Mapping[ProgramBuffer, FeatureMapLayout]) -> TorchCall:
    def transpose(tree: Any) -> Any:
        if isinstance(tree, list):
            return [transpose(item) for item in tree]
        return chosen[tree.buffer].transpose(tree) if isinstance(tree, View) and tree.buffer in chosen else tree

    kwargs = {name: transpose(value) for name, value in call.kwargs.items()}
    return replace(call, args=transpose(call.args), kwargs=kwargs, results=transpose(call.results))
