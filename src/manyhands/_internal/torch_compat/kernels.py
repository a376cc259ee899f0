"""Private kernels of torch, which replicas and the native engine call directly."""

from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor

from manyhands._internal.torch_lookup import (
    FUSED,
    LOSS_SCALING,
    explain_missing,
    find,
)


def _find_foreach(method: str) -> Callable[..., None]:
    def loop(targets: Sequence[Tensor], sources: Sequence[Tensor]) -> None:
        for target, source in zip(targets, sources, strict=True):
            getattr(target, method)(source)

    kernel: Callable[..., None] = find(f"_foreach_{method}", "a faster loop over tensors", fallback=loop)
    return kernel


foreach_add_ = _find_foreach("add_")
foreach_copy_ = _find_foreach("copy_")
#: The same as an operator, which a program may contain.
FOREACH_COPY: Any = find("ops.aten._foreach_copy_.default")


def clone_all(tensors: Sequence[Tensor]) -> list[Tensor]:
    """Return copies of dense tensors. On a GPU that takes a few launches, and not one for each."""
    if not tensors or tensors[0].is_cpu:
        return list(map(Tensor.clone, tensors))
    foreach_copy_(copies := list(map(torch.empty_like, tensors)), tensors)
    return copies


fused_sgd_: Callable[..., None] = find("_fused_sgd_", FUSED)
fused_adam_: Callable[..., None] = find("_fused_adam_", FUSED)
fused_adamw_: Callable[..., None] = find("_fused_adamw_", FUSED)
HAS_FUSED_UPDATES = not explain_missing(FUSED)
#: The two kernels of `torch.amp.GradScaler`.
check_finite_and_unscale_: Callable[..., None] = find("_amp_foreach_non_finite_check_and_unscale_", LOSS_SCALING)
update_scale_: Callable[..., Tensor] = find("_amp_update_scale_", LOSS_SCALING)
#: The functions of `torch.nn.functional` of these names, even where a user has replaced them there.
builtin_linear = find("_C._nn.linear")
builtin_avg_pool2d = find("_C._nn.avg_pool2d")
builtin_gelu = find("_C._nn.gelu")

#: The path of torch's extension module, whose dependencies include its OpenMP runtime.
EXTENSION_PATH = torch._C.__file__
