"""Makes ``torch.set_default_device("cpu")`` do without its function mode, which changes no call but hides each."""

import contextlib
import functools
from collections.abc import Callable
from typing import Any

import torch

from manyhands._internal.torch_compat.modes import list_function_modes
from manyhands._internal.torch_patches import patch_torch


def skip_idle_device_mode() -> contextlib.ExitStack:
    """Drop that mode now, and whenever the script asks for it until the result is closed."""
    modes = list_function_modes()
    is_alone = len(modes) == 1 and getattr(modes[0], "prev_mode", modes) is None  # it covers no other device
    if is_alone and getattr(modes[0], "device", None) == torch.device("cpu"):
        _wrap_setter(torch.set_default_device)("cpu")  # which leaves the mode of a ``with`` alone
    return patch_torch(torch, "set_default_device", _wrap_setter)


def _wrap_setter(original: Callable[..., None]) -> Callable[..., None]:
    @functools.wraps(original)
    def wrapper(device: Any, *args: Any, **kwargs: Any) -> None:
        if not (args or kwargs) and isinstance(device, str | torch.device) and str(device) == "cpu":
            original(None)
            if torch.empty(0).is_cpu:
                return
        original(device, *args, **kwargs)

    return wrapper
