"""Splits images into tiles along their height, with a halo of the neighbors' rows (network parallelism).

    y[lo, hi) = f(x[s·lo − p, s·(hi − 1) − p + r))        window of r rows, stride s, padding p

Each rank has some rows of every activation in a chain of convolutions and poolings. For a layer's input it also needs p
rows above its own and r − p − s below. Neighbors send these forward, and their gradients go back the same way. For a
K × K convolution with p = (K−1)/2 and stride 1 this is (K−1)/2 rows on each side. The last layer's rows are divided
first, and these bounds are traced back through the strides, so that tiles begin at a stride and no size has to be
divisible.

A. Coates, B. Huval, T. Wang, D. J. Wu, A. Y. Ng & B. Catanzaro (2013), "Deep learning with COTS HPC systems", ICML
(there in two dims, with a separate filter for every position; here convolutions).

Payload:

- halo: (r − s) · W · C · n elements per layer, direction and border between two tiles, for n images of C channels and W
  columns, which is 2 · halo · W · C · n at stride 1. The images are on every rank, so the first layer
  sends nothing
- outputs: (P−1)/P · n elements to join those of the chain's last layer
- weights: 2(P−1)/P · n elements per micro-batch to sum gradients over tiles, as weights are whole on all ranks
- BatchNorm: two sums of a number per channel forward and two backward, for statistics over all tiles

Guarantee: equal to the whole network, up to the order of summation; parameters, gradients and statistics are
bit-identical on the ranks. Activations take 1/P of the memory plus a halo; weights take as much as before.

It rejects convolutions after a module that does not work on tiles (other norms, global pooling), padding modes other
than zeros, ceil_mode, padded average pooling, and tiles thinner than a halo.
"""

import itertools
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from manyhands._internal.channels_last import ChannelsLast
from manyhands._internal.registry import Reference
from manyhands._internal.torch_compat.modules import BUFFER_TABLE, PARAMETER_TABLE, own_buffers, own_parameters
from manyhands.communication.autograd_collectives import (
    MODEL_PARALLEL_TAG,
    apply_conjugate,
    copy_to_ranks,
    join_parts,
    sum_over_ranks,
)
from manyhands.communication.communicator import Communicator
from manyhands.communication.topology import split_evenly
from manyhands.engine.operators.common.class_swap import has_torch_class
from manyhands.errors import BadInput
from manyhands.parallel.partitions.tensor.modules import PartitionedModules, replace_module
from manyhands.parallel.partitions.tensor.sequence import flatten_sequential, is_elementwise
from manyhands.parallel.replica.sync_batch_norm import track_statistics

Bounds = list[tuple[int, int]]


@dataclass(frozen=True)
class RowWindow:
    """The vertical kernel size, stride and padding (at top and bottom) of a convolution or pooling layer."""

    size: int
    stride: int = 1
    padding: int = 0

    @property
    def above(self) -> int:
        """The number of rows that a tile needs from the tile above."""
        return self.padding

    @property
    def below(self) -> int:
        """The number of rows that a tile needs from the tile below."""
        return max(0, self.size - self.padding - self.stride)

    def output_height(self, height: int) -> int:
        """Return the number of rows of the output, for an input of ``height`` rows."""
        return (height + 2 * self.padding - self.size) // self.stride + 1


def compute_tile_bounds(height: int, windows: Sequence[RowWindow], size: int) -> list[Bounds]:
    """Compute each rank's image rows ``[lo, hi)`` of every layer's input, and of the last layer's output.

    Raises `ValueError` if a tile would have fewer rows than a neighbor needs from it.
    """
    heights = list(itertools.accumulate(windows, lambda h, window: window.output_height(h), initial=height))
    if heights[-1] < size:
        raise ValueError(f"only {max(heights[-1], 0)} of {height} rows are left at the end of the chain")
    bounds_by_layer = [split_evenly(heights[-1], size)]
    for h, window in zip(reversed(heights[:-1]), reversed(windows), strict=True):
        starts = [lo * window.stride for lo, _ in bounds_by_layer[0]]
        bounds = list(zip(starts, [*starts[1:], h], strict=True))
        for rank, (lo, hi) in enumerate(bounds):
            min_rows = max(1, window.below if rank else 0, window.above if rank < size - 1 else 0)
            if hi - lo < min_rows:
                raise ValueError(f"a tile has {max(hi - lo, 0)} of {h} rows, and a neighbor needs {min_rows} of them")
        bounds_by_layer.insert(0, bounds)
    return bounds_by_layer


