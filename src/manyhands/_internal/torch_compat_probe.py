"""The private names of torch that probes use."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor, nn

#: Clones a tensor without copying. Both share their memory until one is written, and the writer moves to new memory.
clone_lazily: Callable[[Tensor], Tensor] = torch._lazy_clone
#: Whether a tensor has taken part in `clone_lazily`, and has not been written since.
is_copy_on_write: Callable[[Tensor], bool] = torch._C._is_cow_tensor  # type: ignore[attr-defined]


def initialize_lazy_module(module: nn.Module, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
    """Initialize a lazy module as its first call with these arguments would, without running its forward."""
    module._infer_parameters(module, args, kwargs)  # type: ignore[operator]
