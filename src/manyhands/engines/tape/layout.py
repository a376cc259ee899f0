"""Chooses the strides of results while a step is recorded: feature maps get their channels last."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import torch
from torch import Tensor

from manyhands._internal.torch_compat import operator_name
from manyhands.engines.tape.ir import View, channels_last


class LayoutChooser:
    """Lays out the results of one recording. Torch's own rules carry a layout on to the following operators."""

    def __init__(self) -> None:
        self._feature_shapes: set[torch.Size] = set()

    def arrange(self, func: Any, args: Sequence[Any], kwargs: Mapping[str, Any], result: Any) -> Any:
        """Return ``result``, or a copy with other strides."""
        name = operator_name(func)
        if name.endswith("_") or "out" in kwargs or "memory_format" in kwargs:
            return result
        if name == "convolution":
            self._feature_shapes.add(result.shape)
        if name == "convolution_backward" and result[1] is not None:  # a gradient lies as its weight does
            return self._arrange(result[0]), torch.empty_like(args[2]).copy_(result[1]), result[2]
        return tuple(map(self._arrange, result)) if type(result) is tuple else self._arrange(result)

    def _arrange(self, x: Any) -> Any:
        if not isinstance(x, Tensor) or x.shape not in self._feature_shapes:
            return x
        stride = View.new(x.shape, channels_last(x.dim())).stride
        return x if x.stride() == stride else x.new_empty_strided(x.shape, stride).copy_(x)