def _add_neighbor_rows(tile: Tensor, group: Communicator, above: int, below: int) -> Tensor:
    """Extend an image tile by halo rows from neighboring ranks; their gradients are sent back and added there."""

    def forward(x: Tensor) -> Tensor:
        top, bottom = _exchange_rows(x, group, (below, above), (above, below))
        return torch.cat([t for t in (top, x, bottom) if t is not None], 2)

    def backward(grad: Tensor) -> Tensor:
        first, last = group.rank == 0, group.rank == group.size - 1
        top, bottom = _exchange_rows(grad, group, (above, below), (below, above))
        start, stop = 0 if first else above, grad.shape[2] - (0 if last else below)
        own = grad[:, :, start:stop].clone()
        if top is not None:
            own[:, :, :below] += top
        if bottom is not None:
            own[:, :, own.shape[2] - above :] += bottom
        return own

    return apply_conjugate(tile, forward, backward)


def _exchange_rows(
    x: Tensor, group: Communicator, sent: tuple[int, int], wanted: tuple[int, int]
) -> tuple[Tensor | None, Tensor | None]:
    """Send an image tile's edge rows to the neighboring ranks; return the rows received from above and below.

    ``sent`` and ``wanted`` are the numbers of rows at the top and at the bottom.
    """
    sides = ((group.rank - 1, slice(None, sent[0])), (group.rank + 1, slice(x.shape[2] - sent[1], None)))
    works = []
    received: list[Tensor | None] = []
    with group.count_as("cut"):
        for (rank, rows), count in zip(sides, sent, strict=True):
            if count and 0 <= rank < group.size:
                works.append(group.send(x[:, :, rows].contiguous(), rank, MODEL_PARALLEL_TAG))
        for (rank, _), count in zip(sides, wanted, strict=True):
            has_neighbor = count > 0 and 0 <= rank < group.size
            like = x.new_empty(*x.shape[:2], count, x.shape[3]) if has_neighbor else None
            received.append(None if like is None else group.recv(like, rank, MODEL_PARALLEL_TAG).tensor)
        for work in works:
            work.wait()
    return received[0], received[1]


@dataclass(frozen=True)
class Tiling:
    """How one layer's image rows are divided among ranks: its kernel window, the row ranges of its input and output,
    and whether it is the first or last tiled layer.
    """

    group: Communicator
    window: RowWindow
    inputs: Bounds
    outputs: Bounds
    first: bool
    last: bool

    def add_halo(self, x: Tensor, edge: float = 0.0) -> Tensor:
        """Return the input rows that this rank's outputs depend on; rows beyond the image have the value ``edge``."""
        group = self.group
        window = self.window
        top, bottom = group.rank == 0, group.rank == group.size - 1
        if self.first:
            if x.shape[2] != self.inputs[-1][1]:
                raise BadInput(
                    f"tensor=spatial: an image has {x.shape[2]} rows, but the model was split for images of "
                    f"{self.inputs[-1][1]}."
                )
            lo, hi = self.inputs[group.rank]
            lo, hi = lo if top else lo - window.above, hi if bottom else hi + window.below
            x = copy_to_ranks(x, group)[:, :, lo:hi]
        else:
            x = _add_neighbor_rows(x, group, window.above, window.below)
        if window.padding and (top or bottom):
            x = F.pad(x, (0, 0, window.padding * top, window.padding * bottom), value=edge)
        return x

    def join_if_last(self, y: Tensor) -> Tensor:
        """Gather all ranks' output rows if this is the last tiled layer; otherwise return the tile unchanged."""
        return join_parts(y, self.group, 2, [hi - lo for lo, hi in self.outputs]) if self.last else y


class TiledConvolution(nn.Module):
    """An `nn.Conv2d` that computes only this rank's tile of image rows, using halo rows from its neighbors."""

    def __init__(self, conv: nn.Conv2d, tiling: Tiling) -> None:
        super().__init__()
        self.weight, self.bias = conv.weight, conv.bias
        self._tiling = tiling
        self._padding = (0, _get_padding(conv)[1])
        self._options: dict[str, Any] = {"stride": conv.stride, "dilation": conv.dilation, "groups": conv.groups}

    def forward(self, x: Tensor) -> Tensor:
        """Convolve this rank's tile; the first layer takes all rows, and the last returns all."""
        weight = copy_to_ranks(self.weight, self._tiling.group)
        bias = None if self.bias is None else copy_to_ranks(self.bias, self._tiling.group)
        y = F.conv2d(self._tiling.add_halo(x), weight, bias, padding=self._padding, **self._options)
        return self._tiling.join_if_last(y)


