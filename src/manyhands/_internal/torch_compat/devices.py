"""What has to know that torch's factories are replaced, and where torch insists on a GPU."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch

from manyhands._internal.torch_lookup import find, find_name

_TRANSLATION = "a part of --cuda-as-cpu"
#: The function mode behind ``with torch.device(…)``.
DEVICE_MODE_PATH = "torch.utils._device:DeviceContext"
#: The method with which `DistributedDataParallel` rejects `SyncBatchNorm` on the CPU.
SYNC_NORM_CHECK = find_name("nn.parallel.DistributedDataParallel._passing_sync_batchnorm_handle", _TRANSLATION)
#: Operators that have no kernels for half precision on the CPU.
ANTIALIASED_UPSAMPLINGS = "_upsample_bilinear2d_aa", "_upsample_bicubic2d_aa"
#: The list of the methods that the parameters of a lazy module allow.
LAZY_METHODS = find_name("nn.parameter.UninitializedTensorMixin._allowed_methods", _TRANSLATION)


def load_factory_tables() -> None:
    """Let that mode list the factories now. It gets torch's own ones, whatever has their names."""
    find("utils._device._device_constructors", _TRANSLATION, fallback=set)()


def keep_builtin(wrapper: Callable[..., Any], original: Callable[..., Any]) -> Callable[..., Any]:
    """Let TorchScript compile calls of ``wrapper`` as those of ``original``, and return it."""
    if hasattr(torch.jit, "script") and (
        name := find("jit._builtins._find_builtin", _TRANSLATION, fallback={}.get)(original)
    ):
        find("jit._builtins._register_builtin", _TRANSLATION, fallback=lambda *_: None)(wrapper, name)
    _builtins[wrapper] = original
    return wrapper


def allow_builtins_in_graph() -> None:
    """Let torch's compiler, which is loaded, know those originals. It looks torch's functions up by their names."""
    for original in set(_builtins.values()):
        torch.compiler.allow_in_graph(original)  # type: ignore[no-untyped-call]


# TorchScript knows a wrapper by its address.
_builtins: dict[Callable[..., Any], Callable[..., Any]] = {}
