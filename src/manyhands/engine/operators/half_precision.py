"""Decides which types of half precision are computed in float32, because the processor has no instructions for them."""

import contextlib
import functools
import os
from collections.abc import Callable, Iterator

import torch

from manyhands._internal.host import system

HALF_DTYPES = frozenset({torch.bfloat16, torch.float16})
#: In the order of ``Format`` in ``simd/half.h``.
FORMATS = torch.float32, torch.bfloat16, torch.float16
#: The processor's features through which oneDNN multiplies each type. The last of bfloat16 is Arm's.
_UNITS = {torch.bfloat16: ("avx512_bf16", "amx_bf16", "bf16"), torch.float16: ("avx512_fp16", "amx_fp16")}
_LIMITS_WITHOUT_UNIT = "SSE41", "AVX", "AVX2", "AVX2_VNNI", "AVX2_VNNI_2", "AVX512_CORE", "AVX512_CORE_VNNI"
_listeners: list[Callable[[], None]] = []


@functools.cache
def has_unit(dtype: torch.dtype) -> bool:
    """Return whether torch multiplies this type in hardware."""
    limit = os.environ.get("ONEDNN_MAX_CPU_ISA") or os.environ.get("DNNL_MAX_CPU_ISA", "")
    if not torch.backends.mkldnn.is_available() or limit.upper() in _LIMITS_WITHOUT_UNIT:  # type: ignore[no-untyped-call]
        return False
    features = {name for name, value in getattr(torch.cpu, "get_capabilities", dict)().items() if value}
    features.update(*(system.read_processor_field(name).split() for name in ("flags", "Features")))
    return not features.isdisjoint(_UNITS[dtype]) if features else "avx512" in system.list_instruction_sets()


@contextlib.contextmanager
def allow_widening(on_use: Callable[[], None]) -> Iterator[None]:
    """Let `is_widened` be true inside the context, and call ``on_use`` whenever `note_use` hears of such a type."""
    _listeners.append(on_use)
    try:
        yield
    finally:
        _listeners.remove(on_use)


def is_widened(dtype: torch.dtype) -> bool:
    """Return whether this is a type of half precision that is computed in float32."""
    return dtype in HALF_DTYPES and bool(_listeners) and not has_unit(dtype)


def note_use(dtype: torch.dtype) -> None:
    """Note that the script computes with this type on the CPU."""
    for notify in _listeners[:1] if is_widened(dtype) else ():
        notify()