class TiledPooling(nn.Module):
    """An `nn.MaxPool2d` or `nn.AvgPool2d` that computes only this rank's tile of image rows."""

    def __init__(self, pool: nn.MaxPool2d | nn.AvgPool2d, tiling: Tiling) -> None:
        super().__init__()
        self._tiling = tiling
        kernel, stride = _to_pair(pool.kernel_size), _to_pair(pool.stride)
        self._pool: Callable[[Tensor], Tensor]
        if isinstance(pool, nn.MaxPool2d):
            self._edge = float("-inf")
            self._pool = nn.MaxPool2d(kernel, stride, (0, _to_pair(pool.padding)[1]), _to_pair(pool.dilation))
        else:
            self._edge = 0.0
            self._pool = nn.AvgPool2d(kernel, stride, divisor_override=pool.divisor_override)

    def forward(self, x: Tensor) -> Tensor:
        """Pool this rank's tile; the first layer takes all rows, and the last returns all."""
        return self._tiling.join_if_last(self._pool(self._tiling.add_halo(x, self._edge)))


class TiledBatchNorm(nn.BatchNorm2d):
    """An `nn.BatchNorm2d` for images split by rows among ranks, with statistics computed over all ranks' tiles."""

    def __init__(self, norm: nn.BatchNorm2d, group: Communicator, height: int) -> None:
        super().__init__(norm.num_features, norm.eps, norm.momentum, norm.affine, norm.track_running_stats)
        vars(self).update({PARAMETER_TABLE: own_parameters(norm), BUFFER_TABLE: own_buffers(norm)})
        self._group = group
        self._height = height

    def forward(self, x: Tensor) -> Tensor:
        """Normalize this rank's image tile, of shape ``(n, channels, local rows, width)``."""
        group = self._group
        weight = copy_to_ranks(self.weight, group) if self.affine else None
        bias = copy_to_ranks(self.bias, group) if self.affine else None
        if not self.training and self.running_mean is not None:
            return F.batch_norm(x, self.running_mean, self.running_var, weight, bias, False, 0.0, self.eps)
        values = x.float() if x.dtype in (torch.float16, torch.bfloat16) else x
        count = x.shape[0] * self._height * x.shape[3]
        mean = self._sum_over_tiles(values) / count
        centered = values - mean.view(1, -1, 1, 1)
        variance = self._sum_over_tiles(centered.square()) / count
        track_statistics(self, mean, variance, count)
        y = centered * (variance + self.eps).rsqrt().view(1, -1, 1, 1)
        if weight is not None and bias is not None:
            y = y * weight.view(1, -1, 1, 1) + bias.view(1, -1, 1, 1)
        return y.to(x.dtype)

    def _sum_over_tiles(self, x: Tensor) -> Tensor:
        """Return the sum of each channel over all tiles; its gradient is summed over the ranks, too."""
        return copy_to_ranks(sum_over_ranks(x.sum((0, 2, 3)), self._group), self._group)


def _to_pair(value: Any) -> tuple[int, int]:
    return (value, value) if isinstance(value, int) else (value[0], value[1])


def _get_padding(conv: nn.Conv2d) -> tuple[int, int]:
    """Return the padding of height and width as numbers; raises `ValueError` if two sides differ."""
    if conv.padding == "valid":
        return 0, 0
    if conv.padding == "same":
        total = [d * (k - 1) for d, k in zip(conv.dilation, conv.kernel_size, strict=True)]
        if any(n % 2 for n in total):
            raise ValueError("pads more on one side than on the other (padding='same' with an even kernel)")
        return total[0] // 2, total[1] // 2
    return _to_pair(conv.padding)


