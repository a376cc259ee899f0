"""Decides about the names of CUDA's modules that the table lacks. Each stops the script, unless it is known here."""

import re
import sys
from collections.abc import Callable, Collection
from types import ModuleType
from typing import Any

from manyhands._internal.call_stack import find_user_frames, format_line
from manyhands._internal.cuda_requests import describe_need
from manyhands.scripts.cuda_as_cpu.callers import is_script

_CUDA_MODULE = re.compile(r"torch\.(cuda|accelerator|backends\.cuda)(\.[a-z]\w*)*")
#: These need no GPU, or only call what is translated.
HARMLESS = frozenset(
    """
    autocast custom_fwd custom_bwd GradScaler OptState amp_definitely_not_available classproperty cudaStatus range
    profile set_rng_state_all is_initialized get_gencode_flags
    cuBLASModule cuFFTPlanCache cuFFTPlanCacheAttrContextProp cuFFTPlanCacheManager SDPAParams is_ck_sdpa_available
    enable_cudnn_sdp enable_flash_sdp enable_mem_efficient_sdp allow_fp16_bf16_reduction_math_sdp
    cudnn_sdp_enabled flash_sdp_enabled mem_efficient_sdp_enabled math_sdp_enabled fp16_bf16_reduction_math_sdp_allowed
    is_flash_attention_available sdp_kernel
    """.split()  # noqa: SIM905
)


def is_cuda_module(name: str) -> bool:
    """Return whether a module is a public part of `torch.cuda`, `torch.accelerator` or `torch.backends.cuda`."""
    return _CUDA_MODULE.fullmatch(name) is not None


def list_untranslated(module: ModuleType, translated: Collection[str]) -> list[str]:
    """Return the public functions and classes of such a module that have to stop the script."""
    exported = vars(module).get("__all__", ())
    return [
        name
        for name, x in vars(module).items()
        if callable(x) and not name.startswith("_") and name not in HARMLESS and name not in translated
        if name in exported or is_cuda_module(str(getattr(x, "__module__", "")))
        if not (isinstance(x, type) and issubclass(x, BaseException))
    ]


def stop(name: str, original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    """Reject the script's call. Libraries know that there is no GPU, and get torch's own answer."""
    if is_script():
        raise NotImplementedError(describe_need(format_line(find_user_frames(sys._getframe()).user), name))
    return original(*args, **kwargs)