def get_row_window(module: nn.Module) -> RowWindow:
    """Return a convolution's or pooling's vertical kernel geometry; raise `ValueError` if it cannot work on tiles."""
    dilation = 1
    if has_torch_class(module, nn.Conv2d):
        if module.padding_mode != "zeros":
            raise ValueError(f"has padding_mode={module.padding_mode!r}, and tiles can only be padded with zeros")
        padding = _get_padding(module)[0]
        dilation = module.dilation[0]
    elif type(module) in (nn.MaxPool2d, nn.AvgPool2d):
        padding = _to_pair(module.padding)[0]
        if module.ceil_mode:
            raise ValueError("has ceil_mode, whose last window may be smaller than the others")
        if type(module) is nn.AvgPool2d and max(_to_pair(module.padding)):
            raise ValueError("averages over padding, which only the first and the last tile have")
        if getattr(module, "return_indices", False):
            raise ValueError("returns indices, which would count from the start of a tile")
        dilation = _to_pair(getattr(module, "dilation", 1))[0]
    else:
        raise ValueError(f"is a {type(module).__name__}, which does not work on tiles")
    window = RowWindow(dilation * (_to_pair(module.kernel_size)[0] - 1) + 1, _to_pair(module.stride)[0], padding)
    if window.padding >= window.size:
        raise ValueError(f"pads {window.padding} rows, at least as many as its window has ({window.size})")
    return window


def _is_row_preserving(module: nn.Module) -> bool:
    return is_elementwise(module) or type(module) in (nn.BatchNorm2d, ChannelsLast)


def _find_tiled_modules(model: nn.Module) -> tuple[list[tuple[str, nn.Module]], dict[str, RowWindow]]:
    """Return the modules that run on image tiles, from the first convolution or pooling to the last, and the kernel
    windows of those layers by path.
    """
    modules = flatten_sequential(model, "spatial")
    chain: list[tuple[str, nn.Module]] = []
    windows: dict[str, RowWindow] = {}
    ended: str | None = None
    for path, module in modules:
        if ended is None:
            try:
                if not _is_row_preserving(module):
                    windows[path] = get_row_window(module)
                if windows:
                    chain.append((path, module))
            except ValueError as e:
                ended = f"{path} {e}"
        if ended is not None and isinstance(module, nn.Conv2d):
            raise BadInput(
                f"tensor=spatial: {ended}, so {path} (a convolution) cannot be split. This scheme splits a chain "
                "of Conv2d, MaxPool2d, AvgPool2d, BatchNorm2d and elementwise functions, up to Flatten or Linear, such "
                "as cnn. Split other models by rules or auto (by channels)."
            )
    if not any(isinstance(module, nn.Conv2d) for _, module in chain):
        raise BadInput(
            "tensor=spatial: the model has no Conv2d, and only images can be split into tiles. Use rotate, redundant "
            "or cannon for perceptrons, or rules."
        )
    last = max(i for i, (path, _) in enumerate(chain) if path in windows)
    return chain[: last + 1], windows


def partition_spatial(model: nn.Module, group: Communicator, inputs: Any) -> PartitionedModules:
    """Partition a chain of convolutions by splitting images into tiles of rows, whose halos neighbors exchange."""
    result = PartitionedModules()
    modules, windows = _find_tiled_modules(model)
    if not isinstance(inputs, Tensor) or inputs.dim() != 4:
        raise BadInput("tensor=spatial: samples must be images (channels, height, width), and the data has others.")
    if group.size == 1:
        return result
    try:
        bounds = compute_tile_bounds(inputs.shape[2], list(windows.values()), group.size)
    except ValueError as e:
        raise BadInput(
            f"tensor=spatial on {group.size} ranks: {e}. Use fewer ranks or larger images; auto splits by channels."
        ) from None
    layer = 0
    for path, module in modules:
        rows = bounds[layer]
        if path in windows:
            tiling = Tiling(
                group,
                windows[path],
                inputs=rows,
                outputs=bounds[layer + 1],
                first=layer == 0,
                last=layer == len(windows) - 1,
            )
            new: nn.Module
            if isinstance(module, nn.Conv2d):
                new = TiledConvolution(module, tiling)
            else:
                assert isinstance(module, nn.MaxPool2d | nn.AvgPool2d), "only these have a window"
                new = TiledPooling(module, tiling)
            layer += 1
            lo, hi = bounds[layer][group.rank]
            replace_module(model, path, new, {}, f"rows {bounds[layer][-1][1]} → {hi - lo}", result)
        elif type(module) is nn.BatchNorm2d:
            replace_module(model, path, TiledBatchNorm(module, group, rows[-1][1]), {}, "over all tiles", result)
    return result


vars(partition_spatial)["paper"] = Reference(
    "A. Coates, B. Huval, T. Wang, D. J. Wu, A. Y. Ng & B. Catanzaro",
    "Deep learning with COTS HPC systems",
    2013,
    "ICML 2013",
    survey="V-B",
)
